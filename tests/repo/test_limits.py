"""The values in the tables of docs/reference/limits.md match the code.

The page lists only the limits that users can reach. An internal bound needs no entry there or here.
"""

import re
from datetime import timedelta

from ostraka._transport import connection
from ostraka._util.parsing.durations import duration
from ostraka._util.parsing.numbers import size
from ostraka_server.api.etcd.http import decoding, requests
from ostraka_server.api.http import server
from ostraka_server.base.config import Config
from ostraka_server.replica.calls import unsent
from ostraka_server.replica.shard import proposals
from ostraka_server.replica.shard.checkpoint import holds
from ostraka_server.replica.shard.reservations import memory
from ostraka_server.routing.gateway import routing
from ostraka_server.routing.peers.admission import applicants
from ostraka_server.rules.commands import reservation_validation, txn_validation, validation
from ostraka_server.rules.machine import sessions
from ostraka_server.rules.machine.lease import leases, locks
from ostraka_server.rules.machine.mvcc import deleting
from ostraka_server.rules.machine.txn import evaluation as transaction
from ostraka_server.rules.placement import moves
from ostraka_server.services.access import changes, pages
from ostraka_server.services.quotas import stored
from tests.repo import reference, sources

FIXED_LIMITS = {
    "KEYS_TOGETHER_MAX": validation.KEYS_TOGETHER_MAX,
    "REPLACED_BYTES_MAX": proposals.REPLACED_BYTES_MAX,
    "DELETE_BYTES_MAX": deleting.DELETE_BYTES_MAX,
    "DELETE_KEYS_MAX": deleting.DELETE_KEYS_MAX,
    "DELETE_PREV_KEYS_MAX": deleting.DELETE_PREV_KEYS_MAX,
    "DELETE_PREV_BYTES_MAX": deleting.DELETE_PREV_BYTES_MAX,
    "TXN_RESPONSE_BYTES_MAX": transaction.TXN_RESPONSE_BYTES_MAX,
    "TXN_ROWS_MAX": transaction.TXN_ROWS_MAX,
    "RESERVED_KEYS_MAX": reservation_validation.RESERVED_KEYS_MAX,
    "RESERVED_BYTES_MAX": memory.RESERVED_BYTES_MAX,
    "CLIENT_RESERVED_BYTES_MAX": memory.CLIENT_RESERVED_BYTES_MAX,
    "TXN_DEPTH_MAX": txn_validation.TXN_DEPTH_MAX,
    "SHARDS_MAX": routing.SHARDS_MAX,
    "TTL_MS_MIN": validation.TTL_MS_MIN,
    "TTL_MS_MAX": validation.TTL_MS_MAX,
    "LEASES_MAX": leases.LEASES_MAX,
    "WAITERS_MAX": locks.WAITERS_MAX,
    "FENCES_MAX": validation.FENCES_MAX,
    "LOCK_VALUE_BYTES_MAX": validation.LOCK_VALUE_BYTES_MAX,
    "QUOTAS_MAX": stored.QUOTAS_MAX,
    "QUOTA_PREFIX_BYTES_MAX": stored.QUOTA_PREFIX_BYTES_MAX,
    "HOLDS_MAX": holds.HOLDS_MAX,
    "SESSIONS_MAX": sessions.SESSIONS_MAX,
    "SESSIONS_BYTES_MAX": sessions.SESSIONS_BYTES_MAX,
    "SESSION_ANSWER_BYTES_MAX": sessions.SESSION_ANSWER_BYTES_MAX,
    "APPLICANTS_MAX": applicants.APPLICANTS_MAX,
    "CONCURRENT_MOVES_MAX": moves.CONCURRENT_MOVES_MAX,
    "POLICY_BYTES_MAX": pages.POLICY_BYTES_MAX,
    "NAME_BYTES_MAX": changes.NAME_BYTES_MAX,
    "CREDENTIALS_MAX": changes.CREDENTIALS_MAX,
    "USER_ROLES_MAX": changes.USER_ROLES_MAX,
    "STEPS_MAX": changes.STEPS_MAX,
    "UNANSWERED_CALLS_MAX": connection.UNANSWERED_CALLS_MAX,
    "QUEUED_BYTES_MAX": connection.QUEUED_BYTES_MAX,
    "COMMAND_BYTES_MAX": connection.COMMAND_BYTES_MAX,
    "HEADER_BYTES_MAX": server.HEADER_BYTES_MAX,
    "HEADER_TIMEOUT_MS": server.HEADER_TIMEOUT_MS,
    "BODY_TIMEOUT_MS": requests.BODY_TIMEOUT_MS,
    "WRITE_TIMEOUT_MS": unsent.WRITE_TIMEOUT_MS,
    "JSON_DEPTH_MAX": decoding.JSON_DEPTH_MAX,
    "JSON_TOKENS_MAX": decoding.JSON_TOKENS_MAX,
}
"""The value of each fixed limit, by its documented name. The name stays the same when a constant moves."""


def documented() -> dict[str, int]:
    """Return the value of each table row that starts with a name, in bytes, in milliseconds or as a count."""
    page = (sources.ROOT / "docs" / "reference" / "limits.md").read_text()
    rows = re.findall(r"^\| `([\w.]+)` \| (\d[^|]*) \|", page, re.MULTILINE)
    return {name: _number(name.lower(), text.replace(",", "")) for name, text in rows}


def _number(name: str, text: str) -> int:
    if "_ms" in name:
        return duration(text) // timedelta(milliseconds=1)
    return size(text) if "_bytes" in name else int(text)


def test_configurable_limits_are_documented_with_their_defaults() -> None:
    defaults = {setting.key: setting.default for setting in Config.describe() if reference.is_limit(setting)}
    assert {name: value for name, value in documented().items() if "." in name} == defaults


def test_fixed_limits_are_documented_with_their_values() -> None:
    assert {name: value for name, value in documented().items() if "." not in name} == FIXED_LIMITS
