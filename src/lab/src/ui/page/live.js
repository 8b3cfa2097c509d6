// The source for real clusters: the server that has sent this page.

import { App } from "./app.js";
import { byId, el, offer } from "./dom.js";
import { Lessons } from "./lessons.js";

const CLUSTERS_MS = 2000;
// Browsers allow only six connections to a host, so a page that is hidden for this long gives up its own.
const HIDDEN_MS = 6e4;
// Messages on the ring: how long each flies, how much later than it really did, and the time between two frames.
const [FLIGHT_US, LAG_US, FRAME_MS] = [35e4, 25e4, 40];

const choice = el("select", { id: "cluster", onchange: () => open(choice.value) });
const state = { name: null, protocols: [], stream: null, isFresh: true, isFlying: false };

// Returns the JSON of a response, or throws its error. With a body, the request is a POST.
async function ask(path, body) {
  const options = body && { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) };
  const response = await fetch(`api/${path}`, options).catch(() => { throw new Error("the web UI has lost its connection"); });
  const answer = await response.json();
  if (!response.ok) throw new Error([answer.error, answer.hint].filter(Boolean).join(" – "));
  return answer;
}

const ofCluster = (path) => `clusters/${encodeURIComponent(state.name)}/${path}`;
const app = new App({
  features: ["act", "real", "keys", "charts", "lessons"],
  act: (request) => ask(ofCluster("do"), request),
  evidence: () => ask(ofCluster("evidence")),
  keys: (query) => ask(ofCluster("keys"), query),
});

const lessons = new Lessons(app, { ask, choose, shown: () => state.name });

// Follows the chosen cluster.
function follow() {
  state.stream?.close();
  const stream = state.stream = new EventSource(`api/${ofCluster("live")}`);
  const listen = (name, handle) => stream.addEventListener(name, (message) => handle(JSON.parse(message.data)));
  // Each connection begins with what the nodes remember. What the page has seen before is not added again.
  let [seenUntil, sampledUntil, scenes] = [0, 0, 0];
  stream.addEventListener("open", () => { [seenUntil, sampledUntil, scenes] = state.isFresh ? [0, 0, 0] : [app.timeline.end, app.charts.newest, 0]; });
  stream.addEventListener("error", () => app.showDown("the web UI has lost its connection: run `consensusctl ui` again if the cluster was down"));
  listen("scene", ({ scene, samples }) => {
    if (state.isFresh || scene.protocol !== app.protocol.name) app.reset(state.protocols.find(({ name }) => name === scene.protocol));
    state.isFresh = false;
    scenes += 1;
    app.addSamples(Object.fromEntries(Object.entries(samples).map(([id, list]) => [id, list.filter(({ at_us }) => at_us > sampledUntil)])));
    app.showScene(scene, true);
    state.onScene?.();
  });
  listen("events", ({ events, incomplete, since_us }) => {
    // The nodes' memory arrives with the first scene. Later events are simply new.
    if (scenes === 1 && seenUntil && app.timeline.end <= seenUntil && since_us > seenUntil) app.timeline.addGap(since_us, "the page has missed what happened before this");
    app.addEvents(events.filter(({ at_us }) => at_us > seenUntil), incomplete);
    if (!state.isFlying && !incomplete) fly();
  });
  listen("down", ({ error, hint }) => {
    state.isFresh = true;
    app.showDown([error, hint].filter(Boolean).join(" – "));
    state.onScene?.();
  });
}

// Moves the notable messages on the ring for as long as there are any. An idle page draws nothing.
function fly() {
  const now = app.timeline.end - LAG_US + (performance.now() - app.heardAt) * 1000;
  state.isFlying = app.timeline.notable.at(-1)?.at_us > now - FLIGHT_US && !app.isBusy() && !matchMedia("(prefers-reduced-motion)").matches;
  app.fly(now, FLIGHT_US, state.isFlying ? app.timeline.notable : []);
  if (state.isFlying) setTimeout(fly, FRAME_MS);
}

// Shows a cluster, and returns once it is on the page.
function open(name) {
  if (name === state.name && !state.isFresh) return Promise.resolve();
  Object.assign(state, { name, isFresh: true });
  app.leave();
  choice.value = name;
  // A lesson's cluster does not survive a reload.
  if (!lessons.run) history.replaceState(null, "", `#${encodeURIComponent(name)}`);
  byId("commands").replaceChildren();
  follow();
  return new Promise((resolve) => { state.onScene = resolve; });
}

// Offers the clusters that exist now, and returns them. The one that is shown stays in the list.
async function listClusters() {
  const { clusters, protocols } = await ask("clusters");
  const options = clusters.map(({ name, running }) => [name, running ? name : `${name} (down)`]);
  if (state.name && !clusters.some(({ name }) => name === state.name)) options.push([state.name, `${state.name} (deleted)`]);
  offer(choice, options);
  state.protocols = protocols;
  return clusters;
}

// Shows the cluster with this name, or else any.
async function choose(wanted) {
  const clusters = await listClusters();
  await open((clusters.find(({ name }) => name === wanted) ?? clusters.find(({ running }) => running) ?? clusters[0]).name);
}

async function start() {
  byId("source").append(el("label", {}, "cluster ", choice));
  const onVisibility = () => {
    clearTimeout(state.closing);
    if (document.hidden) state.closing = setTimeout(() => state.stream?.close(), HIDDEN_MS);
    else if (state.stream?.readyState === EventSource.CLOSED) follow();
  };
  document.addEventListener("visibilitychange", onVisibility);
  onVisibility();
  await Promise.all([choose(decodeURIComponent(location.hash.slice(1))), lessons.load()]);
  // If the connection is lost, the headline says so.
  for (;;) {
    await new Promise((resolve) => setTimeout(resolve, CLUSTERS_MS));
    if (!document.hidden) await listClusters().catch(() => {});
  }
}

start().catch((error) => app.showDown(`the web UI could not be loaded: ${error.message}`));
