// The nodes of a job: a square for each, and a table that shows one page of them.

import { $, colour, duration, element, keyed, marked, row, showLegend } from "./parts.js";
import { setText, update } from "./update.js";

const PAGE_ROWS = 25;
const WAITS = "its launcher prepares a round, such as by preloading imports";
const FINE = new Set(["running", "succeeded", "ended"]);

let nodes = [];
let partnerOf = new Map();
let chosen = -1;
let page = 0;

export function resetNodes() {
  [chosen, page, $("search").value] = [-1, 0, ""];
}

export function showNodes(rows, events, faults, odd, partners, roles = []) {
  $("role-title").hidden = !roles.length;
  partnerOf = new Map(partners);
  $("partner-title").hidden = !partnerOf.size;
  const failures = new Map();
  for (const [, , kind, , , cause, name] of events) {
    const counts = kind === "round broke" && ["worker failed", "worker hung", "node lost", "network", "hardware"].includes(cause);
    if (counts && name) failures.set(name, (failures.get(name) ?? 0) + 1);
  }
  const chosenName = nodes[chosen]?.name;
  nodes = rows.map(([name, state, first, last, stateS, silentS, address, training], at) => {
    const fault = Object.hasOwn(faults, name) ? faults[name].unfit || faults[name].warning : "";
    const oddity = Object.hasOwn(odd, name) ? odd[name] : "";
    const health = [fault, oddity].filter(Boolean).join("; ");
    const look = oddity && state === "running" ? "slow or odd" : state;
    return { name, role: roles[at] ?? "", state, look, first, last, stateS, silentS, address, training: training || (state === "waiting" ? WAITS : ""), health, failures: failures.get(name) ?? 0 };
  });
  if (nodes[chosen]?.name !== chosenName) chosen = nodes.findIndex(({ name }) => name === chosenName);
  const counts = new Map();
  for (const { look } of nodes) counts.set(look, (counts.get(look) ?? 0) + 1);
  const texts = [...counts].map(([state, count]) => [state, `${count} ${state}`]);
  showLegend($("node-legend"), texts);
  $("grid").ariaLabel = `Nodes by rank: ${texts.map(([, text]) => text).join(", ")}. Arrow keys select a node.`;
  drawGrid();
  showChosen();
  showTable();
}

// `groups`: for each group of equal nodes, their names and the pairs of their description. The largest is first.
export function showDescriptions(groups) {
  $("described").hidden = !groups.length;
  const columns = groups.map(([, pairs]) => new Map(pairs));
  const names = [...new Set(columns.flatMap((it) => [...it.keys()]))].sort((a, b) => a.localeCompare(b));
  const differs = (name) => columns.some((it) => it.get(name) !== columns[0].get(name));
  const cell = (it, name) => element("span", it.get(name) ?? "none", it.get(name) === columns[0].get(name) ? "" : "bad");
  const head = element("tr");
  head.append(...["Nodes", ...groups.map(([title]) => title)].map((title) => element("th", title)));
  $("description-table").tHead.replaceChildren(head);
  $("description-table").tBodies[0].replaceChildren(...names.sort((a, b) => differs(b) - differs(a)).map(
    (name) => row(differs(name) ? `${name} (differs)` : name, ...columns.map((it) => cell(it, name))),
  ));
}

const ranks = ({ first, last }) => (first < 0 ? "" : first === last ? `${first}` : `${first}-${last}`);

// Each word must be in the row. "rank 41" finds the node that has this rank.
function matching(query) {
  const rank = /^rank\s+(\d+)$/.exec(query);
  if (rank) return nodes.filter(({ first, last }) => first <= Number(rank[1]) && Number(rank[1]) <= last);
  const words = query.split(/\s+/);
  return nodes.filter(({ name, role, state, address, training, health }) => {
    const text = `${name} ${role} ${state} ${address} ${training} ${health}`.toLowerCase();
    return words.every((word) => text.includes(word));
  });
}

const noneFound = () => (nodes.length ? "No node matches." : "The job has no nodes now.");

function showTable() {
  const needsLook = (node) => 4 * Boolean(node.health) + 2 * !FINE.has(node.state) + Boolean(node.failures);
  const found = matching($("search").value.trim().toLowerCase()).sort((a, b) => needsLook(b) - needsLook(a));
  const pages = Math.max(1, Math.ceil(found.length / PAGE_ROWS));
  page = Math.min(page, pages - 1);
  const part = found.slice(page * PAGE_ROWS, (page + 1) * PAGE_ROWS);
  update($("node-table").tBodies[0], part.map((node) => keyed(node.name, row(
    node.name, ...($("role-title").hidden ? [] : [node.role]),
    ranks(node), marked(node.look, node.state), duration(node.stateS), node.health || "no fault known",
    `${node.failures}`, node.training, `${node.silentS} s ago`, node.address,
    ...(partnerOf.size ? [partnerOf.get(node.name) ?? ""] : []),
  ))));
  const count = found.length ? `${page * PAGE_ROWS + 1} to ${page * PAGE_ROWS + part.length} of ${found.length}` : noneFound();
  setText($("found"), count);
  $("earlier").hidden = $("later").hidden = pages === 1;
  $("earlier").disabled = page === 0;
  $("later").disabled = page === pages - 1;
}

function layout() {
  const width = $("grid").clientWidth || 300;
  const size = Math.max(7, Math.min(28, Math.floor(Math.sqrt((width * 320) / Math.max(1, nodes.length)))));
  const columns = Math.max(1, Math.floor(width / size));
  return { width, size, columns, height: Math.ceil(nodes.length / columns) * size };
}

function drawGrid() {
  const canvas = $("grid");
  const { width, size, columns, height } = layout();
  const scale = window.devicePixelRatio || 1;
  canvas.width = width * scale;
  canvas.height = Math.max(1, height * scale);
  canvas.style.height = `${height}px`;
  const pen = canvas.getContext("2d");
  pen.scale(scale, scale);
  const gap = size > 12 ? 2 : 1;
  nodes.forEach(({ look }, at) => {
    const x = (at % columns) * size, y = Math.floor(at / columns) * size;
    pen.fillStyle = pen.strokeStyle = colour(look);
    // a node that trains well is filled, so others also differ by their shape
    if (FINE.has(look)) pen.fillRect(x, y, size - gap, size - gap);
    else {
      pen.lineWidth = size > 12 ? 3 : 2;
      pen.strokeRect(x + 1.5, y + 1.5, size - gap - 3, size - gap - 3);
    }
    if (at === chosen) {
      pen.strokeStyle = getComputedStyle(canvas).color;
      pen.lineWidth = 2;
      pen.strokeRect(x, y, size - gap, size - gap);
    }
  });
}

function describe(node) {
  if (!node) return "";
  const { name, state, stateS, training, health, silentS, address } = node;
  const seat = ranks(node) && `ranks ${ranks(node)}`;
  return [name, node.role, state, `for ${duration(stateS)}`, seat, training, health, `last report ${silentS} s ago`, address].filter(Boolean).join(" · ");
}

function showChosen() {
  setText($("node"), describe(nodes[chosen]));
}

function choose(at) {
  chosen = Math.max(0, Math.min(nodes.length - 1, at));
  drawGrid();
  showChosen();
}

function under(event) {
  const { size, columns } = layout();
  return Math.floor(event.offsetY / size) * columns + Math.min(columns - 1, Math.floor(event.offsetX / size));
}

function turn(to) {
  page = to;
  showTable();
}

$("grid").addEventListener("click", (event) => choose(under(event)));
$("grid").addEventListener("mousemove", (event) => { $("grid").title = describe(nodes[under(event)]); });
$("grid").addEventListener("keydown", (event) => {
  const { columns } = layout();
  const step = { ArrowRight: 1, ArrowLeft: -1, ArrowDown: columns, ArrowUp: -columns }[event.key];
  if (!step) return;
  event.preventDefault();
  choose(chosen < 0 ? 0 : chosen + step);
});

$("search").addEventListener("input", () => turn(0));
$("earlier").addEventListener("click", () => turn(page - 1));
$("later").addEventListener("click", () => turn(page + 1));
window.addEventListener("resize", drawGrid);
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", drawGrid);
