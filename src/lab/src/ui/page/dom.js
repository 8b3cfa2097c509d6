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
const prefersDark = matchMedia("(prefers-color-scheme: dark)");
prefersDark.addEventListener("change", () => resolved.clear());
new MutationObserver(() => resolved.clear()).observe(document.documentElement, { attributeFilter: ["data-theme"] });

// The value of a colour in the style sheet. Canvases do not know `light-dark()`, so an element has to work it out.
export function colour(name) {
  if (!resolved.has(name)) {
    const probe = el("span", { class: "hidden" });
    probe.style.color = `var(--${name})`;
    document.body.append(probe);
    resolved.set(name, getComputedStyle(probe).color);
    probe.remove();
  }
  return resolved.get(name);
}

// Returns a function that tells whether an element is on the screen, or nearly.
export function watchVisibility(element) {
  let isVisible = true;
  new IntersectionObserver((changes) => { isVisible = changes.at(-1).isIntersecting; }, { rootMargin: "50px" }).observe(element);
  return () => isVisible;
}

const shown = new WeakMap();

// Whether what an element shows differs from the last time. Browsers are slow to free elements, so parts of the page
// are rebuilt only then.
export function hasChanged(element, data) {
  const [before, now] = [shown.get(element), JSON.stringify(data)];
  if (before !== now) shown.set(element, now);
  return before !== now;
}

export function byId(id) {
  return document.getElementById(id);
}

// Replaces the content of an element, unless it would be the same: clicks, selections and screen readers notice
// changes. The focus stays where it was.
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

// A whole number with commas. `toLocaleString` would load the tables of locales.
export function grouped(number) {
  return number.toFixed(0).replace(/\B(?=(\d{3})+$)/g, ",");
}

export function counted(count, one, many) {
  return `${grouped(count)} ${count === 1 ? one : many}`;
}
