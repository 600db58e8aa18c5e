"""No request can make today's replicas diverge from those of a release.

The requests are generated from the `.proto` descriptors, and the releases' own state machines execute them.
"""

import re
from functools import cache
from random import Random

import pytest

from ostraka.v1.common_pb2 import CLAIMED, INVALID, NOT_UPGRADED
from ostraka.v1.exchange_pb2 import Command
from ostraka_server.calls.call import Call
from ostraka_server.calls.request_levels import GUARDED, IGNORABLE
from ostraka_server.commands.results import Rejected
from ostraka_server.commands.table import request_in
from ostraka_server.levels import HIGHEST, Level
from ostraka_server.machine import Machine
from ostraka_server.wire.entry_pb2 import Entry
from tests.rigs.clocks import virtual_time
from tests.rigs.node.stepped import SteppedNode
from tests.upgrade import releases, schema
from tests.upgrade.generated import Generator, names, names_in, paths
from tests.upgrade.replay import empty_machine, replay, step, with_records

COMMAND_PATHS = [path for path in paths(Command.DESCRIPTOR) if path[0].containing_oneof is not None]
TRIES_PER_KIND = 40
"""Each kind of command is generated at least this often, although most kinds have only a few paths."""

EXECUTED_AT_EVERY_LEVEL = "ostraka.v1.Compare.unchanged_since"
"""The release of level 9 proposed and executed this compare at level 4, so its logs can contain it there."""

READ_ONLY_BY_THE_LEADER = ("ostraka.v1.RenewRequest.allows_pending", "ostraka.v1.RenewRequest.background")
"""These fields reach the log at any level. They affect the time of the response, and no state machine reads them."""

WITHOUT_SESSION = ("resolve", "outcome", "forget")
"""Only nodes send these commands, and never in a session. No release could store their results in one."""


def schedule(random):
    """Return every path of a command at least once, in random order."""
    kinds = {}
    for path in COMMAND_PATHS:
        kinds.setdefault(path[0], []).append(path)
    chosen = [path for of_kind in kinds.values() for path in of_kind * -(-TRIES_PER_KIND // len(of_kind))]
    random.shuffle(chosen)
    return chosen


def commands(machine, seed):
    """Yield generated commands that refer to the current state of `machine`. A third of them belong to a session."""
    random = Random(seed)
    generator = Generator(random)
    yield Command(register={"client": 77})
    yield Command(put={"key": b"z"})  # An early restore would close an empty shard to all later commands.
    for sequence, path in enumerate(schedule(random), 1):
        generator.revision = machine.revision
        generator.tokens += filter(None, [machine.lessor.locks.token(random.choice((b"a", b"b", b"c", b"d")))])
        command = generator.along(path)
        for field in ("client", "sequence", "answered_below"):
            command.ClearField(field)
        if sequence % 3 == 0 and command.WhichOneof("request") not in WITHOUT_SESSION:
            command.client, command.sequence, command.answered_below = 77, sequence, sequence
        yield command


def at_every_shard_level(test):
    """Run a test for each release, and each level that a shard can have while that release is one of its replicas.

    The quick tier has the latest release at its own level. CI leaves the other pairs to `.ci/release`.
    """
    pairs = [(release, level) for release in releases.RELEASED for level in releases.RELEASED if level <= release]
    cases = [*(pytest.param(*pair, marks=[pytest.mark.deep, pytest.mark.release]) for pair in pairs[:-1]), pairs[-1]]
    return pytest.mark.parametrize(("release", "level"), cases, indirect=["release"])(test)


def assert_same(log, ours, theirs):
    for slot, (entry, our, their) in enumerate(zip(log, ours, theirs, strict=True), 1):
        if our != their:
            executed = [Command.FromString(each) for each in Entry.FromString(entry).commands]
            pytest.fail(f"slot {slot} diverges: today {our}, the release {their}, for {executed}")


# -- Declarations


def wrongly_declared(release, guarded):
    """Return the request fields and enum values whose declared level contradicts what `release` defines."""
    services = [service for file in schema.files() for service in file.services_by_name.values()]
    requests = {method.input_type for service in services for method in service.methods}
    inside_commands = {path[-1].message_type for path in COMMAND_PATHS}
    wrong = set()
    for request in requests - inside_commands:
        if request.fields and not any(field.full_name in release.names for field in request.fields):
            continue  # The release does not have this RPC and responds with UNIMPLEMENTED.
        for path in paths(request):
            outer = [field.full_name for field in path[:-1]]
            for name in names(path[-1]):
                steps = [*outer, path[-1].full_name, name]
                level = max((guarded[step].level for step in steps if step in guarded), default=Level.FIRST)
                is_defined = release.names.issuperset(steps)
                if is_defined == (level > release.level) and (is_defined or IGNORABLE.keys().isdisjoint(steps)):
                    wrong.add(name)
    return wrong


@pytest.mark.deep
def test_every_field_that_a_release_lacks_has_a_declared_level(release):
    assert wrongly_declared(release, GUARDED) == set(), "declare these in calls/request_levels.py"


@pytest.mark.deep
def test_the_declarations_are_checked_one_by_one(release):
    """Each is checked against the last release that lacks it. An older one may lack the enclosing command as well."""
    following = min((level for level in releases.RELEASED if level > release.level), default=HIGHEST)
    newer = [name for name, feature in GUARDED.items() if release.level < feature.level <= following]
    assert newer or following == HIGHEST, "only the unreleased level may have no requests yet"
    for name in newer:
        assert name in wrongly_declared(release, {key: GUARDED[key] for key in GUARDED.keys() - {name}})


def test_only_existing_fields_are_declared():
    services = [service for file in schema.files() for service in file.services_by_name.values()]
    requests = {method.input_type for service in services for method in service.methods}
    existing = {name for request in requests for path in paths(request) for name in names(path[-1])}
    assert GUARDED.keys() | IGNORABLE.keys() <= existing


# -- What a leader proposes


@cache
def serve(level):
    """Send all generated commands to today's node, whose shard is at `level`.

    Returns the shard's log, and each command with its reply and whether it was proposed.
    Tests share the result, so they must not modify it.
    """
    logs, served, apply = {}, [], Machine.apply

    def recorded(machine, slot, payload):
        logs.setdefault(machine, []).append(payload)
        return apply(machine, slot, payload)

    @virtual_time
    async def run(clock):
        node = SteppedNode(clock, level=level)
        node.gateway.serves_test_kit = True
        group = node.groups[1]
        for command in commands(group.machine, seed=level):
            if group.machine.unflushed_entries > 500:  # The node stops applying entries at 1,000.
                node.flush(1)
            before = group.machine.applied_slot
            replies = node.submit(command, timeout_ms=20)
            if not replies:  # It is executed by a task, or it waits for a lock to change and gets no reply.
                await clock.sleep(0.01)
                node.settle()
            served.append((command, replies[0] if replies else None, group.machine.applied_slot > before))
        for command in commands(group.machine, seed=level):
            if is_internal(command):  # Nodes send these to each other, past the validation of client requests.
                replies, before = [], group.machine.applied_slot
                node.gateway.begin(Call(command.SerializeToString(), command, clock.now() + 0.02, replies.append))
                served.append((command, replies[0] if replies else None, group.machine.applied_slot > before))
        group.proposer.split(2, b"c")
        served.insert(0, logs[group.machine])

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Machine, "apply", recorded)
        run()
    return served[0], served[1:]


@cache
def proposed_at(level):
    """Return an entry for each name that occurs in the log of `serve`, and the result of replaying that log today."""
    log, _ = serve(level)
    entries = {}
    for entry in map(Entry.FromString, filter(None, log)):
        used = names_in(entry).union(*(names_in(Command.FromString(each)) for each in entry.commands))
        entries.update(dict.fromkeys(used, entry))
    return entries, replay(log)


def is_internal(command):
    return getattr(command, command.WhichOneof("request")).DESCRIPTOR.file.name.endswith("/transaction.proto")


@pytest.mark.deep
@at_every_shard_level
def test_a_request_is_rejected_before_it_is_proposed_or_a_release_executes_it_identically(release, level):
    log, served = serve(level)
    assert sum(proposed for _, _, proposed in served) > 100
    entries, ours = proposed_at(level)
    for name, entry in entries.items():
        assert name in release.names or name in READ_ONLY_BY_THE_LEADER, f"proposed at level {level}: {entry}"
    (theirs,) = release.replay(log)
    assert_same(log, ours, theirs)


@pytest.mark.deep
@pytest.mark.parametrize("level", [*releases.BY_TIER, HIGHEST])
def test_a_request_is_rejected_as_not_upgraded_exactly_below_its_level(level):
    rejected = set()
    for command, reply, proposed in serve(level)[1]:
        is_read = Call(b"", command, 0.0, print).is_read
        used = {name: GUARDED[name] for name in names_in(command) & GUARDED.keys()}
        lacking = {name for name, each in used.items() if each.level > level and not (each.writes_only and is_read)}
        reason = None if reply is None else reply.error.detail.reason
        if lacking:
            assert reason in (NOT_UPGRADED, INVALID) and not proposed, command
            assert reason == INVALID or re.search(r"available since 0\.\d+:", reply.error.message)
            rejected |= lacking if reason == NOT_UPGRADED else set()
        else:
            assert reason != NOT_UPGRADED, command
    in_commands = {name for path in paths(Command.DESCRIPTOR) for name in names(path[-1])}
    assert rejected == {name for name, feature in GUARDED.items() if feature.level > level and name in in_commands}


# -- What a replica applies


def generated_log(level, seed, accepts):
    """Return a log at `level` of the generated commands that `accepts`, the well-formed ones, and its `replay`.

    No gateway filters these commands, so the log stands for anything that a leader of another release might propose.
    """
    machine, log, executed, steps = empty_machine(), [], [], []
    for command in filter(accepts, commands(machine, seed)):
        # The releases differ in why a closed shard rejects a command above its level. None of them proposes one.
        if machine.restore.is_closed and request_in(command)[0].level > level:
            continue

        slot = len(log) + 1
        entry = Entry(format=level, proposer=1, round=1, number=slot, wall_ms=1_800_000_000_000 + 400 * slot)
        entry.group_ms = 5 * slot if level >= Level.LEASES else 0
        entry.commands.append(command.SerializeToString())
        log.append(entry.SerializeToString())
        (result,) = machine.apply(slot, log[-1])
        steps.append(step(machine, [result]))
        if not (isinstance(result, Rejected) and result.reason in (INVALID, CLAIMED)):
            executed.append(command)
    log.append(Entry(format=level, split={"group": 2, "at": b"c"}).SerializeToString())
    steps.append(step(machine, machine.apply(len(log), log[-1])))
    return log, executed, with_records(machine, steps)


def names_executed_at(level):
    """Return the names in the generated commands that are well-formed at `level`."""
    _, executed, _ = generated_log(level, 0, lambda command: True)
    return set().union(*map(names_in, executed))


@pytest.mark.deep
@at_every_shard_level
def test_a_release_and_todays_code_apply_any_entry_identically(release, level):
    def accepts(command):
        if any(is_internal(each) for each in command.batch.commands):
            return False  # No gateway proposes such a batch, and the release of level 9 can crash on it.
        return EXECUTED_AT_EVERY_LEVEL in release.names or EXECUTED_AT_EVERY_LEVEL not in names_in(command)

    log, _, ours = generated_log(level, release.level, accepts)
    (theirs,) = release.replay(log)
    assert_same(log, ours, theirs)


@pytest.mark.deep
def test_a_range_compare_in_a_log_of_level_4_is_executed():
    """The release of level 9 acknowledged such writes before an upgrade was finished. Replaying must not lose them."""
    assert EXECUTED_AT_EVERY_LEVEL in names_executed_at(Level.FIRST)


def names_in_a_restore():
    """Execute a restore, and return the names in its commands. It needs an empty shard, which generated logs lack."""
    machine, step = empty_machine(), {"key": b"a", "run": 1}
    rows = {"keys": [b"a"], "values": [b"b"], "create_revisions": [2], "mod_revisions": [3], "versions": [2]}
    lease = {"lease": 1, "ttl_ms": 100, "remaining_ms": 100, "of_key": True, "owner": "ada"}
    steps = [
        Command(restore_begin={**step, "run": 2, "backup": "text"}),
        Command(restore_reset={**step, "previous_run": 2, "backup": "text"}),
        Command(
            restore_import={**step, "rows": {**rows, "lease_ids": [1]}, "leases": [lease, {**lease, "shards": [2]}]}
        ),
        Command(restore_finish={**step, "revision": 10, "token_floor": 10}),
    ]
    entry = Entry(format=HIGHEST, commands=[each.SerializeToString() for each in steps])
    assert not any(isinstance(result, Rejected) for result in machine.apply(1, entry.SerializeToString()))
    return set().union(*map(names_in, steps))


def names_in_a_pin():
    """Execute a pin, and return its names. It needs the exact key range of a shard, which generated ones lack."""
    machine, command = empty_machine(), Command(pin={"key": b"\0", "end": b"c", "release": True})
    machine.apply(1, Entry(format=HIGHEST, split={"group": 2, "at": b"c"}).SerializeToString())
    (result,) = machine.apply(2, Entry(format=HIGHEST, commands=[command.SerializeToString()]).SerializeToString())
    assert not isinstance(result, Rejected)
    return names_in(command)


@pytest.mark.deep
def test_every_field_occurs_in_a_generated_request_that_is_executed():
    """Otherwise the tests above would compare only how malformed requests are rejected."""
    executed = names_executed_at(HIGHEST) | names_in_a_restore() | names_in_a_pin()
    for command, reply, _ in serve(HIGHEST)[1]:
        if reply is None or reply.error.detail.reason not in (INVALID, CLAIMED):
            executed |= names_in(command)
    assert {path[-1].full_name for path in COMMAND_PATHS} - executed == set()
