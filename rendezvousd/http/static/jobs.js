// The list of all jobs, with its filter and its pages.

import { $, duration, element, keyed, moment, row } from "./parts.js";
import { setText, update } from "./update.js";

const PAGE_ROWS = 50;
const ORDER = { waiting: 0, running: 1 };
const TONES = { running: "good", succeeded: "good", waiting: "wait", failed: "bad", "not served": "bad" };
export const tone = (phase) => TONES[phase] ?? "idle";
// The text of an alert, with its durations, was true when it was raised.
export const alertItems = (job) => job.alerts.map(
  ([kind, text, at]) => keyed(kind, element("li", at ? `At ${moment(at)}: ${text}` : text, kind === "healed" ? "" : "bad")),
);
export const addressOf = ({ id, tag }) => `#${encodeURIComponent(id)}` + (tag ? `?uid=${tag}` : "");

let served = [];
let ended = new Map(); // by uid
let page = 0;

export function linkTo(job, text) {
  const link = element("a", text);
  link.href = addressOf(job);
  return link;
}

export function setFilter(options) {
  $("job-search").value = options.get("search") ?? "";
  $("job-phase").value = options.get("state") ?? "";
}

// The address has the filter, so that it outlives a reload.
function filter() {
  const given = [["search", $("job-search").value], ["state", $("job-phase").value]].filter(([, value]) => value);
  history.replaceState(null, "", given.length ? `#?${new URLSearchParams(given)}` : "#");
  turn(0);
}

// `pattern`: the run ids that the token is for.
export function showJobs({ jobs, ended: latest = [], pattern = "*" }) {
  setText($("no-jobs"), pattern === "*" ? "No job has joined this daemon yet." : `Your token covers no job of this daemon. It is for ${pattern}`);
  served = jobs.sort((a, b) => (ORDER[a.phase] ?? 2) - (ORDER[b.phase] ?? 2) || b.endedAt - a.endedAt || a.id.localeCompare(b.id));
  // The state has only the latest ended jobs. If the oldest of them is new here, earlier ones may be missing.
  if (latest.length && !ended.has(latest.at(-1).uid)) readEnded();
  if (!latest.length) ended.clear();
  for (const job of latest) ended.set(job.uid, job);
  for (const job of served) ended.delete(job.uid); // its nodes have returned late
  $("job").hidden = true;
  $("jobs").hidden = false;
  document.title = "rendezvousd";
  turn(page);
}

async function readEnded() {
  const reply = await fetch("/api/ended").catch(() => null);
  if (!reply?.ok) return ended.clear(); // the next state tries again
  ended = new Map((await reply.json()).map((job) => [job.uid, job]));
  turn(page);
}

function turn(wanted) {
  const all = [...served, ...[...ended.values()].sort((a, b) => b.endedAt - a.endedAt)];
  const words = $("job-search").value.toLowerCase().split(/\s+/);
  const state = $("job-phase").value;
  const hasWords = (text) => words.every((word) => text.includes(word));
  const found = all.filter((job) => (!state || job.phase === state) && hasWords(searched(job)));
  const pages = Math.max(1, Math.ceil(found.length / PAGE_ROWS));
  page = Math.min(wanted, pages - 1);
  const part = found.slice(page * PAGE_ROWS, (page + 1) * PAGE_ROWS);
  $("no-jobs").hidden = all.length > 0;
  $("job-tools").hidden = all.length === 0;
  $("job-table").hidden = part.length === 0;
  update($("job-table").tBodies[0], part.map(jobRow));
  const count = found.length ? `${page * PAGE_ROWS + 1} to ${page * PAGE_ROWS + part.length} of ${found.length}` : "No job matches.";
  setText($("jobs-found"), count);
  $("jobs-earlier").hidden = $("jobs-later").hidden = pages === 1;
  $("jobs-earlier").disabled = page === 0;
  $("jobs-later").disabled = page === pages - 1;
}

const why = ({ explain, why: cause = explain, exception }) => (exception && !cause.includes(exception) ? `${cause}: ${exception}` : cause);

const searched = (job) => [job.id, job.phase, why(job), ...job.alerts.flatMap(([kind, text]) => [kind, text])].join(" ").toLowerCase();

function jobRow(job) {
  const made = row(linkTo(job, job.id), element("span", job.phase, `state ${tone(job.phase)}`), why(job), job.ranks || "",
    job.round || "", `${job.restarts[0]} of ${job.restarts[1]}`, duration(job.age));
  made.cells[2].className = "why";
  ["Ranks", "Round", "Restarts", "Run time"].forEach((label, at) => { made.cells[3 + at].dataset.label = label; });
  if (job.endedAt) made.cells[1].append(element("div", moment(job.endedAt), "resume"));
  const alerts = element("ul", "", "alerts");
  alerts.append(...alertItems(job));
  if (alerts.children.length) made.cells[2].append(alerts);
  return keyed(`${job.id} ${job.uid}`, made);
}

$("home")?.addEventListener("click", () => turn(0));
$("job-search").addEventListener("input", filter);
$("job-phase").addEventListener("change", filter);
$("jobs-earlier").addEventListener("click", () => turn(page - 1));
$("jobs-later").addEventListener("click", () => turn(page + 1));
