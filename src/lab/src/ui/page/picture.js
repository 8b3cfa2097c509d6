// The source for a finished run, whose events are part of the file.

import { App } from "./app.js";
import { button, byId, el } from "./dom.js";
import { aboutSlot, covers, Timeline } from "./timeline.js";

/** The most events that are shown as leading to a failure. */
const MAX_EVENTS_BEFORE_FAILURE = 110;
/** A later time than this counts from the Unix epoch, and not from the start of a simulated run. */
const MAX_SIMULATED_US = 1e14;

/** @type {FinishedRun} */
const run = JSON.parse(byId("data").textContent);
const app = new App({ features: [], evidence: async () => run.evidence });

/** @param {PicturedViolation} violation */
function showFailure(violation) {
  const [title] = run.notes;
  const culprit = violation.index;
  let events = app.timeline.notable.filter(({ at_us }) => at_us <= violation.at_us);
  if (culprit && events.some(({ slots }) => covers(slots, culprit))) events = aboutSlot(events, culprit);
  app.showSelection({ events: events.slice(-MAX_EVENTS_BEFORE_FAILURE), title, culprit });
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
  return el("div", { id: "notes" }, paragraphs, failureButton, drawEventList());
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
