// Draws the shard map: a row for each node, grouped by zone, and a column for each group. It uses the helpers of status.js.
"use strict";

const COLUMN_MIN_PX = 8, COLUMN_MAX_PX = 36, NUMBERED_MIN_PX = 22;
const NAME_MIN_PX = 72, LETTER_PX = 8, COUNT_PX = 72, NARROW_PX = 560;

let mapped = null; // The cluster that the map shows.
let drawn = ""; // Everything that the current drawing depends on.
let selected = null; // The number of the group whose details are shown.

const groupName = (number) => (number ? `Shard ${number}` : "System group");
const naturally = new Intl.Collator("en", { numeric: true }).compare;

// Returns the classes of the mark for one node's part in a group, or "" if it has none.
function markOf(group, node) {
  const isTarget = group.move?.to.includes(node);
  if (group.down.includes(node)) return isTarget ? "target" : "down";
  if (group.voters.includes(node)) {
    const role = group.leader === node ? "leader" : "follower";
    return group.move?.from.includes(node) ? `${role} source` : role;
  }
  if (isTarget) return "target";
  return group.learners.includes(node) ? "learner" : "";
}

// Returns the groups, each with its running move if it has one.
function withMoves({ placement, moves }) {
  const running = new Map(moves.filter((move) => move.state === "running").map(({ shard, from, to }) => [shard, { from, to }]));
  return placement.groups.map((group) => ({ ...group, move: running.get(group.shard) }));
}

function heading(text, scope, className = "") {
  const cell = make("th", className, text);
  cell.scope = scope;
  return cell;
}

function mapCell(group, mark) {
  const activity = group.move ? "active" : "";
  const cell = make("td", group.state === "unavailable" ? "alarm" : activity);
  cell.dataset.shard = group.shard;
  if (mark) {
    const symbol = make("i", mark);
    symbol.setAttribute("role", "img");
    symbol.setAttribute("aria-label", mark);
    cell.append(symbol);
  }
  return cell;
}

const healthMark = (group) => (group.state === "healthy" ? "" : group.state);

function moveMark(group) {
  if (group.blocked) return "blocked";
  return group.move ? "moving" : "";
}

// Returns the numbers of the groups, and the rows for their health and their moves unless those would be empty.
function bandHead(groups, { namePx, columnPx }, hasTotals) {
  const corner = heading("Shard", "col");
  corner.style.width = `${namePx}px`;
  const numbers = groups.map(({ shard }, index) => {
    const isShown = columnPx >= NUMBERED_MIN_PX || index % 5 === 0;
    const cell = heading(make("span", isShown ? "" : "unseen", shard ? String(shard) : "sys"), "col", "shard");
    cell.dataset.shard = shard;
    cell.style.width = `${columnPx}px`;
    return cell;
  });
  const counts = hasTotals ? ["Replicas", "Leads"].map((text) => heading(text, "col", "count")) : [];
  for (const cell of counts) cell.style.width = `${COUNT_PX}px`;

  const head = make("thead", "", make("tr", "", corner, ...numbers, ...counts));
  for (const [name, markFor] of [["Health", healthMark], ["Moves", moveMark]]) {
    if (groups.some(markFor)) head.append(make("tr", "", heading(name, "row"), ...groups.map((group) => mapCell(group, markFor(group)))));
  }
  return head;
}

// Returns the row of one node. Its totals are counted over `all`, and leave out the system group.
function lane({ node, note, isDown }, groups, all) {
  const name = heading(node, "row", isDown ? "node bad" : "node");
  if (note) name.append(make("small", "", ` ${note}`));
  name.title = name.textContent;

  const row = make("tr", "lane", name, ...groups.map((group) => mapCell(group, markOf(group, node))));
  if (all) {
    const count = (test) => make("td", "count", String(all.filter((group) => group.shard && test(group)).length));
    row.append(count((group) => group.voters.includes(node)), count((group) => group.leader === node));
  }
  return row;
}

// Returns the table for some of the groups. `all` has every group, and is given if the table ends with the totals of each node.
function band(groups, zones, { namePx, columnPx }, all) {
  const table = make("table", "", bandHead(groups, { namePx, columnPx }, Boolean(all)));
  for (const [zone, nodes] of zones) {
    const body = make("tbody");
    if (zone || zones.length > 1) {
      const title = heading(zone || "no zone", "rowgroup", "zone");
      body.append(make("tr", "", title, ...groups.map((group) => mapCell(group, ""))));
    }
    body.append(...nodes.map((node) => lane(node, groups, all)));
    table.append(body);
  }
  table.style.width = `${namePx + groups.length * columnPx + (all ? 2 * COUNT_PX : 0)}px`;
  return table;
}

function noteOf(node, isDown) {
  if (node.dead) return "dead";
  if (isDown) return "down";
  if (node.membership === "leaving") return "leaving";
  return node.drained ? "drained" : "";
}

// Returns [zone, nodes] pairs in natural order.
function zonesOf(nodes) {
  const sorted = [...nodes].sort((a, b) => naturally(a.zone ?? "", b.zone ?? "") || naturally(a.node, b.node));
  const zones = new Map();
  for (const node of sorted) {
    const zone = node.zone ?? "";
    const isDown = node.state === "unreachable" || node.state === "silent";
    if (!zones.has(zone)) zones.set(zone, []);
    zones.get(zone).push({ node: node.node, note: noteOf(node, isDown), isDown });
  }
  return [...zones];
}

function describeVoter(group, node) {
  if (group.down.includes(node)) return `${node} (unreachable)`;
  return node === group.leader ? `${node} (leader)` : node;
}

function describeRange({ start, bytes }) {
  const first = start ? `"${start}"` : "the first key";
  return bytes === null ? ` starts at ${first}` : ` starts at ${first} and has ${size(bytes)}`;
}

function showDetail() {
  for (const cell of byId("map").querySelectorAll(".selected")) cell.classList.remove("selected");
  const group = mapped.placement.groups.find(({ shard }) => shard === selected);
  byId("map-detail").classList.toggle("chosen", Boolean(group));
  if (!group) {
    sayMessage(byId("map-detail"), "Point at a column or tap it for details. The column 'sys' is the system group.");
    return;
  }
  for (const cell of byId("map").querySelectorAll(`[data-shard="${group.shard}"]`)) cell.classList.add("selected");

  const isSelected = ({ shard }) => shard === selected;
  const shard = mapped.shards.find(isSelected);
  const move = mapped.moves.find(isSelected);
  const voters = group.voters.map((node) => describeVoter(group, node));
  const about = shard ? describeRange(shard) : "";
  const change = move ? ` Move from ${move.from.join(", ") || "none"} to ${move.to.join(", ") || "none"}: ${moveState(move)[0]}` : "";
  sayMessage(byId("map-detail"), `${groupName(selected)}${about}. Voters: ${voters.join(", ") || "all unreachable"}.${change}`);
}

// Returns the tables that show all groups within a width. Groups that do not fit continue in further tables.
function bandsOf(groups, zones, width) {
  const labels = zones.flatMap(([zone, nodes]) => [zone, ...nodes.map(({ node, note }) => ` ${node} ${note}`)]);
  const longestPx = Math.max(NAME_MIN_PX, ...labels.map((label) => LETTER_PX * (label.length + 1)));
  const namePx = Math.floor(Math.min(width / 3, longestPx));
  const hasTotals = width >= NARROW_PX;

  // The groups are divided evenly among the fewest tables in which they fit.
  const space = Math.max(COLUMN_MIN_PX, width - namePx - (hasTotals ? 2 * COUNT_PX : 0));
  const bands = Math.ceil(groups.length / Math.floor(space / COLUMN_MIN_PX));
  const columns = Math.ceil(groups.length / bands);
  const columnPx = Math.min(COLUMN_MAX_PX, Math.floor(space / columns));

  return Array.from({ length: bands }, (_, index) => {
    const shown = groups.slice(index * columns, (index + 1) * columns);
    return band(shown, zones, { namePx, columnPx }, hasTotals && index === 0 ? groups : null);
  });
}

function mapFacts({ nodes, placement }, groups, zones) {
  const shards = counted(groups.filter((group) => group.shard).length, "shard");
  const namedZones = zones.filter(([zone]) => zone).length;
  const inZones = namedZones ? ` in ${counted(namedZones, "zone")}` : "";
  const factor = placement.replication_factor ? ` The replication factor is ${placement.replication_factor}.` : "";
  return `${shards} on ${counted(nodes.length, "node")}${inZones}.${factor}`;
}

// Draws the map again if the placement or the available width has changed.
function showMap(cluster) {
  mapped = cluster;
  const groups = withMoves(cluster);
  const zones = zonesOf(cluster.nodes);
  const map = byId("map");
  map.closest("section").hidden = groups.length === 0;
  if (!groups.length) return;
  say(byId("map-facts"), mapFacts(cluster, groups, zones));

  const width = map.clientWidth;
  const drawing = JSON.stringify([groups, zones, width]);
  if (drawing !== drawn) {
    drawn = drawing;
    map.replaceChildren(...bandsOf(groups, zones, width));
  }
  showDetail();
}

document.getElementById("map").addEventListener("pointerover", ({ target }) => {
  const number = target.closest("[data-shard]")?.dataset.shard;
  if (number === undefined) return;
  selected = Number(number);
  showDetail();
});
document.getElementById("map").addEventListener("mouseleave", () => {
  selected = null;
  showDetail();
});
window.addEventListener("resize", () => mapped && showMap(mapped));
