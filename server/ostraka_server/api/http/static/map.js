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
  if (group.down.includes(node)) return group.move?.to.includes(node) ? "target" : "down";
  if (group.voters.includes(node)) return (group.leader === node ? "leader" : "follower") + (group.move?.from.includes(node) ? " source" : "");
  if (group.move?.to.includes(node)) return "target";
  return group.learners.includes(node) ? "learner" : "";
}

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
  const cell = make("td", group.state === "unavailable" ? "alarm" : group.move ? "active" : "");
  cell.dataset.shard = group.shard;
  if (mark) {
    const symbol = make("i", mark);
    symbol.setAttribute("role", "img");
    symbol.setAttribute("aria-label", mark);
    cell.append(symbol);
  }
  return cell;
}

// Returns the table for some of the groups. `all` has every group, and is given if the table ends with the totals of each node.
function band(groups, zones, { namePx, columnPx }, all) {
  const totals = (...cells) => (all ? cells : []);
  const numbers = groups.map(({ shard }, index) => {
    const isShown = columnPx >= NUMBERED_MIN_PX || index % 5 === 0;
    const cell = heading(make("span", isShown ? "" : "unseen", shard ? String(shard) : "sys"), "col", "shard");
    cell.dataset.shard = shard;
    cell.style.width = `${columnPx}px`;
    return cell;
  });
  const corner = heading("Shard", "col");
  corner.style.width = `${namePx}px`;
  const counts = ["Replicas", "Leads"].map((text) => heading(text, "col", "count"));
  for (const cell of counts) cell.style.width = `${COUNT_PX}px`;
  const flags = (name, markFor) => (groups.some(markFor)
    ? [make("tr", "", heading(name, "row"), ...groups.map((group) => mapCell(group, markFor(group))))] : []);
  const table = make("table", "", make("thead", "", make("tr", "", corner, ...numbers, ...totals(...counts)),
    ...flags("Health", (group) => (group.state === "healthy" ? "" : group.state)),
    ...flags("Moves", (group) => (group.blocked ? "blocked" : group.move ? "moving" : ""))));
  for (const [zone, nodes] of zones) {
    const body = make("tbody");
    if (zone || zones.length > 1) {
      const title = heading(zone || "no zone", "rowgroup", "zone");
      body.append(make("tr", "", title, ...groups.map((group) => mapCell(group, ""))));
    }
    for (const { node, note, isDown } of nodes) {
      const name = heading(node, "row", isDown ? "node bad" : "node");
      if (note) name.append(make("small", "", ` ${note}`));
      name.title = name.textContent;
      const count = (test) => make("td", "count", String(all?.filter((group) => group.shard && test(group)).length));
      body.append(make("tr", "lane", name, ...groups.map((group) => mapCell(group, markOf(group, node))),
        ...totals(count((group) => group.voters.includes(node)), count((group) => group.leader === node))));
    }
    table.append(body);
  }
  table.style.width = `${namePx + groups.length * columnPx + (all ? 2 * COUNT_PX : 0)}px`;
  return table;
}

// Returns [zone, nodes] pairs in natural order.
function zonesOf(nodes) {
  const zones = new Map();
  for (const node of [...nodes].sort((a, b) => naturally(a.zone ?? "", b.zone ?? "") || naturally(a.node, b.node))) {
    const isDown = node.state === "unreachable" || node.state === "silent";
    const note = node.dead ? "dead" : isDown ? "down" : node.membership === "leaving" ? "leaving" : node.drained ? "drained" : "";
    zones.set(node.zone ?? "", [...zones.get(node.zone ?? "") ?? [], { node: node.node, note, isDown }]);
  }
  return [...zones];
}

function showDetail() {
  for (const cell of byId("map").querySelectorAll(".selected")) cell.classList.remove("selected");
  const group = mapped.placement.groups.find(({ shard }) => shard === selected);
  if (!group) {
    say(byId("map-detail"), "Point at a column or tap it for details. The column 'sys' is the system group.");
    return;
  }
  for (const cell of byId("map").querySelectorAll(`[data-shard="${group.shard}"]`)) cell.classList.add("selected");
  const shard = mapped.shards.find((each) => each.shard === selected), move = mapped.moves.find((each) => each.shard === selected);
  const voters = group.voters.map((node) => node + (group.down.includes(node) ? " (unreachable)" : node === group.leader ? " (leader)" : ""));
  const about = shard ? ` starts at ${shard.start ? `"${shard.start}"` : "the first key"}${shard.bytes === null ? "" : ` and has ${size(shard.bytes)}`}` : "";
  const change = move ? ` Move from ${move.from.join(", ") || "none"} to ${move.to.join(", ") || "none"}: ${moveState(move)[0]}` : "";
  say(byId("map-detail"), `${groupName(selected)}${about}. Voters: ${voters.join(", ") || "all unreachable"}.${change}`);
}

// Draws the map again if the placement or the available width has changed. Groups that do not fit continue in further tables.
function showMap(cluster) {
  mapped = cluster;
  const groups = withMoves(cluster), zones = zonesOf(cluster.nodes), map = byId("map");
  map.closest("section").hidden = groups.length === 0;
  if (!groups.length) return;
  const shards = counted(groups.filter((group) => group.shard).length, "shard"), named = zones.filter(([zone]) => zone).length;
  const factor = cluster.placement.replication_factor ? ` The replication factor is ${cluster.placement.replication_factor}.` : "";
  say(byId("map-facts"), `${shards} on ${counted(cluster.nodes.length, "node")}${named ? ` in ${counted(named, "zone")}` : ""}.${factor}`);
  const width = map.clientWidth, drawing = JSON.stringify([groups, zones, width]);
  if (drawing !== drawn) {
    drawn = drawing;
    const labels = zones.flatMap(([zone, nodes]) => [zone, ...nodes.map(({ node, note }) => ` ${node} ${note}`)]);
    const namePx = Math.floor(Math.min(width / 3, Math.max(NAME_MIN_PX, ...labels.map((label) => LETTER_PX * (label.length + 1)))));
    const hasTotals = width >= NARROW_PX, space = Math.max(COLUMN_MIN_PX, width - namePx - (hasTotals ? 2 * COUNT_PX : 0));
    const bands = Math.ceil(groups.length / Math.floor(space / COLUMN_MIN_PX)), columns = Math.ceil(groups.length / bands);
    const columnPx = Math.min(COLUMN_MAX_PX, Math.floor(space / columns));
    map.replaceChildren(...Array.from({ length: bands }, (_, index) => (
      band(groups.slice(index * columns, (index + 1) * columns), zones, { namePx, columnPx }, hasTotals && index === 0 ? groups : null))));
  }
  showDetail();
}

document.getElementById("map").addEventListener("pointerover", ({ target }) => {
  const number = target.closest("[data-shard]")?.dataset.shard;
  if (number === undefined) return;
  selected = Number(number);
  showDetail();
});
window.addEventListener("resize", () => mapped && showMap(mapped));
