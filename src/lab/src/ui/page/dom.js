// Creates elements. Text always becomes a text node, so nothing that nodes or clients write can become markup.

const SVG_TAGS = new Set(["svg", "g", "circle", "line", "text", "tspan", "title", "path", "rect"]);

// Children may be nested in arrays; `null` and `false` are left out.
export function el(tag, attributes = {}, ...children) {
  const element = SVG_TAGS.has(tag) ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (value === true) element.setAttribute(name, "");
    else if (value !== false && value != null) element.setAttribute(name, value);
  }
  element.append(...children.flat(Infinity).filter((child) => child != null && child !== false));
  return element;
}

export function button(text, onclick, attributes = {}) {
  return el("button", { type: "button", onclick, ...attributes }, text);
}

export function byId(id) {
  return document.getElementById(id);
}

const shownData = new WeakMap();

// Replaces the content of an element by what `build` returns, but only if `data`, on which that depends, has changed.
// What is replaced loses clicks and selections, and browsers are slow to free it. The focus stays where it was.
export function render(element, data, build) {
  const now = JSON.stringify(data);
  if (shownData.get(element) === now) return;
  shownData.set(element, now);
  const controls = () => [...element.querySelectorAll("button, select, input, [tabindex]")];
  const focused = element.contains(document.activeElement) ? controls().indexOf(document.activeElement) : -1;
  element.replaceChildren(...[build()].flat(Infinity).filter(Boolean));
  if (focused >= 0) controls()[focused]?.focus({ preventScroll: true });
}

// Sets the text of an element that contains nothing else, and reuses its text node.
export function write(element, text) {
  if (!element.firstChild) element.append(String(text));
  else if (element.firstChild.data !== String(text)) element.firstChild.data = text;
}

// Sets the options of a `select`, each a value and a text. The choice stays if it is among them.
export function offer(select, options) {
  const before = select.length ? select.value : null;
  render(select, options, () => options.map(([value, text]) => el("option", { value, selected: String(value) === before }, text)));
}

// The values of a list by their keys, in the order of their first occurrence.
export function grouped(list, keyOf) {
  const groups = new Map();
  for (const item of list) {
    const key = keyOf(item);
    if (!groups.get(key)?.push(item)) groups.set(key, [item]);
  }
  return groups;
}

export function counted(count, one, many) {
  return `${count} ${count === 1 ? one : many}`;
}

// Such as "node 2" or "nodes 1, 3".
export function nodesText(ids) {
  const sorted = [...new Set(ids)].sort((a, b) => parseInt(a, 10) - parseInt(b, 10));
  return `${sorted.length === 1 ? "node" : "nodes"} ${sorted.join(", ")}`;
}

export function duration(us) {
  const [value, unit] = us >= 1e6 ? [us / 1e6, "s"] : [us / 1e3, "ms"];
  return `${Number(value.toPrecision(value < 10 ? 2 : 3))} ${unit}`;
}
