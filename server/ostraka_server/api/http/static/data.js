// The data browser. It polls the documents of the view that the address names. Data is inserted as text, never as markup.
"use strict";

const PAUSE_FACTOR = 10; // After two slow refreshes, the pause is this many times as long as one, which limits the load on the node.
const PAUSE_MAX_MS = 20000;
const PREVIEW_CHARACTERS = 50000;
const FORMATS = { json: "JSON", text: "Text", hex: "Hex" };
const JOB_STATES = ["Ready", "Running", "Delayed", "Failed"];
const INEXACT = "In a long queue, running jobs that are far behind its first ready job are counted as ready.";

const main = document.querySelector("main");

// Addresses. Their parameters stay percent-encoded, because a key may not be valid UTF-8.

const queryOf = (parameters) => Object.entries(parameters).filter(([, value]) => value != null).map((pair) => pair.join("=")).join("&");

function currentPlace() {
  const pairs = location.hash.slice(1).replace(/[+#]/g, encodeURIComponent).split("&").filter(Boolean);
  return Object.fromEntries(pairs.map((pair) => pair.match(/([^=]*)=?(.*)/).slice(1)));
}

// Converts a name as the page shows it, with the escapes \xNN and \\, to its form in an address.
function idOf(text) {
  return text.replace(/\\x([0-9a-fA-F]{2})|\\(\\)|[^/]/gu, (match, byte, backslash) => (byte ? `%${byte}` : encodeURIComponent(backslash ?? match)));
}

// The inverse of idOf.
function textOf(id) {
  const escaped = id.replace(/%5C|\\/gi, "\\\\").replace(/%([01][0-9a-f]|20|7f)/gi, "\\x$1");
  try {
    return decodeURIComponent(escaped);
  } catch {
    return escaped.replaceAll("%", "\\x");
  }
}

// Returns the address of a view. It keeps the current delimiter, unless `place` has one.
const addressOf = (place) => `#${queryOf("delimiter" in place ? place : { ...place, delimiter: currentPlace().delimiter })}`;

// Elements

const plain = (text) => make("bdi", "", text);
const note = (text) => (text ? make("p", "quiet", text) : "");
const title = (...children) => make("h2", "", ...children);

function link(text, place, isCurrent = false) {
  return Object.assign(make("a", "", plain(text)), { href: addressOf(place), ariaCurrent: isCurrent ? "true" : null });
}

// `columns` has the class of each heading's cells.
function table(columns, rows, ifEmpty) {
  if (!rows.length) return make("p", "", ifEmpty);
  const headings = Object.keys(columns);
  const cell = (content, index) => {
    const element = make("td", columns[headings[index]], content);
    element.dataset.heading = headings[index];
    return element;
  };
  const head = make("tr", "", ...headings.map((text) => Object.assign(make("th", columns[text], text), { scope: "col" })));
  const body = rows.map((cells) => make("tr", "", ...cells.map(cell)));
  return make("div", "scroll", make("table", "", make("thead", "", head), make("tbody", "", ...body)));
}

function pager(place, parameter, next, [first, further] = ["First page", "Next page"]) {
  const back = place[parameter] ? link(first, { ...place, [parameter]: null }) : "";
  return make("p", "links", back, next === null ? "" : link(further, { ...place, [parameter]: next }));
}

// Returns a button that copies the result of `getText`. If the browser forbids that, it selects the element `shown` instead.
function copyButton(label, shown, getText) {
  const button = Object.assign(make("button", "", "Copy"), { ariaLabel: label });
  const fill = (event) => {
    event.clipboardData.setData("text/plain", getText());
    event.preventDefault();
  };
  button.addEventListener("click", () => {
    getSelection().selectAllChildren(shown);
    document.addEventListener("copy", fill);
    say(button, document.execCommand("copy") ? "Copied" : "Press Ctrl-C"); // navigator.clipboard would need HTTPS.
    document.removeEventListener("copy", fill);
  });
  button.addEventListener("blur", () => say(button, "Copy"));
  return button;
}

function command(line) {
  if (line === null) return note("A command line cannot contain the zero byte in this name. Use the SDK.");
  const code = make("code", "", line);
  return make("div", "command", copyButton(`Copy ${line}`, code, () => line), code);
}

// Shows the start of a long text, because laying out all of it can take seconds. `toNodes` converts the text.
function block(label, lines, format, toNodes = (text) => [text]) {
  const text = lines.join("\n");
  const box = make("pre", format, ...toNodes(text.slice(0, PREVIEW_CHARACTERS)));
  Object.assign(box, { tabIndex: 0, role: "region", ariaLabel: label });
  if (text.length <= PREVIEW_CHARACTERS) return box;

  const button = make("button", "", "Show the rest");
  button.addEventListener("click", () => {
    box.replaceChildren(...toNodes(text));
    box.focus();
    button.remove();
  });
  return make("div", "", box, button);
}

// Returns one element for each run of removed, added or unchanged lines.
function marked(text) {
  const runs = [];
  for (const line of text.split("\n")) {
    if (runs.at(-1)?.[0][0] === line[0]) runs.at(-1).push(line);
    else runs.push([line]);
  }
  return runs.map((lines) => make({ "+": "ins", "-": "del" }[lines[0][0]] ?? "span", "", lines.join("\n")));
}

// Sections. Each is rebuilt only if its `content` has changed, so that a refresh keeps selections and scroll positions.

const section = (name, content, build) => ({ name, content: JSON.stringify(content), build });

function pathSection(path) {
  const parts = path.filter((part) => part.id);
  const ids = parts.map((part) => part.id);
  // Every part but the last links to its folder.
  const element = ({ text }, index) => (index < parts.length - 1 ? link(text, { prefix: ids.slice(0, index + 1).join("") }) : plain(text));
  return section("title", ids, () => [ids.length ? title(link("All keys", { prefix: "" }), " \u203a ", ...parts.map(element)) : title("All keys")]);
}

function totalsSection(facts, remark) {
  const item = ([name, value]) => make("li", "", make("span", "", name), make("strong", "", value));
  return section("totals", [facts, remark], () => [Object.assign(make("ul", "", ...facts.map(item)), { id: "totals" }), note(remark)]);
}

function commandsSection(commands) {
  const build = () => Object.entries(commands).flatMap(([purpose, line]) => [note(purpose), command(line)]);
  return section("commands", commands, () => (Object.keys(commands).length ? [title("Commands"), ...build()] : []));
}

function show(sections) {
  const nameOf = (element) => element.ariaLabel ?? element.textContent;
  list(main, sections, ({ name }) => name, () => make("section"), (element, { content, build }) => {
    if (element.shown === location.hash + content) return;
    element.shown = location.hash + content;
    const focused = element.contains(document.activeElement) ? nameOf(document.activeElement) : null;
    element.replaceChildren(...build());
    if (focused === null) return;
    const controls = [...element.querySelectorAll("a, button, pre")];
    const successor = controls.find((control) => nameOf(control) === focused) ?? controls[0]; // A busy key's whole history may be new.
    (successor ?? main).focus({ preventScroll: true });
  });
}

// Views. Each returns its sections. `memory` lasts until the address or the token changes, or a request fails.

function expiry({ expires, ttl_ms }) {
  if (!expires) return "never";
  return ttl_ms === null ? "unknown" : `in ${duration(ttl_ms)}`;
}

async function folderView(place, get, memory) {
  // The node reads a value to find its size, so the request lists the sizes that are known.
  const known = memory.sizes ?? {};
  const { name, path, entries, next, is_restricted } = await get("folder", { ...place, sized: Object.keys(known).join() });
  const sizes = entries.map((entry) => [entry.tag, entry.size ?? known[entry.tag]]);
  memory.sizes = Object.fromEntries(sizes.filter(([, size]) => size !== undefined));

  const sizeOf = ({ tag }) => (tag in memory.sizes ? counted(memory.sizes[tag], "byte") : "unknown");
  const factsOf = (entry) => (entry.is_folder ? ["", "", "", ""] : [sizeOf(entry), expiry(entry), entry.version, entry.revision]);
  const row = (entry) => [
    link(path.at(-1).text + entry.text || name.text, { [entry.is_folder ? "prefix" : "key"]: name.id + entry.id }),
    ...factsOf(entry),
  ];
  const shown = entries.map((entry) => [entry.id, factsOf(entry)]);
  const ifEmpty = next === null ? "No keys found. To see the history of a deleted key, enter its name and choose Open key." : "No keys found so far.";
  return [pathSection(path), section("entries", [shown, next, is_restricted], () => [
    note(is_restricted && "Only the keys that you may read are listed."),
    pager(place, "from", next),
    table({ Name: "name", Size: "number", Expires: "number", Version: "number minor", Revision: "number minor" }, entries.map(row), ifEmpty),
    entries.length > 20 ? pager(place, "from", next) : "",
  ])];
}

// Reads the history, the selected version, and the version before it.
async function readVersions({ key, revision, until }, state, get) {
  const valueAt = async (at) => {
    const found = await get("value", { key, revision: at });
    return { ...found, value: found.value === null ? null : decode(found.value) };
  };

  const history = await get("history", { key, until: until ?? state.read_revision });
  const wanted = revision ?? (until ? null : state.revision) ?? history.versions[0]?.revision;
  if (!wanted) return { history };

  const selected = await valueAt(wanted);
  selected.revision ??= Number(wanted);
  return { history, selected, previous: selected.revision > 1 ? await valueAt(selected.revision - 1) : {} };
}

function valueElements(place, selected, previous) {
  if (!selected) return [title("Value"), make("p", "", "No version of this key was found.")];
  const { value, revision } = selected.value ? selected : previous;
  if (!value) {
    const why = selected.is_retained ? "The key did not exist at this revision." : "This revision has been compacted.";
    return [title(`Revision ${selected.revision}`), make("p", "", why)];
  }

  const choose = (formats) => (formats.includes(place.format) ? place.format : formats[0]);
  const format = choose(value.formats);
  const formats = make("span", "links", ...value.formats.map((option) => link(FORMATS[option], { ...place, format: option }, option === format)));
  const lines = linesOf(value, format);
  const shown = value.bytes.length ? block("Value", lines, format) : make("p", "", "The value is empty.");
  if (value.bytes.length) formats.append(copyButton("Copy the value", shown, () => copyOf(value, format)));
  const elements = [
    title(formats, selected.value ? `Value at revision ${revision}` : `Value before the delete at revision ${selected.revision}`),
    shown,
  ];
  if (!selected.value || !previous.value) return elements;

  const common = choose(value.formats.filter((option) => previous.value.formats.includes(option)));
  const changes = differences(linesOf(previous.value, common), common === format ? lines : linesOf(value, common));
  const same = previous.value.text === value.text ? "The value is the same." : "Only the formatting differs.";
  const hasChanges = changes.some((line) => !line.startsWith(" "));
  return [...elements, title(`Changes from revision ${previous.revision}`), hasChanges ? block("Changes", changes, common, marked) : make("p", "", same)];
}

async function keyView(place, get, memory) {
  const state = await get("key", { key: place.key, delimiter: place.delimiter, since: memory.since });
  if (state.has_changed) memory.versions = await readVersions(place, state, get);
  memory.since = state.read_revision;

  const { history, selected, previous } = memory.versions;
  const facts = [
    ...(selected?.value ? [[selected.revision === state.revision ? "Size" : "Size of this version", counted(selected.value.bytes.length, "byte")]] : []),
    state.exists ? ["Latest revision", state.revision] : ["State", history.versions.length ? "deleted" : "does not exist"],
    ["Shard", state.shard],
    ...(state.exists ? [["Expires", state.ttl_ms === null ? "never" : `in ${duration(state.ttl_ms)}`]] : []),
  ];
  const row = ({ revision, version, time_ms }) => [
    link(revision, { ...place, revision }, revision === selected?.revision),
    ["deleted", "created"][version] ?? `version ${version}`,
    time_ms === null ? "unknown" : dateTime(time_ms),
  ];
  return [
    pathSection(state.path),
    totalsSection(facts),
    section("value", [selected?.revision, selected?.is_retained], () => valueElements(place, selected, previous)),
    section("history", [history, selected?.revision], () => [
      title(make("span", "links", place.revision ? link("Follow the latest", { key: place.key, format: place.format }) : ""), "History"),
      table({ Revision: "", Change: "", "Approximate time": "time" }, history.versions.map(row), "No versions found."),
      pager(place, "until", history.next, ["Newest", "Older"]),
      note(history.oldest && `The history before revision ${history.oldest} has been compacted.`),
    ]),
    commandsSection(state.commands),
  ];
}

const countOf = (counts, state) => whole.format(counts[state.toLowerCase()]);

async function queuesView(place, get) {
  const { queues, next, is_restricted } = await get("queues", place);
  const columns = { Queue: "name", ...Object.fromEntries(JOB_STATES.map((state) => [state, "number"])) };
  const row = (queue) => [link(queue.text, { queue: queue.id }), ...JOB_STATES.map((state) => countOf(queue, state))];
  return [section("title", "", () => [title("All queues")]), section("queues", [queues, next, is_restricted], () => [
    note(is_restricted && "Listing all queues needs the permission read on the prefix _recipes/queue/. Enter the name of a queue to open it."),
    table(columns, queues.map(row), is_restricted ? "" : "No queues found."),
    pager(place, "from", next),
    note(queues.some((queue) => !queue.is_exact) && INEXACT),
  ])];
}

async function queueView(place, get) {
  const { name, counts, running, failed, next_running, next_failed, commands } = await get("queue", place);
  const start = (job) => [link(job.id, { key: job.key }), job.deliveries];
  const failedRow = (job) => [...start(job), job.time_ms ? dateTime(job.time_ms) : "", make("div", "", plain(job.error), command(job.retry))];
  return [
    section("title", name, () => [title(link("All queues", { queues: "" }), " \u203a ", plain(name.text))]),
    totalsSection(JOB_STATES.map((state) => [state, countOf(counts, state)]), !counts.is_exact && INEXACT),
    section("running", [running, next_running], () => [
      title("Running jobs"),
      table({ Job: "", Deliveries: "number", Worker: "name" }, running.map((job) => [...start(job), plain(job.worker || "unknown")]), "None."),
      pager(place, "running", next_running),
    ]),
    section("failed", [failed, next_failed], () => [
      title("Failed jobs"),
      table({ Job: "", Deliveries: "number", "Failed at": "time", "Error, and the command to retry": "name" }, failed.map(failedRow), "None."),
      pager(place, "failed", next_failed),
    ]),
    commandsSection(commands),
  ];
}

// Requests

let visit = null; // The current address, with its memory, its timer and the controller that aborts its requests.

async function request(name, parameters, aborted) {
  const headers = requestHeaders();
  const signal = AbortSignal.any([aborted, AbortSignal.timeout(TIMEOUT_MS)]);
  const response = await fetch(`data/${name}.json?${queryOf(parameters)}`, { headers, signal });
  const isJson = response.headers.get("Content-Type")?.startsWith("application/json");
  const body = isJson ? await response.json() : { error: `HTTP status ${response.status} ${response.statusText}` };
  aborted.throwIfAborted();
  if (body.error) throw Object.assign(new Error(body.error), { status: response.status, needsToken: body.needs_token });

  showAccess(body.access);
  say(byId("cluster"), body.cluster);
  return body;
}

function report(text, state = "bad") {
  byId("summary").dataset.state = state;
  say(byId("summary"), text);
  document.body.classList.toggle("outdated", text !== "");
}

// Shows why a refresh has failed, and returns whether to repeat it. Repeating a denied request would only fill the audit log.
function reportFailure({ status, message, needsToken }, hasData) {
  const isTemporary = !status || status === 429 || status >= 500;
  if (!isTemporary || !hasData) main.replaceChildren();

  if (needsToken) {
    const why = token ? `Access denied: ${message}` : "Enter a token to see the data.";
    report(IS_PRIVATE ? why : NOT_PRIVATE);
    token = "";
    showAccess();
    byId("login").hidden = !IS_PRIVATE;
    byId("token").focus();
  } else {
    const problem = status === 403 ? "Access denied" : "Cannot read the data";
    const why = status ? `${problem}: ${message}` : "This node is not responding.";
    report(main.children.length ? `The data below is outdated. ${why}` : why);
  }
  return isTemporary;
}

function viewOf(place) {
  if ("key" in place) return keyView;
  if ("queue" in place) return queueView;
  return "queues" in place ? queuesView : folderView;
}

async function refresh(current) {
  const { place, controller: { signal } } = current;
  const view = viewOf(place);
  const began = performance.now();
  clearTimeout(current.timer);
  current.timer = null;

  try {
    show(await view(place, (name, parameters) => request(name, parameters, signal), current.memory));
    report("");
    byId("login").hidden = true;
    document.title = `${main.firstChild.textContent.replace(/^All \w+ . /, "")} - Ostraka`;
    if (!current.hasData && current.takesFocus) {
      scrollTo(0, 0);
      if (!main.contains(document.activeElement)) main.focus({ preventScroll: true });
    }
    current.hasData = true;
  } catch (error) {
    if (error.status !== 429) current.memory = {}; // Reading everything again would exceed a rate limit again.
    for (const element of main.children) element.shown = null; // A restored cluster may have other values at the same revisions.
    if (signal.aborted || !reportFailure(error, current.hasData)) return;
  }

  const tookMs = performance.now() - began;
  const pause = Math.min(Math.max(EVERY_MS, PAUSE_FACTOR * Math.min(tookMs, current.tookMs)), PAUSE_MAX_MS);
  current.tookMs = tookMs;
  current.timer = setTimeout(() => (document.hidden ? document.body.classList.add("outdated") : refresh(current)), pause);
}

function navigate() {
  const place = currentPlace();
  const isQueues = "queue" in place || "queues" in place;
  byId("to-keys").ariaCurrent = isQueues ? null : "page";
  byId("to-queues").ariaCurrent = isQueues ? "page" : null;
  byId("name").ariaLabel = byId("name").placeholder = isQueues ? "Name of a queue" : "Prefix or key, such as orders/";
  Object.assign(byId("open-list"), isQueues ? { value: "queue", textContent: "Open queue" } : { value: "prefix", textContent: "List prefix" });
  byId("open-key").hidden = isQueues;
  byId("levels").hidden = isQueues;
  byId("delimiter").value = textOf(place.delimiter ?? "");
  byId("to-keys").href = addressOf({ prefix: "" });
  byId("to-queues").href = addressOf({ queues: "" });

  visit?.controller.abort();
  clearTimeout(visit?.timer);
  visit = { place, memory: {}, controller: new AbortController(), timer: null, tookMs: 0, hasData: false, takesFocus: visit !== null };
  if (main.children.length) document.body.classList.add("outdated");
  else report("Loading.", "waiting");
  refresh(visit);
}

// Opens a view with the delimiter that is in the form.
function goTo(place) {
  const hash = addressOf({ ...place, delimiter: idOf(byId("delimiter").value) || null });
  if (hash === location.hash) navigate();
  else location.hash = hash;
}

byId("levels").addEventListener("submit", (event) => {
  event.preventDefault();
  goTo({ ...currentPlace(), from: null });
});
byId("jump").addEventListener("submit", (event) => {
  event.preventDefault();
  const id = idOf(byId("name").value);
  const kind = event.submitter.value;
  const overview = kind === "queue" ? { queues: "" } : { prefix: "" };
  goTo(id ? { [kind]: id } : overview);
});
onToken(() => {
  main.replaceChildren();
  navigate();
});
window.addEventListener("hashchange", navigate);
document.addEventListener("visibilitychange", () => {
  if (!document.hidden && visit.timer !== null) refresh(visit);
});
navigate();
