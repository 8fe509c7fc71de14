// One page for all jobs (#) and one for each job (#JOB, or #JOB?uid=UID for an ended one). The daemon sends the whole
// state after each change.

import { alertItems, linkTo, showJobs, tone } from "./jobs.js";
import { resetNodes, showDescriptions, showNodes } from "./nodes.js";
import { $, duration, element, fillBar, isNew, moment, row, saved, showLegend } from "./parts.js";
import { showPlot } from "./plot.js";
import { resetRounds, showRounds } from "./rounds.js";

const EVENTS_SHOWN = 200;

// ---------------------------------------------------------------------------------------------------- connection

let stream = null;
let heardAt = 0;

function connect() {
  const [job, uid = ""] = location.hash.slice(1).split("?uid=").map(decodeURIComponent);
  stream?.close();
  stream = new EventSource(`/api/stream?${new URLSearchParams({ id: job, uid })}`);
  stream.onmessage = (message) => {
    heardAt = Date.now();
    const state = JSON.parse(message.data);
    $("stale").hidden = !state.problem;
    if (state.problem) $("stale").textContent = state.problem + (state.leader ? ` (the leader: ${state.leader})` : "");
    else if (state.job) showJob(state);
    else showJobs(state);
  };
  stream.onopen = () => { heardAt = Date.now(); $("stale").hidden = true; };
  stream.onerror = () => {
    const since = heardAt ? `What you see is from ${new Date(heardAt).toLocaleTimeString()}.` : "";
    $("stale").textContent = `The daemon does not answer. ${since}`;
    $("stale").hidden = false;
    // closed for good: the token may have been removed, or is not for this job
    if (stream.readyState === EventSource.CLOSED) {
      fetch(`/api/job?id=${encodeURIComponent(job)}`).then(async (reply) => {
        if (reply.status === 401) location.assign("/login");
        if (reply.status === 403) $("stale").textContent = await reply.text();
      });
    }
  };
}

// ------------------------------------------------------------------------------------------------------- one job

function showJob({ job, progress, nodes: rows, spent, events, health, odd = {}, descriptions = [], partners = [], blamed = [], roles = [], earlier = [], timeline, now }) {
  $("jobs").hidden = true;
  $("job").hidden = false;
  document.title = `${job.phase}: ${job.id}`;
  $("job-title").textContent = job.id;
  $("job-state").textContent = job.phase;
  $("job-state").className = `state ${tone(job.phase)}`;
  if ($("explain").textContent !== job.explain) $("explain").textContent = job.explain;
  if (isNew("to-continue", job.toContinue ?? "")) $("to-continue").textContent = job.toContinue ?? "";
  $("to-continue").hidden = !job.toContinue;
  if (isNew("alerts", job.alerts)) $("alerts").replaceChildren(...alertItems(job));
  $("alerts").hidden = !$("alerts").children.length;
  const isLive = ["waiting", "running"].includes(job.phase);
  const trainers = rows.filter((_, at) => !roles[at]?.startsWith("service "));
  showFacts({
    ...(isLive ? { Nodes: nodeCount(job, trainers, new Map(blamed)), Ranks: job.ranks || "none" } : {}),
    ...(job.needs?.length ? { Services: job.needs.map(([name, count]) => `${name}: ${count}`).join(", ") } : {}),
    Round: job.round || "none",
    "Restarts used": `${job.restarts[0]} of ${job.restarts[1]}`, Age: duration(job.age),
    Goodput: `${job.stepsMeasured ? "" : "at most "}${percent(spent, "training")}`, ...progress,
  });
  showSpent(spent);
  $("upper-bound").hidden = job.stepsMeasured;
  $("upper-bound").textContent = job.upperBound ?? "The goodput is an upper bound.";
  showPlot(timeline, now, job.stepsCounted);
  showRounds(job.id, job.uid, timeline.rounds);
  showNodes(rows, events, health, odd, partners, roles);
  if (isNew("earlier", earlier)) showEarlier(earlier);
  if (isNew("descriptions", descriptions)) showDescriptions(descriptions);
  if (isNew("events", [job.uid, events.at(-1)])) showEvents(events);
}

function showEarlier(jobs) {
  $("same-id").hidden = !jobs.length;
  $("same-id-list").replaceChildren(...jobs.map((job) => {
    const item = element("li");
    item.append(linkTo(job, moment(job.endedAt)), ` ${job.explain}`);
    return item;
  }));
}

// Only nodes with a seat count. While no round runs, these are the nodes that could get one.
// `blamed`: by node name, whether the verdict about its host is confirmed.
function nodeCount(job, rows, blamed) {
  const seated = rows.filter(([, , firstRank]) => firstRank >= 0).length;
  const spares = rows.filter(([, state]) => state === "spare");
  const kinds = spares.map(([name]) => (!blamed.has(name) ? "spare" : blamed.get(name) ? "bad host" : "suspect"));
  const wanted = job.min === job.max ? `of ${job.max}` : `(min ${job.min}, max ${job.max})`;
  const more = ["spare", "suspect", "bad host"].map((kind) => {
    const count = kinds.filter((other) => other === kind).length;
    return count ? `, ${count} ${kind}${count > 1 ? "s" : ""}` : "";
  }).join("");
  return `${seated || Math.min(rows.length, job.max)} ${wanted}${more}`;
}

const sum = (rows) => rows.reduce((total, [, , seconds]) => total + seconds, 0);
const percent = (rows, activity) => `${(100 * sum(rows.filter(([it]) => it === activity)) / (sum(rows) || 1)).toFixed(1)} %`;

function showFacts(facts) {
  $("facts").replaceChildren(...Object.entries(facts).map(([name, value]) => {
    const pair = document.createElement("div");
    pair.append(element("dt", name), element("dd", value));
    return pair;
  }));
}

function showSpent(rows) {
  const total = sum(rows) || 1;
  const byActivity = new Map();
  for (const [activity, , seconds] of rows) byActivity.set(activity, (byActivity.get(activity) ?? 0) + seconds);
  const parts = [...byActivity].sort((a, b) => b[1] - a[1]);
  fillBar($("spent"), parts.map(([activity, seconds]) => [activity, seconds / total]));
  const texts = parts.map(([activity, seconds]) => [activity, `${activity} ${percent(rows, activity)}, ${duration(seconds)}`]);
  $("spent").ariaLabel = texts.map(([, text]) => text).join("; ");
  showLegend($("spent-legend"), texts);
}

// Many nodes may join or be lost at the same time: show them on one line.
function folded(events) {
  const found = [];
  for (const event of events) {
    const before = found.at(-1);
    if (event[2].startsWith("node ") && before?.kind === event[2]) before.count += 1;
    else found.push({ at: event[1], kind: event[2], text: event[4], count: 1 });
  }
  return found;
}

function showEvents(events) {
  const last = folded(events).slice(-EVENTS_SHOWN).reverse();
  $("events").replaceChildren(...last.map(({ at, kind, text: first, count }) => {
    const text = count > 1 ? `${first}, and ${count - 1} more` : first;
    const item = document.createElement("li");
    const time = element("time", moment(at));
    time.dateTime = new Date(at * 1000).toISOString();
    const bad = ["round broke", "node lost", "node refused", "went back"].includes(kind);
    item.append(time, element("span", text, bad ? "bad" : ""));
    return item;
  }));
}

if (saved) {
  showJob(saved);
  window.addEventListener("resize", () => showPlot(saved.timeline, saved.now, saved.job.stepsCounted));
} else {
  window.addEventListener("hashchange", () => {
    resetNodes();
    resetRounds();
    connect();
  });
  connect();
}
