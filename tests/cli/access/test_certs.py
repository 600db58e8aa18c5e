"""`ostraka certs` creates each CA once, and issues new certificates on every run."""

import json
import stat
from contextlib import AbstractContextManager
from itertools import count
from pathlib import Path
from typing import BinaryIO
from unittest.mock import patch

import pytest
from cryptography import x509

from ostraka._transport.tls import Tls, client_contexts
from ostraka._util.atomic_file import replacing
from ostraka_cli.access import certificate_authority
from ostraka_cli.common.output import node_directories
from ostraka_server.base.config import Config
from tests.certificates import create_certs
from tests.cli.fakes import Runner


def certificate(file: Path) -> x509.Certificate:
    return x509.load_pem_x509_certificate(file.read_bytes())


def names(file: Path) -> list[str]:
    found = certificate(file).extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return [str(each.value) for each in found]


def test_each_certificate_is_signed_by_the_ca_for_its_kind(ostraka: Runner, tmp_path: Path) -> None:
    made = ostraka(
        "certs", str(tmp_path / "new" / "certs"), "--node", "n1=db1,10.0.0.1", "--node", "n2", "--client", "shop"
    )
    assert made.code == 0 and b"n1.crt" in made.out
    certs = tmp_path / "new" / "certs"
    assert names(certs / "n1.crt") == [
        "n1",
        "db1",
        "10.0.0.1",
        "node.ostraka.internal",
        "localhost",
        "127.0.0.1",
        "::1",
    ]
    assert names(certs / "shop.crt") == ["shop"]
    for name, ca in (("n1", "ca"), ("n2", "ca"), ("shop", "client-ca")):
        certificate(certs / f"{name}.crt").verify_directly_issued_by(certificate(certs / f"{ca}.crt"))
        assert client_contexts(Tls(certs / f"{ca}.crt", certs / f"{name}.crt", certs / f"{name}.key"))
    keys = [stat.S_IMODE(file.stat().st_mode) for file in certs.glob("*.key")]
    assert keys == [0o600] * 5


def test_json_can_be_requested_before_the_command_name(ostraka: Runner, tmp_path: Path) -> None:
    (issued,) = json.loads(ostraka("--json", "certs", str(tmp_path), "--client", "shop").out)
    assert issued["name"] == "shop"


def test_a_second_run_keeps_the_ca_and_renews_only_the_named_certificates(ostraka: Runner, tmp_path: Path) -> None:
    ostraka("certs", str(tmp_path), "--node", "n1", "--node", "n2")
    before = {file.name: file.read_bytes() for file in tmp_path.glob("*.*")}
    again = ostraka("certs", str(tmp_path), "--node", "n1", "--days", "7", "--json")
    changed = {file.name for file in tmp_path.glob("*.*") if before[file.name] != file.read_bytes()}
    assert changed == {"n1.crt", "n1.key"}
    assert b"Did not renew the certificates of n2." in again.err
    (issued,) = json.loads(again.out)
    assert (
        issued["name"] == "n1" and issued["expires"] == certificate(tmp_path / "n1.crt").not_valid_after_utc.isoformat()
    )


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((), "specify at least one --node or --client"),
        (("--node", "a/b"), "'a/b' is not a valid name"),
        (("--node", "n1=db 1/x"), "is neither a host name nor an IP address"),
        (("--node", "n1=db1:7401"), "is neither a host name nor an IP address"),
        (("--node", "n1=10.0.0.300"), "is neither a host name nor an IP address"),
        (("--node", "n1=a", "--node", "n1=b"), "n1 is specified twice"),
        (("--node", "n1", "--client", "n1"), "n1 is specified twice"),
        (("--node", "n1", "--node", "ca"), "the name ca is reserved for a CA"),
        (("--node", "n1", "--days", "0"), "0 is not in the range"),
    ],
)
def test_invalid_arguments_are_rejected(
    arguments: tuple[str, ...], message: str, ostraka: Runner, tmp_path: Path
) -> None:
    rejected = ostraka("certs", str(tmp_path), *arguments)
    assert rejected.code != 0 and message in rejected.err.decode()
    assert not list(tmp_path.glob("*.key"))


def test_foreign_files_are_not_overwritten(ostraka: Runner, tmp_path: Path) -> None:
    (tmp_path / "ca.crt").write_text("not a certificate")
    rejected = ostraka("certs", str(tmp_path), "--node", "n1")
    assert rejected.code != 0 and b"ca.key" in rejected.err
    (tmp_path / "ca.key").write_text("not a key")
    rejected = ostraka("certs", str(tmp_path), "--node", "n1")
    assert rejected.code == 4 and b"are not a CA created by `ostraka certs`" in rejected.err
    assert (tmp_path / "ca.crt").read_text() == "not a certificate"


def test_a_certificate_from_another_ca_is_not_overwritten(ostraka: Runner, tmp_path: Path) -> None:
    ostraka("certs", str(tmp_path / "other"), "--node", "web")
    ours = tmp_path / "ours"
    ostraka("certs", str(ours), "--node", "n1")
    for file in ("web.crt", "web.key"):
        (ours / file).write_bytes((tmp_path / "other" / file).read_bytes())
    before = (ours / "web.key").read_bytes()
    rejected = ostraka("certs", str(ours), "--node", "web")
    assert rejected.code == 4 and b"were not issued by the CA in this directory" in rejected.err
    assert (ours / "web.key").read_bytes() == before
    assert ostraka("certs", str(ours), "--client", "n1").code == 4, "n1 already has a node certificate"


def test_only_the_signing_ca_is_needed(ostraka: Runner, tmp_path: Path) -> None:
    ostraka("certs", str(tmp_path), "--client", "shop")
    assert not (tmp_path / "ca.crt").exists()
    (tmp_path / "client-ca.key").unlink()
    assert ostraka("certs", str(tmp_path), "--node", "n1").code == 0


def test_no_certificate_outlives_its_ca(ostraka: Runner, tmp_path: Path) -> None:
    ostraka("certs", str(tmp_path), "--node", "n1", "--days", "3650")
    assert certificate(tmp_path / "n1.crt").not_valid_after_utc <= certificate(tmp_path / "ca.crt").not_valid_after_utc


def test_a_node_can_be_added_to_the_existing_ca(ostraka: Runner, tmp_path: Path) -> None:
    first = ostraka("certs", str(tmp_path), "--node", "n1")
    before = {file: file.read_bytes() for file in tmp_path.glob("*.*")}
    added = ostraka("certs", str(tmp_path), "--node", "n4=db4")
    assert b"Created a new CA" in first.err
    assert (added.code, added.err) == (0, b"")
    assert {file: file.read_bytes() for file in before} == before
    certificate(tmp_path / "n4.crt").verify_directly_issued_by(certificate(tmp_path / "ca.crt"))


def configuration(directory: Path, node: str) -> Config:
    return Config.from_sources(directory / node / "node.toml", {}, {})


def test_each_node_gets_all_its_files_and_no_key_of_a_ca(ostraka: Runner, tmp_path: Path) -> None:
    hosts = "n1=*.example,db1", "n2=db1", "n3=2001:db8::3", "n4", "n5=localhost"
    made = ostraka("certs", str(tmp_path), "--cluster", "shop", *(f"--node={each}" for each in hosts))
    assert made.err.count(b"Created a new CA") == 2
    assert b"Node n2 shares its host with n1" in made.err

    expected = {"n1": "db1:7401", "n2": "db1:7402", "n3": "[2001:db8::3]:7401", "n4": "n4:7401", "n5": "localhost:7401"}
    for node in expected:
        config = configuration(tmp_path, node)
        assert (config.cluster, config.node) == ("shop", node)
        assert {member.node: str(member.client_address) for member in config.members} == expected
        assert bool(config.remote_client_ports) == (node != "n5")

        named = config.tls.ca, config.tls.cert, config.tls.key, config.tls.client_ca, config.access.admin_token_file
        files = {file.name: file for file in (tmp_path / node).iterdir() if file.name != "node.toml"}
        assert {Path("/etc/ostraka", name) for name in files} == set(named)
        for name, file in files.items():
            assert file.read_bytes() == (tmp_path / name).read_bytes()
            assert name.endswith(".crt") or stat.S_IMODE(file.stat().st_mode) == 0o600
    assert configuration(tmp_path, "n1").data_dir != configuration(tmp_path, "n2").data_dir


def test_a_rerun_replaces_neither_the_token_nor_an_edited_configuration(ostraka: Runner, tmp_path: Path) -> None:
    ostraka("certs", str(tmp_path), "--cluster", "shop", "--node", "n1=db1", "--node", "n2=db2")
    edited = tmp_path / "n1" / "node.toml"
    edited.write_text(edited.read_text() + 'zone = "a"\n')
    assert configuration(tmp_path, "n1").zone == "a"
    kept = {file: file.read_bytes() for file in (edited, tmp_path / "n1/admin.token", tmp_path / "n1/ca.crt")}

    again = ostraka("certs", str(tmp_path), "--node", "n1=db1", "--node", "n3=db3")
    assert b"because it has been edited" in again.err and b"new CA" not in again.err
    assert {file: file.read_bytes() for file in kept} == kept
    assert (tmp_path / "n1/n1.crt").read_bytes() == (tmp_path / "n1.crt").read_bytes()
    for node in "n2", "n3":
        config = configuration(tmp_path, node)
        assert (config.cluster, [member.node for member in config.members]) == ("shop", ["n1", "n2", "n3"])

    other = ostraka("certs", str(tmp_path), "--cluster", "other", "--node", "n4")
    assert other.code == 4 and b"is for the cluster 'shop'" in other.err
    assert not (tmp_path / "n4.crt").exists()


def test_nodes_that_the_configuration_omits_are_named(ostraka: Runner, tmp_path: Path) -> None:
    create_certs(tmp_path, "n1", "n2", clients=("shop",))
    assert b"The nodes n1, n2 have no directory" in ostraka("certs", str(tmp_path), "--node", "n3").err


@pytest.mark.deep
def test_half_of_a_renewal_never_reaches_the_directory_of_a_node(ostraka: Runner, tmp_path: Path) -> None:
    command = "certs", str(tmp_path), "--node"
    assert ostraka(*command, "n1=db1").code == 0
    with patch.object(certificate_authority, "_write_key", side_effect=OSError("interrupted")):
        assert ostraka(*command, "n1=db1").code != 0

    outcome = ostraka(*command, "n2=db2")
    assert outcome.code == 4 and b"--node n1=HOST" in outcome.err
    assert client_contexts(Tls(*(tmp_path / "n1" / name for name in ("ca.crt", "n1.crt", "n1.key"))))
    assert ostraka(*command, "n2=db2", "--node", "n1=db1").code == 0


def test_a_run_that_was_interrupted_at_any_file_can_be_repeated(ostraka: Runner, tmp_path: Path, monkeypatch) -> None:
    writes_left = 0

    def interrupted(file: Path, mode: int) -> AbstractContextManager[BinaryIO]:
        nonlocal writes_left
        writes_left -= 1
        if writes_left == -1:
            raise OSError("interrupted")
        return replacing(file, mode)

    for module in certificate_authority, node_directories:
        monkeypatch.setattr(module, "replacing", interrupted)
    for writes in count():
        writes_left = writes
        certs = tmp_path / str(writes)
        command = "certs", str(certs), "--node", "n1=db1", "--client", "shop"
        if ostraka(*command).code == 0:
            break
        assert ostraka(*command).code == 0
        assert configuration(certs, "n1").node == "n1"
        for name, ca in ("n1/n1", "n1/ca"), ("shop", "n1/client-ca"):
            certificate(certs / f"{name}.crt").verify_directly_issued_by(certificate(certs / f"{ca}.crt"))
            assert client_contexts(Tls(certs / f"{ca}.crt", certs / f"{name}.crt", certs / f"{name}.key"))
    assert writes > 10
