"""The audit log: the content of its records, and its behavior under a flood of events."""

import json
import logging
from collections import Counter
from typing import Any

import pytest

from ostraka.v1.access_pb2 import ADMIN, READ, WRITE
from ostraka_server.base.logging_setup import ConsoleFormatter, JsonFormatter
from ostraka_server.services.access import audit
from ostraka_server.services.access.audit import AuditLog, Kind
from ostraka_server.services.access.rights import Need
from tests.rigs.clocks import ManualClock

PEER = "192.0.2.1:5000"
NEED = Need(WRITE, b"orders/", b"orders0")


@pytest.fixture(autouse=True)
def _capture(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "ostraka.audit")


def records(caplog: pytest.LogCaptureFixture) -> list[dict[str, Any]]:
    lines = [json.loads(JsonFormatter().format(record)) for record in caplog.records]
    return [{name: line[name] for name in line.keys() - {"time", "level", "logger"}} for line in lines]


def test_a_record_names_the_user_the_peer_the_operation_and_the_range(caplog: pytest.LogCaptureFixture) -> None:
    log = AuditLog(ManualClock())
    log.denied("shop", PEER, "put", NEED, enforced=True)
    log.denied("shop", PEER, "range", Need(READ, b"\xff"), enforced=False)
    log.denied("shop", PEER, "compact", Need(ADMIN), enforced=True)
    log.unauthenticated(PEER, "Exchange", "the token has expired", enforced=True, user="shop")
    log.admin("shop", PEER, "Split", "shard 1")
    found = records(caplog)
    assert {(each.pop("user"), each.pop("peer")) for each in found} == {("shop", PEER)}
    assert found == [
        {"event": "denied a request", "operation": "put", "permission": "write", "start": "orders/", "end": "orders0"},
        {"event": "would deny a request", "operation": "range", "permission": "read", "start": "\\xff", "end": None},
        {"event": "denied a request", "operation": "compact", "permission": "admin"},
        {"event": "authentication failed", "operation": "Exchange", "why": "the token has expired"},
        {"event": "admin operation", "operation": "Split", "detail": "shard 1"},
    ]
    assert (log.denials, log.failed_authentications, log.admin_operations) == ({True: 2, False: 1}, {True: 1}, 1)


@pytest.mark.deep
def test_a_flood_is_bounded_and_hides_no_other_source(caplog: pytest.LogCaptureFixture) -> None:
    log = AuditLog(ManualClock())
    for number in range(3000):
        log.denied("noisy", PEER, f"operation {number % 30}", NEED, enforced=True)
        log.unauthenticated(f"[2001:db8::{number % 100}]:{number}", "Exchange", "no credentials", enforced=True)
        log.admin("root", PEER, "HashRange")
    assert Counter(each["event"] for each in records(caplog)) == {
        "denied a request": audit.DENIALS_MAX,
        "authentication failed": (audit.HOSTS_MAX + 1) * audit.DENIALS_PER_OPERATION_MAX,
        "admin operation": audit.ADMIN_PER_OPERATION_MAX,
    }
    caplog.clear()
    log.denied("quiet", PEER, "put", NEED, enforced=True)
    log.admin("noisy", PEER, "Split")
    log.admin("root", PEER, "ChangePolicy")
    assert [each["user"] for each in records(caplog)] == ["quiet", "noisy", "root"]


def test_dropped_records_are_reported_without_a_further_event(caplog: pytest.LogCaptureFixture) -> None:
    clock = ManualClock()
    log = AuditLog(clock)
    for _ in range(2):  # The quota is renewed.
        caplog.clear()
        for _ in range(audit.DENIALS_PER_OPERATION_MAX + 7):
            log.denied("noisy", PEER, "put", NEED, enforced=True)
        clock.advance(audit.WINDOW_S)
        *written, last = records(caplog)
        assert len(written) == audit.DENIALS_PER_OPERATION_MAX
        assert last == {"event": "dropped audit records", "kind": "denial", "source": "noisy", "count": 7}
    assert log.dropped == {Kind.DENIAL: 14}


@pytest.mark.parametrize("name", ["a\nuser=root", "\x1b[31m\x00", "<img src=x>", "Zoë", "\u202eab\u2028\x85", '" x="'])
def test_a_name_stays_plain_text_on_one_line(name: str, caplog: pytest.LogCaptureFixture) -> None:
    AuditLog(ManualClock()).denied(name, PEER, "put", Need(WRITE, name.encode(), b"\xfe" * 10_000), enforced=True)
    (record,) = caplog.records
    for formatter in JsonFormatter(), ConsoleFormatter():
        line = formatter.format(record)
        assert line.isprintable()
        assert len(line) < 1000
    assert (records(caplog)[0]["user"], records(caplog)[0]["start"]) == (name, name)
    assert f" user={name if name.isalpha() else json.dumps(name)} peer=" in ConsoleFormatter().format(record)
