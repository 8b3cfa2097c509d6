// The picture of a finished run: the same diagram as on the web UI, from events that are part of the file.

import { el } from "./dom.js";
import { Diagram, describe } from "./diagram.js";
import { GROUP_NAMES, Timeline } from "./timeline.js";

const data = JSON.parse(document.getElementById("data").textContent);
const timeline = new Timeline(Infinity);
timeline.setKinds(data.kinds);
timeline.add(data.events);

const canvas = el("canvas", { class: "diagram", tabindex: 0, role: "img", "aria-label": "Space-time diagram of the run" });
const chosen = el("div", { id: "event", role: "status", "aria-live": "polite" });
const list = el("ol", { class: "events" });
const groups = el("div", { id: "groups" });
const place = el("select", { id: "place", onchange: () => change(() => { diagram.only = place.value; }) });
const find = el("input", { type: "search", placeholder: "text" });
document.body.append(el("main", { style: "display: block" }, el("section", {},
  el("h2", {}, data.title),
  ...data.notes.map((note) => el("p", {}, note)),
  el("div", { class: "controls" },
    el("button", { type: "button", onclick: () => change(() => diagram.zoom(0.5)) }, "zoom in"),
    el("button", { type: "button", onclick: () => change(() => diagram.zoom(2)) }, "zoom out"),
    el("button", { type: "button", onclick: () => change(() => diagram.showAll()) }, "show all"),
    el("button", { type: "button", onclick: () => change(() => diagram.step(-1)), "aria-label": "Previous event" }, "◀"),
    el("button", { type: "button", onclick: () => change(() => diagram.step(1)), "aria-label": "Next event" }, "▶"),
    el("label", {}, "show ", place), el("label", {}, "find ", find), groups),
  canvas, chosen, el("details", {}, el("summary", {}, "All events in words"), list))));

const follow = (command) => change(() => {
  diagram.marked = diagram.marked ? null : timeline.follow(command).events;
  if (diagram.marked?.size) {
    const times = [...diagram.marked].map((event) => event.at_us);
    const margin = Math.max(50, (Math.max(...times) - Math.min(...times)) * 0.1);
    diagram.show(Math.min(...times) - margin, Math.max(...times) + margin);
  }
});

const diagram = new Diagram(canvas, timeline, {
  onSelect: (event) => chosen.replaceChildren(...(event ? [el("p", {}, describe(event)),
    ...(event.commands ?? []).slice(0, 6).map((command) =>
      el("button", { type: "button", onclick: () => follow(command) }, `follow ${command}`))] : [])),
  onMove: () => draw(),
});

function draw() {
  requestAnimationFrame(() => diagram.draw());
}

function change(how) {
  how();
  draw();
}

for (const [group, name] of Object.entries(GROUP_NAMES)) {
  const label = el("label", {}, el("input", { type: "checkbox", checked: !diagram.hidden.has(group), onchange: (event) => change(() => {
    if (event.target.checked) diagram.hidden.delete(group);
    else diagram.hidden.add(group);
  }) }), ` ${name}`);
  label.style.setProperty("--group", `var(--${group})`);
  groups.append(label);
}
find.addEventListener("input", () => change(() => { diagram.text = find.value.toLowerCase(); }));
for (const name of ["pointermove", "pointerup", "keydown"]) canvas.addEventListener(name, draw);
window.addEventListener("resize", draw);
list.append(...timeline.events.slice(-2000).map((event) =>
  el("li", {}, `${((event.at_us - (timeline.isReal ? timeline.start : 0)) / 1e6).toFixed(6)} s  ${describe(event)}`)));

diagram.offerPlaces(place);
diagram.showAll();
// What matters is usually at the end, and too small to be seen in the whole run.
if (data.moment != null && diagram.span > 4e5) diagram.show(data.moment - 3e5, data.moment + 2e4);
else if (timeline.arrows.size > 2000) diagram.show(timeline.end - 3e5, timeline.end + 1e4);
diagram.cursor = data.moment;
draw();
