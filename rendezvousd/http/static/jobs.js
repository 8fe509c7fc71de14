// The list of all jobs, with its filter and its pages.

import { $, duration, element, moment, row } from "./parts.js";

const PAGE_ROWS = 50;
const ORDER = { waiting: 0, running: 1 };
const TONES = { running: "good", succeeded: "good", waiting: "wait", failed: "bad", "not served": "bad" };
export const tone = (phase) => TONES[phase] ?? "idle";
export const alertItems = (job) => job.alerts.map(([kind, text]) => element("li", text, kind === "healed" ? "" : "bad"));

let served = [];
let ended = new Map(); // by uid
let page = 0;

export function linkTo(job, text) {
  const link = element("a", text);
  const isAccount = job.endedAt && !served.includes(job);
  link.href = `#${encodeURIComponent(job.id)}` + (isAccount ? `?uid=${encodeURIComponent(job.uid)}` : "");
  return link;
}

export function showJobs({ jobs, ended: latest = [], daemon }) {
  served = jobs.sort((a, b) => (ORDER[a.phase] ?? 2) - (ORDER[b.phase] ?? 2) || b.endedAt - a.endedAt || a.id.localeCompare(b.id));
  // The stream has only the latest ended jobs. If the oldest of them is new here, earlier ones may be missing.
  if (latest.length && !ended.has(latest.at(-1).uid)) readEnded();
  if (!latest.length) ended.clear();
  for (const job of latest) ended.set(job.uid, job);
  $("job").hidden = true;
  $("jobs").hidden = false;
  $("daemon").textContent = daemon;
  document.title = "rendezvousd";
  turn(page);
}

async function readEnded() {
  const reply = await fetch("/api/ended");
  if (!reply.ok) return;
  ended = new Map((await reply.json()).map((job) => [job.uid, job]));
  turn(page);
}

function turn(wanted) {
  const all = [...served, ...[...ended.values()].sort((a, b) => b.endedAt - a.endedAt)];
  const words = $("job-search").value.toLowerCase().split(/\s+/);
  const state = $("job-phase").value;
  const hasWords = (text) => words.every((word) => text.includes(word));
  const found = all.filter((job) => (!state || job.phase === state) && hasWords(`${job.id} ${job.phase} ${why(job)}`.toLowerCase()));
  const pages = Math.max(1, Math.ceil(found.length / PAGE_ROWS));
  page = Math.min(wanted, pages - 1);
  const part = found.slice(page * PAGE_ROWS, (page + 1) * PAGE_ROWS);
  $("no-jobs").hidden = all.length > 0;
  $("job-tools").hidden = all.length === 0;
  $("job-table").hidden = part.length === 0;
  $("job-table").tBodies[0].replaceChildren(...part.map(jobRow));
  const count = found.length ? `${page * PAGE_ROWS + 1} to ${page * PAGE_ROWS + part.length} of ${found.length}` : "No job matches.";
  if ($("jobs-found").textContent !== count) $("jobs-found").textContent = count;
  $("jobs-earlier").hidden = $("jobs-later").hidden = pages === 1;
  $("jobs-earlier").disabled = page === 0;
  $("jobs-later").disabled = page === pages - 1;
}

const why = (job) => (job.exception && !job.explain.includes(job.exception) ? `${job.explain}: ${job.exception}` : job.explain);

function jobRow(job) {
  const made = row(linkTo(job, job.id), element("span", job.phase, `state ${tone(job.phase)}`), why(job), job.ranks || "",
    job.round || "", `${job.restarts[0]} of ${job.restarts[1]}`, duration(job.age));
  made.cells[2].className = "why";
  if (job.endedAt) made.cells[1].append(element("div", moment(job.endedAt), "resume"));
  const alerts = element("ul", "", "alerts");
  alerts.append(...alertItems(job));
  if (alerts.children.length) made.cells[2].append(alerts);
  return made;
}

$("job-search").addEventListener("input", () => turn(0));
$("job-phase").addEventListener("change", () => turn(0));
$("jobs-earlier").addEventListener("click", () => turn(page - 1));
$("jobs-later").addEventListener("click", () => turn(page + 1));
