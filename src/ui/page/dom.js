// Creates elements. Text always becomes a text node, so nothing that nodes or clients write can become markup.

export function el(tag, attributes = {}, ...children) {
  const svg = ["svg", "g", "circle", "line", "text", "title", "path", "rect"].includes(tag);
  const element = svg ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (value === true) element.setAttribute(name, "");
    else if (value !== false && value != null) element.setAttribute(name, value);
  }
  element.append(...children.filter((child) => child != null).map((child) => child instanceof Node ? child : String(child)));
  return element;
}

const resolved = new Map();
// Each call of `matchMedia` creates an object that the browser keeps for long.
const prefersDark = matchMedia("(prefers-color-scheme: dark)");

// The value of a colour in the style sheet. Canvases do not know `light-dark()`, so an element has to work it out.
export function colour(name) {
  const scheme = `${document.documentElement.dataset.theme ?? ""} ${prefersDark.matches}`;
  const key = `${scheme} ${name}`;
  if (!resolved.has(key)) {
    const probe = el("span", { class: "hidden" });
    probe.style.color = `var(--${name})`;
    document.body.append(probe);
    resolved.set(key, getComputedStyle(probe).color);
    probe.remove();
  }
  return resolved.get(key);
}

export function byId(id) {
  return document.getElementById(id);
}

// Replaces the content of an element, unless it would be the same: clicks, selections and screen readers notice changes. The
// focus stays where it was.
export function fill(element, ...children) {
  const next = el("div", {}, ...children);
  if (element.innerHTML === next.innerHTML) return;
  const controls = () => [...element.querySelectorAll("button, select, input")];
  const focused = controls().indexOf(document.activeElement);
  element.replaceChildren(...next.childNodes);
  if (focused >= 0) controls()[focused]?.focus();
}

// Sets the text of an element that contains nothing else, and reuses its text node.
export function write(element, text) {
  if (!element.firstChild) element.append(String(text));
  else if (element.firstChild.data !== String(text)) element.firstChild.data = text;
}

// Sets the options of a `select`, each a value and a text. The choice stays if it is among them.
export function offer(select, options) {
  const isSame = ([value, text], n) => select.options[n].value === String(value) && select.options[n].text === text;
  if (select.length === options.length && options.every(isSame)) return;
  const before = select.length ? select.value : null;
  select.replaceChildren(...options.map(([value, text]) => el("option", { value, selected: String(value) === before }, text)));
}

export function counted(count, one, many) {
  return `${count.toLocaleString("en")} ${count === 1 ? one : many}`;
}
