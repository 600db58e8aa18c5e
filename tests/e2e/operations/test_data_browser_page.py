"""The data browser of `ostraka dev` in Chromium. The tests use only the keyboard."""

import asyncio
import json
import os
import shlex
import subprocess
from base64 import b64encode
from contextlib import ExitStack, closing
from datetime import datetime
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from random import Random
from threading import Thread
from urllib.parse import quote

import pytest
from selenium.webdriver import ActionChains
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.support.wait import WebDriverWait

from ostraka import Client, aio
from ostraka.testing._devcluster.ports import HOST
from tests.e2e.foreground import in_foreground
from tests.e2e.harness import tool, until
from tests.e2e.member import environment
from tests.e2e.tools.browser import browser

pytestmark = [pytest.mark.e2e, pytest.mark.long]

MARKUP = "<img src=x onerror=document.title='broken'>"
TIMEOUT_S = 30


class Viewer:
    """A person at a browser window as narrow as a phone."""

    def __init__(self, window, address):
        self.window = window
        self.address = address

    def open(self, path, base=None):
        self.window.get("about:blank")
        self.window.get(f"http://{base or self.address}/{path}")

    def text(self, selector="body"):
        return self.window.execute_script("return document.querySelector(arguments[0])?.innerText ?? ''", selector)

    def sees(self, text, selector="body"):
        """Wait for a text, and check that the page fits the window and has not interpreted any markup."""
        WebDriverWait(self.window, TIMEOUT_S, 0.05).until(lambda _: text in self.text(selector), f"no {text!r}")
        assert not self.window.find_elements(By.TAG_NAME, "img")
        assert self.window.execute_script("return document.documentElement.scrollWidth <= innerWidth")

    def types(self, *keys):
        ActionChains(self.window).send_keys(*keys).perform()

    def tabs_to(self, label):
        focused = "const it = document.activeElement; return it.ariaLabel ?? it.textContent"
        for _ in range(100):
            self.types(Keys.TAB)
            if self.window.execute_script(focused).startswith(label):
                return
        pytest.fail(f"the keyboard does not reach {label!r}")

    def chooses(self, label):
        self.tabs_to(label)
        self.types(Keys.ENTER)

    def searches(self, text):
        field = self.window.find_element(By.ID, "name")
        field.clear()
        field.send_keys(text, Keys.ENTER)

    def column(self, section, number):
        """Return the texts in one column of the table of a section."""
        cells = "return [...document.querySelectorAll(arguments[0])].map((cell) => cell.textContent.trim())"
        return self.window.execute_script(cells, f"[data-key={section}] td:nth-child({number})")

    def pastes(self):
        """Return the text in the clipboard."""
        listen = "document.onpaste = (it) => { window.pasted = it.clipboardData.getData('text'); return false; }"
        self.window.execute_script(listen)
        self.window.find_element(By.ID, "name").send_keys(Keys.CONTROL, "v")
        return self.window.execute_script("return pasted")

    def runs_copied_command(self, code=0, directory=None):
        field = self.window.find_element(By.ID, "name")
        field.clear()
        field.send_keys(Keys.CONTROL, "v")
        path = f"{Path(tool('ostraka')).parent}:{os.environ['PATH']}"
        command = ["bash", "-c", field.get_property("value")]
        assert subprocess.run(command, env={**environment(), "PATH": path}, cwd=directory).returncode == code


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("dev")
    command = [tool("ostraka"), "dev", "--nodes", "1", "--base-port", "0", "--split-at", "m"]
    with in_foreground(command, directory, environment()) as printed:
        cluster = json.loads((directory / "data" / "cluster.json").read_text())
        assert f"http://{cluster['nodes'][0]['http_address']}/" in printed
        yield cluster


@pytest.fixture(scope="module")
def client(cluster):
    token = Path(cluster["admin_token_file"]).read_text().strip()
    with Client(cluster["endpoints"], token=token, timeout=TIMEOUT_S) as client:
        yield client


@pytest.fixture(scope="module")
def viewer(cluster, tmp_path_factory):
    with browser(tmp_path_factory.mktemp("profile")) as window:
        size = {"width": 390, "height": 800, "deviceScaleFactor": 1, "mobile": False}
        window.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
        yield Viewer(window, cluster["nodes"][0]["http_address"])


def test_folders_lead_to_a_key_whose_changes_and_history_are_shown(viewer, client):
    key = f"orders/{MARKUP}"
    for number in range(50):
        client.put(f"orders/{number}/item", "")
    first = client.put(key, json.dumps({"id": 2**64 + 1, "note": MARKUP, "paid": False}), ttl=3 * 86400).revision

    viewer.open("")
    viewer.chooses("Keys")
    for label in ("orders/", "Next page", MARKUP):
        viewer.sees(label, "main")
        viewer.chooses(label)
    viewer.sees(f'{{\n  "id": {2**64 + 1},\n  "note": "{MARKUP}",\n  "paid": false\n}}')
    assert viewer.text("#totals").split("\n")[1::2] == ["98 bytes", str(first), "2", "in 3 days"]

    viewer.tabs_to("Hex")
    client.put(key, json.dumps({"id": 2**64 + 1, "note": MARKUP, "paid": True}))
    viewer.sees('+   "paid": true', "ins")
    assert viewer.text("del") == '-   "paid": false'
    assert viewer.text(":focus") == "Hex"

    client.delete(key)
    viewer.sees("Value before the delete")
    viewer.chooses(str(first))
    viewer.window.refresh()
    viewer.sees('"paid": false', "pre")


def test_a_binary_key_with_a_large_value_is_opened_by_name_and_deleted_by_its_command(viewer, client):
    key = b"-it's \xff\\&#+%41\n"
    value = Random(0).randbytes((1 << 20) - 4)
    client.put(key, value + b"old!")
    client.put(key, value + b"new!")

    viewer.open("data")
    viewer.tabs_to("Prefix or key")
    viewer.types(r"-it's \xff\\&#+%41\x0a")
    viewer.chooses("Open key")
    viewer.sees("1,048,576 bytes", "#totals")
    assert viewer.text("pre").startswith(f"000000  {value[:16].hex(' ')}")
    assert viewer.text("ins").endswith("new!")

    viewer.tabs_to("Copy ostraka")
    viewer.chooses("Copy ostraka")
    viewer.runs_copied_command()
    viewer.sees("deleted", "#totals")


def test_another_delimiter_leads_to_a_key_with_its_size_expiry_and_time(viewer, client):
    client.put_many({f"account:{number}:profile": "" for number in range(60)})
    client.put("basket:7:cart", "tea", ttl=3 * 86400)
    client.put("basket:7:name", "x" * 1200)

    viewer.open("data")
    viewer.sees("account:0:profile", "main")
    viewer.tabs_to("Delimiter")
    viewer.types(":", Keys.ENTER)
    for label in ("basket:", "7:"):
        viewer.sees(label, "tbody")
        viewer.chooses(label)
    viewer.sees("cart", "tbody")
    client.put("basket:7:zip", "")
    viewer.sees("zip", "tbody")  # This poll has not read the other sizes again.
    assert " ".join(viewer.text("tbody").split()) == "cart 3 bytes in 3 days name 1,200 bytes never zip 0 bytes never"

    viewer.chooses("cart")
    viewer.sees("created", "[data-key=history]")
    shown = viewer.text("[data-key=history] td.time")
    assert datetime.fromisoformat(shown).astimezone() == next(client.history("basket:7:cart")).time

    viewer.chooses("basket:")
    viewer.window.refresh()
    viewer.sees("7:", "tbody")
    assert viewer.text("tbody").split() == ["7:"]
    assert viewer.window.find_element(By.ID, "delimiter").get_property("value") == ":"
    client.delete(prefix="account:")  # These keys would fill the first page in other tests.


def test_a_value_is_copied_whole_and_as_it_is_stored(viewer, client):
    value = '{"name":\t"Zo\\u00eb é",\n"long": "' + "x" * 60_000 + '"}\n'
    client.put("copied", value)
    for shown_as, expected in (("json", value), ("hex", value.encode().hex())):
        viewer.open(f"data#key=copied&format={shown_as}")
        viewer.sees("Show the rest")
        viewer.chooses("Copy the value")
        assert viewer.pastes() == expected


def test_the_rest_of_a_long_text_is_shown_on_request(viewer, client):
    client.put("long", "a line of text\n" * 4000 + MARKUP)
    viewer.open("data#key=long")
    viewer.sees("Show the rest")
    viewer.chooses("Show the rest")
    viewer.sees(MARKUP, "pre")


def test_json_is_only_indented_and_differences_reproduce_both_values(viewer):
    viewer.open("data")
    document = {'a\\"{,': [[], {}, [1.5, None]], "2": " : ", "1": "\\", "é😀": "\\u00e9\0"}
    indented = viewer.window.execute_script("return indented(arguments[0])", json.dumps(document))
    assert indented == json.dumps(document, indent=2, ensure_ascii=False)

    random = Random(0)
    pairs = [[random.choices("abc", k=random.randrange(9)) for _ in "ab"] for _ in range(300)]
    pairs.append([["a"] * 600, ["b"] * 600])
    results = viewer.window.execute_script("return arguments[0].map((pair) => differences(...pair))", pairs)
    for (before, after), lines in zip(pairs, results, strict=True):
        remaining = iter(before)
        patched = []
        for line in lines:
            if "unchanged" in line:
                patched += [next(remaining) for _ in range(int(line.split()[1]))]
            else:
                assert line[0] == "+" or next(remaining) == line[2:]
                patched += [] if line[0] == "-" else [line[2:]]
        assert (patched, list(remaining)) == (after, [])


def test_a_failed_job_is_shown_and_retried_by_its_command(viewer, client):
    queue = client.queue(f"-mail/{MARKUP}")
    queue.put("first")
    queue.put("second")
    queue.put("later", delay=3600)
    queue.take().fail(f"ValueError: {MARKUP}")

    with queue.take():
        viewer.open("data#queues")
        viewer.sees("-mail/")
        viewer.chooses("-mail/")
        viewer.sees(f"ValueError: {MARKUP}", "[data-key=failed]")
        viewer.sees(f":{os.getpid()}", "[data-key=running]")
        assert " ".join(viewer.text("#totals").split()) == "Ready 0 Running 1 Delayed 1 Waiting 0 Failed 1"

        viewer.chooses("Copy")
        viewer.runs_copied_command()
        viewer.sees("Ready\n1")
        viewer.chooses("2")
        viewer.sees("second", "pre")


def test_a_queue_lists_its_jobs_in_pages_and_a_failed_job_has_its_value_attempts_and_error(viewer, client):
    queue = client.queue("reports")
    queue.put_many([json.dumps({"month": number}) for number in range(1, 31)])
    queue.put("later", delay=3600)
    queue.take().fail("C:\\new\nKeyError: 'total'")

    with queue.take():
        viewer.open("data#queue=reports")
        viewer.sees("KeyError")
        listed = {state: viewer.column(state, 1) for state in ("running", "failed", "ready", "delayed")}
        assert listed == {"running": ["2"], "failed": ["1"], "ready": list(map(str, range(3, 23))), "delayed": ["31"]}
        viewer.chooses("Next page")
        viewer.sees("Previous page", "[data-key=ready]")
        assert viewer.column("ready", 1) == list(map(str, range(23, 31)))

        viewer.chooses("31")
        viewer.sees("later", "pre")
        viewer.open("data#queue=reports")
        viewer.sees("KeyError")
        viewer.chooses("1")
        viewer.sees('"month": 1', "[data-key=content]")
        viewer.sees(r"C:\new\nKeyError: 'total'", "[data-key=error]")
        assert viewer.text("#totals").split("\n")[:4] == ["State", "failed", "Attempts", "1"]


HOLD_COUNTS = """
const send = fetch, released = new Promise((resolve) => (window.release = resolve));
window.fetch = async (address, options) => (address.includes("preview") || (await released), send(address, options));
"""


def test_a_long_queue_shows_its_jobs_before_its_counts(viewer, client):
    client.queue("backlog").put_many(["job"] * 1234)
    viewer.open("data#queues")
    viewer.sees("1,234", "tbody")

    viewer.window.execute_script(HOLD_COUNTS)
    viewer.chooses("backlog")
    viewer.sees("counting", "#totals")
    assert viewer.column("ready", 1) == list(map(str, range(1, 21)))
    viewer.sees("None has been found so far", "[data-key=running]")

    viewer.window.execute_script("release()")
    viewer.sees("1,234", "#totals")
    viewer.sees("None.", "[data-key=running]")


LIMIT_COUNTS = """
const send = fetch, schedule = setTimeout;
const limited = () => Response.json({ error: "over the rate limit" }, { status: 429 });
window.fetch = async (address, options) => (address.includes("preview") ? send(address, options) : limited());
window.setTimeout = (run, ms) => (String(run).includes("refresh") && (window.pauseMs = ms), schedule(run, ms));
"""


def test_a_rate_limit_after_a_preview_is_followed_by_a_pause(viewer, client):
    client.queue("limited").put_many(["job"] * 1111)
    viewer.open("data#queues")
    viewer.sees("1,111", "tbody")

    viewer.window.execute_script(LIMIT_COUNTS + "location.hash = 'queue=limited';")
    viewer.sees("counting", "#totals")
    viewer.sees("over the rate limit")
    assert viewer.window.execute_script("return pauseMs") > 0


@pytest.mark.parametrize("label", ["put", "del"])
def test_a_copied_command_fails_if_the_key_has_changed(viewer, client, cluster, tmp_path, label):
    (tmp_path / "FILE").write_text("mine")
    client.put("contested", "old", ttl=3600)
    viewer.open("data#key=contested")
    viewer.sees("old", "pre")
    viewer.chooses(f"Copy ostraka --endpoints {cluster['endpoints'][0]} {label} --if-revision")
    client.put("contested", "theirs")
    viewer.runs_copied_command(code=8, directory=tmp_path)
    assert client.get("contested").text == "theirs"


def test_the_commands_keep_the_revision_that_was_shown_until_the_viewer_accepts_another(viewer, client, tmp_path):
    (tmp_path / "FILE").write_text("mine")
    seen = client.put("shared", "old").revision
    viewer.open("data#key=shared")
    viewer.sees("old", "pre")
    theirs = client.put("shared", "theirs").revision
    viewer.sees(f"This key has changed since revision {seen}")
    viewer.chooses("Hex")
    viewer.sees("000000", "pre")
    viewer.chooses("Copy ostraka")
    viewer.runs_copied_command(code=8, directory=tmp_path)

    viewer.open(f"data#key=shared&revision={seen}")
    viewer.sees(f"put --if-revision {seen} ")
    viewer.sees("- old\n+ theirs", "[data-key=unaccepted]")
    viewer.chooses(f"Accept revision {theirs}")
    viewer.sees(f"put --if-revision {theirs} ")
    assert "has changed" not in viewer.text()
    viewer.types(Keys.ENTER)  # The focus has moved to the first command.
    viewer.runs_copied_command(directory=tmp_path)
    assert client.get("shared").text == "mine"


def fail_jobs(queue, count):
    queue.put_many(["job"] * count)
    for _ in range(count):
        queue.take().fail("broken")


def copies_purge(viewer):
    button = viewer.window.find_element(By.CSS_SELECTOR, "button[aria-label*='queue purge']")
    button.send_keys(Keys.ENTER)


def test_the_offered_purge_keeps_the_jobs_that_fail_later_until_the_viewer_includes_them(viewer, client):
    queue = client.queue("purged")
    fail_jobs(queue, 2)
    viewer.open("data#queue=purged")
    viewer.sees("queue purge")
    fail_jobs(queue, 3)
    viewer.sees("More jobs have failed")
    copies_purge(viewer)
    viewer.runs_copied_command()
    assert queue.stats().failed == 3

    viewer.chooses("Include them")
    WebDriverWait(viewer.window, TIMEOUT_S, 0.05).until(lambda _: "More jobs have failed" not in viewer.text())
    copies_purge(viewer)
    viewer.runs_copied_command()
    assert queue.stats().failed == 0


def test_a_later_page_that_has_been_emptied_does_not_say_that_there_are_no_jobs(viewer, client):
    queue = client.queue("emptied")
    fail_jobs(queue, 21)
    viewer.open("data#queue=emptied")
    viewer.sees("Next page", "[data-key=failed]")
    viewer.chooses("Next page")
    viewer.sees("Previous page", "[data-key=failed]")
    assert queue.delete(21)
    viewer.sees("There are no further jobs", "[data-key=failed]")
    viewer.sees("queue purge")


def test_a_difference_shows_the_whitespace_at_the_end_of_a_line(viewer, client):
    client.put("spaces", "a b\nc\nd")
    client.put("spaces", "a b \t\nc\r\nd")
    viewer.open("data#key=spaces")
    viewer.sees("+ a b\u00b7\u2192\n+ c\\r", "ins")


def test_the_next_page_of_a_lower_list_stays_in_view(viewer, client):
    queue = client.queue("paged")
    queue.put_many(["now"] * 20)
    for _ in range(45):
        queue.put("later", delay=3600)
    viewer.open("data#queue=paged")
    viewer.sees("Next page", "[data-key=delayed]")
    viewer.chooses("Next page")
    viewer.sees("Previous page", "[data-key=delayed]")
    top = "return document.querySelector('[data-key=delayed]').getBoundingClientRect().top"
    assert -1 <= viewer.window.execute_script(top) < viewer.window.execute_script("return innerHeight") / 2


def test_wide_spaces_and_joiners_are_text_but_overrides_are_escaped(viewer, client):
    ordinary = "a\u3000b\u200cc \U0001f468\u200d\U0001f469\u200d\U0001f467"
    client.put(f"text/{ordinary}\u202e", json.dumps(f"{ordinary}\u202e"))
    viewer.open("data#prefix=text/")
    viewer.sees(ordinary + r"\xe2\x80\xae", "tbody")
    viewer.chooses("a\u3000")
    viewer.sees(ordinary + r"\u202e", "pre")
    with client.lock(ordinary):
        viewer.open("")
        viewer.sees(ordinary, "#locks")


def test_a_search_stays_in_the_open_folder(viewer, client):
    client.put_many({"users/17": "", "users/170": "", "users/2": ""})
    viewer.open("data#prefix=users/")
    viewer.sees("In users/", "#scope")
    assert viewer.window.find_element(By.ID, "summary").size["height"] == 0
    for typed, found in (("17", ["17", "170"]), ("users/2", ["2"])):
        viewer.searches(typed)
        viewer.sees(f"users/{found[0]}", "[data-key=title]")
        assert viewer.column("entries", 1) == found

    client.put("guests/a b", "")
    for typed, key in (("17", "users/17"), ("170", "users/170"), ("guests/a b", "guests/a b")):
        field = viewer.window.find_element(By.ID, "name")
        field.clear()
        field.send_keys(typed)
        viewer.chooses("Open key")
        viewer.sees(f"--file FILE {shlex.quote(key)}\n", "[data-key=commands]")

    colors = "return [getComputedStyle(byId('name'), '::placeholder').color, getComputedStyle(byId('scope')).color]"
    placeholder, label = viewer.window.execute_script(colors)
    assert placeholder == label


def test_back_and_reload_keep_the_position_and_a_list_has_a_previous_page(viewer, client):
    client.put_many({f"pages/{number:03}": "" for number in range(160)})
    viewer.open("data#prefix=pages/")
    for first in ("000", "050"):
        viewer.sees(first, "tbody")
        viewer.chooses("Next page")
    viewer.sees("100", "tbody")
    viewer.tabs_to("130")
    position = "return [scrollY, document.activeElement.textContent]"
    before = viewer.window.execute_script(position)
    assert before[0] > 0

    viewer.types(Keys.ENTER)
    viewer.sees("The value is empty.")
    for step in (viewer.window.back, viewer.window.refresh):
        step()
        viewer.sees("149", "[data-key=entries]")
        assert viewer.window.execute_script(position) == before

    viewer.chooses("Previous page")
    viewer.sees("050", "tbody")
    viewer.chooses("Previous page")
    viewer.sees("000", "tbody")


@pytest.mark.parametrize(
    ("kind", "holders", "waiters"),
    [
        ("lock", "ada", "bo cy di"),
        ("election", "ada", "bo cy di"),
        ("semaphore", "ada bo", "cy di"),
        ("read-write lock", "ada bo", "cy di"),
        ("barrier", "", "ada bo cy di"),
    ],
)
def test_the_holders_and_the_waiters_are_shown_in_order(viewer, cluster, kind, holders, waiters):
    name = f"{kind}/{MARKUP}"

    async def contend(client, label):
        if kind == "barrier":
            await client.barrier(name, 5, label=label).wait()
        rwlock = client.rwlock(name, label=label)
        contenders = {
            "lock": lambda: client.lock(name, label=label),
            "election": lambda: client.election(name, value="secret", label=label),
            "semaphore": lambda: client.semaphore(name, 2, label=label),
            "read-write lock": rwlock.write if label == "cy" else rwlock.read,
        }
        async with contenders[kind]():
            await asyncio.Event().wait()

    def labels(section):
        return " ".join(text.split()[1] for text in viewer.column(section, 2))

    async def scenario():
        async def has_arrived():
            return sum(info.HasField("holder") + info.waiter_count for info in await client.locks()) == len(tasks)

        async def is_in_line():
            return kind in ("lock", "election") or await client.count(prefix="_recipes/") - keys == len(tasks) + 1

        async with aio.Client(cluster["endpoints"], timeout=TIMEOUT_S) as client, asyncio.TaskGroup() as group:
            keys = await client.count(prefix="_recipes/")
            tasks = []
            for label in ("ada", "bo", "cy", "di"):
                tasks.append(group.create_task(contend(client, label)))
                await until(has_arrived, f"{label} has arrived")
                await until(is_in_line, f"{label} is in the line")
            await asyncio.to_thread(investigate)
            for task in tasks:
                task.cancel()

    def investigate():
        viewer.open("")
        viewer.sees(f"{len(holders.split())} held, {len(waiters.split())} waiting.", "#locks-count")
        assert viewer.text("#locks").count(MARKUP) == 1
        viewer.open(f"locks#lock={quote(name)}")
        viewer.sees(kind, "#totals")
        assert "(" not in viewer.text("[data-key=waiters]") or kind == "read-write lock"

        viewer.open("")
        viewer.chooses("Locks")
        viewer.sees(name, "tbody")
        assert viewer.column("locks", 2) == [kind]
        viewer.chooses(name)
        viewer.sees("Waiters")
        assert (labels("holders"), labels("waiters")) == (holders, waiters)
        assert all(time.endswith(" s") for time in viewer.column("waiters", 3))
        assert "secret" not in viewer.text()

    asyncio.run(scenario())


def test_each_of_many_locks_is_found_by_paging_or_by_a_part_of_its_name(viewer, client):
    with ExitStack() as held:
        for number in range(60):
            held.enter_context(client.lock(f"orders/{number:02}"))
        viewer.open("locks")
        viewer.sees("orders/49")
        viewer.chooses("Next page")
        viewer.sees("orders/59")
        viewer.searches("/17")
        viewer.sees("Names that contain /17")
        assert viewer.column("locks", 1) == ["orders/17"]

        viewer.chooses("Status")
        viewer.sees("60 held")
        viewer.chooses("orders/00")
        viewer.sees(f":{os.getpid()}", "[data-key=holders]")


def test_with_access_control_a_user_sees_only_its_own_data(viewer, client):
    client.put("shop/cart", "tea")
    client.put("payroll/ann", "secret")
    client.queue("shop/mail").put("hello")
    client.access.grant("admins", "admin")
    client.access.grant("shop", "read", prefix="shop/")
    for name in ("admins", "shop"):
        client.access.add_user(name, roles=[name])
        token = client.access.create_token(name).token

    client.access.set_mode("on")
    try:
        viewer.open("data")
        viewer.sees("Enter a token")
        viewer.types(token, Keys.ENTER)
        viewer.sees("shop/", "tbody")
        assert viewer.text("tbody").split() == ["shop/"]
        assert (
            viewer.window.execute_script("return localStorage.length + sessionStorage.length + document.cookie") == "0"
        )

        for place, text in (
            ("key=payroll/ann", "Access denied"),
            ("queues", "Enter the name of a queue"),
            ("queue=shop/mail", "Ready\n1"),
            ("key=shop/cart", "tea"),
        ):
            viewer.window.get(f"http://{viewer.address}/data#{place}")
            viewer.sees(text)

        assert "shop/cart" in viewer.window.title
        viewer.chooses("Forget the token")
        viewer.sees("Enter a token")
        assert viewer.window.title == "Ostraka"
        viewer.types("x" * 40, Keys.ENTER)
        viewer.sees("The token was not accepted")
        viewer.types("too-short", Keys.ENTER)
        viewer.sees("the token is malformed")
        viewer.types(token, Keys.ENTER)
        viewer.sees("tea")

        client.access.remove_user("shop")
        viewer.sees("has been revoked")
        assert viewer.text("main") == ""
    finally:
        client.access.set_mode("off")


@pytest.fixture
def proxy(viewer):
    """Serve the node's HTTP port under /ostraka/ on another port."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            if server.is_down or not self.path.startswith("/ostraka/"):
                return self.send_error(502)
            if server.login and self.headers["Authorization"] != f"Basic {b64encode(server.login.encode()).decode()}":
                self.send_response(401)
                self.send_header("WWW-Authenticate", 'Basic realm="proxy"')
                return self.end_headers()
            with closing(HTTPConnection(viewer.address)) as connection:
                connection.request("GET", self.path.removeprefix("/ostraka"), headers=dict(self.headers))
                response = connection.getresponse()
                self.send_response(response.status)
                for header in response.getheaders():
                    self.send_header(*header)
                self.end_headers()
                self.wfile.write(response.read())

    with ThreadingHTTPServer((HOST, 0), Handler) as server:
        server.is_down = False
        server.login = ""
        Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


def test_all_pages_work_under_a_proxys_path_and_an_outage_is_shown(viewer, client, proxy):
    client.put("proxied", "")
    viewer.open("ostraka/", f"{HOST}:{proxy.server_port}")
    viewer.sees("Healthy")
    viewer.chooses("Keys")
    viewer.sees("proxied")

    proxy.is_down = True
    viewer.sees("The data below is outdated")
    proxy.is_down = False
    viewer.sees("proxied", "body:not(.outdated)")
    viewer.chooses("Locks")
    viewer.sees("All locks")
    viewer.chooses("Status")
    viewer.sees("Healthy")


def test_one_login_serves_both_pages_behind_a_proxy_with_its_own_password(viewer, client, proxy):
    client.put("team/plan", "")
    client.access.grant("owners", "admin")
    client.access.grant("team", "read", prefix="team/")
    for name in ("owners", "team"):
        client.access.add_user(name, roles=[name])
        token = client.access.create_token(name).token
    address = f"{HOST}:{proxy.server_port}"
    proxy.login = "ops:password"
    viewer.open("ostraka/healthz", f"{proxy.login}@{address}")  # The browser remembers the password.

    client.access.set_mode("on")
    try:
        viewer.open("ostraka/data", address)
        viewer.sees("Enter a token")
        viewer.types(token, Keys.ENTER)
        viewer.sees("team/", "tbody")
        viewer.chooses("Status")
        viewer.sees("Access denied")
        viewer.chooses("Keys")
        viewer.sees("team/", "tbody")

        client.access.grant("team", "monitor")
        viewer.chooses("Status")
        viewer.sees("Healthy")
        client.put("team/later", "")
        viewer.window.back()
        viewer.sees("team/", "tbody")
        viewer.chooses("team/")
        viewer.sees("later", "tbody")

        viewer.chooses("Status")
        viewer.sees("Healthy")
        viewer.chooses("Forget the token")
        viewer.window.back()
        viewer.sees("Enter a token to see the data")

        viewer.types(token, Keys.ENTER)
        viewer.sees("later", "tbody")
        viewer.window.execute_script("location = '/another-application'")
        viewer.sees("502")
        assert viewer.window.execute_script("return sessionStorage.length") == 0
    finally:
        client.access.set_mode("off")


def test_another_site_gets_no_data(viewer, proxy):
    fetch = "return fetch(arguments[0], {headers: {'Ostraka-Browser': '1'}}).then((it) => it.status, (it) => it.name)"
    viewer.open("other-site", f"{HOST}:{proxy.server_port}")
    assert viewer.window.execute_script(fetch, "/ostraka/data/folder.json") == 200
    assert viewer.window.execute_script(fetch, f"http://{viewer.address}/data/folder.json") == "TypeError"

    viewer.open("data", viewer.address.replace(HOST, "rebound.localhost"))  # Chromium resolves this name to loopback.
    viewer.sees("data_browser_hosts", "#summary")
