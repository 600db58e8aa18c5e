"""grpcio, grpc-go and grpc-js pass the cases of gRPC's interoperability tests against service.py.

Each client is a program with the arguments `ADDRESS [CA CERTIFICATE KEY]`. It reads one `Call` per line as JSON, and
prints one line with the `Result` of each repetition. The cases are therefore written only once, in this file.
"""

import json
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from random import Random
from subprocess import PIPE
from typing import Literal, NamedTuple

import pytest

from ostraka.errors import Status
from ostraka.testing._devcluster.ports import find_free
from ostraka_server.api.grpc.context import status_code
from tests import certificates
from tests.interop import service
from tests.interop.programs import Programs, until_listening
from tests.interop.proxies import ROUTES, Route, haproxy
from tests.processes import in_background


class Call(NamedTuple):
    path: str
    requests: Sequence[str] = ("",)
    style: Literal["unary", "stream", "ping-pong", "cancel"] = "unary"
    """A stream sends all requests first. The last two styles read a response after each, and then end or cancel."""
    metadata: Mapping[str, str] = {}
    """Binary values are in hexadecimal, as in the trailers of a result."""
    gzip: bool = False
    timeout_ms: int = 60_000
    workers: int = 1
    rounds: int = 1
    """Each of the concurrent workers makes the call this many times."""


class Result(NamedTuple):
    responses: Sequence[str] = ()
    code: Status = Status.OK
    message: str | None = None
    """None stands for any text."""
    trailers: Mapping[str, str] = {}


ECHO, FAIL, PEER, SLEEP, IDLE, JOIN, SPLIT, CHAT = (
    f"/interop.Test/{name}" for name in ("Echo", "Fail", "Peer", "Sleep", "Idle", "Join", "Split", "Chat")
)
LARGE, HUGE, *PARTS = (Random(size).randbytes(size).hex() for size in (150_000, 1_500_000, 20_000, 4, 1000, 40_000))
NEVER_MS = 3_600_000
METADATA = {"echo-text": "a value, with spaces", "echo-bytes-bin": "00fffe2c"}
SPECIAL = " \ta message\r\nwith 100%, %41, é, € and \U0001f3fa\n "
FAILED, CANCELLED = Status.FAILED_PRECONDITION, Status.CANCELLED

CASES = {
    "empty unary": (Call(ECHO), Result([""])),
    "large unary": (Call(ECHO, [LARGE]), Result([LARGE])),
    "unary of 3 MB": (Call(ECHO, [HUGE]), Result([HUGE])),
    "client streaming": (Call(JOIN, PARTS, "stream"), Result(["".join(PARTS)])),
    "server streaming": (Call(SPLIT, [",".join(PARTS)], "stream"), Result(PARTS)),
    "ping-pong": (Call(CHAT, PARTS, "ping-pong"), Result(PARTS)),
    "empty stream": (Call(CHAT, [], "stream"), Result()),
    "compressed empty unary": (Call(ECHO, gzip=True), Result([""])),
    "compressed unary": (Call(ECHO, [LARGE], gzip=True), Result([LARGE])),
    "compressed stream": (Call(JOIN, PARTS, "stream", gzip=True), Result(["".join(PARTS)])),
    "custom metadata": (Call(ECHO, metadata=METADATA), Result([""], trailers=METADATA)),
    "status of a unary call": (Call(FAIL, ["why"]), Result([], FAILED, "why")),
    "status of a stream": (Call(CHAT, ["first", "!why"], "ping-pong"), Result(["first"], FAILED, "why")),
    "special status message": (Call(FAIL, [SPECIAL]), Result([], FAILED, SPECIAL)),
    "unimplemented method": (Call("/interop.Test/Missing"), Result([], Status.UNIMPLEMENTED)),
    "unimplemented service": (Call("/interop.Missing/Echo"), Result([], Status.UNIMPLEMENTED)),
    "request above the limit": (Call(ECHO, [2 * HUGE]), Result([], Status.RESOURCE_EXHAUSTED)),
    "cancel after begin": (Call(JOIN, [], "cancel", timeout_ms=NEVER_MS), Result([], CANCELLED)),
    "cancel after the first response": (
        Call(CHAT, ["first"], "cancel", timeout_ms=NEVER_MS),
        Result(["first"], CANCELLED),
    ),
    "timeout on a sleeping server": (Call(SLEEP, timeout_ms=200), Result([], Status.DEADLINE_EXCEEDED)),
    "no handler is left running": (Call(IDLE), Result([""])),
    "concurrent large unary": (Call(ECHO, [LARGE], workers=50), Result([LARGE])),
    "soak": (Call(ECHO, ["again"], workers=4, rounds=250), Result(["again"])),
}

EARLY_ERRORS = ("status of a stream", "request above the limit")
"""These fail while the client is still sending. HAProxy 2.6 then cancels the stream, which grpcio may report."""

CLIENTS = {"grpcio": ("python", "client.py"), "grpc-go": ("client",), "grpc-js": ("node", "client.js")}


class Service(NamedTuple):
    address: str
    aging_address: str
    certificates: Path | None


@pytest.fixture(scope="module", params=["plain", "tls"])
def served(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    directory = tmp_path_factory.mktemp("service")
    tls = certificates.create_certs(directory, "n1", clients=("shop",)) if request.param == "tls" else None
    address, aging_address = (f"127.0.0.1:{port}" for port in find_free(2))
    command = [sys.executable, "-m", service.__name__, address, aging_address]
    log = directory / "service.log"
    with in_background([*command, str(tls)] if tls else command, log, cwd=Path(__file__).parents[2]):
        until_listening(address)
        yield Service(address, aging_address, tls)
    assert "Traceback" not in log.read_text()


def start(programs: Programs, client: str, address: str, tls: Path | None) -> Callable[[Call], list[Result]]:
    """Start a client, and return a function that lets it make a call."""
    for script in CLIENTS[client][1:]:
        programs.write(script, Path(__file__).with_name(script).read_text())
    files = programs.copy_certificates(tls, "shop") if tls else ()
    process = programs.start(client, *CLIENTS[client], address, *files, stdin=PIPE, stdout=PIPE)

    def parse(responses: list[str], code: int, message: str, trailers: dict[str, str]) -> Result:
        echoed = {name: value for name, value in trailers.items() if name.startswith("echo-")}
        return Result(responses, status_code(code), message, echoed)

    def make(call: Call) -> list[Result]:
        print(json.dumps(call._asdict()), file=process.stdin, flush=True)
        results = [parse(**each) for each in json.loads(process.stdout.readline())]
        assert len(results) == call.workers * call.rounds
        return results

    return make


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("client", CLIENTS)
def test_the_client_passes_every_case(
    served: Service, programs: Programs, subtests: pytest.Subtests, client: str, route: Route
) -> None:
    make = start(programs, client, route(programs, served.address, served.certificates), served.certificates)
    for name, (call, expected) in CASES.items():
        with subtests.test(name):
            for result in make(call):
                if (client, route, result.code) == ("grpcio", haproxy, CANCELLED) and name in EARLY_ERRORS:
                    continue
                assert result.code is expected.code, result.message
                assert expected.message in (None, result.message)
                assert result.trailers == expected.trailers
                are_equal = result.responses == list(expected.responses)  # pytest's comparison would take minutes.
                assert are_equal, f"the responses have the sizes {[len(each) for each in result.responses]}"


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("client", CLIENTS)
def test_goaway_during_traffic_fails_no_call(served: Service, programs: Programs, client: str, route: Route) -> None:
    make = start(programs, client, route(programs, served.aging_address, served.certificates), served.certificates)
    results = make(Call(PEER, workers=8, rounds=3 * service.AGE_MS // service.PEER_DELAY_MS))
    assert [each for each in results if each.code is not Status.OK] == []
    assert len({each.responses[0] for each in results}) > 1, "the calls did not move to another connection"


@pytest.mark.parametrize(
    "options",
    [
        "--no-dep",
        "--padding=255",
        "--window-bits=10 --connection-window-bits=10",
        "--header-table-size=0 --encoder-header-table-size=0",
        "--header-table-size=0 --header-table-size=65536",
        "--trailer=last:yes",
    ],
)
def test_nghttp_gets_its_message_back(served: Service, programs: Programs, options: str) -> None:
    message = "\0\0\2\0\0" + LARGE[: 2 << 16]
    command = ["nghttp", *options.split(), f"--data={programs.write('request', message)}"]
    command += ["--header=content-type:application/grpc", "--header=te:trailers"]
    if served.certificates is not None:
        _, certificate, key = programs.copy_certificates(served.certificates, "shop")
        command += [f"--cert={certificate}", f"--key={key}"]
    command.append(f"{'https' if served.certificates else 'http'}://{served.address}{ECHO}")
    is_equal = programs.output(*command) == message
    assert is_equal
    assert programs.output(*command, "--multiply=5", "--verbose", "--null-out").count("grpc-status: 0") == 5
