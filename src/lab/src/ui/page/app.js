// The page. It draws what a `Source` gives it: a live cluster, the playground, or a finished run.
//
// A source calls `reset` for each new cluster, and then `showScene`, `addEvents` and `addSamples`.

import { Charts } from "./charts.js";
import { Details, Suggestions } from "./details.js";
import { Diagram } from "./diagram.js";
import { button, byId, clamp, el, lastOf, messageOf, render, required, sortedIds, targetOf, write } from "./dom.js";
import { drawEvidence } from "./evidence.js";
import { KeyBrowser, StoreForm } from "./keys.js";
import { Logs } from "./logs.js";
import { linkFaults, Ring } from "./ring.js";
import { aboutSlot, CLIENT, Timeline } from "./timeline.js";

/** How long an episode stays under load, before the diagram moves on. */
const EPISODE_STAY_MS = 15_000;
/** How long an episode with a fault or an election stays under load. */
const MAJOR_EPISODE_STAY_MS = 30_000;
/** For how long after the last sign of load a cluster still counts as busy. */
const BUSY_LINGER_MS = 2000;
/** The number of the latest episodes whose pace tells whether there is load. */
const LOAD_EPISODES = 5;
/** `LOAD_EPISODES` within this time are load at once. */
const RAPID_PACE_US = 2_000_000;
/** `LOAD_EPISODES` within this time are load if that pace lasts, and the user does nothing. */
const STEADY_PACE_US = 12_000_000;
/** How long a steady pace has to last to count as load. */
const STEADY_DURATION_US = 30_000_000;
/** The most events that are added to an episode as heartbeats, or selected by a slot. */
const MAX_SELECTED_EVENTS = 400;
/** For how long after an episode its heartbeats are shown. */
const TRAILING_HEARTBEATS_US = 150_000;
/** How often the diagram is reconsidered while nothing notable happens. */
const IDLE_REFRESH_US = 500_000;
/** How much longer than its minimum a message may fly on the ring. */
const MAX_EXTRA_FLIGHT_US = 1_000_000;

export class App {
  /** @type {ProtocolInfo} */
  protocol;
  /** @type {Timeline} */
  timeline;
  /** @type {Charts} */
  charts;
  /**
   * The id of the side panel's current tab. The first evidence comes to the front only from `details`.
   * @type {string | null}
   */
  tab = "details";
  load = new LoadDetector();

  /** @type {Logs} */
  #logs;
  /** @type {EpisodeViewer} */
  #viewer;
  /** @type {Scene | null} */
  #scene = null;
  /** @type {NodeId | null} */
  #selectedNode = null;
  /** The convictions for which evidence was last fetched, as JSON. */
  #convicted = "{}";
  /** Grows with each change of the cluster, so that late answers about the old cluster can be dropped. */
  #generation = 0;
  /** @type {ActionRequest[]} */
  #latestAction = [];
  /**
   * The actions that are on their way, as JSON.
   * @type {Set<string>}
   */
  #pending = new Set();

  #storeForm = new StoreForm((request) => {
    if (this.#scene) this.#act(request);
  });
  #keys = new KeyBrowser(
    (query) => this.#readKeys(query),
    (version) => {
      if (!this.#storeForm.choose(version)) this.say("the form cannot hold this key: use `consensusctl kv`", false);
    },
  );
  #details = new Details((...requests) => this.#act(...requests));
  #suggestions = new Suggestions(
    (...requests) => this.#act(...requests),
    (through) => this.#storeForm.examplePut(through),
  );
  #diagram = new Diagram({ frame: byId("diagram"), story: byId("story"), summary: byId("summary") }, (text, index) =>
    this.#showEvent(text, index),
  );
  #ring = new Ring(byId("ring"), {
    onSelect: (id) => this.#selectNode(this.#selectedNode === id ? null : id),
    onLink: (one, other) => {
      this.showTab("details");
      this.#details.linkForm.open(one, other);
    },
    onPartition: (groups) => {
      if (this.source.features.includes("act")) this.#act({ do: "partition", groups });
    },
  });

  /** @param {Source} source */
  constructor(source) {
    this.source = source;
    for (const element of document.querySelectorAll("[data-needs]")) {
      const feature = required(element.getAttribute("data-needs"));
      element.classList.toggle("absent", !source.features.includes(feature));
    }
    this.#listenToToolbar();
    this.#listenToPage();
    ignoreRepeatedInput();
  }

  /** Drops the answers that are on their way, because another cluster is about to be shown. */
  leave() {
    this.#generation += 1;
  }

  /**
   * Forgets the last cluster.
   * @param {ProtocolInfo} protocol
   * @param {Timeline} [timeline] A finished run brings a timeline without a limit.
   */
  reset(protocol, timeline = new Timeline(protocol)) {
    this.leave();
    this.protocol = protocol;
    this.timeline = timeline;
    this.charts = new Charts(byId("chart-list"));
    this.#logs = new Logs(byId("slots"), byId("log-note"));
    this.#viewer = new EpisodeViewer(this.#diagram, timeline, protocol, this.load);
    this.#scene = null;
    this.#selectedNode = null;
    this.#convicted = "{}";
    this.load.forgetPace();
    this.#keys.invalidate();
    this.#suggestions.forgetExperiment();
    this.#showEvidence([]);
    if (this.tab === "evidence") this.showTab("details");
    this.say("");
    hideEvent();
  }

  /**
   * @param {Scene} scene
   * @param {boolean} [isLive] Whether another scene comes soon, so that the logs may lag behind a load.
   */
  showScene(scene, isLive = false) {
    const mayLag = isLive && scene.health === "healthy" && this.load.isBusy(this.timeline);
    if (scene.headline !== this.#scene?.headline) this.#logs.hurry();
    this.#scene = scene;
    this.timeline.addScene(scene);

    document.body.classList.remove("stale");
    document.body.classList.toggle("few-nodes", scene.nodes.length < 5);
    document.body.classList.toggle("many-nodes", scene.nodes.length > 5);
    this.showHeadline(scene.headline, scene.health);
    this.#ring.update(scene, this.protocol, this.#selectedNode);
    this.#logs.update(scene, this.protocol, mayLag);
    this.#storeForm.update(scene);
    this.#suggestions.update(scene, this.protocol, this.timeline.end);
    this.#updateTab();
    this.#viewer.showScene(scene);
    this.#updateEvidence(scene);
  }

  /**
   * @param {ReportedEvent[]} events
   * @param {boolean} [isIncomplete] Whether there were too many events to report all.
   */
  addEvents(events, isIncomplete = false) {
    this.timeline.add(events);
    this.load.noteReport(events, isIncomplete);
    if (events.length > 0) this.#viewer.update();
  }

  /** @param {SamplesByNode} samples */
  addSamples(samples) {
    this.charts.add(samples);
  }

  /**
   * Shows events that are no episode, until the user moves on.
   * @param {EventSelection} selection
   */
  showSelection(selection) {
    this.#viewer.showSelection(selection);
  }

  /**
   * Shows the page of a lesson: all of the story after a time, until the user moves on.
   * @param {Record<string, string>} labels The lesson's names for log entries, by the entries' texts.
   * @param {number} from_us
   */
  showLesson(labels, from_us) {
    this.#logs.labels = new Map(Object.entries(labels));
    this.#viewer.showSince(from_us);
  }

  /** @param {SceneNode[]} nodes The nodes that no longer answer, as they were when they last answered. */
  rememberLogs(nodes) {
    this.#logs.remember(nodes);
  }

  /**
   * Says why there is no news. The last known state stays, but looks old.
   * @param {string} text
   */
  showDown(text) {
    document.body.classList.add("stale");
    this.showHeadline(text, "unknown");
  }

  /**
   * @param {string} text
   * @param {Scene["health"]} health
   */
  showHeadline(text, health) {
    const headline = byId("headline");
    if (headline.textContent !== text) showStatus(headline, text, health);
  }

  /**
   * Shows the result of an action.
   * @param {string} text
   * @param {boolean} [isGood]
   */
  say(text, isGood = true) {
    showStatus(byId("answer"), text, isGood ? "" : "bad");
  }

  /** @param {string} id */
  showTab(id) {
    this.tab = id;
    for (const tab of tabButtons()) {
      const isShown = panelOf(tab) === id;
      tab.setAttribute("aria-selected", String(isShown));
      tab.tabIndex = isShown ? 0 : -1;
      byId(panelOf(tab)).hidden = !isShown;
    }
    this.#updateTab();
  }

  /**
   * Shows the messages that are on their way at a time of the run.
   * @param {number} now_us
   * @param {number} minFlight_us How long each message flies at least, to be visible.
   * @param {TimelineEvent[]} events
   */
  fly(now_us, minFlight_us, events) {
    const oldest_us = now_us - minFlight_us - MAX_EXTRA_FLIGHT_US;
    const flights = [];
    for (let n = events.length - 1; n >= 0 && events[n].at_us > oldest_us; n -= 1) {
      const { kind, arrow, at_us } = events[n];
      if (kind !== "send" || !arrow) continue;
      const arrival_us = arrow.received?.at_us ?? at_us;
      const progress = (now_us - at_us) / Math.max(minFlight_us, arrival_us - at_us);
      // The nodes' circles hide both ends of the way.
      if (progress >= 0 && progress <= 1) flights.push({ arrow, share: 0.15 + 0.7 * progress });
    }
    this.#ring.fly(flights);
  }

  /**
   * Runs something that the user has asked for, and moves the diagram to what follows from it.
   * @template T
   * @param {() => Promise<T>} work
   */
  async watching(work) {
    this.#viewer.follow();
    this.load.forgetPace();
    const endEpisode = this.timeline.beginEpisode();
    try {
      return await work();
    } finally {
      endEpisode();
      this.#logs.hurry();
    }
  }

  /**
   * Carries out requests in order, and returns whether all have succeeded. Does nothing if the same requests are still
   * on their way.
   * @param {...ActionRequest} requests
   * @returns {Promise<boolean>}
   */
  async #act(...requests) {
    const generation = this.#generation;
    const action = JSON.stringify([generation, requests]);
    if (this.#pending.has(action)) return false;
    this.#pending.add(action);
    this.#latestAction = requests;
    try {
      return await this.watching(() => this.#send(requests));
    } catch (error) {
      // A read or write that times out must not report its end over the result of a later action.
      const isSuperseded = requests !== this.#latestAction && "key" in lastOf(requests);
      if (generation === this.#generation && !isSuperseded) this.say(messageOf(error), false);
      return false;
    } finally {
      this.#pending.delete(action);
    }
  }

  /**
   * Sends requests, and lists the commands that do the same. Returns false if the user leaves the cluster meanwhile.
   * @param {ActionRequest[]} requests
   */
  async #send(requests) {
    const generation = this.#generation;
    for (const request of requests) {
      this.say("…");
      const { text, commands } = await required(this.source.act)(request);
      if (generation !== this.#generation) return false;
      this.say(text ?? "done");
      this.listCommands(commands);
    }
    return true;
  }

  /**
   * Adds to the commands that do the same as the user's actions. The newest command is at the top.
   * @param {string[]} commands
   */
  listCommands(commands) {
    for (const command of commands) byId("commands").prepend(el("li", {}, el("code", {}, command)));
  }

  /** @param {KeyQuery} query */
  async #readKeys(query) {
    const generation = this.#generation;
    const listing = await required(this.source.keys)(query);
    return generation === this.#generation ? listing : { error: "loading…" };
  }

  /**
   * Fetches the evidence if the convictions have changed. After a failure, the next change tries again.
   * @param {Scene} scene
   */
  async #updateEvidence(scene) {
    const convicted = JSON.stringify(scene.convicted);
    if (convicted === this.#convicted) return;
    this.#convicted = convicted;
    const generation = this.#generation;
    const charges = await this.source.evidence().catch((error) => {
      if (generation === this.#generation) this.say(messageOf(error), false);
      return null;
    });
    const isCurrent = generation === this.#generation && convicted === this.#convicted;
    if (charges && isCurrent) this.#showEvidence(charges);
  }

  /** @param {Charge[]} charges */
  #showEvidence(charges) {
    const list = byId("convictions");
    const badge = byId("evidence-count");
    const isFirst = charges.length > 0 && badge.hidden;
    render(list, charges, () => drawEvidence(charges, this.timeline));
    write(badge, list.querySelectorAll(".charge").length);
    badge.hidden = charges.length === 0;
    if (isFirst && this.tab === "details") this.showTab("evidence");
  }

  /** @param {NodeId | null} id */
  #selectNode(id) {
    this.#selectedNode = id;
    this.showTab("details");
    if (this.#scene) this.showScene(this.#scene);
  }

  #updateTab() {
    if (!this.#scene) return;
    if (this.tab === "details") this.#details.update(this.#scene, this.protocol, this.#selectedNode);
    if (this.tab === "keys") this.#keys.update(this.#scene);
    if (this.tab === "charts") this.charts.draw();
  }

  /**
   * @param {string} text
   * @param {number} [index] The slot that the event is about.
   */
  #showEvent(text, index) {
    const popup = byId("event");
    popup.replaceChildren(el("span", {}, text));
    if (index) popup.append(button(`Only ${this.protocol.index} ${index}`, () => this.#showSlot(index)));
    popup.append(button("✕", hideEvent, { "aria-label": "Close" }));
    popup.hidden = false;
  }

  /** @param {number} index */
  #showSlot(index) {
    this.showSelection({ events: aboutSlot(this.timeline.notable, index).slice(0, MAX_SELECTED_EVENTS) });
  }

  #listenToToolbar() {
    byId("earlier").addEventListener("click", () => this.#viewer.move(-1));
    byId("later").addEventListener("click", () => this.#viewer.move(1));
    byId("latest").addEventListener("click", () => this.#viewer.move(Infinity));
    byId("heartbeats").addEventListener("change", () => this.#viewer.update());
    byId("zoom-in").addEventListener("click", () => this.#diagram.zoomBy(2));
    byId("zoom-out").addEventListener("click", () => this.#diagram.zoomBy(0.5));
    const axis = /** @type {HTMLSelectElement} */ (byId("axis"));
    axis.addEventListener("change", () => {
      const isCausal = axis.value === "causal";
      byId("zoom").hidden = isCausal;
      this.#diagram.setAxis(isCausal);
    });
    document.addEventListener("keydown", (event) => {
      if (targetOf(event, "input, select")) return;
      if (event.key === "[") this.#viewer.move(-1);
      if (event.key === "]") this.#viewer.move(1);
    });
  }

  #listenToPage() {
    byId("heal").addEventListener("click", () => {
      this.#suggestions.forgetExperiment();
      this.#act({ do: "heal" });
    });
    byId("deselect").addEventListener("click", () => this.#selectNode(null));
    byId("theme").addEventListener("click", toggleTheme);
    for (const tab of tabButtons()) {
      tab.addEventListener("click", () => this.showTab(panelOf(tab)));
      tab.addEventListener("keydown", ({ key }) => {
        if (key === "ArrowLeft") openNeighbourTab(tab, -1);
        if (key === "ArrowRight") openNeighbourTab(tab, 1);
      });
    }
    window.addEventListener("resize", () => {
      if (this.#scene) this.#logs.update(this.#scene, this.protocol);
    });
  }
}

/**
 * Tells whether the cluster is under load. If the page then drew every episode, nobody could read it, and the browser
 * would never rest for long enough to return its garbage: about 40 MiB.
 */
class LoadDetector {
  /** When events last arrived, on the page's clock. */
  heardAt = -Infinity;
  #sampledUntil = 0;
  /** When the pace was last calm, on the cluster's clock; 0 if that is unknown. */
  #calm_us = 0;

  /**
   * @param {ReportedEvent[]} events
   * @param {boolean} isIncomplete
   */
  noteReport(events, isIncomplete) {
    if (events.length > 0) this.heardAt = performance.now();
    if (isIncomplete) this.#sampledUntil = performance.now() + BUSY_LINGER_MS;
  }

  forgetPace() {
    this.#calm_us = 0;
  }

  /** Whether events were left out lately. */
  isSampled() {
    return performance.now() < this.#sampledUntil;
  }

  /** @param {Timeline} timeline */
  isBusy(timeline) {
    const oldest = timeline.episodes().at(-LOAD_EPISODES);
    const pace_us = oldest ? timeline.end - oldest.events[0].at_us : Infinity;
    if (pace_us > STEADY_PACE_US || !this.#calm_us) this.#calm_us = timeline.end;
    if (this.isSampled()) return true;
    if (performance.now() - this.heardAt >= BUSY_LINGER_MS) return false;
    return pace_us < RAPID_PACE_US || timeline.end - this.#calm_us > STEADY_DURATION_US;
  }
}

/** Decides which events of one cluster the diagram shows, and redraws the diagram only if they have changed. */
class EpisodeViewer {
  /** @type {Scene | null} */
  #scene = null;
  /** @type {Episode | undefined} */
  #episode;
  /** @type {EventSelection | null} */
  #selection = null;
  /**
   * If this is set, the diagram shows all of the story after this time.
   * @type {number | null}
   */
  #since_us = null;
  /** Whether the diagram moves on to new episodes. */
  #isFollowing = true;
  /** Whether the user has neither moved between episodes nor acted on the cluster. */
  #isUntouched = true;
  #movedAt = -Infinity;
  /**
   * What the last choice of an episode depended on.
   * @type {unknown[]}
   */
  #lastInputs = [];
  /**
   * What the last drawing depended on.
   * @type {unknown[]}
   */
  #lastContent = [];
  #heartbeats = /** @type {HTMLInputElement} */ (byId("heartbeats"));

  /**
   * @param {Diagram} diagram
   * @param {Timeline} timeline
   * @param {ProtocolInfo} protocol
   * @param {LoadDetector} load
   */
  constructor(diagram, timeline, protocol, load) {
    this.diagram = diagram;
    this.timeline = timeline;
    this.protocol = protocol;
    this.load = load;
  }

  /** @param {Scene} scene */
  showScene(scene) {
    this.#scene = scene;
    this.update();
  }

  /** @param {EventSelection} selection */
  showSelection(selection) {
    this.#selection = selection;
    this.#since_us = null;
    this.#isFollowing = false;
    this.update();
  }

  /** @param {number} since_us */
  showSince(since_us) {
    this.#since_us = since_us;
    this.#isFollowing = false;
  }

  /** Lets the diagram move on to new episodes again, without waiting. */
  follow() {
    this.#isFollowing = true;
    this.#isUntouched = false;
    this.#selection = null;
    this.#since_us = null;
    this.#movedAt = -Infinity;
  }

  /**
   * Moves by some episodes. At the newest episode, the diagram follows again.
   * @param {number} offset
   */
  move(offset) {
    const episodes = this.timeline.episodes();
    let current = this.#positionIn(episodes);
    if (this.#selection) {
      // A selection stands just after the episode in which it ends.
      const end_us = this.#selection.events.at(-1)?.at_us ?? -Infinity;
      current = episodes.findLastIndex(({ events }) => events[0].at_us <= end_us);
      if (offset < 0) current += 1;
    }
    const next = clamp(current + offset, 0, episodes.length - 1);
    this.#episode = episodes[next];
    this.#selection = null;
    this.#since_us = null;
    this.#isUntouched = false;
    this.#isFollowing = next >= episodes.length - 1;
    this.#movedAt = -Infinity;
    this.#lastInputs = [];
    this.#lastContent = [];
    this.update();
  }

  update() {
    const { timeline, load } = this;
    byId("sampled").hidden = !load.isSampled();
    timeline.showHousekeeping(this.#heartbeats.checked);
    const cluster = `${this.#nodeLanes()} ${this.#adversaries()} ${timeline.liars.size} ${this.#scene?.links.length}`;
    const period = Math.floor(timeline.end / IDLE_REFRESH_US);
    const chosen = this.#since_us ?? this.#selection;
    const inputs = [timeline.version, chosen, this.#isFollowing, load.isBusy(timeline), period, cluster];
    if (haveSameItems(inputs, this.#lastInputs)) return;
    this.#lastInputs = inputs;
    const since_us = this.#since_us;
    if (since_us != null) this.#selection = { events: timeline.story().filter(({ at_us }) => at_us > since_us) };

    const episodes = timeline.episodes();
    const episode = this.#choose(episodes);
    if (episode?.events[0] !== this.#episode?.events[0]) this.#movedAt = performance.now();
    this.#episode = episode;
    this.#updateToolbar(episodes);

    const notable = this.#selection?.events ?? episode?.events ?? [];
    const events = this.#heartbeats.checked ? withHeartbeats(notable, timeline) : notable;
    const known = timeline.contents.size;
    const content = [events[0], events.at(-1), events.length, chosen, cluster, known, this.#rolesKey(events)];
    if (haveSameItems(content, this.#lastContent)) return;
    this.#lastContent = content;
    this.#draw(events);
  }

  /**
   * The position of the shown episode, or -1. Episodes are rebuilt as events arrive, so its first event identifies it.
   * @param {Episode[]} episodes
   */
  #positionIn(episodes) {
    const first = this.#episode?.events[0];
    return first ? episodes.findIndex(({ events }) => events.includes(first)) : -1;
  }

  /**
   * The episode to show: the newest, unless the user has chosen another or episodes follow each other too quickly.
   * @param {Episode[]} episodes
   */
  #choose(episodes) {
    const current = episodes[this.#positionIn(episodes)] ?? this.#episode;
    if (!this.#isFollowing) return current;
    // The first look at a convicted liar shows its lie, even if the user has since read the value.
    const lastChange = episodes.findLast(({ hasChange }) => hasChange);
    if (this.#isUntouched && lastChange?.hasConviction) return lastChange;
    if (!this.load.isBusy(this.timeline) || !current) return episodes.at(-1);
    const end_us = lastOf(current.events).at_us;
    const laterMajor = episodes.findLast(({ isMajor, events }) => isMajor && events[0].at_us > end_us);
    if (laterMajor) return laterMajor;
    const stay_ms = current.isMajor ? MAJOR_EPISODE_STAY_MS : EPISODE_STAY_MS;
    return performance.now() - this.#movedAt < stay_ms ? current : episodes.at(-1);
  }

  /** @param {Episode[]} episodes */
  #updateToolbar(episodes) {
    const position = this.#positionIn(episodes);
    const isAtStart = episodes.length === 0 || (position === 0 && !this.#selection);
    const isAtEnd = this.#isFollowing && position === episodes.length - 1;
    write(byId("position"), this.#selection || position < 0 ? "" : `${position + 1} of ${episodes.length}`);
    byId("earlier").toggleAttribute("disabled", isAtStart);
    byId("later").toggleAttribute("disabled", isAtEnd);
    byId("latest").toggleAttribute("disabled", isAtEnd);
  }

  /** @param {TimelineEvent[]} events */
  #draw(events) {
    const { timeline, protocol } = this;
    const invitation = byId("invitation");
    if (events.length > 0 && invitation.contains(document.activeElement)) byId("diagram").focus();
    invitation.hidden = events.length > 0 || this.#since_us != null;
    if (this.#scene) markDelayed(events, this.#scene);
    const end_us = events.at(-1)?.at_us ?? Infinity;
    this.diagram.show({
      ...this.#selection,
      events,
      protocol,
      isDetailed: this.#heartbeats.checked,
      lanes: this.#lanesFor(events),
      // An attack may have begun only after the episode.
      lying: this.#adversaries().filter((lane) => timeline.wasLying(lane, end_us)),
      liars: timeline.liars,
      contents: timeline.contents,
      roleAtStart: (lane) => this.#roleAtStart(lane, events),
    });
  }

  #nodeLanes() {
    return this.#scene?.nodes.map(({ id }) => String(id)) ?? [];
  }

  #adversaries() {
    if (!this.#scene) return [...this.timeline.liars].filter((lane) => lane != null);
    return this.#scene.nodes.filter(({ attack }) => attack).map(({ id }) => String(id));
  }

  /** @param {TimelineEvent[]} events */
  #lanesFor(events) {
    const involved = events.flatMap(({ lane, arrow }) => (arrow ? [arrow.from, arrow.to] : [lane]));
    const all = [...this.#nodeLanes(), ...involved].filter((lane) => lane != null);
    const nodes = sortedIds(all.filter((lane) => lane !== CLIENT));
    return all.includes(CLIENT) ? [CLIENT, ...nodes] : nodes;
  }

  /**
   * @param {Lane} lane
   * @param {TimelineEvent[]} events
   */
  #roleAtStart(lane, events) {
    return this.timeline.roleBefore(lane, events[0]?.at_us ?? Infinity);
  }

  /**
   * A key that changes when a scene corrects a role before or among the events.
   * @param {TimelineEvent[]} events
   */
  #rolesKey(events) {
    const atStart = this.#nodeLanes().map((lane) => this.#roleAtStart(lane, events));
    const changes = events.map(({ role }) => role);
    return `${atStart} ${changes}`;
  }
}

/**
 * Adds the other messages of the same period to some events.
 * @param {TimelineEvent[]} events
 * @param {Timeline} timeline
 */
function withHeartbeats(events, timeline) {
  const from_us = events[0]?.at_us ?? 0;
  const to_us = (events.at(-1)?.at_us ?? Infinity) + TRAILING_HEARTBEATS_US;
  const shown = new Set(events);
  const inPeriod = timeline.events.filter(({ at_us }) => from_us <= at_us && at_us <= to_us);
  const others = inPeriod.filter((event) => event.arrow && !shown.has(event));
  return [...events, ...others.slice(0, MAX_SELECTED_EVENTS)].sort((a, b) => a.at_us - b.at_us);
}

/**
 * @param {TimelineEvent[]} events
 * @param {Scene} scene
 */
function markDelayed(events, scene) {
  for (const { arrow } of events) {
    if (arrow && linkFaults(scene, Number(arrow.from), Number(arrow.to)).length > 0) arrow.isDelayed = true;
  }
}

/**
 * @param {unknown[]} list
 * @param {unknown[]} other
 */
function haveSameItems(list, other) {
  return list.length === other.length && list.every((item, n) => item === other[n]);
}

/**
 * @param {HTMLElement} element
 * @param {string} text
 * @param {string} className
 */
function showStatus(element, text, className) {
  write(element, text);
  element.className = className;
  element.title = text;
}

/**
 * Makes a double click, or a key that is held down, act on the cluster once. The second click could even hit another
 * control, such as Resume in the place of Pause.
 */
function ignoreRepeatedInput() {
  /** @param {Event} event */
  const ignore = (event) => {
    if (!targetOf(event, "[data-needs=act], [data-needs=real], #key-list")) return;
    event.preventDefault();
    event.stopPropagation();
  };
  /** @param {MouseEvent} event */
  const onClick = (event) => {
    if (event.detail > 1 && targetOf(event, "button")) ignore(event);
  };
  /** @param {KeyboardEvent} event */
  const onKeyDown = (event) => {
    if (event.repeat && event.key === "Enter") ignore(event);
  };
  document.addEventListener("click", onClick, { capture: true });
  document.addEventListener("keydown", onKeyDown, { capture: true });
}

function hideEvent() {
  byId("event").hidden = true;
}

function toggleTheme() {
  const { dataset } = document.documentElement;
  const isDark = dataset.theme ? dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  dataset.theme = isDark ? "light" : "dark";
}

function tabButtons() {
  return [...byId("tabs").querySelectorAll("button")];
}

/** @param {HTMLButtonElement} tab */
function panelOf(tab) {
  return required(tab.getAttribute("aria-controls"));
}

/**
 * @param {HTMLButtonElement} tab
 * @param {-1 | 1} direction
 */
function openNeighbourTab(tab, direction) {
  const tabs = tabButtons().filter(({ classList }) => !classList.contains("absent"));
  const neighbour = tabs[(tabs.indexOf(tab) + direction + tabs.length) % tabs.length];
  neighbour.focus();
  neighbour.click();
}
