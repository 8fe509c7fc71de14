// Pieces that all parts of the page use. Text from the daemon is always set as text, never as markup.

import { update } from "./update.js";

export const $ = (id) => document.getElementById(id);

// No two names of one legend have the same colour. Each is visible on both backgrounds.
const COLOURS = {
  training: "#2da44e", "starting workers": "#218bff", "forming a round": "#a475f9", "waiting for nodes": "#bf8700",
  "stopping workers": "#fa4549", "repeating steps": "#1b9aaa",
  running: "#2da44e", succeeded: "#1b9aaa", starting: "#218bff", ready: "#6366f1", spare: "#a475f9", waiting: "#bf8700",
  "getting ready": "#c77dbb", silent: "#d1603d",
  stopping: "#e16f24", stopped: "#8c959f", "cooling down": "#e85aad", failed: "#fa4549", "lease expired": "#a0522d",
  drained: "#7c9a1e", leaving: "#5f7fa3", ended: "#6e6a5e", unfit: "#b3206b", checking: "#4cb7e8", "slow or odd": "#d4a72c",
  stop: "#fa4549", rendezvous: "#a475f9", start: "#218bff", imports: "#bf8700", "first step": "#1b9aaa",
  step: "#2da44e", "lost steps": "#fa4549", "no round runs": "#8c959f",
  "setting up": "#e16f24", "in phases": "#8c959f", stalled: "#b3206b", rescuing: "#e85aad", outage: "#953800",
};
export const colour = (name) => COLOURS[name] ?? "#57606a";

const UNITS = [[86400, "d"], [3600, "h"], [60, "min"], [1, "s"]];
export function duration(seconds) {
  const at = UNITS.findIndex(([size]) => seconds >= size);
  if (at < 0) return "0 s";
  const [size, unit] = UNITS[at];
  const whole = Math.floor(seconds / size);
  const rest = at < 3 ? Math.floor((seconds % size) / UNITS[at + 1][0]) : 0;
  return `${whole} ${unit}` + (rest ? ` ${rest} ${UNITS[at + 1][1]}` : "");
}

export function element(tag, text = "", className = "") {
  const made = document.createElement(tag);
  made.textContent = text;
  if (className) made.className = className;
  return made;
}

// See `update`.
export function keyed(key, made) {
  made.dataset.key = key;
  return made;
}

export const row = (...cells) => {
  const made = document.createElement("tr");
  for (const cell of cells) {
    const td = document.createElement("td");
    if (cell !== "") td.append(cell);
    made.append(td);
  }
  return made;
};

export const clock = (at) => new Date(at * 1000).toLocaleTimeString([], { hourCycle: "h23" });

// The time, with the date if it was not today.
export function moment(at) {
  const date = new Date(at * 1000);
  const isToday = date.toDateString() === new Date().toDateString();
  return isToday ? clock(at) : `${date.toLocaleDateString([], { month: "short", day: "numeric" })}, ${clock(at)}`;
}

// The state that a report has in its own file. null: this page asks a daemon.
export const saved = JSON.parse($("saved")?.textContent ?? "null");

export const short = (seconds) => (seconds < 60 ? `${Number(seconds.toPrecision(2))} s` : duration(seconds));

// A name after a square of its colour.
export function marked(name, text = name) {
  const square = element("i", "", "square");
  square.style.background = colour(name);
  const made = element("span", "", "marked");
  made.append(square, text);
  return made;
}

// `items`: pairs of a name and its text.
export function showLegend(list, items) {
  update(list, items.map(([name, text]) => {
    const item = element("li");
    item.append(marked(name, text));
    return keyed(name, item);
  }));
}

// `parts`: pairs of a name and its share of the bar's width.
export function fillBar(bar, parts) {
  bar.replaceChildren(...parts.map(([name, share]) => {
    const part = element("i");
    part.style.flex = `${share} 0 0`;
    part.style.background = colour(name);
    return part;
  }));
}

// Return whether `value` differs from the last one of this key. A large part is drawn again only then.
const shown = new Map();
export function isNew(key, value) {
  const text = JSON.stringify([value, new Date().toDateString()]); // after midnight, its times need a date
  return shown.get(key) !== text && Boolean(shown.set(key, text));
}
