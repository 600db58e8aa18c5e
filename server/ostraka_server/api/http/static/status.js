// Polls /status.json and renders it. Names chosen by users are inserted as text, never as markup.
"use strict";

const OUTDATED_MS = 6000;
const CHECK_EVERY_MS = 250;
const PLANNED_MAX = 3;
const WIDTH = 120, HEIGHT = 28;

const STATES = { serving: "serving", starting: "not ready", silent: "not responding", unreachable: "unreachable" };
const REASONS = { decommission: "node is leaving", surplus: "too many voters", zones: "zone spread", space: "disk space" };

function size(bytes) {
  if (bytes === null) return "";
  if (bytes < 2 ** 20) return `${whole.format(bytes / 2 ** 10)} KiB`;
  return bytes < 2 ** 30 ? `${whole.format(bytes / 2 ** 20)} MiB` : `${fine.format(bytes / 2 ** 30)} GiB`;
}

// Renders the rows of a table. Each cell is [text, class]. On narrow screens, each cell shows its column's heading.
function rows(id, items, key, cells) {
  const headings = byId(id).closest("table").querySelectorAll("th");
  list(byId(id), items, key, (item) => make("tr", "", ...cells(item).map(([, className]) => {
    const cell = make("td", className);
    if (className === "name") cell.append(make("bdi"));
    return cell;
  })), (row, item) => cells(item).forEach(([text, className], index) => {
    const cell = row.children[index];
    cell.className = className;
    cell.dataset.heading = headings[index].textContent;
    say(cell.querySelector("bdi") ?? cell, text);
  }));
  byId(id).closest(".scroll").hidden = items.length === 0;
}

// Returns the smallest of 1, 2, 5, 10, 20, 50 and so on that is at least `value`.
function roundUp(value) {
  const magnitude = 10 ** Math.floor(Math.log10(Math.max(value, 1)));
  return magnitude * [1, 2, 5, 10].find((factor) => magnitude * factor >= value);
}

// Returns a sparkline with a labelled vertical axis that starts at zero.
function chart(values, what, format) {
  const picture = document.createElementNS("http://www.w3.org/2000/svg", "svg");
  picture.setAttribute("viewBox", `0 0 ${WIDTH} ${HEIGHT}`);
  picture.setAttribute("preserveAspectRatio", "none");
  picture.setAttribute("role", "img");
  const most = Math.max(...values), top = roundUp(most);
  picture.setAttribute("aria-label", `${what} over the last few minutes: maximum ${format(most)}`);
  const line = document.createElementNS("http://www.w3.org/2000/svg", "polyline");
  const step = WIDTH / (values.length - 1);
  const points = values.map((value, index) => `${(index * step).toFixed(1)},${(HEIGHT * (1 - value / top)).toFixed(1)}`);
  line.setAttribute("points", points.join(" "));
  picture.append(line);
  const scale = make("div", "scale", make("small", "", format(top)), make("small", "", "0"));
  scale.setAttribute("aria-hidden", "true");
  return make("div", "chart", picture, scale);
}

const FACTS = [
  ["Requests/s", (node) => node.samples.map((each) => each.calls_per_s), whole.format],
  ["p99 latency", (node) => node.samples.map((each) => each.p99_ms), (ms) => `${fine.format(ms)} ms`],
  ["CPU", (node) => node.samples.map((each) => 100 * each.cpu), (percent) => `${whole.format(percent)} %`],
];

function newNode() {
  const facts = [...FACTS.map(([name]) => [name, "drawn"]), ["Replicas", ""], ["Data", ""], ["Uptime", ""], ["Version", ""], ["Certificate", ""], ["Address", ""]];
  const entries = facts.flatMap(([name, className]) => [make("dt", "", name), make("dd", className, make("span"))]);
  return make("li", "", make("h3", "", make("span"), make("span", "state")), make("dl", "", ...entries), make("p", "quiet"));
}

const progress = (copy) => `${size(copy.copied_bytes)} of ${size(copy.total_bytes)}`;

function replicas(node) {
  if (!("leads" in node)) return "";
  return node.shards ? `${counted(node.shards, "shard")}, leads ${node.leads}` : "no shards";
}

function data(node) {
  if (node.stored_bytes == null) return "";
  return node.copying ? `copied ${progress(node.copying)}` : `${size(node.stored_bytes)}, ${size(node.free_bytes)} free`;
}

function certificate({ certificate_expires_ms: expiry }) {
  if (!expiry) return "";
  return expiry > Date.now() ? `expires in ${duration(expiry - Date.now())}` : `expired ${duration(Date.now() - expiry)} ago`;
}

function showNode(card, node) {
  card.dataset.state = node.state;
  const [name, state] = card.querySelector("h3").children;
  say(name, node.zone ? `${node.node} in ${node.zone}` : node.node);
  say(state, STATES[node.state] + (node.membership === "leaving" ? ", leaving" : node.drained ? ", drained" : ""));
  const values = card.querySelectorAll("dd");
  FACTS.forEach(([what, of, format], index) => {
    const numbers = of(node), entry = values[index];
    say(entry.querySelector("span"), numbers.length ? format(numbers.at(-1)) : "no data yet");
    entry.querySelector(".chart")?.remove();
    if (numbers.length > 1) entry.append(chart(numbers, what, format));
  });
  const rest = [replicas(node), data(node), "uptime_s" in node ? duration(1000 * node.uptime_s) : "", node.version ?? "", certificate(node), node.address];
  rest.forEach((text, index) => {
    const entry = values[FACTS.length + index];
    say(entry, text);
    entry.hidden = entry.previousElementSibling.hidden = !text;
  });
  const span = node.samples.reduce((sum, each) => sum + each.length_ms, 0);
  say(card.querySelector("p"), node.samples.length > 1 ? `The charts cover the last ${duration(span)}.` : "");
}

// Nodes are polled at different times, so a few seconds' worth of writes does not count as lag.
function behind(shard) {
  const usual = 100 + 5 * (shard.writes_per_s ?? 0);
  const late = Object.entries(shard.behind).filter(([, entries]) => entries === null || entries > usual);
  return late.map(([node, entries]) => `${node}: ${entries === null ? "unknown" : `${whole.format(entries)} entries`}`).join(", ") || "none";
}

// Returns the table cell that describes the state of a move.
function moveState(move) {
  if (move.state === "blocked") return [`Blocked: ${move.waits_for}`, "prose bad"];
  if (move.waits_for) return [`Waiting: ${move.waits_for}`, "prose waiting"];
  if (move.state === "planned") return ["Planned", "prose planned"];
  return [move.copied_bytes < move.total_bytes ? "Copying" : "Changing voters", "prose"];
}

// Returns a warning that a list omits some shards, or "" if it is complete.
const omitted = ({ unknown_shards: count }) => (count ? ` This omits ${counted(count, "shard")} without a responding leader.` : "");

function showChanges({ nodes, pending, moves }) {
  const admit = (name) => (nodes.some((node) => node.node === name)
    ? `Run "ostraka node replace ${name}".` : `Run "ostraka node add ${name}" or "ostraka node replace OLD ${name}".`);
  rows("pending", pending, (node) => node.node, (node) => [
    [node.node, "name"], [node.address, "name"], [node.zone, "name"], node.problem ? [`Rejected: ${node.problem}`, "prose bad"] : [admit(node.node), "prose"],
  ]);
  const [running, blocked, planned] = ["running", "blocked", "planned"].map((state) => moves.filter((move) => move.state === state));
  const hidden = planned.length > PLANNED_MAX ? ` Showing the next ${PLANNED_MAX} planned moves.` : "";
  say(byId("moves-count"), `${running.length} running, ${blocked.length} blocked, ${planned.length} planned.${hidden}`);
  rows("moves", [...running, ...blocked, ...planned.slice(0, PLANNED_MAX)], (move) => move.shard, (move) => [
    [move.shard ? String(move.shard) : "system", ""], [move.from.join(", ") || "none", ""], [move.to.join(", ") || "none", ""],
    [REASONS[move.reason] ?? move.reason, ""], [move.state === "running" && move.to.length ? progress(move) : "", "number"], moveState(move),
  ]);
  byId("pending").closest("section").hidden = pending.length === 0;
  byId("moves").closest("section").hidden = moves.length === 0;
}

// The links arrive in the order down, busy, up, so a problem is visible without scrolling.
function showLinks({ nodes, links }) {
  const zones = new Map(nodes.map((node) => [node.node, node.zone]));
  const end = (name) => [zones.get(name) ? `${name} in ${zones.get(name)}` : name, "name"];
  const time = (ms) => (ms === null ? "unknown" : `${ms.toFixed(1)} ms`);
  const classes = { up: "", busy: "waiting", down: "bad" };
  rows("links", links, (link) => `${link.sender} ${link.receiver}`, (link) => [
    end(link.sender), end(link.receiver), [link.state, classes[link.state]], [time(link.round_trip_ms), "number"], [size(link.unsent_bytes), "number"],
  ]);

  const counts = Object.keys(classes).map((state) => `${links.filter((link) => link.state === state).length} ${state}`);
  const longest = Math.max(0, ...links.map((link) => link.round_trip_ms ?? 0));
  const missing = [...zones.keys()].filter((name) => !links.some((link) => link.sender === name));
  say(byId("links-count"), `${counts.join(", ")}.${longest ? ` The longest round trip is ${time(longest)}.` : ""}`
    + (missing.length ? ` This omits the links from ${missing.join(", ")}.` : ""));
  byId("links").closest("section").hidden = links.length === 0 || nodes.length === 0;
}

// Returns the name, the value and a remark for each total. A sum is a lower bound if the count of a shard is missing.
function totals({ nodes, shards, last_backup_ms: backup }) {
  const sum = (items, of) => items.reduce((total, each) => total + (of(each) ?? 0), 0);
  const ofShards = (field, format, remark) => {
    const missing = shards.filter((shard) => shard[field] === null).length;
    if (missing === shards.length) return ["unknown", ""];
    return [`${missing ? "\u2265 " : ""}${format(sum(shards, (shard) => shard[field]))}`, missing ? `omits ${counted(missing, "shard")}` : remark];
  };
  const outOf = (items, test, remark) => [`${items.filter(test).length} of ${items.length}`, remark, !items.every(test)];
  const lastBackup = backup ? [`${duration(Math.max(0, Date.now() - backup))} ago`, dateTime(backup).slice(0, 16)] : [backup === 0 ? "never" : "unknown", ""];
  return [
    ["Nodes", ...outOf(nodes, (node) => node.state === "serving", "serving")],
    ["Shards", ...outOf(shards, (shard) => shard.leader, "with a leader")],
    ["Keys", ...ofShards("keys", whole.format, "")],
    ["Data", ...ofShards("bytes", size, "one copy, with history")],
    ["Writes/s", ...ofShards("writes_per_s", whole.format, "")],
    ["Reads/s", ...ofShards("reads_per_s", whole.format, "")],
    ["Last backup", ...lastBackup],
  ];
}

function showTotal(item, [name, value, remark, isBad]) {
  [name, value, remark].forEach((text, index) => say(item.children[index], text));
  item.className = isBad ? "bad" : "";
}

// A caller that is not a user, such as "(admin token file)", has its own parentheses.
function author(user) {
  if (!user) return "";
  return user.startsWith("(") ? ` ${user}` : ` (user ${user})`;
}

function showEvents({ events = [] }) {
  const classes = { info: "planned", warning: "waiting", error: "bad" };
  rows("events", events, (event) => `${event.id} ${event.time_ms} ${event.kind}`, (event) => [
    [dateTime(event.time_ms), "time"], [event.severity, `severity ${classes[event.severity]}`],
    [event.message + author(event.user) + (event.id ? "" : " (not recorded yet)"), "prose"],
  ]);
  byId("events").closest("section").hidden = events.length === 0;
}

// Renders the tables of `ostraka top`. Those of users and hosts are left out if they would distinguish nothing.
function showTop({ top }) {
  byId("top").hidden = !top?.total.requests_per_s;
  if (!top) return;
  const rate = (value) => [(value < 10 ? fine : whole).format(value), "number"];
  const table = (name, unnamed, detail, isUseful = true) => rows(`top-${name}`, isUseful ? top[name] : [], (row) => row.name, (row) => [
    [row.name || unnamed, "name"], [`${whole.format((100 * row.load_per_s) / (top.total.load_per_s || 1))} %`, "number"],
    ...[row.requests_per_s, row.bytes_per_s / 1024, row.errors_per_s, row.throttled_per_s, row.conflicts_per_s].map(rate), [row[detail], "name"],
  ]);
  table("users", "(anonymous)", "top_key", top.users.some((row) => row.name));
  table("hosts", "(unknown)", "top_key", top.hosts.length > 1);
  table("addresses", "(unknown)", "top_key");
  table("prefixes", "(none)", "top_address");
  table("keys", "(empty)", "top_address");
  const own = top.restricted ? " Only an admin sees the requests of other users." : "";
  const missing = top.missing_nodes.length ? ` This omits the requests to ${top.missing_nodes.join(", ")}.` : "";
  say(byId("top-note"), `Estimated from a sample of the last ${duration(top.window_ms)}. "ostraka top" shows more.${own}${missing}`);
}

function show(cluster) {
  say(byId("cluster"), cluster.cluster);
  list(byId("nodes"), cluster.nodes, (node) => node.node, newNode, showNode);
  list(byId("totals"), totals(cluster), ([name]) => name, () => make("li", "", make("span"), make("strong"), make("small")), showTotal);
  showChanges(cluster);
  showLinks(cluster);
  showEvents(cluster);
  showTop(cluster);
  const number = (value) => [value === null ? "" : whole.format(value), "number"];
  rows("shards", cluster.shards, (shard) => shard.shard, (shard) => [
    [String(shard.shard), ""], [shard.start || "(start of key space)", "name"], [shard.leader || "none", shard.leader ? "" : "bad leaderless"],
    shard.recounting ? ["counting", "number planned"] : number(shard.keys), [size(shard.bytes), "number"], number(shard.writes_per_s), number(shard.reads_per_s), [shard.voters.join(", "), "name"], [behind(shard), "lag"],
  ]);
  const { held, waiting, list: locks } = cluster.locks;
  const most = locks.length < held ? ` Showing the ${locks.length} with the most waiters.` : "";
  const isReady = cluster.nodes.some((node) => node.node === cluster.node && node.state === "serving");
  const caveat = isReady ? "" : ` This may be outdated, because ${cluster.node} is not ready.`;
  say(byId("locks-count"), (held ? `${whole.format(held)} held, ${whole.format(waiting)} waiting.${most}` : "No locks are held.") + omitted(cluster.locks) + caveat);
  rows("locks", locks, (lock) => lock.name, (lock) => [
    [lock.name, "name"], [lock.holder || "unknown", "name"], [duration(lock.held_ms), "number"], number(lock.waiting),
  ]);
  const { count, list: transactions } = cluster.transactions;
  const oldest = transactions.length < count ? ` Showing the oldest ${transactions.length}.` : "";
  say(byId("transactions-count"), (count ? `${whole.format(count)} unfinished. They may block other requests for their keys.${oldest}` : "None.") + omitted(cluster.transactions));
  rows("transactions", transactions, (each) => `${each.id} ${each.shard}`, (each) => [
    [each.id, ""], [String(each.shard), ""], [each.key, "name"], [each.state, ""], [duration(each.age_ms), "number"],
  ]);
  document.querySelector("main").hidden = false;
  showMap(cluster); // It measures the page, which must be visible.
}

// Ages are measured with two clocks: the monotonic clock can stop while the computer sleeps, and the wall clock can be set back.
const now = () => ({ wall: Date.now(), monotonic: performance.now() });
const msSince = (time) => Math.max(Date.now() - time.wall, performance.now() - time.monotonic);

let latest = null; // The last response, and the time at which it was requested.
let hasFailed = false;
let rejection = ""; // Why the node has refused to return the data, if it has.

const REJECTIONS = [403, 429, 503];

// Hides the data, and asks for a token unless it would be sent without encryption.
function askForToken(why) {
  if (!IS_PRIVATE) rejection = NOT_PRIVATE;
  else rejection = why;
  latest = null;
  showAccess({ mode: token ? "on" : "off" });
  say(byId("source"), "");
  document.body.classList.remove("outdated");
  document.querySelector("main").hidden = true;
  const wasHidden = byId("login").hidden;
  byId("login").hidden = !IS_PRIVATE;
  if (wasHidden) byId("token").focus();
}

// Returns the state of the summary, and its sentences.
function verdict(isOutdated) {
  if (rejection) return ["bad", [rejection]];
  if (hasFailed) return ["bad", ["This node is not responding. Open the status page of another node."]];
  if (!latest || isOutdated) return ["waiting", ["Waiting for current data."]];
  const { problems, warnings, nodes, moves, placement } = latest.cluster;
  const remaining = moves.filter((move) => move.state !== "blocked").length;
  const change = [
    ...warnings.map((warning) => `Warning: ${warning}`),
    remaining ? `Replicas are moving: ${counted(remaining, "move")} left.` : "",
    placement.paused ? 'Automatic placement is paused, so nothing is repaired or balanced. Run "ostraka placement --resume".'
      : placement.suspended && `Automatic placement is suspended: ${placement.suspended}`,
  ].filter(Boolean);
  if (problems.length) return ["bad", [...problems, ...change]];
  return [warnings.length ? "warning" : "good", [`Healthy: ${nodes.length} of ${nodes.length} nodes are serving, and every shard has a leader.`, ...change]];
}

// Lets a long list of shards wrap after its commas instead of inside a number.
function sayWrapped(element, text) {
  if (element.textContent === text) return;
  element.replaceChildren(...text.split(/(?<=,)(?=\d)/).flatMap((part) => [part, make("wbr")]));
}

// Updates everything that depends on the age of the data.
function showSummary() {
  const isOutdated = latest !== null && (hasFailed || rejection !== "" || msSince(latest.requestedAt) > OUTDATED_MS);
  const [state, sentences] = verdict(isOutdated);
  byId("summary").dataset.state = state;
  list(byId("summary"), sentences, (text) => text, () => make("p"), sayWrapped);
  if (!latest) return;
  const { cluster, node } = latest.cluster;
  document.title = `${{ good: "", warning: "! ", waiting: "? ", bad: "! " }[state]}${cluster} - Ostraka`;
  document.body.classList.toggle("outdated", isOutdated);
  const outdated = `Outdated: the data below was reported by ${node} ${duration(msSince(latest.requestedAt))} ago.`;
  say(byId("source"), isOutdated ? outdated : `Reported by ${node}, refreshed every ${EVERY_MS / 1000} seconds.`);
}

let nextRefresh = null; // The timer of the next request, or null while a request is in flight or a token is needed.
let requests = 0; // Only the latest request counts, because an earlier one may have had another token.

async function refresh() {
  clearTimeout(nextRefresh);
  nextRefresh = null;
  const requestedAt = now(), request = ++requests;
  try {
    const response = await fetch("status.json", { headers: requestHeaders(), signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (!response.ok && !REJECTIONS.includes(response.status)) throw new Error(`HTTP status ${response.status}`);
    const body = await response.json();
    if (request !== requests) return;
    hasFailed = false;
    if (response.status === 403) {
      const why = body.needs_token && !token ? "Enter a token to see the status." : `Access denied: ${body.error}`;
      if (body.needs_token) token = ""; // A valid token is kept, because its user may be allowed to read keys.
      askForToken(why);
      return showSummary(); // Further requests would only add failures to the audit log.
    }
    rejection = response.ok ? "" : `This node cannot show the status: ${body.error}`;
    if (response.ok) {
      byId("login").hidden = true;
      showAccess(body.access);
      show(body);
      latest = { cluster: body, requestedAt };
    }
  } catch {
    if (request !== requests) return;
    [hasFailed, rejection] = [true, ""];
  }
  showSummary();
  nextRefresh = setTimeout(refresh, EVERY_MS);
}

onToken(refresh);

// Browsers slow down or stop the timers of a hidden tab.
function wakeUp() {
  showSummary();
  if (nextRefresh !== null) refresh();
}

document.addEventListener("visibilitychange", wakeUp);
document.addEventListener("resume", wakeUp);
window.addEventListener("pageshow", wakeUp);
setInterval(showSummary, CHECK_EVERY_MS);
refresh();
