// The source for a finished run, whose events are part of the file.

import { App } from "./app.js";
import { button, byId, el } from "./dom.js";
import { Timeline, aboutSlot } from "./timeline.js";

// The failure is shown with at most this many of the events that lead to it.
const EVENTS_BEFORE_FAILURE = 110;

const run = JSON.parse(byId("data").textContent);
const picture = new App({ features: [], evidence: async () => run.evidence });
picture.reset(run.protocol, new Timeline(run.protocol, Infinity));
picture.addEvents(run.events);
document.title = run.title;
byId("source").append(el("strong", {}, run.title));

function showFailure() {
  const before = picture.timeline.notable.filter(({ at_us }) => at_us <= run.moment);
  // Invariants name the slot that they are about.
  const culprit = Number(/\b(?:index|slot|entry|sequence(?: number)?) (\d+)/.exec(run.notes[0])?.[1]) || null;
  const events = culprit && before.some(({ slots }) => slots?.[0] <= culprit && culprit <= slots[1]) ? aboutSlot(before, culprit) : before;
  picture.showView({ events: events.slice(-EVENTS_BEFORE_FAILURE), title: run.notes[0], culprit });
}

// The list is long, so it is made only when it is opened.
const inWords = el("details", { ontoggle: () => inWords.lastChild.replaceChildren(...picture.timeline.events.map(({ at_us, place, text }) =>
  el("li", {}, `${((at_us - (at_us > 1e14 ? run.events[0].at_us : 0)) / 1e6).toFixed(6)} s ${place} ${text}`))) },
el("summary", {}, "All events in words"), el("ol", { class: "events" }));
byId("details").prepend(el("div", { id: "notes" }, run.notes.map((note) => el("p", {}, note)), run.moment != null && button("Show the failure", showFailure), inWords));

if (run.scene) {
  // The notes matter more than the evidence, which would otherwise come to the front.
  picture.tab = run.moment == null ? "details" : null;
  picture.showScene(run.scene);
  setTimeout(() => picture.showTab(picture.tab ?? "details"));
} else {
  document.body.classList.add("only-events");
  picture.showHeadline("", "unknown");
}
if (run.moment != null) {
  picture.showHeadline(run.notes[0].split(":")[0], "unavailable");
  showFailure();
}
