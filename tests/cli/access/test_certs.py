"""`ostraka certs` creates each CA once, and issues new certificates on every run."""

import json
import shutil
import stat
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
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
from tests.cli.fakes import Outcome, Runner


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


def members(directory: Path, node: str) -> list[str]:
    return [member.node for member in configuration(directory, node).members]


def contents(directory: Path) -> dict[str, bytes]:
    return {str(file.relative_to(directory)): file.read_bytes() for file in directory.rglob("*.*")}


def changed_since(before: dict[str, bytes], directory: Path) -> set[str]:
    return {name for name, _ in before.items() ^ contents(directory).items()}


def edit(file: Path, old: str, new: str) -> None:
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new))


@pytest.fixture
def certs(ostraka: Runner, tmp_path: Path) -> Callable[..., Outcome]:
    """Runs the command in a directory that has two nodes and a client."""
    run = partial(ostraka, "certs", str(tmp_path))
    assert run("--cluster=shop", "--node=n1=db1,10.0.0.1", "--node=n2=db2", "--client=shop").code == 0
    return run


@pytest.mark.parametrize("arguments", [["--renew"], ["--node=n1", "--node=n2", "--client=shop"]])
def test_a_renewal_changes_only_certificates_and_keys(certs, tmp_path: Path, arguments: list[str]) -> None:
    (tmp_path / "n1/admin.token").write_text("replaced" * 8)
    (tmp_path / "n2/admin.token").unlink()
    before = contents(tmp_path)
    hosts = {name: names(tmp_path / f"{name}.crt") for name in ("n1", "n2", "shop")}

    renewed = certs(*arguments)
    assert (renewed.code, renewed.err) == (0, b"")
    assert b"Copy only n1.crt, n1.key from" in renewed.out and b"Copy the files" not in renewed.out
    stems = "n1", "n2", "shop", "n1/n1", "n2/n2"
    assert changed_since(before, tmp_path) == {f"{stem}.{suffix}" for stem in stems for suffix in ("crt", "key")}
    assert {name: names(tmp_path / f"{name}.crt") for name in hosts} == hosts


def test_a_renewal_creates_nothing_and_names_what_it_cannot_renew(certs, ostraka: Runner, tmp_path: Path) -> None:
    assert ostraka("certs", str(tmp_path / "typo"), "--renew").code == 4
    assert not (tmp_path / "typo").exists()

    (tmp_path / "client-ca.key").unlink()
    (tmp_path / "n1-old.crt").write_bytes((tmp_path / "n1.crt").read_bytes())
    assert b"Did not renew the certificates of n1-old, shop," in certs("--renew").err
    assert not (tmp_path / "client-ca.key").exists()


def test_a_renewal_fails_if_the_certificates_of_the_nodes_would_still_expire(certs, tmp_path: Path) -> None:
    (tmp_path / "ca.key").unlink()
    before = (tmp_path / "shop.crt").read_bytes()
    renewed = certs("--renew")
    assert renewed.code == 4 and b"n1, n2" in renewed.err
    assert (tmp_path / "shop.crt").read_bytes() == before


def test_a_lost_certificate_is_issued_again_for_the_advertised_host(certs, tmp_path: Path) -> None:
    for file in tmp_path.glob("n2.*"):
        file.unlink()
    assert certs("--node=n2").code == 0
    assert names(tmp_path / "n2.crt")[:2] == ["n2", "db2"]


def test_other_hosts_move_a_node_and_the_dropped_ones_are_named(certs, tmp_path: Path) -> None:
    with (tmp_path / "n1/node.toml").open("a") as file:
        file.write('advertise_etcd = "etcd1:2379"\n')
    moved = certs("--node=n1=db9")
    assert b"n1 is no longer valid for db1, 10.0.0.1." in moved.err and b"n1.key, node.toml from" in moved.out
    assert names(tmp_path / "n1.crt")[:3] == ["n1", "db9", "etcd1"]
    assert configuration(tmp_path, "n2").members[0].client_address.host == "db9"


def test_a_final_dot_stays_in_the_address_but_not_in_the_certificate(certs, tmp_path: Path) -> None:
    certs("--node=n3=db3.example.")
    assert names(tmp_path / "n3.crt")[1] == "db3.example"
    assert configuration(tmp_path, "n3").advertise_client.host == "db3.example."
    assert b"no longer valid" not in certs("--node=n3=db3.example.").err


@pytest.mark.parametrize("replaced", ["admin.token", "n1/admin.token"])
def test_a_token_that_may_have_leaked_reaches_no_new_node(certs, tmp_path: Path, replaced: str) -> None:
    leaked = (tmp_path / "admin.token").read_bytes()
    (tmp_path / replaced).write_text("replaced" * 8)
    before = contents(tmp_path)
    rejected = certs("--node=n3=db3")
    assert rejected.code == 4 and b"--new-token" in rejected.err
    assert contents(tmp_path) == before

    assert b"Copy only admin.token from" in certs("--new-token").out
    assert changed_since(before, tmp_path) == {"admin.token", "n1/admin.token", "n2/admin.token"}
    assert certs("--node=n3=db3").code == 0
    (token,) = {(tmp_path / node / "admin.token").read_bytes() for node in (".", "n1", "n2", "n3")}
    assert token != leaked


@pytest.mark.parametrize("was_deleted", [False, True])
def test_a_retired_node_leaves_no_trace(certs, tmp_path: Path, was_deleted: bool) -> None:
    if was_deleted:
        shutil.rmtree(tmp_path / "n1")
    assert certs("--retire=n1", "--node=n3=db1", "--renew").code == 0
    assert not list(tmp_path.rglob("n1*"))
    assert members(tmp_path, "n2") == members(tmp_path, "n3") == ["n2", "n3"]
    assert str(configuration(tmp_path, "n3").advertise_client) == "db1:7401"


@pytest.mark.parametrize("name", ["n9", "shop", "ca", "client-ca"])
def test_only_a_node_can_be_retired(certs, tmp_path: Path, name: str) -> None:
    before = contents(tmp_path)
    assert certs("--retire=n1", f"--retire={name}").code == 4
    assert contents(tmp_path) == before


def test_an_edited_configuration_is_kept_and_the_lines_to_change_are_printed(certs, tmp_path: Path) -> None:
    edited = tmp_path / "n1/node.toml"
    edit(edited, "/var/lib/ostraka", "/data")
    before = edited.read_bytes()
    assert certs("--renew").err == b""

    notes = certs("--retire=n2", "--node=n3=db3").err.decode()
    assert "remove from members: the line of n2" in notes
    assert 'add to members: { node = "n3", replica_address = "db3:7501", client_address = "db3:7401" },' in notes
    assert 'set advertise_client = "db9:7401"' in certs("--node=n1=db9").err.decode()
    assert {"db1", "db9"} <= set(names(tmp_path / "n1.crt")), "the node can run before and after the change"
    assert edited.read_bytes() == before


def test_a_rerun_keeps_the_token_and_the_appended_settings(certs, ostraka: Runner, tmp_path: Path) -> None:
    with (tmp_path / "n1/node.toml").open("a") as file:
        file.write('zone = "a"\n')
    kept = {file: file.read_bytes() for file in (tmp_path / "n1/admin.token", tmp_path / "n1/ca.crt")}

    again = certs("--node", "n1=db1", "--node", "n3=db3")
    assert b"edited" not in again.err and b"new CA" not in again.err
    assert {file: file.read_bytes() for file in kept} == kept
    assert (tmp_path / "n1/n1.crt").read_bytes() == (tmp_path / "n1.crt").read_bytes()
    assert configuration(tmp_path, "n1").zone == "a"
    for node in "n1", "n2", "n3":
        assert (configuration(tmp_path, node).cluster, members(tmp_path, node)) == ("shop", ["n1", "n2", "n3"])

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
    assert outcome.code == 4 and b"add --node n1" in outcome.err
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
