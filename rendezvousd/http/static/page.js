// One page for all jobs (#, or #?search=WORDS&state=STATE) and one for each run of a job (#JOB?uid=TAG). #JOB opens the
// newest run, and the address then names that one.

import { follow } from "./connection.js";
import { addressOf, alertItems, linkTo, setFilter, showJobs, tone } from "./jobs.js";
import { resetNodes, showDescriptions, showNodes } from "./nodes.js";
import { $, duration, element, fillBar, isNew, keyed, moment, saved, showLegend } from "./parts.js";
import { showPlot } from "./plot.js";
import { resetRounds, showRounds } from "./rounds.js";
import { setText, update } from "./update.js";

const EVENTS_SHOWN = 200;
const TOGETHER_S = 2; // events of nodes within this time share a line
const PLANNED = ["growth", "operator", "restart requested", "node removed"];

// ------------------------------------------------------------------------------------------------------- address

function decoded(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text; // an id with a percent sign, typed by hand
  }
}

// The entry in the history has the reader's place, for the way back. The browser would restore it before the state is there.
function keepPlace({ target }) {
  const link = target.closest("main a");
  if (link) history.replaceState({ top: scrollY, link: link.getAttribute("href") }, "");
}

function takePlace(isJob) {
  const { top = 0, link } = history.state ?? {};
  const used = [...document.querySelectorAll("main a")].find((it) => it.getAttribute("href") === link);
  (used ?? (isJob ? $("job-head") : null))?.focus({ preventScroll: true });
  scrollTo(0, top);
}

function open() {
  const [, name, rest = ""] = /^#?([^?]*)(?:\?(.*))?$/.exec(location.hash);
  const options = new URLSearchParams(rest);
  const query = { id: decoded(name), uid: (name && options.get("uid")) || "" };
  let isFirst = true;
  const clear = (status) => {
    $("jobs").hidden = $("job").hidden = true;
    $("newest").hidden = !(status === 404 && query.uid);
    setText($("daemon"), "");
    document.title = "rendezvousd";
  };
  clear();
  resetNodes();
  resetRounds();
  if (!query.id) setFilter(options);
  $("newest-link").href = addressOf({ id: query.id });
  follow(query, (state) => {
    if (query.uid && ![state.job?.tag, state.job?.uid].includes(query.uid)) return; // it was replaced at this moment
    setText($("daemon"), state.daemon ?? "");
    $("newest").hidden = !state.hasLater;
    if (state.job) showJob(state);
    else showJobs(state);
    if (state.job?.tag && query.uid !== state.job.tag) {
      query.uid = state.job.tag;
      history.replaceState(null, "", addressOf(state.job));
    }
    if (isFirst) takePlace(Boolean(state.job));
    isFirst = false;
  }, clear);
}

// ------------------------------------------------------------------------------------------------------- one job

function showJob({ job, progress, nodes: rows, spent, events, health, odd = {}, descriptions = [], partners = [], blamed = [], roles = [], earlier = [], timeline, now }) {
  $("jobs").hidden = true;
  $("job").hidden = false;
  document.title = `${job.phase}: ${job.id}`;
  setText($("job-title"), job.id);
  setText($("job-state"), job.phase);
  $("job-state").className = `state ${tone(job.phase)}`;
  setText($("error"), job.exception);
  $("error").hidden = !job.exception;
  setText($("explain"), job.explain);
  setText($("to-continue"), job.toContinue ?? "");
  $("to-continue").hidden = !job.toContinue;
  update($("alerts"), alertItems(job));
  $("alerts").hidden = !$("alerts").children.length;
  const isLive = ["waiting", "running"].includes(job.phase);
  const trainers = rows.filter((_, at) => !roles[at]?.startsWith("service "));
  const lastStep = timeline.points.at(-1)?.[2];
  $("nodes").hidden = !isLive && !rows.length;
  showFacts({
    ...(job.endedAt ? { Ended: moment(job.endedAt) } : {}),
    ...(job.endedAt && lastStep ? { [job.stepsCounted ? "Last step of its round" : "Last step"]: lastStep } : {}),
    ...(isLive ? { Nodes: nodeCount(job, trainers, new Map(blamed)), Ranks: job.ranks || "none" } : {}),
    ...(job.needs?.length ? { Services: job.needs.map(([name, count]) => `${name}: ${count}`).join(", ") } : {}),
    Round: job.round || "none",
    "Restarts used": `${job.restarts[0]} of ${job.restarts[1]}`, "Run time": duration(job.age),
    Goodput: `${job.stepsMeasured ? "" : "at most "}${percent(spent, "training")}`, ...progress,
  });
  showSpent(spent);
  $("upper-bound").hidden = job.stepsMeasured;
  setText($("upper-bound"), job.upperBound ?? "The goodput is an upper bound.");
  showPlot(timeline, now, job.stepsCounted);
  showRounds(job.id, job.uid, timeline.rounds);
  showNodes(rows, events, health, odd, partners, roles);
  if (isNew("earlier", earlier)) showEarlier(earlier);
  if (isNew("descriptions", descriptions)) showDescriptions(descriptions);
  if (isNew("events", [job.uid, events.at(-1)])) showEvents(events, timeline.rounds);
}

function showEarlier(jobs) {
  $("same-id").hidden = !jobs.length;
  update($("same-id-list"), jobs.map((job) => {
    const item = element("li");
    item.append(linkTo(job, moment(job.endedAt)), ` ${job.explain}`);
    return keyed(job.uid, item);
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
  update($("facts"), Object.entries(facts).map(([name, value]) => {
    const pair = document.createElement("div");
    pair.append(element("dt", name), element("dd", value));
    return keyed(name, pair);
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
  for (const [seq, at, kind, round, text, cause] of events) {
    const before = found.at(-1);
    if (kind.startsWith("node ") && before?.kind === kind && at < before.at + TOGETHER_S) before.count += 1;
    else found.push({ seq, at, kind, round, text, cause, count: 1 });
  }
  return found;
}

// A round that resumes from a saved step goes back as planned. One that begins again does not.
function showEvents(events, rounds) {
  const resumed = new Set(rounds.filter(({ wentBack }) => wentBack?.[1] > 0).map(({ number }) => number));
  const last = folded(events).slice(-EVENTS_SHOWN).reverse();
  update($("events"), last.map(({ seq, at, kind, round, text: first, cause, count }) => {
    const isPlanned = kind === "round broke" && PLANNED.includes(cause);
    const text = count > 1 ? `${first}, and ${count - 1} more` : isPlanned ? first.replace(" broke:", " ended as planned:") : first;
    const item = document.createElement("li");
    const time = element("time", moment(at));
    time.dateTime = new Date(at * 1000).toISOString();
    const bad = !isPlanned && (kind === "went back" ? !resumed.has(round) : ["round broke", "node lost", "node refused"].includes(kind));
    item.append(time, element("span", text, bad ? "bad" : ""));
    return keyed(seq, item);
  }));
}

if (saved) {
  showJob(saved);
  window.addEventListener("resize", () => showPlot(saved.timeline, saved.now, saved.job.stepsCounted));
} else {
  history.scrollRestoration = "manual";
  document.addEventListener("click", keepPlace);
  window.addEventListener("hashchange", open);
  open();
}
