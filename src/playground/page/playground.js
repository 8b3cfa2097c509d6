// The source for the playground: the simulator, compiled to WebAssembly, on a clock that the user controls.

import { App } from "./app.js";
import { button, byId, counted, drawOptions, el, errorText, messageOf, required, write } from "./dom.js";
import { load } from "./engine.js";

const FRAME_INTERVAL_MS = 33;
/** The most time on which a hidden or busy page catches up. */
const MAX_FRAME_MS = 200;
/** The most time on which the first frame catches up. */
const MAX_HEAD_START_MS = 1000;
/** How long a message is visible on the ring at full speed, in simulated time. */
const FULL_SPEED_FLIGHT_US = 350_000;
/** How long a message is visible on the ring in slow motion or while paused, in simulated time. */
const SLOW_MOTION_FLIGHT_US = 6000;
/** @type {SelectOption[]} */
const SIZES = [1, 2, 3, 4, 5, 6, 7, 8, 9].map((size) => [size, counted(size, "node", "nodes")]);
/** @type {SelectOption[]} */
const SPEEDS = [
  [1, "real time"],
  [0.1, "10× slower"],
  [0.01, "100× slower"],
];

const engine = await load(await fetch("playground.wasm"));
const { protocols } = call({ call: "protocols" });

/** @type {Frame | null} */
let shownFrame = null;
/** The latest time that the run has reached. */
let furthest_us = 0;
let isPlaying = false;
/** When the run last advanced, on the page's clock. */
let advancedAt = 0;

const app = new App({
  features: ["act", "keys", "charts"],
  act,
  evidence: async () => call({ call: "evidence" }).charges,
  keys: async (query) => call({ call: "keys", query }),
});

const protocolOptions = drawOptions(protocols.map(({ name }) => [name, name]));
const protocolSelect = el("select", { id: "protocol", "aria-label": "Protocol" }, protocolOptions);
const sizeSelect = el("select", { id: "size", "aria-label": "Size of the cluster" }, drawOptions(SIZES));
const speedSelect = el("select", { id: "speed", "aria-label": "Speed" }, drawOptions(SPEEDS));
const playButton = button("Pause", () => setPlaying(!isPlaying), { id: "play", class: "primary" });
const stepButton = button("Step", () => pauseOnError(step), { id: "step", title: "To the next message or decision" });
const slider = el("input", { id: "time", type: "range", min: 0, step: "any", "aria-label": "Rewind" });
const clock = el("span", { id: "clock" });
const shareButton = button("Copy link", copyLink, { title: "The link repeats this run up to now" });
const replayCommand = el("code");
const replayDigest = el("code", { id: "digest" });
const replayHelp = el(
  "div",
  { id: "replay" },
  el("h3", {}, "Repeat this run"),
  el("p", {}, replayCommand),
  el("p", { class: "help" }, "It prints the digest ", replayDigest, "."),
);

/**
 * Returns the engine's answer, or throws its error.
 * @template {EngineCall} Call
 * @param {Call} request
 */
function call(request) {
  const answer = engine(request);
  if ("error" in answer) throw new Error(errorText(/** @type {ErrorReply} */ (answer)));
  return /** @type {EngineAnswers[Call["call"]]} */ (answer);
}

/** @param {() => void} work */
function pauseOnError(work) {
  try {
    work();
  } catch (error) {
    setPlaying(false);
    app.say(messageOf(error), false);
  }
}

/**
 * @param {ActionRequest} request
 * @returns {Promise<ActionResult>}
 */
async function act(request) {
  const frame = call({ call: "act", request });
  // What had happened later is undone.
  furthest_us = frame.now_us;
  show(frame);
  setAddress(frame.link);
  setPlaying(isPlaying);
  return { commands: frame.commands, text: isPlaying ? "" : "paused: Play or Step lets it happen" };
}

function step() {
  show(call({ call: "step" }));
  setPlaying(false);
}

function rewind() {
  restart(call({ call: "rewind", to_us: Math.round(slider.valueAsNumber) }));
  setPlaying(false);
}

function advance() {
  const passed_ms = Math.min(MAX_FRAME_MS, performance.now() - advancedAt);
  advancedAt = performance.now();
  const simulated_us = Math.round(passed_ms * 1000 * Number(speedSelect.value));
  show(call({ call: "advance", to_us: required(shownFrame).now_us + simulated_us }));
}

/**
 * Lets the cluster's clock count from when the page was opened, so the first election does not wait for the download.
 */
function catchUp() {
  const passed_ms = Math.min(MAX_HEAD_START_MS, performance.now());
  show(call({ call: "advance", to_us: Math.round(passed_ms * 1000) }));
}

async function copyLink() {
  setPlaying(false);
  if (!navigator.clipboard) return;
  try {
    await navigator.clipboard.writeText(location.href);
    app.say("the link is copied");
  } catch {
    app.say("copy the link from the address bar");
  }
}

/** @param {Frame} frame */
function show(frame) {
  shownFrame = frame;
  furthest_us = Math.max(furthest_us, frame.now_us);
  app.addSamples(frame.samples);
  app.addEvents(frame.events);
  app.showScene(frame.scene);
  const isFullSpeed = isPlaying && speedSelect.value === "1";
  if (isFullSpeed) app.fly(frame.now_us, FULL_SPEED_FLIGHT_US, app.timeline.notable);
  else app.fly(frame.now_us, SLOW_MOTION_FLIGHT_US, app.timeline.events);
  for (const { ok, text } of frame.answers) app.say(text, ok);

  slider.max = String(furthest_us);
  slider.value = String(frame.now_us);
  write(clock, `${(frame.now_us / 1e6).toFixed(3)} s`);
  if (frame.failure) {
    setPlaying(false);
    app.showHeadline(`${frame.failure.invariant} is violated`, "unavailable");
    app.say(`${frame.failure.detail}. Rewind to go on.`, false);
  }
}

/**
 * Shows a run from its beginning.
 * @param {Frame} frame
 */
function restart(frame) {
  const { scene, actions, now_us } = frame;
  app.reset(required(protocols.find(({ name }) => name === scene.protocol)));
  protocolSelect.value = scene.protocol;
  sizeSelect.value = String(scene.nodes.length);
  const done = actions.filter(([at_us]) => at_us <= now_us);
  byId("commands").replaceChildren();
  app.listCommands(done.map(([, line]) => line));
  show(frame);
}

/** @param {boolean} shouldPlay A run that has failed stays paused anyway. */
function setPlaying(shouldPlay) {
  isPlaying = shouldPlay && !shownFrame?.failure;
  advancedAt = performance.now();
  write(playButton, isPlaying ? "Pause" : "Play");
  // A run can be named only while it stands still.
  replayHelp.hidden = isPlaying;
  if (isPlaying || !shownFrame) return;
  setAddress(shownFrame.link);
  write(replayCommand, `consensusctl sim --link '${shownFrame.link.replaceAll("'", "%27")}'`);
  write(replayDigest, shownFrame.digest);
}

/** @param {string} link */
function setAddress(link) {
  history.replaceState(null, "", `#${link}`);
}

/**
 * Opens a run. A link with a time opens there, and waits.
 * @param {string} link
 */
function openLink(link) {
  const frame = call({ call: "open", link });
  furthest_us = 0;
  restart(frame);
  setAddress(link);
  setPlaying(!link.includes("until="));
}

function openAddress() {
  try {
    openLink(location.hash.slice(1));
  } catch (error) {
    openLink("");
    app.say(`this link is invalid: ${messageOf(error)}`, false);
  }
}

document.title = "consensusctl playground";
byId("source").append(protocolSelect, sizeSelect, playButton, stepButton, speedSelect, slider, clock, shareButton);
byId("details").append(replayHelp);

protocolSelect.addEventListener("change", () => openLink(`protocol=${protocolSelect.value}`));
sizeSelect.addEventListener("change", () => openLink(`protocol=${protocolSelect.value}&nodes=${sizeSelect.value}`));
slider.addEventListener("pointerdown", () => setPlaying(false));
slider.addEventListener("change", () => pauseOnError(rewind));
window.addEventListener("hashchange", openAddress);
setInterval(() => {
  if (isPlaying && !document.hidden) pauseOnError(advance);
}, FRAME_INTERVAL_MS);

openAddress();
if (isPlaying) pauseOnError(catchUp);
