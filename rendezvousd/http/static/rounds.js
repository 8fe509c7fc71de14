// The table of rounds, and the root cause of the chosen one: its traceback, or the stacks of its hang.

import { $, duration, element, fillBar, isNew, keyed, moment, row, saved, short, showLegend } from "./parts.js";
import { update } from "./update.js";

const PHASES = ["stop", "rendezvous", "start", "imports", "first step"];
const RANKS_NAMED = 8;
const LOSSES = ["node lost", "network", "store lost", "hardware"]; // failures that use no restart

let job = "";
let uid = "";
let rounds = [];
let chosen = null;  // null: the last round that has failed

export function resetRounds() {
  chosen = null;
}

export function showRounds(id, jobUid, all) {
  [job, uid, rounds] = [id, jobUid, all.map((it) => ({ ...it, failed: it.failed || LOSSES.includes(it.kind) }))];
  if (isNew("rounds", [uid, rounds])) showTable();
  showCause();
}

const seconds = ({ phases }) => PHASES.map((name) => phases[name.replace(" ", "_")] ?? 0);
const sum = (values) => values.reduce((a, b) => a + b, 0);

function showTable() {
  const longest = Math.max(0.001, ...rounds.map((it) => sum(seconds(it))));
  showLegend($("phase-legend"), PHASES.map((name) => [name, name]));
  update($("round-table").tBodies[0], rounds.toReversed().map((round) => {
    const { number, from, to, cause, failed, wentBack, rescue } = round;
    const why = element(failed ? "button" : "span", cause || (to === null ? "(still running)" : "the job has ended"), failed ? "link" : "");
    why.addEventListener("click", () => {
      if (!failed) return;
      chosen = number;
      showCause().then(() => $("cause").scrollIntoView({ block: "nearest" }));
    });
    const lost = wentBack ? `${wentBack[0] - wentBack[1]}, from step ${wentBack[0]} to ${wentBack[1]}` : "";
    const made = row(`${number}`, moment(from), startOf(round, longest), lost, to === null ? "" : duration(to - from), why);
    made.cells[5].className = "why";
    made.cells[2].append(...resumeOf(round));
    if (rescue) made.cells[5].append(element("div", rescue));
    return keyed(`${uid} ${number} ${failed}`, made);
  }));
}

function resumeOf({ resumedStep, check, differs }) {
  const lines = [];
  if (resumedStep) lines.push(element("div", `resumed from step ${resumedStep}`, "resume"));
  if (check) lines.push(element("div", check, differs ? "resume differs" : "resume"));
  return lines;
}

function startOf(round, longest) {
  const times = seconds(round), made = element("div", "", "start-bar");
  if (sum(times) === 0) return made;
  const bar = element("div", "", "bar");
  const parts = PHASES.map((name, at) => [name, times[at]]).filter(([, time]) => time > 0);
  fillBar(bar, parts.map(([name, time]) => [name, time / longest]));
  bar.role = "img";
  bar.ariaLabel = bar.title = parts.map(([name, time]) => `${name} ${short(time)}`).join(", ");
  made.append(bar, short(sum(times)));
  return made;
}

async function detailsOf(number) {
  if (saved) return saved.causes[number] ?? {};
  const reply = await fetch(`/api/round?${new URLSearchParams({ id: job, uid, number })}`).catch(() => null);
  return reply?.ok ? reply.json() : null;
}

async function showCause() {
  const round = rounds.findLast((it) => it.failed && [null, it.number].includes(chosen));
  $("cause").hidden = !round;
  if (!isNew("cause", [job, uid, round?.number, round?.cause]) || !round) return;
  const asked = uid;
  $("verdict").replaceChildren();
  $("evidence").replaceChildren();
  const details = await detailsOf(round.number);
  if (asked !== uid) return; // another job is open by now
  if (!details) {
    isNew("cause", null);  // the next state tries again
    return;
  }
  const { output, preceding, pid, places = [], hidden } = details;
  $("cause-title").textContent = `Why round ${round.number} ${round.kind === "worker hung" ? "hung" : "failed"}`;
  $("verdict").textContent = round.cause + (pid ? ` (pid ${pid})` : "");
  $("evidence").replaceChildren(
    ...(output ? [block(preceding ? `${preceding}\n${output}` : output)] : []),
    ...places.flatMap((place) => [element("h3", headline(place)), block(place.stack.toReversed().join("\n") || "The stack is unknown.")]),
    ...(hidden ? [element("p", "A token with the role operator shows the stacks of all workers.")] : []),
  );
  for (const it of $("evidence").querySelectorAll("pre")) it.scrollTop = it.scrollHeight;
}

function block(text) {
  const made = element("pre", text);
  made.tabIndex = 0;
  return made;
}

function headline({ count, workers }) {
  if (count === 1) return `rank ${workers[0][0]} on ${workers[0][1]}`;
  const more = count > RANKS_NAMED ? ` and ${count - RANKS_NAMED} more` : "";
  return `ranks ${workers.slice(0, RANKS_NAMED).map(([rank]) => rank).join(", ")}${more}`;
}
