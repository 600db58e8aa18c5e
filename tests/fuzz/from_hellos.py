"""The decoders of a Hello, in each state of a node, and of the node's saved list of known peers."""

import json
from contextlib import suppress

from google.protobuf.message import DecodeError

from ostraka_server.routing.peers.admission import hellos, known_peers
from ostraka_server.rules.membership.directory import Directory
from ostraka_server.rules.paxos.formation import FormationStage, PeerRejected
from ostraka_server.wire import membership_pb2
from ostraka_server.wire.replica_pb2 import Hello, Stage
from tests.fuzz.decoder import Decoder
from tests.server.routing.peers.hellos import DIRECTORY, FOUNDERS, Greeter, founder, hello_of, identity, joiner

_ERRORS = (DecodeError, PeerRejected)


def decoders() -> list[Decoder]:
    passed_on = [{"node": "n3", "replica_address": "[::1]:7501"}]
    samples = [
        hello.SerializeToString()
        for hello in (
            hello_of(FOUNDERS[1], (), seen=[{"node": "n1", "sequence": 7}]),
            hello_of(FOUNDERS[1], directory=DIRECTORY.encode(), addresses=passed_on, zone="a", http_address="h:1"),
            hello_of(identity(5), (), problem="none", free_bytes=5),
        )
    ]
    invitation = hello_of(FOUNDERS[1])
    invitation.stage = Stage.RECORDED
    invitations = [invitation.SerializeToString(), samples[1]]
    saved = founder()
    saved.roster.adopt(DIRECTORY)
    saved.handshake.close()
    return [
        Decoder(
            "hello while forming", ("peers.admission.hellos:_announcement",), _while_forming,
            invitations, _ERRORS, Hello, share=4,
        ),
        Decoder("hello at a member", (), lambda data: _receive(founder(), data), samples, _ERRORS, Hello, share=4),
        Decoder("hello at a pending node", (), lambda data: _receive(joiner(), data), samples, _ERRORS, Hello, share=4),
        Decoder(
            "directory in a hello", ("membership.directory:Directory.decode",), _directory,
            [DIRECTORY.encode()], _ERRORS, membership_pb2.Directory, share=4,
        ),
        Decoder(
            "known peers", ("peers.admission.known_peers:restore",), _known_peers,
            [saved.disk.peers.encode()], share=3,
        ),
    ]  # fmt: skip


def _receive(node: Greeter, data: bytes) -> None:
    """Deliver a Hello, and check that the node's own Hello is still valid afterwards."""
    hello = Hello.FromString(data)
    try:
        node.handshake.on_hello(hello)
    finally:
        _check(node)


def _check(node: Greeter) -> None:
    try:
        hellos.parse(Hello.FromString(node.handshake.hello().SerializeToString()))
    except PeerRejected as error:
        raise AssertionError(f"the node's own Hello is invalid: {error}") from error
    application = node.handshake.standing.application
    texts = [application.waits_for if application else "", *(each.problem for each in node.roster.applicants.values())]
    assert all(text.isprintable() and len(text) < 2000 for text in texts)


def _while_forming(data: bytes) -> None:
    """Deliver the Hello to n1, and then that of n3. Any membership that n1 then records must be valid."""
    node = Greeter(FOUNDERS[0], FormationStage.FORMATTED)
    try:
        _receive(node, data)
    finally:
        with suppress(PeerRejected):
            node.handshake.on_hello(hello_of(FOUNDERS[2], ()))
        _check(node)


def _directory(data: bytes) -> None:
    node = founder()
    _receive(node, hello_of(FOUNDERS[1], directory=data).SerializeToString())
    assert Directory.decode(node.roster.directory.encode()) == node.roster.directory


def _known_peers(data: bytes) -> None:
    """The checksum is corrected where possible, so that the rest of the file is parsed too."""
    disk = founder().disk
    disk.peers = data.decode(errors="replace")
    with suppress(ValueError, RecursionError):
        if isinstance(content := json.loads(disk.peers), dict):
            content.pop("checksum", None)
            disk.peers = json.dumps(content | {"checksum": known_peers._checksum(content)})
    node = founder(disk=disk)
    node.handshake.close()
    assert node.roster.directory.nodes
