// The source for real clusters: the server that has sent this page.

import { App } from "./app.js";
import { byId, el, errorText, messageOf, offer, required } from "./dom.js";
import { lessonLink, showLessonList } from "./lessons.js";

const CLUSTER_POLL_INTERVAL_MS = 2000;
/** How long a hidden page keeps its connection. Browsers allow only six connections to a host. */
const HIDDEN_TIMEOUT_MS = 60_000;
/** How long a message flies on the ring at least. */
const MIN_FLIGHT_US = 350_000;
/** How much later than in reality a message flies on the ring. */
const FLIGHT_LAG_US = 250_000;
const FRAME_INTERVAL_MS = 40;
const CONNECTION_LOST = "the web UI has lost its connection";

/** The name of the chosen cluster. */
let clusterName = "";
/** The name of the cluster whose picture is on the page. It lags behind a new choice. */
let shownName = "";
/** @type {ProtocolInfo[]} */
let protocols = [];
/** @type {EventSource | null} */
let stream = null;
/** Whether the next scene begins a new cluster. */
let needsReset = true;
let isFlying = false;
let hiddenTimer = 0;
/** Each connection begins with what the nodes remember. What the page has seen before is not added again. */
const connection = { seenUntil_us: 0, sampledUntil_us: 0, scenes: 0 };

const clusterSelect = el("select", { id: "cluster" });
const app = new App({
  features: ["act", "real", "keys", "charts", "lessons"],
  act,
  evidence: () => ask(clusterPath("evidence")),
  keys: (query) => ask(clusterPath("keys"), query),
});

/**
 * @param {ActionRequest} request
 * @returns {Promise<ActionResult>}
 */
async function act(request) {
  if (shownName !== clusterName) throw new Error(`nothing was done: the page does not show ${clusterName} yet`);
  return ask(clusterPath("do"), request);
}

/** @param {string} path */
function clusterPath(path) {
  return `clusters/${encodeURIComponent(clusterName)}/${path}`;
}

/**
 * @param {string} path
 * @param {object} body
 */
function post(path, body) {
  const headers = { "Content-Type": "application/json" };
  return fetch(`api/${path}`, { method: "POST", headers, body: JSON.stringify(body) });
}

/**
 * Returns the JSON of a response, or throws its error.
 * @template Answer
 * @param {string} path
 * @param {object} [body] With a body, the request is a POST.
 * @returns {Promise<Answer>}
 */
async function ask(path, body) {
  const request = body ? post(path, body) : fetch(`api/${path}`);
  const response = await request.catch(() => {
    throw new Error(CONNECTION_LOST);
  });
  const answer = await response.json();
  if (!response.ok) throw new Error(errorText(answer));
  return answer;
}

/** Subscribes to the updates of the chosen cluster. */
function connect() {
  stream?.close();
  stream = new EventSource(`api/${clusterPath("live")}`);
  stream.addEventListener("open", onOpen);
  stream.addEventListener("scene", ({ data }) => onScene(JSON.parse(data)));
  stream.addEventListener("events", ({ data }) => onEvents(JSON.parse(data)));
  stream.addEventListener("down", ({ data }) => onDown(JSON.parse(data)));
  stream.addEventListener("error", () => {
    app.showDown(`${CONNECTION_LOST}: run \`consensusctl ui\` again if the cluster was down`);
  });
}

function onOpen() {
  connection.seenUntil_us = needsReset ? 0 : app.timeline.end;
  connection.sampledUntil_us = needsReset ? 0 : app.charts.newest_us;
  connection.scenes = 0;
}

/** @param {SceneUpdate} update */
function onScene({ scene, samples }) {
  if (needsReset || scene.protocol !== app.protocol.name) {
    app.reset(required(protocols.find(({ name }) => name === scene.protocol)));
  }
  needsReset = false;
  shownName = clusterName;
  connection.scenes += 1;
  for (const [id, ofNode] of Object.entries(samples)) {
    app.addSamples({ [id]: ofNode.filter(({ at_us }) => at_us > connection.sampledUntil_us) });
  }
  app.showScene(scene, true);
}

/** @param {EventsUpdate} update */
function onEvents({ events, incomplete, since_us }) {
  const { scenes, seenUntil_us } = connection;
  // The nodes' memory arrives with the first scene. Later events are simply new.
  const isResuming = scenes === 1 && seenUntil_us > 0 && app.timeline.end <= seenUntil_us;
  if (isResuming && since_us != null && since_us > seenUntil_us) {
    app.timeline.addGap(since_us, "the page has missed what happened before this");
  }
  const unseen = events.filter(({ at_us }) => at_us > seenUntil_us);
  app.addEvents(unseen, incomplete);
  if (!isFlying && !incomplete) fly();
}

/** @param {ErrorReply} reply */
function onDown(reply) {
  needsReset = true;
  app.showDown(errorText(reply));
}

/** Moves the notable messages on the ring for as long as there are any. An idle page draws nothing. */
function fly() {
  const { timeline, load } = app;
  const now_us = timeline.end - FLIGHT_LAG_US + (performance.now() - load.heardAt) * 1000;
  const newest_us = timeline.notable.at(-1)?.at_us ?? -Infinity;
  const hasMessages = newest_us > now_us - MIN_FLIGHT_US;
  isFlying = hasMessages && !load.isBusy(timeline) && !matchMedia("(prefers-reduced-motion)").matches;
  app.fly(now_us, MIN_FLIGHT_US, isFlying ? timeline.notable : []);
  if (isFlying) setTimeout(fly, FRAME_INTERVAL_MS);
}

/**
 * Chooses a cluster. The page shows it once its first scene arrives.
 * @param {string} name
 */
function openCluster(name) {
  history.replaceState(null, "", `#${name}`);
  if (name === clusterName) return;
  clusterName = name;
  needsReset = true;
  app.leave();
  app.showDown("loading…");
  clusterSelect.value = name;
  byId("commands").replaceChildren();
  connect();
}

/** Offers the clusters that exist now, and returns them. The shown cluster stays in the list. */
async function listClusters() {
  /** @type {ClusterList} */
  const list = await ask("clusters");
  protocols = list.protocols;
  /** @type {SelectOption[]} */
  const options = list.clusters.map(({ name, running }) => [name, running ? name : `${name} (down)`]);
  const isDeleted = clusterName && !list.clusters.some(({ name }) => name === clusterName);
  if (isDeleted) options.push([clusterName, `${clusterName} (deleted)`]);
  offer(clusterSelect, options);
  if (clusterSelect.value !== clusterName) clusterSelect.value = clusterName;
  return list.clusters;
}

/** Shows the cluster that the address names, even if there is none by that name. Without a name, shows any cluster. */
async function openFirstCluster() {
  const clusters = await listClusters();
  const fallback = clusters.find(({ running }) => running) ?? clusters[0];
  openCluster(location.hash.slice(1) || fallback.name);
  window.addEventListener("hashchange", () => openCluster(location.hash.slice(1) || clusterName));
}

/** Offers the lessons, which open in the playground. */
async function listLessons() {
  /** @type {EngineAnswers["lessons"]} */
  const { lessons } = await ask("playground", { call: "lessons" });
  showLessonList(lessons, (name) => location.assign(`playground.html#${lessonLink(name)}`));
}

function onVisibilityChange() {
  clearTimeout(hiddenTimer);
  if (document.hidden) hiddenTimer = setTimeout(() => stream?.close(), HIDDEN_TIMEOUT_MS);
  else if (stream?.readyState === EventSource.CLOSED) connect();
}

async function start() {
  byId("source").append(el("label", {}, "cluster ", clusterSelect));
  clusterSelect.addEventListener("change", () => openCluster(clusterSelect.value));
  document.addEventListener("visibilitychange", onVisibilityChange);
  onVisibilityChange();
  listLessons().catch((error) => app.say(messageOf(error), false));
  await openFirstCluster();
  while (true) {
    await new Promise((resolve) => setTimeout(resolve, CLUSTER_POLL_INTERVAL_MS));
    // If the connection is lost, the headline says so.
    if (!document.hidden) await listClusters().catch(() => {});
  }
}

start().catch((error) => app.showDown(`the web UI could not be loaded: ${messageOf(error)}`));
