// The web UI: connects the parts, and decides which time they show.

import { Charts } from "./charts.js";
import { Diagram } from "./diagram.js";
import { byId, counted, el, offer, watchVisibility, write } from "./dom.js";
import { loadLessons } from "./lessons.js";
import { LinkForm } from "./links.js";
import { Members } from "./members.js";
import { convictions, eventDetails, show, showControls, showInspector, showReasons } from "./panels.js";
import { Ring } from "./ring.js";
import { Slots } from "./slots.js";
import { GROUP_NAMES, Timeline } from "./timeline.js";

// Live, the web UI shows what happened this long ago, because the nodes report a little later.
const LAG_US = 600000;
const SLOW = 0.01;
const CLUSTERS_MS = 2000;
const EVENTS = 10000;
// The shortest time between two frames, and the share of the time that the web UI may spend on them. The browser takes
// about twice as much for the rest of the work, and a page that is open for hours must not keep a processor busy.
const FRAME_MS = 33;
const BUSY_SHARE = 0.08;
// Live, each arrow or mark delays the next frame by this long. Single ones cannot be followed among hundreds.
const ITEM_MS = 0.2;
const REPLAY_US = 1e7;
// In slow motion, longer times in which nothing happens are skipped.
const SKIPPED_US = 3000;

const timeline = new Timeline(EVENTS);
// `span` is how much time was shown before something else was shown closely. `gap` is the last time at which events
// were left out, and `newest` that of the last event that was reported.
const state = { name: null, protocols: [], latest: null, node: null, mode: "live", now: 0, heard: 0, drawn: 0, source: null, evidence: 0, span: null, cost: 0,
  gap: 0, newest: 0 };

const diagram = new Diagram(byId("diagram"), timeline, {
  onSelect: (event) => show(byId("event"), eventDetails(event, follow)),
  onMove: () => play("paused"),
});
const ring = new Ring(byId("ring"), {
  onSelect: (id) => {
    state.node = state.node === id ? null : id;
    ring.selected = state.node;
    refresh();
  },
  onLink: (one, other) => links.choose(one, other),
  onPartition: (groups) => act({ do: "partition", groups }),
});
const [isDiagramVisible, isRingVisible] = [byId("diagram"), byId("ring")].map(watchVisibility);
const charts = new Charts(byId("chart-list"));
const slots = new Slots(byId("slots"));
const members = new Members(byId("member-rows"), act);
const links = new LinkForm(byId("link-form"), act);

function protocol() {
  return state.protocols.find((one) => one.name === state.latest?.status.protocol) ?? state.protocols[0];
}

// The protocol's own words for roles and numbers.
function words() {
  const own = protocol();
  const showEpoch = (node) => state.latest.epochs[node.id] ?? "–";
  return { leader: own.leader, follower: own.follower, candidate: own.candidate, epochWord: own.epoch, indexWord: own.index, showEpoch };
}

// Sends a request, and lists the commands that do the same.
async function act(request, answer = byId("answer")) {
  answer.className = "";
  answer.textContent = "…";
  const response = await fetch(`api/clusters/${encodeURIComponent(state.name)}/do`, {
    method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(request),
  }).catch(() => ({ ok: false, json: async () => ({ error: "the web UI has lost its connection" }) }));
  const done = await response.json();
  answer.className = response.ok ? "" : "bad";
  answer.textContent = response.ok ? done.text ?? "done" : [done.error, done.hint].filter(Boolean).join(" – ");
  for (const command of done.commands ?? []) byId("commands").prepend(el("li", {}, el("code", {}, command)));
  return response.ok;
}

// Shows only what belongs to a command.
function follow(command) {
  const { events, slot } = timeline.follow(command);
  if (events.size === 0) return;
  diagram.marked = events;
  const times = [...events].map((event) => event.at_us);
  const [from, to] = [Math.min(...times), Math.max(...times)];
  const margin = Math.max(200, (to - from) * 0.1);
  play("paused");
  state.span ??= diagram.span;
  diagram.show(from - margin, to + margin);
  const index = slot == null ? "" : `, ${words().indexWord} ${slot}`;
  show(byId("event"), [
    el("p", {}, `The way of command ${command}${index}: ${counted(events.size, "event", "events")} in ${((to - from) / 1000).toFixed(2)} ms`),
    el("div", { class: "buttons" }, el("button", { type: "button", onclick: () => play("live") }, "show everything again")),
  ]);
}

function play(mode) {
  if (mode === "live" && diagram.marked) {
    diagram.marked = null;
    show(byId("event"), eventDetails(null, follow));
  }
  if (mode === "live" && state.span) {
    diagram.show(diagram.view.to - state.span, diagram.view.to);
    state.span = null;
  }
  if (mode === "slow" && state.mode !== "slow") {
    const request = timeline.events.findLast((event) => event.kind === "request" && diagram.passes(event));
    const recent = timeline.end - REPLAY_US;
    state.now = Math.max(timeline.start, request?.at_us > recent ? request.at_us - SKIPPED_US : recent);
    state.span ??= diagram.span;
    diagram.show(state.now - 8000, state.now + 2000);
  }
  state.mode = mode;
  byId("live").textContent = mode === "live" ? "pause" : "live";
  byId("slow").setAttribute("aria-pressed", String(mode === "slow"));
}

function follower() {
  const source = new EventSource(`api/clusters/${encodeURIComponent(state.name)}/live`);
  const listen = (name, handle) => source.addEventListener(name, (message) => handle(JSON.parse(message.data)));
  source.addEventListener("open", () => {
    timeline.clear();
    charts.clear();
  });
  source.addEventListener("error", () => isDown("the web UI has lost its connection: run `consensusctl ui` again if the cluster was down"));
  listen("status", (latest) => {
    state.latest = latest;
    // The first status arrives before the first events.
    timeline.setKinds(protocol().messages);
    correctTimeline(latest.status);
    charts.add(latest.status);
    refresh();
  });
  listen("events", ({ events, incomplete }) => {
    // New events must not push out those that somebody is looking at.
    const isFull = state.mode !== "live" && timeline.events.length + events.length - EVENTS > timeline.position(diagram.view.from);
    const wasFull = timeline.events.length > 0 && state.newest > timeline.end;
    if (!isFull && (incomplete || wasFull)) state.gap = events.at(-1).at_us;
    state.newest = events.at(-1).at_us;
    if (isFull) return;
    timeline.add(events);
    state.heard = performance.now();
  });
  listen("down", ({ error, hint }) => isDown([error, hint].filter(Boolean).join(" – ")));
  return source;
}

// Adds what the status knows better than the events.
function correctTimeline({ leader, nodes }) {
  if (leader) timeline.suppose(`n${leader}`);
  const removed = [...timeline.roles.keys()].filter((place) => !nodes.some(({ id }) => place === `n${id}`));
  for (const place of removed) timeline.confirmRole(place, "down", state.newest);
  for (const { id, role, malicious, state: lifecycle } of nodes) {
    const known = lifecycle === "stopped" || lifecycle === "failed" ? "down" : role;
    if (known) timeline.confirmRole(`n${id}`, known, state.newest);
    if (!malicious) timeline.adversaries.delete(`n${id}`);
  }
}

// The last known state stays, but looks old.
function isDown(text) {
  document.body.classList.add("stale");
  headline(text, "unknown");
}

function headline(text, health) {
  const element = byId("headline");
  if (element.textContent !== text) element.textContent = text;
  element.className = { healthy: "good", degraded: "degraded" }[health] ?? "bad";
}

function refresh() {
  if (!state.latest) return;
  const { status } = state.latest;
  document.body.classList.remove("stale");
  headline(status.headline, status.health);
  ring.update(state.latest, words());
  diagram.roleOf = (place) => (place === `n${status.leader}` ? "leader" : null);
  showInspector(byId("inspector"), state.latest, state.node, words());
  showControls(byId("controls"), state.latest, state.node, protocol(), act);
  showReasons(byId("reasons"), status);
  slots.update(status, timeline, protocol());
  diagram.offerPlaces(byId("place"));
  members.update(status);
  links.update(state.latest, protocol());
  offer(byId("store-form").elements.node, status.nodes.filter((node) => node.state === "running").map(({ id }) => [id, `node ${id}`]));
  const proofs = status.convicted.reduce((sum, one) => sum + one.pieces, 0);
  if (proofs !== state.evidence) loadEvidence(proofs);
}

async function loadEvidence(count) {
  state.evidence = count;
  byId("evidence").hidden = count === 0;
  if (count === 0) return;
  const response = await fetch(`api/clusters/${encodeURIComponent(state.name)}/evidence`);
  if (response.ok) show(byId("convictions"), convictions(await response.json()));
}

// The next event that the filters let through.
function nextShown(at) {
  for (let n = timeline.position(at); n < timeline.events.length; n += 1) {
    if (diagram.passes(timeline.events[n])) return timeline.events[n];
  }
  return null;
}

// The choice always says how much time is shown, also after zooming.
function showSpan() {
  const [choice, own, span] = [byId("span"), byId("own-span"), String(Math.round(diagram.span))];
  if (choice.value === span) return;
  if (![...choice.options].some((option) => option !== own && option.value === span)) {
    own.value = span;
    own.textContent = span >= 1e6 ? `${Number((span / 1e6).toPrecision(2))} s` : `${Number((span / 1000).toPrecision(2))} ms`;
  }
  choice.value = span;
}

// Draws at most 30 times a second, and less often if there is much to draw. Browsers ask only while the page is
// visible.
function frame(at) {
  const passed = at - state.drawn;
  state.drawn = at;
  const began = performance.now();
  move(passed, at);
  // Zoomed in, or stopped, one looks at single messages.
  diagram.most = state.mode === "live" ? 600 : 2500;
  if (isDiagramVisible()) diagram.draw();
  if (isRingVisible()) ring.fly(timeline, state.now, state.mode === "slow" ? SLOW : 1, diagram.hidden);
  showSpan();
  write(byId("left-out"), leftOut());
  state.cost = 0.8 * state.cost + 0.2 * (performance.now() - began);
  const crowded = state.mode === "live" ? diagram.drawn * ITEM_MS : 0;
  setTimeout(() => requestAnimationFrame(frame), Math.max(FRAME_MS, crowded, state.cost / BUSY_SHARE) - 8);
}

// Says what the diagram omits.
function leftOut() {
  const crowded = diagram.leftOut ? "Not all messages are drawn: zoom in. " : "";
  return crowded + (state.gap && state.gap >= diagram.view.from ? "Events are missing: there were more than the web UI can take." : "");
}

// Moves the view with the time.
function move(passed, at) {
  if (state.mode === "live") {
    state.now = timeline.end - LAG_US + Math.min(1000, at - state.heard) * 1000;
    const span = diagram.span;
    diagram.show(state.now - span, state.now);
    diagram.cursor = null;
  } else if (state.mode === "slow") {
    state.now += passed * 1000 * SLOW;
    const next = nextShown(state.now);
    if (!next) return play("live");
    if (next.at_us > state.now + 2 * SKIPPED_US) state.now = next.at_us - SKIPPED_US;
    const span = diagram.span;
    diagram.show(state.now - span * 0.8, state.now + span * 0.2);
    diagram.cursor = state.now;
  } else diagram.cursor = null;
}

function open(name) {
  state.source?.close();
  Object.assign(state, { name, latest: null, node: null, evidence: 0, gap: 0 });
  for (const id of ["commands", "answer", "link-answer", "member-answer", "convictions"]) byId(id).replaceChildren();
  byId("evidence").hidden = true;
  show(byId("event"), eventDetails(null, follow));
  ring.selected = null;
  diagram.only = byId("place").value = "";
  timeline.clear();
  charts.clear();
  location.hash = name;
  play("live");
  state.source = document.hidden ? null : follower();
}

// Offers the clusters that exist now, and returns them. The one that is shown stays in the list.
async function listClusters() {
  const { clusters, protocols } = await (await fetch("api/clusters", { signal: AbortSignal.timeout(5 * CLUSTERS_MS) })).json();
  const options = clusters.map(({ name, running }) => [name, running ? name : `${name} (down)`]);
  if (state.name && !clusters.some(({ name }) => name === state.name)) options.push([state.name, `${state.name} (deleted)`]);
  offer(byId("cluster"), options);
  state.protocols = protocols;
  return clusters;
}

// Opens a cluster: this one, or else that of the address, or else any.
async function choose(name) {
  const clusters = await listClusters();
  const running = clusters.filter((cluster) => cluster.running);
  const wanted = name ?? decodeURIComponent(location.hash.slice(1));
  const choice = byId("cluster");
  choice.value = (clusters.find((cluster) => cluster.name === wanted) ?? running[0] ?? clusters[0]).name;
  open(choice.value);
}

async function start() {
  byId("cluster").addEventListener("change", (event) => open(event.target.value));
  await choose(null);
  requestAnimationFrame(frame);
  // If the connection is lost, the headline says so.
  setInterval(() => document.hidden || listClusters().catch(() => {}), CLUSTERS_MS);
  await loadLessons(choose);
}

for (const [group, name] of Object.entries(GROUP_NAMES)) {
  const box = el("input", { type: "checkbox", checked: !diagram.hidden.has(group), onchange: (event) => {
    if (event.target.checked) diagram.hidden.delete(group);
    else diagram.hidden.add(group);
  } });
  const label = el("label", {}, box, ` ${name}`);
  label.style.setProperty("--group", `var(--${group})`);
  byId("groups").append(label);
}
byId("live").addEventListener("click", () => play(state.mode === "live" ? "paused" : "live"));
byId("slow").addEventListener("click", () => play(state.mode === "slow" ? "paused" : "slow"));
byId("back").addEventListener("click", () => diagram.step(-1));
byId("next").addEventListener("click", () => diagram.step(1));
byId("backup").addEventListener("click", () => act({ do: "save-backup" }));
byId("heal").addEventListener("click", () => act({ do: "heal" }));
byId("span").addEventListener("change", (event) => {
  const to = diagram.view.to;
  diagram.show(to - Number(event.target.value), to);
});
byId("place").addEventListener("change", (event) => { diagram.only = event.target.value; });
byId("find").addEventListener("input", (event) => {
  diagram.text = event.target.value.toLowerCase();
  const count = timeline.events.filter((one) => diagram.passes(one)).length;
  byId("found").textContent = diagram.text ? counted(count, "event", "events") : "";
});
byId("find").addEventListener("keydown", (event) => {
  if (event.key === "Enter") diagram.step(1);
});
byId("theme").addEventListener("click", () => {
  const dark = getComputedStyle(document.documentElement).colorScheme.includes("light dark")
    ? matchMedia("(prefers-color-scheme: dark)").matches : document.documentElement.dataset.theme === "dark";
  document.documentElement.dataset.theme = dark ? "light" : "dark";
});
byId("store-form").addEventListener("submit", async (event) => {
  event.preventDefault();
  const form = event.target.elements;
  const kind = event.submitter?.value ?? "put";
  const request = { do: kind, node: Number(form.node.value), key: form.key.value };
  if (kind === "put") request.value = form.value.value;
  // A diagram that was paused for long takes no more events, and would miss this request.
  if (state.mode !== "live" && state.newest > timeline.end) play("live");
  const before = timeline.end;
  if (!(await act(request))) return;
  // The nodes report a moment later.
  const own = (event) => event.kind === "request" && event.at_us > before && event.place === `n${request.node}`
    && event.text.includes(request.key);
  for (let tries = 0; tries < 20; tries += 1) {
    await new Promise((resolve) => setTimeout(resolve, 100));
    const found = timeline.events.findLast(own);
    if (found) return void show(byId("event"), eventDetails(found, follow));
  }
});
// Browsers allow only six connections to a host, so hidden pages must not hold theirs.
document.addEventListener("visibilitychange", () => {
  if (!state.name) return;
  state.source?.close();
  state.source = document.hidden ? null : follower();
});
document.addEventListener("keydown", (event) => {
  if (event.key !== " " || event.target.closest("input, button, select, summary, .node")) return;
  event.preventDefault();
  play(state.mode === "live" ? "paused" : "live");
});
diagram.show(0, 2e6);
show(byId("event"), eventDetails(null, follow));
start().catch((error) => headline(`the web UI could not be loaded: ${error.message}`, "unknown"));
