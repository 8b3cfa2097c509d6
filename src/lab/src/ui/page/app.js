// The page. It draws what a *source* gives it: a live cluster, the playground, or a finished run.
//
// A source calls `reset` for each new cluster, and then `showScene`, `addEvents` and `addSamples`. It has
//
//   features       the parts of the page that it supports, by their `data-needs`
//   act(request)   carries out a request, and returns its `text` and the `commands` that do the same, or throws
//   evidence()     returns the charges
//   keys(query)    returns a listing

import { Charts } from "./charts.js";
import { Details, isolateRequest, lieRequest } from "./details.js";
import { Diagram } from "./diagram.js";
import { button, byId, el, offer, render, write } from "./dom.js";
import { drawEvidence } from "./evidence.js";
import { Keys } from "./keys.js";
import { Logs } from "./logs.js";
import { Ring } from "./ring.js";
import { CLIENT, Timeline, aboutSlot } from "./timeline.js";

// Under load, an episode stays for this long before the diagram moves on; one with a fault or an election stays longer.
// A cluster counts as busy until shortly after its last incomplete report.
const [STAY_MS, STAY_MAJOR_MS, BUSY_MS] = [15000, 30000, 2000];
// Five episodes within the first time are load. So are five within the second, if that goes on for the third, and the
// user does nothing.
const [RAPID_US, STEADY_US, PATIENCE_US] = [2e6, 12e6, 30e6];
// The most events that are added to an episode as heartbeats, or selected by a slot, and for how long after an episode
// its heartbeats are shown.
const [MOST_EVENTS, AFTER_US] = [400, 15e4];
const COLOURS = ["green", "red", "blue", "amber", "violet", "teal"];

export class App {
  constructor(source) {
    Object.assign(this, { source, scene: null, tab: "details", busyUntil: 0, heardAt: -Infinity, generation: 0 });
    for (const element of document.querySelectorAll("[data-needs]")) element.classList.toggle("absent", !source.features.includes(element.dataset.needs));
    this.diagram = new Diagram({ frame: byId("diagram"), story: byId("story"), summary: byId("summary") }, (text, slot) => this.showEvent(text, slot));
    this.details = new Details((...requests) => this.act(...requests));
    this.keys = new Keys(async (query) => {
      const { generation } = this;
      const listing = await source.keys(query);
      return generation === this.generation ? listing : { error: "loading…" };
    });
    this.ring = new Ring(byId("ring"), {
      onSelect: (id) => this.select(this.selected === id ? null : id),
      onLink: (one, other) => {
        this.showTab("details");
        this.details.chooseLink(one, other);
      },
      onPartition: (groups) => source.features.includes("act") && this.act({ do: "partition", groups }),
    });
    this.listen();
  }

  // Drops the answers that are on their way, because another cluster is about to be shown.
  leave() {
    this.generation += 1;
  }

  // Forgets the last cluster. A finished run brings a timeline without a limit.
  reset(protocol, timeline = new Timeline(protocol)) {
    Object.assign(this, { protocol, timeline, scene: null, selected: null, convicted: "{}", episode: null, view: null, isFollowing: true, drawn: null, movedAt: -Infinity, calmAt: null });
    this.leave();
    this.logs = new Logs(byId("slots"), byId("log-note"));
    this.charts = new Charts(byId("chart-list"));
    this.keys.loaded = null;
    this.showEvidence([]);
    if (this.tab === "evidence") this.showTab("details");
    this.say("");
    byId("event").hidden = true;
  }

  // With `isLive`, another scene comes soon. So the logs may lag behind a load, as long as nothing else happens.
  showScene(scene, isLive = false) {
    const mayLag = isLive && scene.health === "healthy" && this.isBusy();
    if (scene.headline !== this.scene?.headline) this.logs.hurry();
    this.scene = scene;
    this.timeline.addScene(scene);
    document.body.classList.remove("stale");
    document.body.classList.toggle("few-nodes", scene.nodes.length < 5);
    document.body.classList.toggle("many-nodes", scene.nodes.length > 5);
    this.showHeadline(scene.headline, scene.health);
    this.ring.update(scene, this.protocol, this.selected);
    this.logs.update(scene, this.protocol, mayLag);
    offer(byId("store-form").elements.node, [["", "any node"], ...scene.nodes.filter(({ state }) => state === "running").map(({ id }) => [id, `node ${id}`])]);
    this.suggest();
    this.updateTab();
    this.updateDiagram();
    const convicted = JSON.stringify(scene.convicted);
    if (convicted === this.convicted) return;
    this.convicted = convicted;
    // The next change tries again.
    const { generation } = this;
    this.source.evidence().then((charges) => generation === this.generation && convicted === this.convicted && this.showEvidence(charges), (error) => generation === this.generation && this.say(error.message, false));
  }

  // `isIncomplete` says that there were too many to report all.
  addEvents(events, isIncomplete = false) {
    this.timeline.add(events);
    if (events.length > 0) this.heardAt = performance.now();
    if (isIncomplete) this.busyUntil = performance.now() + BUSY_MS;
    if (events.length > 0) this.updateDiagram();
  }

  addSamples(samples) {
    this.charts.add(samples);
  }

  // The last known state stays, but looks old.
  showDown(text) {
    document.body.classList.add("stale");
    this.showHeadline(text, "unknown");
  }

  showHeadline(text, health) {
    if (byId("headline").textContent === text) return;
    write(byId("headline"), text);
    byId("headline").className = health;
    byId("headline").title = text;
  }

  showEvidence(charges) {
    const isFirst = charges.length > 0 && byId("evidence-count").hidden;
    render(byId("convictions"), charges, () => drawEvidence(charges, this.timeline));
    write(byId("evidence-count"), byId("convictions").querySelectorAll(".charge").length);
    byId("evidence-count").hidden = charges.length === 0;
    if (isFirst && this.tab === "details") this.showTab("evidence");
  }

  say(text, isGood = true) {
    write(byId("answer"), text);
    byId("answer").className = isGood ? "" : "bad";
    byId("answer").title = text;
  }

  // Runs something that the user has asked for, and moves the diagram to what follows from it.
  async watching(work) {
    Object.assign(this, { isFollowing: true, view: null, movedAt: -Infinity, calmAt: null });
    const end = this.timeline.beginEpisode();
    return work().finally(end).finally(() => this.logs.hurry());
  }

  // Carries out requests in order, and lists the commands that do the same. Returns whether all have succeeded.
  act(...requests) {
    const { generation } = this;
    const isCurrent = () => this.generation === generation;
    // A read or write that times out must not report its end over the result of a later action.
    const latest = this.latestAction = requests;
    return this.watching(async () => {
      for (const request of requests) {
        this.say("…");
        const { text, commands } = await this.source.act(request);
        if (!isCurrent()) return false;
        this.say(text ?? "done");
        byId("commands").prepend(...commands.map((command) => el("li", {}, el("code", {}, command))).reverse());
      }
      return true;
    }).catch((error) => {
      if (isCurrent() && (latest === this.latestAction || requests.at(-1).key == null)) this.say(error.message, false);
      return false;
    });
  }

  // A request of the form for keys. By default it goes through the leader, unless that lies.
  call(kind, node = null) {
    const { key, value, node: chosen } = byId("store-form").elements;
    const usable = this.scene.nodes.filter(({ state, attack }) => state === "running" && !attack).map(({ id }) => id);
    const request = { do: kind, key: key.value, node: node ?? (Number(chosen.value) || (usable.includes(this.scene.leader) ? this.scene.leader : usable[0] ?? this.scene.nodes[0].id)) };
    if (kind !== "put") return request;
    request.value = value.value;
    // Entries that differ are easier to tell apart.
    if (COLOURS.includes(value.value)) value.value = COLOURS[(COLOURS.indexOf(value.value) + 1) % COLOURS.length];
    return request;
  }

  // Offers the experiments that show most.
  suggest() {
    const { scene: { leader, nodes, partition, links, convicted }, protocol: { leader: title, attacks, epoch } } = this;
    const attack = (attacks.find(([name]) => name === "equivocate") ?? attacks[0])?.[0];
    const isCut = (a, b) => links.some(({ is_cut, from, to }) => is_cut && from.includes(a) && to.includes(b))
      || partition.length > 0 && !partition.some((side) => side.includes(a) && side.includes(b));
    const voters = nodes.filter(({ member_role }) => !["learner", "joining", "none"].includes(member_role));
    // Those that work, and all of which can reach each other.
    const sound = [];
    for (const node of voters.toSorted((a, b) => (b.id === leader) - (a.id === leader))) {
      const works = node.state === "running" && !node.attack && !(node.id in convicted) && node.member_role !== "recovering"
        && (node.disk?.startsWith("slow") ?? true);
      if (works && !sound.some(({ id }) => isCut(id, node.id) || isCut(node.id, id))) sound.push(node);
    }
    const other = sound.find(({ id }) => id !== leader)?.id;
    // An experiment must not exceed the faults that the cluster tolerates.
    const faulty = voters.length - sound.length;
    const canFail = Boolean(leader && other) && faulty < Math.floor((voters.length - 1) / (attack ? 3 : 2));
    const kill = { do: "kill", ids: [leader], signal: "kill" };
    const suggestions = [
      ["Write a key", "Follow one put to a quorum and back.", true, () => [this.call("put")]],
      attack && [`Make the ${title} lie`, "It tells the others different things. See it convicted and replaced.", canFail, () => [lieRequest(leader, attack), this.call("put", other)]],
      // A leader that may lie is judged by whether it orders requests.
      [`Kill the ${title}`, `See who takes over in the next ${epoch}, and with whose votes.`, canFail && !this.scene.is_unsupervised, () => (attack ? [kill, this.call("put", other)] : [kill])],
      !attack && [`Cut off the ${title} mid-write`, "It keeps an entry that can never be committed.", canFail, () => [isolateRequest(leader, this.scene), this.call("put", leader)]],
      ["Slow down a link", "A quorum does not wait for it.", canFail, () => [{ do: "link", from: [leader], to: [other], kinds: [], effect: { delay: { by_ms: 150, jitter_ms: 0 } } }, this.call("put")]],
    ].filter(Boolean);
    const card = ([text, help, isPossible, requests]) => button([el("b", {}, text), el("span", {}, help)], () => this.act(...requests()), { class: "card", disabled: !isPossible });
    render(byId("cards"), [this.protocol.name, leader, other, canFail, this.scene.is_unsupervised], () => suggestions.map(card));
    render(byId("first-cards"), [this.protocol.name, leader, other, canFail, this.scene.is_unsupervised], () => suggestions.slice(0, 2).map(card));
  }

  select(id) {
    this.selected = id;
    this.showTab("details");
    this.showScene(this.scene);
  }

  showTab(name) {
    this.tab = name;
    for (const tab of document.querySelectorAll("[role=tab]")) {
      const isShown = tab.getAttribute("aria-controls") === name;
      tab.setAttribute("aria-selected", isShown);
      tab.tabIndex = isShown ? 0 : -1;
      byId(tab.getAttribute("aria-controls")).hidden = !isShown;
    }
    if (this.scene) this.updateTab();
  }

  updateTab() {
    if (this.tab === "details") this.details.update(this.scene, this.protocol, this.selected);
    if (this.tab === "keys") this.keys.update(this.scene);
    if (this.tab === "charts") this.charts.draw();
  }

  // Shows events that are no episode, until the user moves on. `view` has `events`, and may have a `title` and a
  // `culprit`.
  showView(view) {
    Object.assign(this, { view, isFollowing: false });
    this.updateDiagram();
  }

  // Moves by some episodes. At the newest, the diagram follows again.
  move(by) {
    const all = this.timeline.episodes();
    const now = this.view ? all.findLastIndex(({ events }) => events[0].at_us <= this.view.events.at(-1)?.at_us) + (by < 0) : this.position(all);
    const next = Math.max(0, Math.min(all.length - 1, now + by));
    Object.assign(this, { episode: all[next], view: null, isFollowing: next >= all.length - 1, movedAt: -Infinity, drawn: null });
    this.updateDiagram();
  }

  position(all) {
    return all.findIndex(({ events }) => events.includes(this.episode?.events[0]));
  }

  // Whether the cluster is under load. If the page then drew every episode, nobody could read it, and the browser would
  // never rest for long enough to return its garbage: about 40 MiB.
  isBusy() {
    const { end } = this.timeline;
    const lastFive = end - (this.timeline.episodes().at(-5)?.events[0].at_us ?? -Infinity);
    if (lastFive > STEADY_US || !this.calmAt) this.calmAt = end;
    const now = performance.now();
    return now < this.busyUntil || now - this.heardAt < BUSY_MS && (lastFive < RAPID_US || end - this.calmAt > PATIENCE_US);
  }

  // The episode to show: the newest, unless the user has chosen one or they follow each other too quickly.
  choose(all) {
    const current = all[this.position(all)] ?? this.episode;
    if (!this.isFollowing) return current;
    if (!this.isBusy() || !current) return all.at(-1);
    const major = all.findLast(({ isMajor, events }) => isMajor && events[0].at_us > current.events.at(-1).at_us);
    return major ?? (performance.now() - this.movedAt < (current.isMajor ? STAY_MAJOR_MS : STAY_MS) ? current : all.at(-1));
  }

  updateDiagram() {
    const { timeline, scene } = this;
    byId("sampled").hidden = performance.now() >= this.busyUntil;
    const withHeartbeats = byId("heartbeats").checked;
    const ids = scene?.nodes.map(({ id }) => String(id)) ?? [];
    const lying = scene?.nodes.filter(({ attack }) => attack).map(({ id }) => String(id)) ?? [...timeline.liars];
    const basis = [timeline.version, this.view, this.isFollowing, this.isBusy(), Math.floor(timeline.end / 5e5), `${ids} ${lying} ${timeline.liars.size} ${scene?.links.length}`];
    if (basis.every((part, n) => part === this.drawn?.basis[n])) return;
    const all = timeline.episodes();
    const episode = this.choose(all);
    if (episode?.events[0] !== this.episode?.events[0]) this.movedAt = performance.now();
    this.episode = episode;
    const position = this.position(all);
    write(byId("position"), this.view || position < 0 ? "" : `${position + 1} of ${all.length}`);
    byId("earlier").disabled = all.length === 0 || position === 0 && !this.view;
    byId("later").disabled = byId("latest").disabled = this.isFollowing && position === all.length - 1;

    let { events = [] } = this.view ?? episode ?? {};
    if (withHeartbeats) {
      const [from, to] = [events[0]?.at_us ?? 0, (events.at(-1)?.at_us ?? Infinity) + AFTER_US];
      const notable = new Set(events);
      const others = timeline.events.filter((event) => event.arrow && !notable.has(event) && from <= event.at_us && event.at_us <= to);
      events = [...events, ...others.slice(0, MOST_EVENTS)].sort((a, b) => a.at_us - b.at_us);
    }
    const roleAtStart = (lane) => timeline.roleBefore(lane, events[0]?.at_us ?? Infinity);
    const content = [events[0], events.at(-1), events.length, this.view, basis.at(-1), `${ids.map(roleAtStart)} ${events.map(({ role }) => role)}`];
    const isSame = content.every((part, n) => part === this.drawn?.content[n]);
    this.drawn = { basis, content };
    if (isSame) return;
    if (events.length > 0 && byId("invitation").contains(document.activeElement)) byId("diagram").focus();
    byId("invitation").hidden = events.length > 0;
    for (const { arrow } of events) {
      if (arrow) arrow.isDelayed ||= scene?.links.some(({ from, to }) => from.includes(Number(arrow.from)) && to.includes(Number(arrow.to)));
    }
    const seen = events.flatMap(({ lane, arrow }) => (arrow ? [arrow.from, arrow.to] : [lane]));
    const nodes = [...new Set([...ids, ...seen])].filter((lane) => lane != null && lane !== CLIENT).sort((a, b) => parseInt(a, 10) - parseInt(b, 10));
    const lanes = seen.includes(CLIENT) ? [CLIENT, ...nodes] : nodes;
    // An attack may have begun only after the episode.
    const changes = (lane) => timeline.notable.filter((event) => event.lane === lane && /^(starts|stops) lying/.test(event.text));
    const liedThen = (own) => own.length === 0 || own.findLast(({ at_us }) => !(at_us > events.at(-1)?.at_us))?.text.startsWith("starts");
    this.diagram.show({ ...this.view, events, lanes, lying: lying.filter((lane) => liedThen(changes(lane))), liars: timeline.liars, contents: timeline.contents, words: this.protocol, roleAtStart });
  }

  showEvent(text, slot) {
    const only = () => this.showView({ events: aboutSlot(this.timeline.notable, slot).slice(0, MOST_EVENTS) });
    byId("event").replaceChildren(el("span", {}, text), slot ? button(`Only ${this.protocol.index} ${slot}`, only) : "",
      button("✕", () => { byId("event").hidden = true; }, { "aria-label": "Close" }));
    byId("event").hidden = false;
  }

  // Shows the messages that are on their way at a time of the run. Each takes at least `least_us`, to be visible.
  fly(now_us, least_us, events = this.timeline.events) {
    const flights = [];
    for (let n = events.length - 1; n >= 0 && events[n].at_us > now_us - least_us - 1e6; n -= 1) {
      const { kind, arrow, at_us } = events[n];
      const share = kind === "send" && arrow ? (now_us - at_us) / Math.max(least_us, (arrow.received?.at_us ?? 0) - at_us) : -1;
      if (share >= 0 && share <= 1) flights.push([arrow, 0.15 + 0.7 * share]);
    }
    this.ring.fly(flights);
  }

  listen() {
    const on = (id, name, handle) => byId(id).addEventListener(name, handle);
    on("earlier", "click", () => this.move(-1));
    on("later", "click", () => this.move(1));
    on("latest", "click", () => this.move(Infinity));
    on("heartbeats", "change", () => this.updateDiagram());
    on("heal", "click", () => this.act({ do: "heal" }));
    on("deselect", "click", () => this.select(null));
    const setAxis = (factor) => {
      const { diagram } = this;
      const middle = (diagram.frame.scrollLeft + diagram.frame.clientWidth / 2) / diagram.frame.scrollWidth;
      Object.assign(diagram, { isCausal: byId("axis").value === "causal", zoom: Math.max(1, Math.min(256, diagram.zoom * factor)) });
      byId("zoom").hidden = diagram.isCausal;
      diagram.draw();
      if (factor) diagram.frame.scrollLeft = middle * diagram.frame.scrollWidth - diagram.frame.clientWidth / 2;
    };
    on("axis", "change", () => setAxis(0));
    on("zoom-in", "click", () => setAxis(2));
    on("zoom-out", "click", () => setAxis(0.5));
    on("store-form", "submit", (event) => {
      event.preventDefault();
      if (this.scene) this.act(this.call(event.submitter?.value ?? "put"));
    });
    on("theme", "click", () => {
      const { dataset } = document.documentElement;
      dataset.theme = (dataset.theme ?? (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light")) === "dark" ? "light" : "dark";
    });
    on("tabs", "click", ({ target }) => target.closest("[role=tab]") && this.showTab(target.closest("[role=tab]").getAttribute("aria-controls")));
    on("tabs", "keydown", ({ key, target }) => {
      const tabs = [...byId("tabs").querySelectorAll("[role=tab]:not(.absent)")];
      const next = tabs.at((tabs.indexOf(target) + ({ ArrowLeft: -1, ArrowRight: 1 }[key] ?? 0)) % tabs.length);
      if (next === target) return;
      next.focus();
      next.click();
    });
    document.addEventListener("keydown", ({ key, target }) => {
      if (!target.closest("input, select") && (key === "[" || key === "]")) this.move(key === "[" ? -1 : 1);
    });
    window.addEventListener("resize", () => this.scene && this.logs.update(this.scene, this.protocol));
  }
}
