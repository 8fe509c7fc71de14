// Change the page in place. Elements that stay keep the focus and a selection.

// Give `parent` children like `wanted`. A child with `data-key` stays the same element wherever it moves.
export function update(parent, wanted) {
  const old = [...parent.childNodes];
  const byKey = new Map(old.filter(keyOf).map((node) => [keyOf(node), node]));
  const plain = old.filter((node) => !keyOf(node));
  const nodes = wanted.map((model) => {
    const node = keyOf(model) ? byKey.get(keyOf(model)) : plain.shift();
    byKey.delete(keyOf(model));
    return node?.nodeName === model.nodeName ? copy(model, node) : model;
  });
  const staying = new Set(nodes);
  for (const node of old) if (!staying.has(node)) node.remove();
  arrange(parent, nodes);
}

export const setText = (parent, text) => update(parent, text ? [document.createTextNode(text)] : []);

const keyOf = (node) => node.dataset?.key;

// A node that is moved loses the focus and its selection, so the others move around it.
function arrange(parent, nodes) {
  const { anchorNode, focusNode, isCollapsed } = getSelection();
  const used = [document.activeElement, ...(isCollapsed ? [] : [anchorNode, focusNode])];
  let next = parent.firstChild;
  for (const node of nodes) {
    const isAhead = next && next.compareDocumentPosition(node) & Node.DOCUMENT_POSITION_FOLLOWING;
    const stays = node === next || (node.parentNode === parent && isAhead && used.some((other) => node.contains(other)));
    if (stays) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}

function copy(model, node) {
  if (node.nodeType === Node.TEXT_NODE) return copyText(model.data, node);
  for (const { name } of [...node.attributes]) if (!model.hasAttribute(name)) node.removeAttribute(name);
  for (const { name, value } of model.attributes) {
    if (node.getAttribute(name) === value) continue;
    if (name === "style") node.style.cssText = value; // the page's policy forbids the attribute
    else node.setAttribute(name, value);
  }
  update(node, [...model.childNodes]);
  return node;
}

// Replace only the part that differs, such as a countdown.
function copyText(text, node) {
  const old = node.data, most = Math.min(old.length, text.length);
  if (old === text) return node;
  let head = 0, tail = 0;
  while (head < most && old[head] === text[head]) head += 1;
  while (head + tail < most && old.at(-1 - tail) === text.at(-1 - tail)) tail += 1;
  node.replaceData(head, old.length - head - tail, text.slice(head, text.length - tail));
  return node;
}

// A row must not move between the two halves of a click.
const CLICK_MS = 3000;
let click = null;
let endClick = () => {};
addEventListener("pointerdown", () => {
  endClick();
  click = new Promise((resolve) => setTimeout((endClick = resolve), CLICK_MS));
});
for (const name of ["pointerup", "pointercancel"]) addEventListener(name, () => setTimeout(endClick));
export const afterClick = () => click;
