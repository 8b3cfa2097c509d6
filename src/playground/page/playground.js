// The source for the playground: the simulator, compiled to WebAssembly, on a clock that the user controls.

import { App } from "./app.js";
import { button, byId, el, write } from "./dom.js";
import { load } from "./engine.js";

const FRAME_MS = 33;
// A hidden or busy page does not catch up on more than this.
const LONGEST_FRAME_MS = 200;
// How long a message is visible on the ring, in simulated microseconds: at full speed, and otherwise.
const [FAST_FLIGHT_US, SLOW_FLIGHT_US] = [35e4, 6e3];

const engine = await load(await fetch("playground.wasm"));
const { protocols } = engine({ call: "protocols" });
// `frame` is the engine's last answer, and `furthest` the latest time that the run has reached.
const state = { frame: null, furthest: 0, isPlaying: false, advancedAt: 0 };

function call(request) {
  const answer = engine(request);
  if (answer.error) throw new Error([answer.error, answer.hint].filter(Boolean).join(" – "));
  return answer;
}

const app = new App({
  features: ["act", "keys", "charts"],
  async act(request) {
    const frame = call({ call: "act", request });
    // What had happened later is undone.
    state.furthest = frame.now_us;
    show(frame);
    history.replaceState(null, "", `#${frame.link}`);
    play(state.isPlaying);
    return { commands: frame.commands, text: state.isPlaying ? "" : "paused: Play or Step lets it happen" };
  },
  evidence: async () => call({ call: "evidence" }).charges,
  keys: async (query) => call({ call: "keys", query }),
});

const select = (id, label, options, onchange) => el("select", { id, "aria-label": label, onchange }, options.map(([value, text]) => el("option", { value }, text)));
const protocol = select("protocol", "Protocol", protocols.map(({ name }) => [name, name]), () => open(`protocol=${protocol.value}`, true));
const size = select("size", "Size of the cluster", [1, 2, 3, 4, 5, 6, 7, 8, 9].map((n) => [n, n === 1 ? "1 node" : `${n} nodes`]),
  () => open(`protocol=${protocol.value}&nodes=${size.value}`, true));
const speed = select("speed", "Speed", [[1, "real time"], [0.1, "10× slower"], [0.01, "100× slower"]]);
const toggle = button("Pause", () => play(!state.isPlaying), { id: "play", class: "primary" });
const step = button("Step", () => guarded(() => {
  show(call({ call: "step" }));
  play(false);
}), { id: "step", title: "To the next message or decision" });
const slider = el("input", { id: "time", type: "range", min: 0, step: "any", "aria-label": "Rewind", onpointerdown: () => play(false), onchange: () => guarded(() => {
  restart(call({ call: "rewind", to_us: Math.round(slider.valueAsNumber) }));
  play(false);
}) });
const clock = el("span", { id: "clock" });
const share = button("Copy link", async () => {
  play(false);
  await navigator.clipboard?.writeText(location.href).then(() => app.say("the link is copied"), () => app.say("copy the link from the address bar"));
}, { title: "The link repeats this run up to now" });
const [replay, digest] = [el("code"), el("code", { id: "digest" })];
const replayHelp = el("div", { id: "replay" }, el("h3", {}, "Repeat this run"), el("p", {}, replay), el("p", { class: "help" }, "It prints the digest ", digest, "."));
byId("source").append(protocol, size, toggle, step, speed, slider, clock, share);
byId("details").append(replayHelp);

function guarded(work) {
  try {
    work();
  } catch (error) {
    play(false);
    app.say(error.message, false);
  }
}

function show(frame) {
  state.frame = frame;
  state.furthest = Math.max(state.furthest, frame.now_us);
  app.addSamples(frame.samples);
  app.addEvents(frame.events);
  app.showScene(frame.scene);
  const isFast = state.isPlaying && speed.value === "1";
  app.fly(frame.now_us, isFast ? FAST_FLIGHT_US : SLOW_FLIGHT_US, isFast ? app.timeline.notable : app.timeline.events);
  for (const { ok, text } of frame.answers) app.say(text, ok);
  slider.max = state.furthest;
  slider.value = frame.now_us;
  write(clock, `${(frame.now_us / 1e6).toFixed(3)} s`);
  if (!frame.failure) return;
  play(false);
  app.showHeadline(`${frame.failure.invariant} is violated`, "unavailable");
  app.say(`${frame.failure.detail}. Rewind to go on.`, false);
}

// Shows a run from its beginning.
function restart(frame) {
  app.reset(protocols.find(({ name }) => name === frame.scene.protocol));
  [protocol.value, size.value] = [frame.scene.protocol, frame.scene.nodes.length];
  // Only links have these two actions, and the option `--node`.
  const commandOf = (action) => (/^(heal|lead)/.test(action) ? `# ${action}` : `consensusctl ${action.replace(/ --node \d+$/, "")}`);
  const done = frame.actions.filter(([at_us]) => at_us <= frame.now_us).reverse();
  byId("commands").replaceChildren(...done.map(([, action]) => el("li", {}, el("code", {}, commandOf(action)))));
  show(frame);
}

function play(isPlaying) {
  Object.assign(state, { isPlaying: isPlaying && !state.frame?.failure, advancedAt: performance.now() });
  write(toggle, state.isPlaying ? "Pause" : "Play");
  // A run can be named only while it stands still.
  replayHelp.hidden = state.isPlaying;
  if (state.isPlaying || !state.frame) return;
  history.replaceState(null, "", `#${state.frame.link}`);
  write(replay, `consensusctl sim --link '${state.frame.link.replaceAll("'", "%27")}'`);
  write(digest, state.frame.digest);
}

// A link with a time opens there, and waits.
function open(link, plays = !link.includes("until=")) {
  const frame = call({ call: "open", link });
  state.furthest = 0;
  restart(frame);
  history.replaceState(null, "", `#${link}`);
  play(plays);
}

function openAddress() {
  try {
    open(location.hash.slice(1));
  } catch (error) {
    open("");
    app.say(`this link is invalid: ${error.message}`, false);
  }
}

setInterval(() => state.isPlaying && !document.hidden && guarded(() => {
  const passed = Math.min(LONGEST_FRAME_MS, performance.now() - state.advancedAt);
  state.advancedAt = performance.now();
  show(call({ call: "advance", to_us: state.frame.now_us + Math.round(passed * 1000 * speed.value) }));
}), FRAME_MS);
window.addEventListener("hashchange", openAddress);
document.title = "consensusctl playground";
openAddress();
// The cluster's clock has run since the page was opened, so the first election does not wait for the download.
if (state.isPlaying) guarded(() => show(call({ call: "advance", to_us: Math.round(Math.min(1000, performance.now()) * 1000) })));
