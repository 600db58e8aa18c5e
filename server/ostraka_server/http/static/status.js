// Polls /status.json and renders it. Names chosen by users are inserted as text, never as markup.
"use strict";

const EVERY_MS = 2000;
const TIMEOUT_MS = 5000;
const WIDTH = 120, HEIGHT = 28;

const byId = (id) => document.getElementById(id);
const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const fine = new Intl.NumberFormat("en", { maximumSignificantDigits: 2 });
const STATES = { serving: "serving", starting: "not ready", asked: "loading", silent: "not responding", unreachable: "unreachable" };

function duration(ms) {
  const seconds = ms / 1000;
  if (seconds < 10) return `${fine.format(seconds)} s`;
  if (seconds < 120) return `${whole.format(seconds)} s`;
  if (seconds < 7200) return `${whole.format(seconds / 60)} min`;
  return seconds < 172800 ? `${whole.format(seconds / 3600)} h` : `${whole.format(seconds / 86400)} days`;
}

function size(bytes) {
  if (bytes === null) return "";
  if (bytes < 2 ** 20) return `${whole.format(bytes / 2 ** 10)} KiB`;
  return bytes < 2 ** 30 ? `${whole.format(bytes / 2 ** 20)} MiB` : `${fine.format(bytes / 2 ** 30)} GiB`;
}

// An element keeps its place while its text changes, so that neither a selection nor a screen reader is disturbed.
function say(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

function make(tag, className = "", ...children) {
  const element = document.createElement(tag);
  if (className) element.className = className;
  element.append(...children);
  return element;
}

// Gives `parent` one child for each item, in order: made once for each key, then brought up to date.
function list(parent, items, key, create, update) {
  const present = new Map([...parent.children].map((child) => [child.dataset.key, child]));
  const taken = new Set();
  items.forEach((item, index) => {
    let name = String(key(item));
    while (taken.has(name)) name += "'"; // different names may look the same
    taken.add(name);
    let child = present.get(name);
    present.delete(name);
    if (!child) {
      child = create(item);
      child.dataset.key = name;
    }
    if (parent.children[index] !== child) parent.insertBefore(child, parent.children[index] ?? null);
    update(child, item);
  });
  for (const child of present.values()) child.remove();
}

// A table's rows, each cell being [text, class].
function rows(id, items, key, cells) {
  list(byId(id), items, key, (item) => make("tr", "", ...cells(item).map(([, className]) => {
    const cell = make("td", className);
    if (className === "name") cell.append(make("bdi"));
    return cell;
  })), (row, item) => cells(item).forEach(([text, className], index) => {
    const cell = row.children[index];
    cell.className = className;
    say(cell.querySelector("bdi") ?? cell, text);
  }));
  byId(id).closest(".scroll").hidden = items.length === 0;
}

function drawn(values, what, format) {
  const picture = document.createElementNS("http://www.w3.org/2000/svg", "svg");
  picture.setAttribute("viewBox", `0 0 ${WIDTH} ${HEIGHT}`);
  picture.setAttribute("preserveAspectRatio", "none");
  picture.setAttribute("role", "img");
  const most = Math.max(...values, 0);
  picture.setAttribute("aria-label", `${what} over the last few minutes: maximum ${format(most)}`);
  const line = document.createElementNS("http://www.w3.org/2000/svg", "polyline");
  const step = WIDTH / Math.max(values.length - 1, 1);
  const points = values.map((value, index) => `${(index * step).toFixed(1)},${(HEIGHT - 1 - (value / (most || 1)) * (HEIGHT - 2)).toFixed(1)}`);
  line.setAttribute("points", points.join(" "));
  picture.append(line);
  return picture;
}

const FACTS = [
  ["Requests/s", (node) => node.samples.map((each) => each.calls_per_s), whole.format],
  ["p99 latency", (node) => node.samples.map((each) => each.p99_ms), (ms) => `${fine.format(ms)} ms`],
  ["CPU", (node) => node.samples.map((each) => 100 * each.cpu), (percent) => `${whole.format(percent)} %`],
];

function newNode() {
  const facts = [...FACTS.map(([name]) => [name, "drawn"]), ["Leader of", ""], ["Uptime", ""], ["Address", ""]];
  const entries = facts.flatMap(([name, className]) => [make("dt", "", name), make("dd", className, make("span"))]);
  return make("li", "", make("h3", "", make("span"), make("span", "state")), make("dl", "", ...entries));
}

function showNode(card, node) {
  card.dataset.state = node.state;
  const [name, state] = card.querySelector("h3").children;
  say(name, node.zone ? `${node.node} in ${node.zone}` : node.node);
  say(state, STATES[node.state]);
  const values = card.querySelectorAll("dd");
  FACTS.forEach(([what, of, format], index) => {
    const numbers = of(node), entry = values[index];
    say(entry.querySelector("span"), numbers.length ? format(numbers.at(-1)) : "no data yet");
    entry.querySelector("svg")?.remove();
    if (numbers.length > 1) entry.append(drawn(numbers, what, format));
  });
  const rest = ["leads" in node ? `${node.leads} of ${node.shards} shards` : "", "uptime_s" in node ? duration(1000 * node.uptime_s) : "", node.address];
  rest.forEach((text, index) => say(values[FACTS.length + index], text));
}

// Nodes are polled at different times, so a few seconds' worth of writes does not count as lag.
function behind(shard) {
  const usual = 100 + 5 * (shard.writes_per_s ?? 0);
  const late = Object.entries(shard.behind).filter(([, entries]) => entries === null || entries > usual);
  return late.map(([node, entries]) => `${node}: ${entries === null ? "unknown" : whole.format(entries)}`).join(", ") || "none";
}

function show(cluster) {
  document.title = `${cluster.problems.length ? "! " : ""}${cluster.cluster} - Ostraka`;
  say(byId("cluster"), cluster.cluster);
  const summary = byId("summary"), serving = cluster.nodes.filter((node) => node.state === "serving").length;
  const isAsking = cluster.nodes.some((node) => node.state === "asked");
  summary.dataset.state = cluster.problems.length ? "bad" : isAsking ? "asked" : "good";
  const well = isAsking ? "Waiting for the other nodes." : `Healthy: ${serving} of ${cluster.nodes.length} nodes are serving, and every shard has a leader.`;
  const sentences = cluster.problems.length ? cluster.problems : [well];
  list(summary, sentences, (text) => text, () => make("p"), say);
  say(byId("source"), `Reported by ${cluster.node}, refreshed every ${EVERY_MS / 1000} seconds.`);
  list(byId("nodes"), cluster.nodes, (node) => node.node, newNode, showNode);
  const number = (value) => [value === null ? "" : whole.format(value), "number"];
  rows("shards", cluster.shards, (shard) => shard.shard, (shard) => [
    [String(shard.shard), ""], [shard.start || "(start of key space)", "name"], [shard.leader || "none", shard.leader ? "" : "bad"], number(shard.keys),
    [size(shard.bytes), "number"], number(shard.writes_per_s), number(shard.reads_per_s), [behind(shard), ""],
  ]);
  const { held, waiting, list: locks } = cluster.locks;
  const most = locks.length < held ? ` Showing the ${locks.length} with the most waiters.` : "";
  say(byId("locks-count"), held ? `${whole.format(held)} held, ${whole.format(waiting)} waiting.${most}` : "No locks are held.");
  rows("locks", locks, (lock) => lock.name, (lock) => [
    [lock.name, "name"], [lock.holder || "unknown", "name"], [duration(lock.held_ms), "number"], number(lock.waiting),
  ]);
  const { count, list: transactions } = cluster.transactions;
  const oldest = transactions.length < count ? ` Showing the oldest ${transactions.length}.` : "";
  say(byId("transactions-count"), count ? `${whole.format(count)} unfinished. They may block other requests for their keys.${oldest}` : "None.");
  rows("transactions", transactions, (each) => `${each.id} ${each.shard}`, (each) => [
    [each.id, ""], [String(each.shard), ""], [each.key, "name"], [each.state, ""], [duration(each.age_ms), "number"],
  ]);
  document.querySelector("main").hidden = false;
}

let answered = Date.now();

async function ask() {
  try {
    const answer = await fetch("/status.json", { signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (!answer.ok) throw new Error(`HTTP status ${answer.status}`);
    show(await answer.json());
    answered = Date.now();
  } catch {
    const summary = byId("summary");
    summary.dataset.state = "bad";
    const text = `This node has not responded for ${duration(Date.now() - answered)}. The data below may be outdated. Open the status page of another node.`;
    list(summary, [text], () => "lost", () => make("p"), say);
  }
  setTimeout(ask, EVERY_MS);
}

ask();
