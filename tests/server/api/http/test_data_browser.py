"""The documents of the data browser, requested over HTTP from one real node in memory."""

import subprocess
from base64 import b64decode
from dataclasses import replace
from random import Random
from urllib.parse import quote, unquote_to_bytes, urlencode

import pytest

from ostraka._protocol.appended_keys import numbered
from ostraka._protocol.queue_keys import CLAIM, Entry, Keys, owner_of
from ostraka._protocol.recipe_keys import GROUP
from ostraka.v1.access_pb2 import ACCESS_AUDIT, ACCESS_OFF, ACCESS_ON, MONITOR, WRITE
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.top_pb2 import TopRequest
from ostraka_server.api.http.browser import folders, locks, queues, versions
from ostraka_server.api.http.browser.pages import data_browser, locks_page
from ostraka_server.api.http.browser.reader import GatewayReader
from ostraka_server.api.http.browser.text import command_line, name_of, path_of
from ostraka_server.api.http.page_server import PageServer
from ostraka_server.base.config.parsers import parse_hosts
from ostraka_server.replica.calls.call import NODE
from ostraka_server.replica.calls.conditions import Condition
from ostraka_server.routing.activity.ranking import rank
from ostraka_server.rules.machine.mvcc.stepwise import finish
from tests.rigs.clocks import ManualClock, virtual_time
from tests.rigs.node.base import CONFIG
from tests.server.api.etcd.http.client import Client
from tests.server.services.access.guarded_node import GuardedNode, token_of

ENABLED = replace(CONFIG, data_browser=True, data_browser_hosts=parse_hosts("Ops.example"))
ORDINARY = "a\u3000b\u200cc \U0001f468\u200d\U0001f469\u200d\U0001f467"
EVERY_PARAMETER = {"prefix": "b/", "key": "b/secret", "queue": "b/mail", "until": 2, "revision": 2}


class Site(GuardedNode):
    """A node with the data browser. `user` is the viewer."""

    def __init__(self, clock, user=None):
        super().__init__(clock)
        self.user = user
        self.is_cut_off = False
        self.set_mode(ACCESS_ON if user else ACCESS_OFF)
        pages = data_browser(ENABLED, self.gateway, self.guard, clock, self._status)
        self.views = [path[len("/data/") : -len(".json")] for path in pages if path.endswith(".json")]
        self._server = PageServer(pages | locks_page(CONFIG, self.gateway, self.guard, clock, self._status), clock)

    async def _status(self):
        return {"is_cut_off": self.is_cut_off}

    def apply(self, **command):
        (reply,) = self.submit(Command(**command))
        assert not reply.HasField("error"), reply
        return getattr(reply, next(iter(command))).header.revision

    def write(self, key, value=b""):
        return self.apply(put={"key": key, "value": value})

    def fill(self, keys):
        puts = [{"put": {"key": key}} for key in keys]
        for start in range(0, len(puts), 100):
            self.apply(txn={"then": puts[start : start + 100]})

    async def request(self, view, headers=None, method="GET", site="data", **query):
        defaults = {"Host": "127.0.0.1:9401", "Ostraka-Browser": "1"}
        defaults["Ostraka-Token"] = self.user and token_of(self.user)
        lines = "".join(f"{name}: {value}\r\n" for name, value in (defaults | (headers or {})).items() if value)
        client = Client(self._server)
        client.send(f"{method} /{site}/{view}.json?{urlencode(query)} HTTP/1.1\r\n{lines}\r\n".encode())
        return await client.response()

    async def get(self, view, **query):
        response = await self.request(view, **query)
        assert response.status == 200, response
        return response.json

    async def names(self, prefix=b"", view="folder", field="entries", **query):
        """Return the names on all pages of a list."""
        names = []
        page = {"next": ""}
        while page["next"] is not None:
            page = await self.get(view, prefix=prefix, **query, **{"from": unquote_to_bytes(page["next"])})
            names += [unquote_to_bytes(entry["id"]) for entry in page[field]]
        return names

    async def history(self, key):
        """Return the revisions and versions on all pages of a key's history."""
        found = []
        page = {"next": (await self.get("key", key=key))["read_revision"]}
        while page["next"]:
            page = await self.get("history", key=key, until=page["next"])
            found += [(each["revision"], each["version"]) for each in page["versions"]]
        return found

    async def value(self, key, revision):
        value = (await self.get("value", key=key, revision=revision))["value"]
        return None if value is None else b64decode(value)


def test_it_is_off_by_default():
    node = GuardedNode(ManualClock())
    assert data_browser(CONFIG, node.gateway, node.guard, node.clock, list) == {}


@pytest.mark.deep
@pytest.mark.parametrize("seed", range(4))
@virtual_time
async def test_the_pages_of_a_prefix_list_each_key_and_folder_once(clock, seed, monkeypatch):
    monkeypatch.setattr(folders, "PAGE_ENTRIES", 4)
    random = Random(seed)
    keys = sorted({bytes(random.choices(b"\0//0a\xff", k=random.randint(1, 4))) for _ in range(120)})
    site = Site(clock)
    site.fill(keys)
    site.split(*random.sample(keys[1:], seed))

    for prefix in (b"", b"/", b"a", b"a/", b"\xff", b"\0", b"none"):
        expected = {b"".join(key[len(prefix) :].partition(b"/")[:2]) for key in keys if key.startswith(prefix)}
        assert await site.names(prefix) == sorted(expected)


@virtual_time
async def test_another_delimiter_divides_lists_and_paths(clock, monkeypatch):
    monkeypatch.setattr(folders, "PAGE_ENTRIES", 1)
    site = Site(clock)
    site.fill([b"a/b", b"user::1::name", b"user::2::name", b"zone::1"])

    assert await site.names(delimiter="::") == [b"a/b", b"user::", b"zone::"]
    path = (await site.get("key", key="user::1::name", delimiter="::"))["path"]
    assert [each["text"] for each in path] == ["user::", "1::", "name"]


@virtual_time
async def test_a_list_has_sizes_and_expiries_and_reads_each_version_once(clock):
    site = Site(clock)
    for key in (b"a", b"b", b"c", b"d"):  # These exceed one response.
        site.write(key, bytes(1 << 20))
    site.split(b"m")
    site.apply(update={"key": b"z", "value": b"", "expiry": "SET", "ttl_ms": 60_000})

    entries = (await site.get("folder"))["entries"]
    facts = [(each["size"], each["expires"], each["ttl_ms"]) for each in entries]
    assert facts == [*[(1 << 20, False, None)] * 4, (0, True, pytest.approx(60_000, abs=1000))]

    site.write(b"b", b"new")
    polled = await site.get("folder", sized=",".join(each["tag"] for each in entries))
    assert [each["size"] for each in polled["entries"]] == [None, 3, None, None, None]


@pytest.mark.deep
@virtual_time
async def test_under_a_rate_limit_every_poll_succeeds_and_adds_sizes(clock):
    site = Site(clock, "a")
    site.set_user("a", operations_per_s=4)
    site.fill(b"a/%02d" % key for key in range(50))

    sized = []
    while len(sized) < 50:
        entries = (await site.get("folder", prefix="a/", sized=",".join(sized)))["entries"]
        added = [each["tag"] for each in entries if each["size"] is not None]
        assert len(entries) == 50
        assert 0 < len(added) < 10
        sized += added
        await clock.sleep(2)


@virtual_time
async def test_a_page_ends_before_a_shard_that_does_not_respond(clock):
    site = Site(clock)
    site.fill([b"a", b"z"])
    site.split(b"m")
    del site.groups[2]

    page = await site.get("folder")

    assert ([entry["id"] for entry in page["entries"]], page["next"]) == (["a"], "m")
    assert (await site.request("folder", **{"from": "m"})).status == 503


@pytest.mark.deep
@virtual_time
async def test_the_cost_of_a_page_does_not_grow_with_the_number_of_keys(clock):
    async def cost(keys_per_folder):
        def record(call, reply, now):
            if call.parsed.HasField("gets"):  # These are the sizes of the listed keys.
                assert len(call.request.keys) == 50
                return
            if call.parsed.HasField("snapshot") or call.parsed.HasField("cut"):  # These read no rows.
                return
            assert call.request.keys_only
            assert call.request.without_count
            rows.append(len(reply.range.kvs))

        rows = []
        site = Site(clock)
        site.fill(b"%d/%04d" % (folder, key) for folder in range(3) for key in range(keys_per_folder))
        site.gateway.observer.end = record
        assert len((await site.get("folder"))["entries"]) == 3
        assert len((await site.get("folder", prefix="1/"))["entries"]) == 50
        return rows

    assert await cost(60) == await cost(600) == [51, 51, 51, 0, 51]


@pytest.mark.deep
@pytest.mark.parametrize("seed", range(4))
@virtual_time
async def test_the_history_has_every_retained_write_across_deletes_and_a_split(clock, seed, monkeypatch):
    monkeypatch.setattr(versions, "PAGE_VERSIONS", 4)
    monkeypatch.setattr("ostraka._protocol.browse.versions.SEARCH_REVISIONS", 1)
    random = Random(seed)
    site = Site(clock)
    writes = []
    version = 0
    for step in range(15):
        version = 0 if version and random.random() < 0.5 else version + 1
        revision = site.write(b"k", b"%d" % step) if version else site.apply(delete={"key": b"k"})
        writes.insert(0, (revision, version))
        for _ in range(random.choice((0, 0, 6))):
            site.write(b"other")
        if step == 7:
            site.split(b"c")

    assert await site.history(b"k") == writes
    assert await site.history(b"never") == []
    for step, (revision, version) in enumerate(reversed(writes)):
        assert await site.value(b"k", revision) == (b"%d" % step if version else None)


@virtual_time
async def test_a_version_that_outlives_a_compaction_stays_readable_after_its_delete(clock):
    site = Site(clock)
    dropped = site.write(b"k", b"dropped")
    kept = site.write(b"k", b"kept")
    oldest = site.write(b"other")
    deleted = site.apply(delete={"key": b"k"})
    site.apply(compact={"revision": oldest})

    assert await site.history(b"k") == [(deleted, 0), (kept, 2)]
    assert (await site.get("history", key="k", until=deleted))["oldest"] == oldest
    assert await site.value(b"k", kept) == b"kept"
    assert not (await site.get("value", key="k", revision=dropped))["is_retained"]


@virtual_time
async def test_a_poll_notices_every_change_of_its_key_and_no_other(clock):
    async def has_changed(since):
        return (await site.get("key", key="k", since=since))["has_changed"]

    site = Site(clock)
    absent = site.write(b"other")
    written = site.write(b"k")
    site.write(b"other")
    assert [await has_changed(each) for each in (0, absent, written)] == [True, True, False]

    deleted = site.apply(delete={"key": b"k"})
    latest = site.write(b"other")
    assert [await has_changed(each) for each in (absent, written, deleted)] == [True, True, False]

    site.apply(compact={"revision": latest})
    assert await has_changed(written)


@virtual_time
async def test_the_longest_binary_keys_and_the_largest_value_work(clock, monkeypatch):
    monkeypatch.setattr(folders, "PAGE_ENTRIES", 1)
    site = Site(clock)
    keys = [b"\xfe" * 4095 + last for last in (b"\0", b"+", b"\xff")]
    value = Random(0).randbytes(1 << 20)
    site.fill(keys)
    revision = site.write(keys[0], value)

    assert await site.names() == keys
    assert await site.value(keys[0], revision) == value
    assert len(await site.history(keys[0])) == 2


@virtual_time
async def test_a_queue_has_counts_holders_and_errors_in_pages(clock, monkeypatch):
    for name, size in {"PAGE_JOBS": 2, "READ_KEYS": 3, "PAGE_QUEUES": 1}.items():
        monkeypatch.setattr(queues, name, size)
    site = Site(clock)
    keys = Keys("a/mail")
    site.fill([*map(keys.job, range(4, 15)), Keys("z").counter, b"_recipes/queue/stray"])
    site.fill([keys.delayed(Entry(job_id, time_ms)) for job_id, time_ms in ((15, 2), (16, 2), (17, 1))])
    for number in (1, 2, 3):
        site.write(keys.failed + Entry(number, deliveries=5).encode())
        site.write(keys.error(number), b"error %d\xff" % number)
        site.write(keys.job(number + 3) + CLAIM, owner_of(1, 2, f"host:{number}"))
    site.split(keys.error(2), keys.job(5) + CLAIM)

    first = await site.get("queue", queue="a/mail")

    async def jobs(state):
        page = first[state]
        found = page["jobs"]
        while page["next"] is not None:
            page = (await site.get("queue", queue="a/mail", **{state: page["next"]}))[state]
            found = found + page["jobs"]
        return found

    assert first["counts"] == {"ready": 8, "running": 3, "delayed": 3, "failed": 3, "waiting": 0, "blocked_groups": 0}
    assert [job["worker"] for job in await jobs("running")] == ["host:1", "host:2", "host:3"]
    assert [job["id"] for job in await jobs("ready")] == list(range(7, 15))
    assert [job["id"] for job in await jobs("delayed")] == [17, 15, 16]
    failed = await jobs("failed")
    assert [job["error"] for job in failed] == [rf"error {n}\xff" for n in (1, 2, 3)]
    assert failed[2]["retry"] == "ostraka --endpoints h:2 queue retry a/mail 3"
    for job_id, state in {1: "failed", 4: "running", 7: "ready", 16: "delayed", 99: None}.items():
        job = (await site.get("job", queue="a/mail", job=job_id, due=2))["job"]
        assert (job and job["state"]) == state
    assert await site.names(view="queues", field="queues") == [b"a/mail", b"z"]


@virtual_time
async def test_a_blocked_group_is_shown_with_its_waiting_jobs(clock, monkeypatch):
    monkeypatch.setattr(queues, "PAGE_JOBS", 2)
    site = Site(clock)
    keys, group = Keys("hooks"), GROUP + b"a/b"
    failed = keys.failed + Entry(1, deliveries=1, key=group).encode()
    site.fill(
        [
            failed,
            *(
                numbered(keys.lane(group), n) + keys.waiting_suffix(keys.ready(Entry(9 - n, key=group)))
                for n in range(3)
            ),
        ]
    )
    site.write(keys.marker(group), failed)

    first = await site.get("queue", queue="hooks")
    assert (first["counts"]["waiting"], first["counts"]["blocked_groups"]) == (3, 1)
    assert [(job["group"], "queue retry" in job["retry"]) for job in first["failed"]["jobs"]] == [("a/b", True)]
    second = await site.get("queue", queue="hooks", waiting=unquote_to_bytes(first["waiting"]["next"]))
    jobs = first["waiting"]["jobs"] + second["waiting"]["jobs"]
    assert [job["id"] for job in jobs] == [9, 8, 7]
    assert (await site.get("job", queue="hooks", job=8, turn=unquote_to_bytes(jobs[1]["turn"])))["job"] == jobs[1]


@virtual_time
async def test_a_preview_lists_the_jobs_of_a_long_queue_without_counting_them(clock, monkeypatch):
    monkeypatch.setattr(queues, "PREVIEW_KEYS", 5)
    site = Site(clock)
    keys = Keys("long")
    site.fill([*map(keys.job, range(1, 10)), keys.job(2) + CLAIM, keys.job(9) + CLAIM, Keys("short").job(1)])

    listed = (await site.get("queues", preview=1))["queues"]
    assert [queue["counts"] and queue["counts"]["ready"] for queue in listed] == [None, 1]

    preview = await site.get("queue", queue="long", preview=1)
    whole = await site.get("queue", queue="long")
    assert (preview["counts"], whole["counts"]["running"]) == (None, 2)
    assert preview["ready"] == whole["ready"]
    assert [job["id"] for job in preview["running"]["jobs"]] == [2]


@virtual_time
async def test_a_user_sees_only_what_it_may_read(clock):
    site = Site(clock, "a")
    site.fill([b"a", b"a/own", b"a0", b"b/secret", Keys("a/mail").job(1), Keys("b/mail").job(1)])

    assert [await site.names(prefix) for prefix in (b"", b"a/", b"b/")] == [[b"a/"], [b"own"], []]
    assert await site.names(view="queues", field="queues") == []
    assert (await site.get("queue", queue="a/mail"))["counts"]["ready"] == 1
    for view in set(site.views) - {"folder", "queues"}:
        assert (await site.request(view, **EVERY_PARAMETER)).status == 403

    site.set_user("a", may=(WRITE, MONITOR))
    assert await site.names() == []

    site.set_mode(ACCESS_AUDIT)
    assert await site.names(b"b/") == [b"secret"]


@virtual_time
async def test_every_view_needs_a_user_and_a_current_policy(clock):
    async def statuses(headers=None):
        responses = [await site.request(view, headers, **EVERY_PARAMETER) for view in site.views]
        return {(each.status, "login") if each.json.get("needs_token") else each.status for each in responses}

    site = Site(clock, "b")
    site.write(b"b/secret")
    assert await statuses() == {200}
    assert await statuses({"Ostraka-Token": None}) == {(403, "login")}
    assert await statuses({"Ostraka-Token": token_of("unknown")}) == {(403, "login")}
    for of_proxy in ("Basic b3BzOnB3", f"Bearer {token_of('a')}"):
        assert await statuses({"Authorization": of_proxy}) == {200}
    assert await statuses({"Ostraka-Token": None, "Authorization": f"Bearer {token_of('b')}"}) == {200}

    site.set_rejection(Condition.LOADING.reply("the policy is too stale"))
    assert await statuses() == {503}

    site.is_cut_off = True
    assert "is cut off from a majority" in (await site.request("folder")).json["error"]


def acquire(site, name, owner):
    site.apply(acquire={"name": name, "owner": owner, "ttl_ms": 60_000, "by": {"label": f"client {owner}"}})


@virtual_time
async def test_the_pages_of_locks_list_each_lock_and_recipe_once(clock, monkeypatch):
    monkeypatch.setattr(locks, "PAGE_LOCKS", 2)
    monkeypatch.setattr(locks, "READ_ITEMS", 3)
    site = Site(clock)
    places = [b"_recipes/semaphore/pool%%2F1/line/%d" % number for number in (5, 4, 3, 2, 1)]
    for owner, name in enumerate([*places, b"A", b"a1", b"b", b"c1", b"z1"], 1):
        acquire(site, name, owner)
    for place in places:
        site.write(place, b"limit=2")
    site.split(b"c")

    async def names(search):
        found = []
        page = {"next": ""}
        while page["next"] is not None:
            page = await site.get("list", site="locks", search=search, **{"from": unquote_to_bytes(page["next"])})
            found += [lock["text"] for lock in page["locks"]]
        return found

    assert await names("") == ["A", "pool/1", "a1", "b", "c1", "z1"]
    assert await names("1") == ["pool/1", "a1", "c1", "z1"]
    pool = await site.get("lock", site="locks", lock=places[0])
    assert [each["name"][-1] for each in pool["holders"] + pool["waiters"]] == list("12345")
    assert (pool["holding"], pool["waiting"]) == (2, 3)
    assert (await site.get("lock", site="locks", lock="pool/1"))["id"] == pool["id"]


@pytest.mark.parametrize("listed", [4, 2], ids=["all locks listed", "more locks than are listed"])
@virtual_time
async def test_the_status_page_counts_the_waiters_of_a_recipe_unless_it_cannot_read_them(clock, listed):
    site = Site(clock)
    places = [b"_recipes/semaphore/pool/line/%d" % number for number in range(3)]
    for owner, name in enumerate([b"plain", *places], 1):
        acquire(site, name, owner)
    for place in places:
        site.write(place, b"limit=1")
    rows = [{"id": quote(name), "waiting": 0, "held_ms": 0} for name in (b"plain", *places)]
    tables = {"held": 4, "waiting": 0, "list": rows[:listed]}

    found = await locks.with_recipes(GatewayReader(site.gateway, NODE, clock), tables)
    assert (found["held"], found["waiting"], found["omits_recipes"]) == (2, 2, False)
    assert [(row.get("name"), row["waiting"]) for row in found["list"]] == [("pool", 2), (None, 0)]

    site.gateway.submit = lambda command, timeout_ms, respond, *_, **__: respond(Condition.LOADING.reply("starting"))
    found = await locks.with_recipes(GatewayReader(site.gateway, NODE, clock), tables)
    assert (found["held"], found["list"], found["omits_recipes"]) == (1, rows[:1], True)


@pytest.mark.parametrize("view", ["list", "lock"])
@virtual_time
async def test_the_locks_need_the_permission_monitor(clock, view):
    site = Site(clock, "a")
    assert (await site.request(view, {"Ostraka-Token": None}, site="locks", lock="x")).json["needs_token"]
    assert (await site.request(view, site="locks", lock="x")).json["needs_permission"]
    site.set_user("a", may=(MONITOR,))
    assert (await site.request(view, site="locks", lock="x")).status == 200


@virtual_time
async def test_reads_are_attributed_to_the_viewer_and_keep_its_rate_limit(clock):
    site = Site(clock, "a")
    site.set_user("a", operations_per_s=2)
    site.fill(b"a/%02d/%d" % (folder, key) for folder in range(20) for key in range(52))
    began = clock.now()

    assert await site.names(b"a/") == [b"%02d/" % folder for folder in range(20)]

    assert clock.now() - began >= 8
    top = finish(rank(site.gateway.observer.samples, TopRequest()))
    assert [row.name for row in (*top.users, *top.addresses)] == ["a", "127.0.0.1:50000"]


@pytest.mark.deep
@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Host": "localhost:8080", "Origin": "http://localhost:8080", "Sec-Fetch-Site": "same-origin"}, 200),
        ({"Host": "[::1]:9401"}, 200),
        ({"Host": "h:3"}, 200),
        ({"Host": "OPS.example"}, 200),
        ({"X-Forwarded-Host": "ops.example", "Origin": "https://ops.example"}, 200),
        ({"Host": "other.example:9401", "Sec-Fetch-Site": "same-origin"}, 403),
        ({"Host": "other.example", "X-Forwarded-Host": "localhost"}, 403),
        ({"Host": "127.0.0.1.other.example"}, 403),
        ({"Host": "localhost.other.example"}, 403),
        ({"Host": None}, 403),
        ({"X-Forwarded-Host": "localhost, other.example"}, 403),
        ({"Origin": "http://127.0.0.1:8000"}, 403),
        ({"Origin": "null"}, 403),
        ({"Sec-Fetch-Site": "same-site"}, 403),
        ({"Ostraka-Browser": None}, 403),
    ],
)
@virtual_time
async def test_only_the_own_site_gets_data(clock, headers, status):
    site = Site(clock)
    site.write(b"b/secret")
    for view in site.views:
        response = await site.request(view, headers, **EVERY_PARAMETER)
        assert response.status == status
        assert "access-control-allow-origin" not in response.headers
    assert (await site.request("key", headers, "OPTIONS")).status == 405


@virtual_time
async def test_invalid_parameters_are_rejected(clock):
    site = Site(clock)
    for revision in ("-1", "x", "9" * 30, "1000"):
        assert (await site.request("value", key="k", revision=revision)).status == 400
    for view in ("key", "value", "queue"):
        assert (await site.request(view)).status == 400
    assert (await site.request("folder", prefix="x" * 5000)).status == 400


@pytest.mark.parametrize("text", ["https://ops.example", "ops.example:443", "*"])
def test_the_setting_accepts_only_host_names(text):
    with pytest.raises(ValueError, match="is not a host name"):
        parse_hosts(text)


def test_different_names_are_shown_differently():
    names = (b"\xff", rb"\xff", "é\u202e\n".encode())
    assert [name_of(name)["text"] for name in names] == [r"\xff", r"\\xff", r"é\xe2\x80\xae\x0a"]
    assert name_of(ORDINARY.encode())["text"] == ORDINARY
    assert name_of(b" a b / c ")["text"] == r"\x20a b / c\x20"
    assert [part["text"] for part in path_of(b" a / b / c ", b"/")] == [r"\x20a /", " b /", r" c\x20"]


@pytest.mark.parametrize("name", [b"it's $(echo a) `echo b` *", b"--all", b"~", b"=a", b"\\n\n", bytes(range(1, 256))])
def test_a_shell_passes_the_exact_name_to_a_command(name):
    script = r"""ostraka() { printf '%s\0' "$@"; }; """ + command_line("[::1]:1", "del", name)
    arguments = subprocess.check_output(["bash", "-c", script]).split(b"\0")[:-1]
    assert arguments == [b"--endpoints", b"[::1]:1", b"del", *([b"--"] if name == b"--all" else []), name]
    assert command_line("h:1", "del", name + b"\0") is None
