"""Status codes have the names that Go's gRPC servers use."""

import grpc
import pytest

from ostraka.errors import Status
from ostraka_server.api.grpc.context import code_name


@pytest.mark.parametrize(
    ("code", "name"),
    [(0, "OK"), (1, "Canceled"), (4, "DeadlineExceeded"), (5, "NotFound"), (16, "Unauthenticated"), (99, "Unknown")],
)
def test_codes_have_names(code: int, name: str) -> None:
    assert code_name(code) == name


def test_every_code_has_a_unique_name() -> None:
    assert len({code_name(code.value[0]) for code in grpc.StatusCode}) == len(grpc.StatusCode)


def test_the_codes_are_those_of_grpcio() -> None:
    assert {code.name: code.value for code in Status} == {code.name: code.value[0] for code in grpc.StatusCode}
