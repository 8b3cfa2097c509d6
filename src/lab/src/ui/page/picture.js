// The source for a finished run, whose events are part of the file.

import { App } from "./app.js";
import { button, byId, counted, duration, el, grouped } from "./dom.js";
import { aboutSlot, covers, isFault, Timeline } from "./timeline.js";

/** The most events that are shown as leading to a failure. */
const MAX_EVENTS_BEFORE_FAILURE = 110;
/** The most events that are shown as following a fault. */
const MAX_EVENTS_AFTER_FAULT = 110;
/** A later time than this counts from the Unix epoch, and not from the start of a simulated run. */
const MAX_SIMULATED_US = 1e14;

/** @type {FinishedRun} */
const run = JSON.parse(byId("data").textContent);
const app = new App({ features: [], evidence: async () => run.evidence });

/** @param {PicturedViolation} violation */
function showFailure(violation) {
  hideOverview();
  const [title] = run.notes;
  const culprit = violation.index;
  let events = app.timeline.notable.filter(({ at_us }) => at_us <= violation.at_us);
  if (culprit && events.some(({ slots }) => covers(slots, culprit))) events = aboutSlot(events, culprit);
  app.showSelection({ events: events.slice(-MAX_EVENTS_BEFORE_FAILURE), title, culprit });
}

/** @param {PicturedFault} fault */
function showFault({ from_us }) {
  hideOverview();
  const events = app.timeline.story().filter(({ at_us }) => at_us >= from_us);
  app.showSelection({ events: events.slice(0, MAX_EVENTS_AFTER_FAULT) });
}

function hideOverview() {
  document.getElementById("overview")?.toggleAttribute("hidden", true);
}

/**
 * The faults that the events report. Their ends are not known.
 * @returns {PicturedFault[]}
 */
function reportedFaults() {
  const begin = app.timeline.events.filter((event) => {
    return isFault(event) && event.kind !== "heal" && event.type !== "started" && event.type !== "resumed";
  });
  return begin.map(({ type, place, text, at_us }) => {
    return { kind: type ?? "fault", text: `${place} ${text}`, from_us: at_us, to_us: at_us };
  });
}

/**
 * Draws a fault as a bar. If the file has the events of that time, the bar leads to them.
 * @param {PicturedFault} fault
 * @param {number} length_us
 */
function drawFaultBar(fault, length_us) {
  const hasEvents = fault.from_us >= (run.events[0]?.at_us ?? Infinity);
  const bar = button("", () => showFault(fault), { title: fault.text, "aria-label": fault.text, disabled: !hasEvents });
  bar.style.left = `${(100 * fault.from_us) / length_us}%`;
  bar.style.width = `${(100 * (Math.min(fault.to_us, length_us) - fault.from_us)) / length_us}%`;
  return bar;
}

/** @param {Overview} overview */
function drawOverview({ verdict, length_us, faults: injected, lasting }) {
  const { violation } = run;
  const faults = injected ?? reportedFaults();
  const rows = [...grouped([...faults, ...lasting], ({ kind }) => kind)].map(([kind, ofKind]) => {
    const bars = ofKind.map((fault) => drawFaultBar(fault, length_us));
    return el("tr", {}, el("th", { scope: "row" }, kind), el("td", {}, bars));
  });
  const staying = lasting.length > 0 ? `, and then ${lasting.length} that the cluster must bear until the end` : "";
  const extent = `${counted(faults.length, "fault", "faults")} in ${duration(length_us)} of simulated time${staying}.`;
  const help = rows.length > 0 && " Time runs to the right. Choose a red bar to see what followed it.";
  const proceed = violation
    ? button("Show the failure", () => showFailure(violation), { class: "primary" })
    : button("Show the end of the run", hideOverview, { class: "primary" });
  const heading = el("h2", { class: violation ? "bad" : null }, verdict);
  const chart = el("table", {}, el("tbody", {}, rows));
  return el("div", { id: "overview", tabindex: 0 }, heading, el("p", { class: "help" }, extent, help), proceed, chart);
}

/** @param {TimelineEvent} event */
function drawEventLine({ at_us, place, text }) {
  const start_us = at_us > MAX_SIMULATED_US ? run.events[0].at_us : 0;
  const seconds = (at_us - start_us) / 1e6;
  return el("li", {}, `${seconds.toFixed(6)} s ${place} ${text}`);
}

function drawEventList() {
  const list = el("ol", { class: "events" });
  // The list is long, so it is filled only when it is opened.
  const ontoggle = () => list.replaceChildren(...app.timeline.events.map(drawEventLine));
  return el("details", { ontoggle }, el("summary", {}, "All events in words"), list);
}

function drawNotes() {
  const { notes, violation } = run;
  const paragraphs = notes.map((note) => el("p", {}, note));
  const failureButton = violation != null && button("Show the failure", () => showFailure(violation));
  const overviewButton = run.overview != null && button("Overview", () => byId("overview").removeAttribute("hidden"));
  return el("div", { id: "notes" }, paragraphs, overviewButton, failureButton, drawEventList());
}

app.reset(run.protocol, new Timeline(run.protocol, Infinity));
app.addEvents(run.events);
document.title = run.title;
byId("source").append(el("strong", {}, run.title));
byId("details").prepend(drawNotes());

if (run.scene) {
  // The notes on a failure matter more than the evidence, which would otherwise come to the front.
  if (run.violation != null) app.tab = null;
  app.showScene(run.scene);
  setTimeout(() => app.showTab(app.tab ?? "details"));
} else {
  document.body.classList.add("only-events");
  app.showHeadline("", "unknown");
}
if (run.violation != null) {
  app.showHeadline(`${run.violation.invariant} violated`, "unavailable");
  showFailure(run.violation);
}
if (run.overview) byId("run").append(drawOverview(run.overview));
