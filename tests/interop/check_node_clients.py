"""grpcurl, etcdctl and the SDK of the previous release work with real nodes, with and without mutual TLS."""

import base64
import json
import shutil
from typing import NamedTuple

import pytest

from tests.interop.programs import CommandFailed, Programs, until
from tests.upgrade import releases

VALUE = "v" * 500_000

SDK_PROGRAM = """
import asyncio, sys
import ostraka.aio

async def main(prefix, endpoint, *files):
    async with ostraka.aio.Client(endpoint, timeout=60, **dict(zip(("ca", "cert", "key"), files))) as client:
        values = {f"{prefix}{number:03}": bytes([number]) * (900_000 if number < 5 else 10) for number in range(200)}
        await asyncio.gather(*(client.put(key, value) for key, value in values.items()))
        assert {each.key.decode(): each.value async for each in client.range(prefix=prefix)} == values
        assert (await client.get(prefix + "000")).value == values[prefix + "000"]
        assert (await client.members()).members
        async for event in client.watch(prefix + "000", initial=True):
            assert event.value == values[prefix + "000"]
            break
        assert (await client.delete(prefix=prefix)).deleted == len(values)
    print(ostraka.__file__)

asyncio.run(main(*sys.argv[1:]))
"""


class Node(NamedTuple):
    native: str
    etcd: str
    files: list[str]
    """The CA, and an admin's certificate and key. The list is empty if the node has no TLS."""

    @property
    def tls_options(self) -> list[str]:
        return [f"--{name}={file}" for name, file in zip(("cacert", "cert", "key"), self.files, strict=False)]


@pytest.fixture(params=["plain", "tls"])
def node(request: pytest.FixtureRequest, programs: Programs) -> Node:
    if request.param == "plain":
        store = request.getfixturevalue("store")
        return Node(store.native[0], store.grpc[0], [])
    secured = request.getfixturevalue("secured")
    return Node(secured.native, secured.grpc, secured.copy_certificates("admin", programs))


def test_grpcurl_needs_only_reflection(node: Node, programs: Programs) -> None:
    def grpcurl(*arguments: str, **request: str) -> str:
        fields = {name: base64.b64encode(text.encode()).decode() for name, text in request.items()}
        options = [*(node.tls_options or ["-plaintext"]), *(["-d=@"] if request else [])]
        return programs.output("grpcurl", *options, node.native, *arguments, stdin=json.dumps(fields))

    assert "ostraka.v1.KV" in grpcurl("list").split()
    assert "rpc Put (" in grpcurl("describe", "ostraka.v1.KV")
    grpcurl("ostraka.v1.KV/Put", key="grpcurl", value=VALUE)
    assert base64.b64decode(json.loads(grpcurl("ostraka.v1.KV/Get", key="grpcurl"))["kv"]["value"]) == VALUE.encode()
    with pytest.raises(CommandFailed, match="Code: InvalidArgument"):
        grpcurl("ostraka.v1.KV/Put", key="")


def test_etcdctl_writes_reads_watches_and_renews(node: Node, programs: Programs) -> None:
    endpoint = f"--endpoints={'https' if node.files else 'http'}://{node.etcd}"
    etcdctl = ("etcdctl", endpoint, "--dial-timeout=1m", "--command-timeout=1m", *node.tls_options)
    lease = programs.output(*etcdctl, "lease", "grant", "600").split()[1]
    written = json.loads(programs.output(*etcdctl, "put", "etcdctl", f"--lease={lease}", "-wjson", stdin=VALUE))
    assert programs.output(*etcdctl, "get", "etcdctl", "--print-value-only") == VALUE
    assert "TTL(600)" in programs.output(*etcdctl, "lease", "keep-alive", "--once", lease)
    programs.start("watch", *etcdctl, "watch", "etcdctl", f"--rev={written['header']['revision']}")
    until(lambda: VALUE in programs.log("watch"), "the watch reports the value")
    programs.output(*etcdctl, "lease", "revoke", lease)
    until(lambda: "DELETE" in programs.log("watch"), "the watch reports the deletion")
    with pytest.raises(CommandFailed, match="requested lease not found"):
        programs.output(*etcdctl, "lease", "revoke", lease)


@pytest.mark.parametrize("node", ["plain", "tls"], indirect=True)
def test_the_sdk_of_the_previous_release_works(node: Node, programs: Programs) -> None:
    wheel = shutil.copy(releases.wheel(releases.PREVIOUS), programs.directory)
    python = ("env", f"PYTHONPATH={wheel}", "python")
    assert programs.output(*python, "-c", SDK_PROGRAM, "sdk/", node.native, *node.files).startswith(wheel)
