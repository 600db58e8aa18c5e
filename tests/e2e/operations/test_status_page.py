"""The status page in a real browser: it shows the cluster, detects a dead node, and escapes user-provided names."""

import asyncio
import json
import re
import signal
import time
import urllib.request
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from importlib.resources import files
from pathlib import Path
from threading import Thread

import pytest
from selenium.webdriver import Chrome
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys

from ostraka.testing._devcluster.ports import HOST
from tests.certificates import create_certs
from tests.e2e.harness import configured, running, until
from tests.e2e.operations.pages import HARMFUL, address
from tests.e2e.tools.browser import browser

pytestmark = [pytest.mark.e2e, pytest.mark.long]

BYTES_MAX = 100_000
PHONE = (390, 800)


def with_data_browser(node: object) -> tuple[str, ...]:
    return "env", "OSTRAKA_DATA_BROWSER=true"


async def until_shown(page: Chrome, text: str) -> None:
    """Wait until the page contains this text."""

    async def is_there() -> bool:
        return text in page.find_element(By.TAG_NAME, "body").text

    await until(is_there, f"the page says {text!r}")


def test_the_page_shows_the_cluster_and_detects_a_dead_node(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running(tmp_path / "cluster") as cluster, cluster.client() as client:
            await client.put(HARMFUL, "value")
            async with client.lock(HARMFUL, timeout=60, label=HARMFUL):
                with browser(tmp_path / "wide") as page:
                    page.get(address(cluster))
                    await until_shown(page, "Healthy: 3 of 3 nodes are serving")
                    await until_shown(page, "1 held, 0 waiting.")
                    await until_shown(page, "6 up, 0 busy, 0 down. The longest round trip is")
                    names = [cell.text for cell in page.find_elements(By.CSS_SELECTOR, "#locks bdi")]
                    assert names[0] == r"<img src=x onerror=document.title='broken'>\n\x1b[31m"
                    assert not page.find_elements(By.CSS_SELECTOR, "td img")
                    assert "broken" not in page.title
                    assert page.get_log("browser") == []
                    cluster["n2"].signal(signal.SIGSTOP)
                    await until_shown(page, "n2 does not respond at")
                    cluster["n2"].signal(signal.SIGCONT)
                    await until_shown(page, "Healthy: 3 of 3 nodes are serving")
                    cluster["n3"].kill()
                    await until_shown(page, "n3 does not respond at")
                    await until_shown(page, "replicas available: shard 1 and the system group.")
                    cluster["n3"].start()
                    await until_shown(page, "Healthy: 3 of 3 nodes are serving")
                    await until_shown(page, "n3 started with version")
                    cluster["n1"].kill()
                    await until_shown(page, "This node is not responding.")
                    await until_shown(page, "Outdated: the data below was reported by n1")

    asyncio.run(scenario())


def test_a_node_that_is_cut_off_does_not_judge_the_others_and_links_to_them(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running(tmp_path / "cluster", wrapper=with_data_browser) as cluster:
            with browser(tmp_path / "profile") as page:
                page.get(address(cluster, "n3"))
                await until_shown(page, "Healthy: 3 of 3 nodes are serving")
                links = [link.get_property("href") for link in page.find_elements(By.CSS_SELECTOR, "#others a")]
                assert links == [address(cluster, "n1"), address(cluster, "n2")]

                cluster["n1"].kill()
                cluster["n2"].kill()
                await until_shown(page, "n3 is cut off")
                await until(partial(has_inferred_a_failure, address(cluster, "n3")), "n3 misses the other nodes")
                page.refresh()
                await until_shown(page, "n3 is cut off")
                assert {total.text for total in page.find_elements(By.CSS_SELECTOR, "#totals strong")} == {"unknown"}
                states = [state.text for state in page.find_elements(By.CSS_SELECTOR, "#nodes .state")]
                assert states[:2] == ["unknown", "unknown"]
                text = page.find_element(By.TAG_NAME, "body").text
                assert "n2 is down" not in text and "`" not in text

                for tab in ("Locks", "Keys"):
                    page.find_element(By.LINK_TEXT, tab).click()
                    await until_shown(page, "Cannot read the data: n3 is cut off")

    async def has_inferred_a_failure(url: str) -> bool:
        with urllib.request.urlopen(f"{url}status.json") as response:
            return b"n2 is down" in response.read()

    asyncio.run(scenario())


RECORD_PAUSES = """
window.pauses = [];
const schedule = setTimeout;
window.setTimeout = (work, ms) => (ms > SAVE_DELAY_MS && pauses.push(ms), schedule(work, ms));
"""


def test_the_pages_describe_a_freeze_of_the_other_nodes_and_its_end(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running(tmp_path / "cluster", wrapper=with_data_browser) as cluster, cluster.client() as client:
            permits = [client.semaphore("pool", 1, timeout=600, thread_local=False) for _ in range(3)]
            await permits[0].acquire()
            waiters = [asyncio.create_task(permit.acquire()) for permit in permits[1:]]
            with browser(tmp_path / "profile") as page:
                page.get(address(cluster, "n3"))
                await until_shown(page, "1 held, 2 waiting.")

                for name in ("n1", "n2"):
                    cluster[name].signal(signal.SIGSTOP)
                frozen_at = time.monotonic()
                await until_shown(page, "At least 0 held, 0 waiting.")
                for path in ("locks", "data#queues", "data#prefix="):
                    page.get("about:blank")
                    page.get(address(cluster, "n3") + path)
                    page.execute_script(RECORD_PAUSES)
                    await until_shown(page, "Cannot read the data: n3 is cut off")
                await until(partial(has_paused_twice, page), "a second request has failed")
                assert set(page.execute_script("return pauses")) == {2000}

                frozen_s = time.monotonic() - frozen_at
                for name in ("n1", "n2"):
                    cluster[name].signal(signal.SIGCONT)
                await until_shown(page, "_recipes/")
                page.get(address(cluster, "n3"))
                await until_shown(page, "1 held, 2 waiting.")
                await until_shown(page, "did not run for about")
                await until_shown(page, "Healthy: 3 of 3 nodes are serving")
                text = page.find_element(By.TAG_NAME, "body").text
                assert "has waited for reads" not in text
                assert all(int(s) > frozen_s / 2 for s in re.findall(r"(\d+) s after it went down", text)), text
            for waiter in waiters:
                waiter.cancel()
            await asyncio.wait(waiters)

    async def has_paused_twice(page: Chrome) -> bool:
        return len(page.execute_script("return pauses")) >= 2

    asyncio.run(scenario())


RECORD_VERDICTS = """
window.verdicts = new Set();
const record = () => verdicts.add(`${byId("summary").innerText} ${byId("totals").innerText}`);
new MutationObserver(record).observe(document.body, { subtree: true, childList: true, characterData: true });
setInterval(() => nextRefresh !== null && refresh(), 100);
"""


def test_no_response_blames_the_others_from_the_moment_of_a_cut_or_a_restart(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running(tmp_path / "cluster") as cluster:
            with browser(tmp_path / "profile") as page:
                page.get(address(cluster, "n3"))
                await until_shown(page, "Healthy: 3 of 3 nodes are serving")
                page.execute_script(RECORD_VERDICTS)

                cluster["n3"].kill()
                await until_shown(page, "This node is not responding.")
                cluster["n3"].start()
                await until_shown(page, "Healthy: 3 of 3 nodes are serving")
                assert not re.search(r"not formed|It reports: \.", page.execute_script("return [...verdicts].join()"))

                # To n3, frozen nodes look like a cut network.
                page.execute_script("verdicts.clear()")
                for name in ("n1", "n2"):
                    cluster[name].signal(signal.SIGSTOP)
                await until_shown(page, "0 up, 0 busy, 2 down")
                verdicts = page.execute_script("return [...verdicts].join()")
                for name in ("n1", "n2"):
                    cluster[name].signal(signal.SIGCONT)
                assert "n3 is cut off" in verdicts
                assert not re.search(r"0 of 1|has no leader|Start it", verdicts)

    asyncio.run(scenario())


def test_a_client_certificate_signs_in_to_every_page_over_https(tmp_path: Path) -> None:
    certs = create_certs(tmp_path / "certs", "n1", clients=("ada",))
    identity = (certs / "ada.crt", certs / "ada.key")
    settings = f'client_ca = "{certs}/client-ca.crt"\nhttp_ca = "{certs}/client-ca.crt"\n'

    async def scenario() -> None:
        async with cluster.client(cert=identity[0], key=identity[1], timeout=30) as client:
            await cluster.until_ready(client)
            await client.access.grant("admins", "admin")
            await client.access.add_user("ada", roles=["admins"], certificates=["ada"])
            await client.access.set_mode("on")
            await client.put("greeting", "hello")
            async with client.lock("nightly", timeout=600):  # The browser blocks the loop that renews it.
                with browser(tmp_path / "profile", identity=identity) as page:
                    page.get(address(cluster).replace("http:", "https:"))
                    await until_shown(page, "You are the user ada.")
                    for tab, text in (("Locks", "All locks\nName"), ("Keys", "greeting")):
                        page.find_element(By.LINK_TEXT, tab).click()
                        await until_shown(page, text)

    with configured(tmp_path / "cluster", size=1, wrapper=with_data_browser, settings=settings, certs=certs) as cluster:
        cluster.start()
        asyncio.run(scenario())


def test_the_page_fits_a_phone_and_is_labelled_for_screen_readers(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running(tmp_path / "cluster", size=1) as cluster:
            with browser(tmp_path / "narrow", width=PHONE[0], height=PHONE[1]) as page:
                page.execute_cdp_cmd(
                    "Emulation.setDeviceMetricsOverride",
                    {"width": PHONE[0], "height": PHONE[1], "deviceScaleFactor": 2, "mobile": True},
                )
                page.get(address(cluster))
                await until_shown(page, "Healthy")
                assert page.execute_script("return document.documentElement.scrollWidth") <= PHONE[0]
                assert page.find_element(By.ID, "summary").get_attribute("role") == "status"
                await until_shown(page, "The event log begins.")
                regions = page.find_elements(By.CSS_SELECTOR, "[role=region]")
                names = [each.accessible_name for each in regions if each.is_displayed()]
                # The requests that have waited for the node's start count as load for 10 s.
                assert names[:2] == ["Recent events", "Shards"]
                assert all(name.startswith("Load by ") for name in names[2:])
                for column in page.find_elements(By.CSS_SELECTOR, ".scroll th"):
                    assert column.get_attribute("scope") == "col"

    asyncio.run(scenario())


def test_the_page_asks_for_a_token_and_does_not_store_it(tmp_path: Path) -> None:
    def enter(page: Chrome, token: str) -> None:
        page.find_element(By.ID, "token").send_keys(token, Keys.ENTER)

    async def scenario() -> None:
        async with running(tmp_path / "cluster", size=1) as cluster, cluster.client(timeout=30) as anonymous:
            await anonymous.access.grant("admins", "admin")
            await anonymous.access.grant("monitors", "monitor")
            created = {}
            for user, roles in ("root", ["admins"]), (HARMFUL, ["monitors"]), ("shop", []):
                await anonymous.access.add_user(user, roles=roles)
                created[user] = await anonymous.access.create_token(user)
            async with cluster.client(timeout=30, token=created["root"].token) as admin:
                await admin.access.set_mode("on")
                for path in "metrics", "healthz":
                    with urllib.request.urlopen(address(cluster) + path) as response:
                        assert b"shop" not in response.read()
                with browser(tmp_path / "profile") as page:
                    page.get(address(cluster))
                    await until_shown(page, "Enter a token to see the status.")
                    enter(page, "x" * 40)
                    await until_shown(page, "The token was not accepted: the token is unknown")
                    assert page.find_element(By.CSS_SELECTOR, "#summary code").text == "ostraka token create"
                    enter(page, created["shop"].token)
                    await until_shown(page, 'Access denied: user "shop" lacks the permission monitor')
                    enter(page, created[HARMFUL].token)
                    await until_shown(page, "Healthy")
                    assert page.find_element(By.ID, "mode").text == "on"
                    assert page.find_element(By.ID, "user").text == HARMFUL.encode("unicode_escape").decode()
                    assert not page.find_elements(By.TAG_NAME, "img")
                    assert (page.current_url, page.get_cookies()) == (address(cluster), [])
                    kept = "return [localStorage.length, sessionStorage.length, byId('token').value]"
                    assert page.execute_script(kept) == [0, 0, ""]
                    await admin.access.revoke_token(created[HARMFUL].id)
                    await until_shown(page, "has been revoked")
                    assert not page.find_element(By.TAG_NAME, "main").is_displayed()

    asyncio.run(scenario())


SCRIPTED = """
window.clocks = {wall: 0, monotonic: 0};
Date.now = () => clocks.wall;
performance.now = () => clocks.monotonic;
window.setTimeout = () => 1;
window.setInterval = (callback) => { window.tick = callback; };
window.fetch = () => new Promise((resolve) => {
  window.respond = (text) => resolve({ok: true, json: async () => JSON.parse(text)});
});
"""
"""Puts the page's clocks, timers and requests under the control of the test."""
SAMPLES = [{"length_ms": 5000, "calls_per_s": rate, "p99_ms": 3.2, "cpu": 0.41} for rate in (10, 1300, 700)]
NODE = {"node": "n1", "address": "ostraka-0.ostraka.ostraka.svc:7401", "state": "serving", "samples": SAMPLES}
SHARD = {"shard": 1, "start": "k" * 200, "leader": "ostraka-0", "keys": 12_345_678, "bytes": 10**10, "voters": ["n1"]}
MOVE = {"shard": 1, "from": ["n3"], "to": ["n4"], "copied_bytes": 2**27, "total_bytes": 2**28, "waits_for": ""}
MOVE |= {"state": "running", "reason": "repair"}
PLACEMENT = {"replication_factor": 3, "paused": False, "suspended": "", "groups": []}
GROUP = {"state": "healthy", "blocked": False, "leader": "n1", "voters": ["n1", "n2", "n3"], "down": [], "learners": []}
LINK = {"sender": "n1", "receiver": "n2", "state": "busy", "round_trip_ms": 120.26, "unsent_bytes": 3 << 20}
DOCUMENT = {
    "cluster": "shop",
    "node": "n1",
    "problems": [],
    "warnings": [],
    "nodes": [NODE],
    "links": [LINK | {"receiver": "n" * 63, "state": "down", "round_trip_ms": None}, LINK],
    "pending": [{"node": "n5", "address": "ostraka-4.ostraka.ostraka.svc:7501", "zone": "", "problem": ""}],
    "moves": [MOVE, MOVE | {"shard": 0, "waits_for": "node n4 is unreachable"}],
    "placement": PLACEMENT,
    "last_backup_ms": 0,
    "events": [{"id": 1, "time_ms": 10**12, "kind": "node_down", "severity": "error", "message": "m" * 99, "user": ""}],
    "shards": [SHARD | {"writes_per_s": 10, "reads_per_s": 54_321, "behind": {"n2": 12_345, "n3": None}}],
    "locks": {"held": 1, "waiting": 0, "list": [{"name": "n" * 99, "holder": "h" * 99, "held_ms": 5, "waiting": 0}]},
    "transactions": {"count": 1, "list": [{"id": "f" * 32, "shard": 1, "key": "k", "state": "staged", "age_ms": 5}]},
}


@pytest.fixture(scope="module")
def scripted_browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Chrome, str]]:
    """A phone-sized browser that runs SCRIPTED, and the URL of the page's static files."""
    handler = partial(SimpleHTTPRequestHandler, directory=str(files("ostraka_server.api.http") / "static"))
    with ThreadingHTTPServer((HOST, 0), handler) as server, browser(tmp_path_factory.mktemp("scripted")) as page:
        Thread(target=server.serve_forever, daemon=True).start()
        size = {"width": 360, "height": 800, "deviceScaleFactor": 1, "mobile": True}
        page.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
        page.execute_cdp_cmd("Page.addScriptToEvaluateOnNewDocument", {"source": SCRIPTED})
        yield page, f"http://{HOST}:{server.server_port}/status.html"
        server.shutdown()


@pytest.fixture
def scripted(scripted_browser: tuple[Chrome, str]) -> Chrome:
    """The page after it has received DOCUMENT."""
    page, url = scripted_browser
    page.get(url)
    respond(page)
    assert is_current(page)
    return page


def respond(page: Chrome, **changes: object) -> None:
    """Complete the page's pending request."""
    page.execute_script("respond(arguments[0])", json.dumps(DOCUMENT | changes))


def is_current(page: Chrome) -> bool:
    """Whether the page presents its data as current. The verdict and the notice must agree."""
    text = page.find_element(By.TAG_NAME, "body").text
    assert ("Healthy" in text) != ("Outdated" in text), text
    return "Healthy" in text


@pytest.mark.parametrize("sleep", ["clocks.wall += 7000", "clocks.monotonic += 7000; clocks.wall -= 60000"])
@pytest.mark.parametrize(
    "event",
    [
        "tick()",
        "document.dispatchEvent(new Event('visibilitychange'))",
        "document.dispatchEvent(new Event('resume'))",
        "window.dispatchEvent(new Event('pageshow'))",
    ],
)
def test_old_data_is_marked_before_any_request_completes(scripted: Chrome, sleep: str, event: str) -> None:
    scripted.execute_script(f"{sleep}; {event}")
    assert not is_current(scripted)


def test_a_response_that_was_requested_before_a_sleep_is_not_current(scripted: Chrome) -> None:
    wake_up = "document.dispatchEvent(new Event('visibilitychange'))"
    scripted.execute_script(f"{wake_up}; clocks.wall += 3600000")
    respond(scripted)
    assert not is_current(scripted)
    assert "60 min ago" in scripted.find_element(By.ID, "source").text
    scripted.execute_script(wake_up)
    respond(scripted)
    assert is_current(scripted)


def test_the_locks_of_a_node_that_is_not_ready_are_marked(scripted: Chrome) -> None:
    scripted.execute_script("refresh()")
    respond(scripted, nodes=[NODE | {"state": "starting"}], problems=["n1 is not ready."])
    assert "may be outdated" in scripted.find_element(By.ID, "locks-count").text


def test_totals_omit_a_shard_that_is_recounting_and_say_so(scripted):
    shard = SHARD | {"writes_per_s": 0, "reads_per_s": 0, "behind": {}}
    scripted.execute_script("refresh()")
    respond(scripted, shards=[shard, shard | {"shard": 2, "keys": None, "recounting": True}])
    totals = scripted.find_element(By.ID, "totals").text
    assert "\u2265 12,345,678\nomits 1 shard" in totals and "Last backup\nnever" in totals
    assert "counting" in scripted.find_element(By.ID, "shards").text


def test_a_shard_without_a_leader_stands_out_in_outdated_data(scripted):
    groups = [GROUP | {"shard": 1}, GROUP | {"shard": 2, "state": "unavailable", "leader": ""}]
    scripted.execute_script("refresh()")
    respond(scripted, placement=PLACEMENT | {"groups": groups})
    scripted.execute_script("clocks.wall += 7000; tick()")
    assert not is_current(scripted)
    assert scripted.find_element(By.TAG_NAME, "main").value_of_css_property("filter") == "none"
    marks = [scripted.find_element(By.CSS_SELECTOR, f"#map i.{name}") for name in ("leader", "unavailable")]
    assert len({each.value_of_css_property("background-image") for each in marks}) == 2


def test_a_warning_is_shown_next_to_a_healthy_verdict(scripted):
    scripted.execute_script("refresh()")
    respond(scripted, warnings=["The clock of n1 is wrong."])
    summary = scripted.find_element(By.ID, "summary")
    assert summary.get_attribute("data-state") == "warning"
    assert "Warning: The clock of n1 is wrong." in summary.text


def test_charts_have_a_scale_and_lag_has_a_unit(scripted: Chrome) -> None:
    scales = [each.text for each in scripted.find_elements(By.CLASS_NAME, "scale")]
    assert scales == ["2,000\n0", "5 ms\n0", "50 %\n0"]
    assert "The charts cover the last 15 s." in scripted.find_element(By.ID, "nodes").text
    assert scripted.find_element(By.CLASS_NAME, "lag").text == "n2: 12,345 entries, n3: unknown"


def test_no_table_needs_horizontal_scrolling_on_a_phone(scripted: Chrome) -> None:
    overflow = "return [...document.querySelectorAll('html, .scroll')].map((e) => e.scrollWidth - e.clientWidth)"
    assert scripted.execute_script(overflow) == [0] * 13


def test_the_page_is_small_and_loads_no_external_resources(tmp_path: Path) -> None:
    async def fetch() -> None:
        async with running(tmp_path / "cluster", size=1) as cluster:
            parts = {}
            for path in ("", "status.css", "common.js", "status.js", "map.js", "status.json"):
                with urllib.request.urlopen(address(cluster) + path, timeout=10) as response:
                    parts[path] = response.read()
                    assert "default-src 'self'" in response.headers["Content-Security-Policy"]
            assert b'id="data-links" hidden' in parts[""], "the data browser is off by default"
            assert sum(map(len, parts.values())) < BYTES_MAX
            assert not any(
                b"//" in part.replace(b"http://www.w3.org/2000/svg", b"") for part in (parts[""], parts["status.css"])
            )

    asyncio.run(fetch())


def test_the_page_shows_pending_nodes_and_the_progress_of_moves(scripted: Chrome) -> None:
    text = scripted.find_element(By.TAG_NAME, "body").text
    for expected in ("ostraka node add n5", "128 MiB of 256 MiB", "Copying", "Waiting: node n4 is unreachable"):
        assert expected in text


def show_map(page: Chrome, groups: list[dict[str, object]], **changes: object) -> None:
    """Let the page show these groups on the nodes n1 to n5, which alternate between two zones."""
    nodes = [NODE | {"node": f"n{number}", "zone": "ba"[number % 2]} for number in range(1, 6)]
    page.execute_script("refresh()")
    respond(page, nodes=nodes, placement=PLACEMENT | {"groups": groups} | changes)


def test_the_map_groups_nodes_by_zone_and_marks_their_roles_in_a_shard(scripted: Chrome) -> None:
    show_map(scripted, [GROUP | {"shard": 1, "state": "under-replicated", "down": ["n2"], "learners": ["n4", "n5"]}])
    rows = """return [...document.querySelectorAll('#map tr')]
        .map((row) => [row.firstChild.textContent, row.querySelector('i')?.className])"""
    assert scripted.execute_script(rows)[1:] == [
        ["Health", "under-replicated"],
        ["Moves", "moving"],
        ["a", None],
        ["n1", "leader"],
        ["n3", "follower source"],
        ["n5", "learner"],
        ["b", None],
        ["n2", "down"],
        ["n4", "target"],
    ]
    scripted.execute_script("document.getElementById('map').scrollIntoView()")
    scripted.find_element(By.CSS_SELECTOR, "#map .leader").click()
    detail = scripted.find_element(By.ID, "map-detail").text
    assert detail.endswith("Voters: n1 (leader), n2 (unreachable), n3. Move from n3 to n4: Copying")


def test_a_map_of_the_largest_number_of_shards_fits_a_phone(scripted: Chrome) -> None:
    show_map(scripted, [GROUP | {"shard": number} for number in range(129)])
    assert len(scripted.find_elements(By.CSS_SELECTOR, "#map .leader")) == 129
    assert scripted.execute_script("const m = byId('map'); return m.scrollWidth - m.clientWidth") == 0


def test_the_hint_below_a_tall_map_does_not_cover_it(scripted: Chrome) -> None:
    show_map(scripted, [GROUP | {"shard": number} for number in range(129)])
    gap = "return byId('map-detail').getBoundingClientRect().top - byId('map').getBoundingClientRect().bottom"
    assert scripted.execute_script(gap) >= 0


def test_the_page_shows_the_round_trip_and_the_backlog_of_each_link(scripted: Chrome) -> None:
    cells = [cell.text for cell in scripted.find_elements(By.CSS_SELECTOR, "#links td")]
    assert cells[2:] == ["down", "unknown", "3 MiB", "n1", "n2", "busy", "120.3 ms", "3 MiB"]
    summary = scripted.find_element(By.ID, "links-count").text
    assert summary == "0 up, 1 busy, 1 down. The longest round trip is 120.3 ms."


def test_the_page_reports_paused_placement(scripted: Chrome) -> None:
    show_map(scripted, [], paused=True)
    assert "ostraka placement --resume" in scripted.find_element(By.ID, "summary").text


def test_counts_that_omit_shards_are_marked(scripted: Chrome) -> None:
    scripted.execute_script("refresh()")
    none = {"held": 0, "waiting": 0, "count": 0, "list": [], "unknown_shards": 2}
    respond(scripted, locks=none, transactions=none)
    for name in ("locks-count", "transactions-count"):
        assert "This omits 2 shards" in scripted.find_element(By.ID, name).text
