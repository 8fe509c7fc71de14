// The step over time: a line for each round, the pauses between rounds, and the steps that a round has lost.

import { $, clock, colour, showLegend } from "./parts.js";
import { update } from "./update.js";

const HEIGHT = 210, LEFT = 62, RIGHT = 12, TOP = 20, BOTTOM = 24;
const LABEL_WIDTH = 64;  // of a round's number

function shape(tag, attributes, text = "") {
  const made = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  made.textContent = text;
  return made;
}

// About `count` round numbers from `low` to `high`, at a distance of 1, 2 or 5 times a power of ten.
function ticks(low, high, count) {
  const rough = Math.max(1, (high - low) / count);
  const power = 10 ** Math.floor(Math.log10(rough));
  const gap = power * [1, 2, 5, 10].find((it) => it * power >= rough);
  const first = Math.ceil(low / gap);
  return Array.from({ length: Math.floor(high / gap) - first + 1 }, (_, at) => (first + at) * gap);
}

// `isCounted`: each round counts from 0, so it is unknown whether steps were lost.
export function showPlot({ points, rounds }, now, isCounted) {
  $("steps").hidden = points.length === 0;
  $("no-steps").hidden = points.length > 0;
  if (points.length === 0) return;
  const plot = $("plot"), width = plot.clientWidth || 600;
  const begin = Math.min(points[0][0], rounds[0]?.from ?? Infinity);
  const end = Math.max(begin + 1, points.at(-1)[0], rounds.at(-1)?.to ?? now);
  const steps = [...points.map(([, , step]) => step), ...rounds.flatMap(({ wentBack }) => wentBack ?? [])];
  const low = Math.min(...steps), high = Math.max(low + 1, ...steps);
  const x = (at) => LEFT + ((at - begin) / (end - begin)) * (width - LEFT - RIGHT);
  const y = (step) => HEIGHT - BOTTOM - ((step - low) / (high - low)) * (HEIGHT - TOP - BOTTOM);
  plot.setAttribute("height", HEIGHT);
  update(plot, [...axes({ x, y, width, begin, end, low, high }), ...pauses(rounds, x, width), ...lines(points, rounds, x, y), ...losses(rounds, x, y)]);
  const lost = rounds.reduce((sum, { wentBack }) => sum + (wentBack ? wentBack[0] - wentBack[1] : 0), 0);
  plot.ariaLabel = `The step over time, from ${points[0][2]} to ${points.at(-1)[2]}.${isCounted ? "" : ` ${lost} steps were lost.`}`;
  const step = ["step", isCounted ? "steps, counted from 0 in each round" : "step"];
  showLegend($("plot-legend"), [step, ["no round runs", "no round runs"], ...(isCounted ? [] : [["lost steps", `${lost} lost steps`]])]);
}

function axes({ x, y, width, begin, end, low, high }) {
  const count = Math.max(1, Math.floor(width / 220));
  const times = Array.from({ length: count + 1 }, (_, at) => begin + (at * (end - begin)) / count);
  const anchor = (at) => (at === 0 ? "start" : at === count ? "end" : "middle");
  const name = (at) => (end - begin > 86400 ? new Date(at * 1000).toLocaleDateString() : clock(at));
  return [
    ...ticks(low, high, 4).flatMap((step) => [
      shape("line", { x1: LEFT, x2: width - RIGHT, y1: y(step), y2: y(step), class: "rule" }),
      shape("text", { x: LEFT - 6, y: y(step) + 4, "text-anchor": "end" }, step.toLocaleString("en")),
    ]),
    ...times.map((time, at) => shape("text", { x: x(time), y: HEIGHT - 6, "text-anchor": anchor(at) }, name(time))),
  ];
}

function pauses(rounds, x, width) {
  let free = 0;
  return rounds.flatMap(({ number, from }, at) => {
    const left = x(rounds[at - 1]?.to ?? from);
    const made = [shape("rect", {
      x: left, y: TOP, width: Math.max(1.5, x(from) - left), height: HEIGHT - TOP - BOTTOM, fill: colour("no round runs"), opacity: 0.6,
    })];
    if (x(from) >= free) {
      made.push(shape("text", { x: Math.min(x(from), width - LABEL_WIDTH), y: TOP - 6 }, `round ${number}`));
      free = x(from) + LABEL_WIDTH;
    }
    return made;
  });
}

function lines(reported, rounds, x, y) {
  const begins = rounds.filter(({ wentBack }) => wentBack).map(({ from, number, wentBack }) => [from, number, wentBack[1]]);
  const points = [...reported, ...begins].sort((a, b) => a[1] - b[1] || a[0] - b[0]);
  const path = points.map(([at, number, step], index) => `${points[index - 1]?.[1] === number ? "L" : "M"}${x(at)} ${y(step)}h0`);
  return [shape("path", { d: path.join(""), fill: "none", stroke: colour("step"), "stroke-width": 2.5, "stroke-linecap": "round" })];
}

function losses(rounds, x, y) {
  return rounds.filter(({ wentBack }) => wentBack).map(({ from, wentBack: [before, after] }) => {
    const made = shape("line", { x1: x(from), x2: x(from), y1: y(before), y2: y(after), stroke: colour("lost steps"), "stroke-width": 5 });
    made.append(shape("title", {}, `back from step ${before} to step ${after}`));
    return made;
  });
}
