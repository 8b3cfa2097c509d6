// The events of a run in order of time, the messages between them, and its episodes.
//
// Most events of a cluster are heartbeats and retries. The others are *notable*, and are kept for longer. The *story*
// is the notable events without those of housekeeping, such as probes and sessions. An *episode* is a cause, such as a
// put or a fault, with the events of the story that follow from it.
//
// An event's `text` is only shown. All decisions rest on the event's `kind`, its `type`, and the fields of that type.

import { grouped, groupsOf, lastOf, required } from "./dom.js";

/** The lane that all clients share. */
export const CLIENT = "client";
/** The parts of one fault, such as the two sides of a partition, are reported within this time. */
export const ONE_FAULT_US = 300_000;
/** A message or decision is a retry if it has already occurred within this time. */
const RETRY_WINDOW_US = 6_000_000;
/** The silence after which whatever happens has another cause. It is longer than the protocols' timers. */
const UNSETTLED_SILENCE_US = 5_500_000;
/** The silence after a settled episode from which a request is a new cause. */
const REQUEST_SILENCE_US = 30_000;
/** The silence after a settled episode from which a campaign is a new cause. A deposed leader reacts late. */
const CAMPAIGN_SILENCE_US = 2_000_000;
/** How far a scene may be behind the events. */
const MAX_SCENE_LAG_US = 900_000;
/** For how long after its start a read is taken to wait for heartbeats. */
const READ_WINDOW_US = 40_000;
/** The number of proposals or requests that ends an episode, because there is no silence under load. */
const MAX_EPISODE_PROPOSALS = 4;
const MAX_EPISODE_EVENTS = 1200;
const MAX_ROLE_CHANGES = 200;
const MAX_PAST_ACTIONS = 100;
const FAULT_KINDS = new Set(["fault", "heal", "lifecycle"]);

/**
 * Identifies what a node reports, whichever node it is and whoever has told the node. Equal reports have equal keys.
 * @param {TimelineEvent} event
 */
export function reportKey(event) {
  const { type, lane, role, epoch, index, slots, quorum, accused } = event;
  if (type === "convicted") return `convicted ${accused}`;
  // Each candidate counts its own votes.
  if (quorum) return slots ? `${quorumKey(quorum)} ${slots}` : `election ${lane} ${epoch} ${quorum.elects}`;
  const { peers, to, file, offset, detail, earlier_us } = event;
  return JSON.stringify([type, role, epoch, index, peers, to, file, offset, detail, earlier_us]);
}

/**
 * Identifies the phase and the size of a quorum, but neither its voters nor its slot.
 * @param {EventQuorum} quorum
 */
export function quorumKey({ phase, voters, of }) {
  return `${phase} ${voters.length}/${of}`;
}

/**
 * Whether a fault begins or ends, which includes that a node starts or stops.
 * @param {TimelineEvent} event
 */
export function isFault(event) {
  return FAULT_KINDS.has(event.kind);
}

/**
 * @param {SlotRange | undefined} slots
 * @param {number} index
 */
export function covers(slots, index) {
  return slots != null && slots[0] <= index && index <= slots[1];
}

/** @typedef {{ lane: Lane | null, role?: LaneRole, at_us: number }} RoleChange */

export class Timeline {
  /** @type {TimelineEvent[]} */
  events = [];
  /** @type {TimelineEvent[]} */
  notable = [];
  /** Grows whenever a notable event is added, or a scene corrects a role. */
  version = 0;
  /**
   * The lanes that are known to have lied.
   * @type {Set<Lane | null>}
   */
  liars = new Set();
  /**
   * What digests stand for, as far as logs and events have shown it.
   * @type {Map<string, BatchContent>}
   */
  contents = new Map();

  /**
   * The arrows that are on their way, or that a node may still say something about, by their keys.
   * @type {Map<string, Arrow>}
   */
  #arrows = new Map();
  /**
   * For each link, the last index that was acknowledged on it.
   * @type {Map<string, number>}
   */
  #acknowledged = new Map();
  /**
   * When each message was last delivered.
   * @type {Map<string, number>}
   */
  #lastDelivered = new Map();
  /**
   * When each message was last lost, and each decision last made.
   * @type {Map<string, number>}
   */
  #lastSeen = new Map();
  /**
   * The ids of the unanswered reads that nodes and clients make for themselves.
   * @type {Set<string | undefined>}
   */
  #ownReads = new Set();
  /**
   * The indices of the slots that hold nothing but housekeeping.
   * @type {Set<number>}
   */
  #choreSlots = new Set();
  #showsHousekeeping = false;
  /** @type {Map<Lane | null, RoleChange[]>} */
  #roles = new Map();
  /**
   * For each lane, since when scenes have contradicted its last role.
   * @type {Map<Lane, number>}
   */
  #doubtedSince = new Map();
  /**
   * The periods in which the user has acted.
   * @type {{ from_us: number, to_us: number }[]}
   */
  #actions = [];
  /** @type {TimelineEvent | null} */
  #pendingRead = null;
  #highestProposed = 0;
  /** @type {{ version: number, story: TimelineEvent[], episodes: Episode[] } | null} */
  #cache = null;

  /**
   * @param {ProtocolInfo} protocol
   * @param {number} [limit] How many events are kept, and how many notable events.
   */
  constructor(protocol, limit = 2000) {
    this.limit = limit;
    this.kinds = new Map(protocol.messages.map((kind) => [kind.name, kind]));
  }

  /** The time of the last event, in microseconds. */
  get end() {
    return this.events.at(-1)?.at_us ?? 0;
  }

  /**
   * Learns from a scene what events do not tell.
   * @param {Scene} scene
   */
  addScene({ nodes, convicted }) {
    if (this.contents.size > this.limit) this.contents.clear();
    this.#learnChores(nodes.flatMap(({ log }) => log?.slots ?? []));
    for (const { id, state, status, attack, log } of nodes) {
      if (attack || id in convicted) this.liars.add(String(id));
      this.#learnContents(log?.slots ?? []);
      this.#learnContents(log?.alternatives ?? []);
      const isDown = state === "stopped" || state === "failed";
      this.#confirmRole(String(id), isDown ? "down" : status?.role);
    }
    for (const lane of this.#roles.keys()) {
      const exists = nodes.some(({ id }) => String(id) === lane);
      if (lane && !exists) this.#confirmRole(lane, "down");
    }
  }

  /** @param {SlotView[]} slots */
  #learnContents(slots) {
    for (const { digest, text, short, purpose, commands } of slots) {
      if (!digest || !text) continue;
      if (!this.contents.has(digest)) this.version += 1;
      this.contents.set(digest, { text, short, purpose, isEmpty: commands === 0 });
    }
  }

  /** @param {SlotView[]} slots The slots of all nodes. */
  #learnChores(slots) {
    if (this.#choreSlots.size > this.limit) this.#choreSlots.clear();
    // Only the first command of a slot is known.
    const known = slots.filter(({ text }) => text);
    for (const [index, copies] of grouped(known, (slot) => slot.index)) {
      const isChore = copies.every(({ purpose, commands }) => purpose === "housekeeping" && commands === 1);
      if (isChore === this.#choreSlots.has(index)) continue;
      if (isChore) this.#choreSlots.add(index);
      else this.#choreSlots.delete(index);
      this.version += 1;
    }
  }

  /** @param {boolean} isShown Whether housekeeping is part of the story. */
  showHousekeeping(isShown) {
    if (isShown !== this.#showsHousekeeping) this.version += 1;
    this.#showsHousekeeping = isShown;
  }

  /**
   * Compares a lane's role with a scene, which may be a moment behind the events. If they differ for longer, the event
   * of the change was left out.
   * @param {Lane} lane
   * @param {LaneRole | undefined} role
   */
  #confirmRole(lane, role) {
    const last = this.#roles.get(lane)?.at(-1);
    const since = this.#doubtedSince.get(lane) ?? this.end;
    this.#doubtedSince.delete(lane);
    if (!role || this.events.length === 0) return;
    if (last && bandOf(last.role) === bandOf(role)) return;
    if (last && this.end - since < MAX_SCENE_LAG_US) {
      this.#doubtedSince.set(lane, since);
      return;
    }
    if (last?.role === "unknown") last.role = role;
    else this.#addRole({ lane, role, at_us: last ? since : -Infinity });
    this.version += 1;
  }

  /** @param {RoleChange} change */
  #addRole(change) {
    const earlier = this.#roles.get(change.lane) ?? [];
    this.#roles.set(change.lane, [...earlier, change].slice(-MAX_ROLE_CHANGES));
  }

  /**
   * The role of a lane just before a time, if that is known.
   * @param {Lane} lane
   * @param {number} at_us
   */
  roleBefore(lane, at_us) {
    return this.#roles.get(lane)?.findLast((change) => change.at_us < at_us)?.role;
  }

  /**
   * Whether an adversary was lying at a time. Without any report of its attack, the answer is yes.
   * @param {Lane} lane
   * @param {number} at_us
   */
  wasLying(lane, at_us) {
    const own = this.notable.filter((event) => event.lane === lane);
    const changes = own.filter(({ type }) => type === "starts-lying" || type === "stops-lying");
    if (changes.length === 0) return true;
    const last = changes.findLast((change) => change.at_us <= at_us);
    return last?.type === "starts-lying";
  }

  /**
   * Notes that the events up to a time are missing.
   * @param {number} to_us
   * @param {string} text
   */
  addGap(to_us, text) {
    for (const lane of this.#roles.keys()) this.#addRole({ lane, role: "unknown", at_us: this.end });
    this.add([{ at_us: to_us, place: "world", kind: "lifecycle", type: "gap", text }]);
  }

  /**
   * Adds events that are in order among themselves. They may overlap with earlier events of other nodes.
   * @param {ReportedEvent[]} events
   */
  add(events) {
    for (const event of events) this.#addEvent(event);
    this.#forgetOldest();
  }

  /** @param {ReportedEvent} reported */
  #addEvent(reported) {
    const event = newEvent(reported);
    const { lies, digest, content } = reported;
    if (lies) this.liars.add(event.lane);
    if (event.role) this.#addRole(event);
    if (digest && content && !this.contents.has(digest)) {
      // A message describes its batch only if the batch has no commands.
      this.contents.set(digest, { text: content, purpose: "application", isEmpty: true });
    }
    // After a fault, what arrives is news again. What is still lost, or still decided, is not.
    if (isFault(event)) this.#lastDelivered.clear();
    if (reported.cause) this.#connectCause(event, reported.cause);
    event.arrow = this.#arrowOf(event);

    insertInOrder(this.events, event);
    if (this.#isNotable(event)) {
      insertInOrder(this.notable, event);
      this.version += 1;
    }
  }

  #forgetOldest() {
    const forgotten = this.events.splice(0, this.events.length - this.limit);
    for (const { arrow } of forgotten) {
      if (arrow?.key) this.#arrows.delete(arrow.key);
    }
    this.notable.splice(0, this.notable.length - this.limit);
    for (const memory of [this.#lastDelivered, this.#lastSeen, this.#ownReads]) {
      if (memory.size > this.limit) memory.clear();
    }
  }

  /**
   * @param {TimelineEvent} decision
   * @param {DecisionCause} cause
   */
  #connectCause(decision, { from, id }) {
    decision.cause = this.#arrows.get(`${from}>${decision.place}:${id}`) ?? null;
    if (decision.cause && decision.type === "ignored") decision.cause.ignored = decision.text;
  }

  /**
   * The arrow of which an event is an end, if any. A client's request to a node, and the answer, are arrows, too.
   * @param {TimelineEvent} event
   */
  #arrowOf(event) {
    const { kind, node, place, peer, id } = event;
    if (kind === "request" && node != null) return this.#requestArrow(event);
    if (kind === "client" && node != null) return this.#answerArrow(event);
    if (kind === "send" && peer) return this.#messageArrow(event, place, peer);
    // The messages of simulated clients have no id, and are not drawn.
    if (kind === "receive" && peer && id) return this.#messageArrow(event, peer, place);
    return null;
  }

  /**
   * @param {TimelineEvent} event
   * @param {string} sender A place, such as `n1`.
   * @param {string} receiver
   */
  #messageArrow(event, sender, receiver) {
    const id = event.id ?? `@${event.at_us}`;
    const key = `${sender}>${receiver}:${id}`;
    const arrow = this.#arrows.get(key) ?? this.#addMessage(event, key, laneOf(sender), laneOf(receiver));
    // A message that the network repeats arrives twice: the first time counts.
    if (event.kind === "send") arrow.sent = event;
    else arrow.received ??= event;
    arrow.lost ??= event.lost;
    arrow.refused ??= event.refused;
    return arrow;
  }

  /**
   * @param {TimelineEvent} event
   * @param {string} key
   * @param {Lane} from
   * @param {Lane} to
   */
  #addMessage(event, key, from, to) {
    const kind = this.#kindOf(event);
    const title = kind?.title ?? event.message ?? "";
    const phase = kind?.phase ?? "state";
    const arrow = newArrow(event, { key, from, to, title, phase });
    if (this.#isHeartbeat(event, arrow)) arrow.phase = "heartbeat";
    arrow.isNotable = this.#isNotableMessage(event, arrow);
    // Old proposals help a node to catch up, and are no new cause.
    if (phase === "order" && event.slots && event.slots[1] > this.#highestProposed) {
      arrow.isNew = true;
      this.#highestProposed = event.slots[1];
    }
    this.#arrows.set(key, arrow);
    return arrow;
  }

  /** @param {TimelineEvent} event */
  #requestArrow(event) {
    const { request, operation } = event;
    const isOwnRead = request?.is_read && operation?.purpose !== "application";
    if (isOwnRead) this.#ownReads.add(request.id);
    const arrow = newCallArrow(event, CLIENT, laneOf(event.place), operation?.verb ?? "request");
    arrow.isNotable = !isOwnRead;
    if (arrow.isNotable && request?.is_read) this.#pendingRead = event;
    return arrow;
  }

  /** @param {TimelineEvent} event */
  #answerArrow(event) {
    const wasOwnRead = this.#ownReads.delete(event.request?.id);
    // A node that has died only breaks the connection.
    const isDown = this.#roles.get(event.lane)?.at(-1)?.role === "down";
    const arrow = newCallArrow(event, laneOf(event.place), CLIENT, event.type === "rejected" ? "failure" : "answer");
    arrow.isNotable = !wasOwnRead && !isDown;
    if (arrow.isNotable && event.request?.is_read) this.#pendingRead = null;
    return arrow;
  }

  /** @param {TimelineEvent} event */
  #kindOf({ message }) {
    return message ? this.kinds.get(message) : undefined;
  }

  /**
   * Whether a read waits for a message that would otherwise be a heartbeat.
   * @param {TimelineEvent} event
   */
  #isAwaited(event) {
    if (!this.#pendingRead || !this.#kindOf(event)?.serves_reads) return false;
    return event.at_us - this.#pendingRead.at_us < READ_WINDOW_US;
  }

  /**
   * Tells whether a message is a heartbeat, and remembers what the message acknowledges.
   * @param {TimelineEvent} event
   * @param {Arrow} arrow
   */
  #isHeartbeat(event, { from, to }) {
    const kind = this.#kindOf(event);
    if (!kind || this.#isAwaited(event)) return false;
    if (!event.slots) return kind.heartbeat === "if-no-slots";
    // The next acknowledgement is news, even if it is the first one that is seen on its link.
    const linkBack = `${to}>${from}`;
    if (kind.phase === "order" && !this.#acknowledged.has(linkBack)) this.#acknowledged.set(linkBack, -1);
    if (kind.heartbeat !== "if-old-slots") return false;

    const link = `${from}>${to}`;
    const before = this.#acknowledged.get(link);
    this.#acknowledged.set(link, Math.max(before ?? 0, event.slots[1]));
    return before == null || event.slots[1] <= before;
  }

  /**
   * @param {TimelineEvent} event
   * @param {Arrow} arrow
   */
  #isNotableMessage(event, { from, to, title, phase }) {
    const { epoch, slots, digest, declines, lost } = event;
    const kind = this.#kindOf(event);
    // Any node can pass on a signed proposal.
    const sender = kind?.phase === "order" && digest ? "" : from;
    const fingerprint = `${sender}>${to} ${title} ${epoch} ${slots} ${digest} ${declines} ${lost}`;
    if (kind?.phase === "client") {
      if (kind.serves_reads && !this.#pendingRead) return false;
      // Two requests of a client look alike, so only a lost request counts as a retry.
      return !lost || !this.#isRetry(fingerprint, event);
    }
    if (phase === "heartbeat" || from === CLIENT || to === CLIENT) return false;
    return this.#isAwaited(event) || !this.#isRetry(fingerprint, event);
  }

  /** @param {TimelineEvent} event */
  #isNotable(event) {
    if (event.arrow) return event.arrow.isNotable;
    if (event.kind !== "protocol") return isFault(event) || event.kind === "client";
    // The arrows show what a node ignores, and whom it follows.
    if (event.type === "ignored" || event.type === "follows") return false;
    if (event.quorum) return true;
    return !this.#isRetry(`${event.place} ${reportKey(event)}`, event);
  }

  /**
   * Tells whether an event with this fingerprint has occurred lately, and remembers the new event.
   * @param {string} fingerprint
   * @param {TimelineEvent} event
   */
  #isRetry(fingerprint, { at_us, kind, lost }) {
    const memory = kind === "protocol" || lost ? this.#lastSeen : this.#lastDelivered;
    const before = memory.get(fingerprint) ?? -Infinity;
    memory.set(fingerprint, at_us);
    return at_us - before < RETRY_WINDOW_US;
  }

  /** Makes one episode of all that happens from now until the returned function is called: the user causes it. */
  beginEpisode() {
    const action = { from_us: this.end, to_us: Infinity };
    this.#actions = [...this.#actions.slice(-MAX_PAST_ACTIONS), action];
    return () => {
      // The nodes report a moment later.
      action.to_us = this.end + 2 * ONE_FAULT_US;
    };
  }

  /** The events of the story, oldest first. */
  story() {
    return this.#told().story;
  }

  /** The episodes, oldest first. */
  episodes() {
    return this.#told().episodes;
  }

  #told() {
    if (this.#cache?.version === this.version) return this.#cache;
    const story = this.#showsHousekeeping ? this.notable : withoutHousekeeping(this.notable, this.#choreSlots);
    /** @type {Episode[]} */
    const episodes = [];
    for (const event of story) {
      if (episodes.length === 0 || this.#isNewCause(event, lastOf(episodes))) episodes.push(newEpisode());
      extendEpisode(lastOf(episodes), event);
    }
    this.#cache = { version: this.version, story, episodes };
    return this.#cache;
  }

  /**
   * Whether an event is a new cause, and not a consequence of the episode so far.
   * @param {TimelineEvent} event
   * @param {Episode} episode
   */
  #isNewCause(event, episode) {
    if (overflows(episode, event)) return true;
    const isCampaign = event.role === "candidate" || event.role === "pre-candidate";
    if (!isFromClient(event) && !isCampaign && !isFault(event)) return false;

    const action = this.#actions.findLast(({ from_us }) => from_us <= event.at_us);
    if (action && event.at_us <= action.to_us) {
      const isEpisodeOfAction = episode.events[0].at_us >= action.from_us;
      if (isEpisodeOfAction) return false;
      if (!isCampaign) return true;
    }
    if (isFault(event)) return event.at_us - episode.lastFault_us > ONE_FAULT_US;

    const silence = event.at_us - lastOf(episode.events).at_us;
    if (!episode.isSettled) return silence > UNSETTLED_SILENCE_US;
    return silence > (isFromClient(event) ? REQUEST_SILENCE_US : CAMPAIGN_SILENCE_US);
  }
}

/**
 * Selects the events that are about one slot, or that change who leads.
 * @param {TimelineEvent[]} events
 * @param {number} index
 */
export function aboutSlot(events, index) {
  const first = events.findIndex(({ slots }) => covers(slots, index));
  return events.slice(Math.max(0, first)).filter((event) => {
    const { slots } = event;
    if (!slots) return isMajor(event) || event.quorum != null;
    return slots[0] === 0 ? slots[1] === index : covers(slots, index);
  });
}

/**
 * Leaves out checkpoints, the requests that are housekeeping, and the messages and quorums for the slots of these
 * requests.
 * @param {TimelineEvent[]} events
 * @param {Set<number>} choreSlots
 */
function withoutHousekeeping(events, choreSlots) {
  const chores = events.filter(({ operation }) => operation?.purpose === "housekeeping");
  const choreRequests = new Set(chores.map(({ request }) => request?.id));
  const slotOfMessage = slotsOfClientMessages(events);
  return events.filter((event) => {
    const { request, slots, arrow, quorum } = event;
    if (request) return !choreRequests.has(request.id);
    const phase = arrow?.phase ?? quorum?.phase;
    if (phase === "client") return !choreSlots.has(slotOfMessage.get(required(arrow)) ?? 0);
    // Such a message is about a checkpoint, or fetches a batch.
    if (phase === "state") return !(slots && arrow?.digest);
    if (!slots || phase === "election") return true;
    // An acknowledgement names all slots up to its last one.
    const first = slots[0] === 0 ? slots[1] : slots[0];
    return !choreSlots.has(first) || !choreSlots.has(slots[1]) || slots[1] - first > 1;
  });
}

/**
 * Finds the slot that each message of a client's protocol is about, which the message does not name. A request is about
 * the next slot that is committed anywhere, and a reply is about the last slot that its sender has committed.
 * Only a reply names an epoch.
 * @param {TimelineEvent[]} events
 * @returns {Map<Arrow, number | undefined>}
 */
function slotsOfClientMessages(events) {
  const commits = events.filter(({ quorum, slots }) => quorum?.phase === "commit" && slots);
  const firstCommits = groupsOf(commits, ({ slots }) => slots?.[1]).map(([first]) => first);
  const slotOf = new Map();
  for (const { arrow, at_us } of events) {
    if (arrow?.phase !== "client" || slotOf.has(arrow)) continue;
    const commit =
      arrow.to === CLIENT || arrow.epoch != null
        ? commits.findLast((commit) => commit.lane === arrow.from && commit.at_us <= at_us)
        : firstCommits.find((commit) => commit.at_us > at_us);
    slotOf.set(arrow, commit?.slots?.[1]);
  }
  return slotOf;
}

/** @returns {Episode} */
function newEpisode() {
  return {
    events: [],
    proposals: 0,
    requests: 0,
    isMajor: false,
    hasConviction: false,
    hasChange: false,
    isSettled: false,
    lastFault_us: -Infinity,
  };
}

/**
 * @param {Episode} episode
 * @param {TimelineEvent} event
 */
function extendEpisode(episode, event) {
  episode.events.push(event);
  if (proposes(event)) episode.proposals += 1;
  if (event.kind === "request") episode.requests += 1;
  if (isFault(event)) episode.lastFault_us = event.at_us;
  if (isMajor(event)) episode.isMajor = true;
  if (event.accused != null) episode.hasConviction = true;
  if (isFault(event) || event.role != null || isWrite(event)) episode.hasChange = true;

  const isOutcome = event.arrow?.to === CLIENT || (event.quorum && event.slots);
  if (isFault(event) || isFromClient(event)) episode.isSettled = false;
  else if (isOutcome) episode.isSettled = true;
}

/**
 * Whether an episode has no room for an event.
 * @param {Episode} episode
 * @param {TimelineEvent} event
 */
function overflows(episode, event) {
  if (episode.events.length >= MAX_EPISODE_EVENTS) return true;
  const limit = MAX_EPISODE_PROPOSALS * (episode.isMajor ? 2 : 1);
  const isFull = Math.max(episode.proposals, episode.requests) >= limit;
  return isFull && (isFromClient(event) || proposes(event));
}

/** @param {TimelineEvent} event */
function isMajor(event) {
  return isFault(event) || event.role != null || event.accused != null;
}

/** @param {TimelineEvent} event */
function isWrite({ operation }) {
  return operation != null && operation.purpose !== "housekeeping" && !["get", "range"].includes(operation.verb ?? "");
}

/** @param {TimelineEvent} event */
function isFromClient({ arrow }) {
  return arrow?.from === CLIENT;
}

/**
 * The role that a node has from an event on, if the event changes the role.
 * @param {ReportedEvent} event
 * @returns {LaneRole | undefined}
 */
function roleAfter({ type, role }) {
  switch (type) {
    case "crashed":
    case "down":
      return "down";
    case "already-leads":
      return "leader";
    // Unlike a simulated node, a real node does not say in which role it starts.
    case "started":
      return role ?? "unknown";
    default:
      return role ?? undefined;
  }
}

/** @param {TimelineEvent} event */
function proposes(event) {
  return event.arrow?.isNew && event === (event.arrow.sent ?? event.arrow.received);
}

/**
 * The band that a role has in the diagram, if any.
 * @param {LaneRole | undefined} role
 */
function bandOf(role) {
  return role === "leader" || role === "down" ? role : null;
}

/**
 * @param {string} place A node, such as `n3`, or a client.
 * @returns {Lane}
 */
function laneOf(place) {
  return place.startsWith("n") ? place.slice(1) : CLIENT;
}

/**
 * @param {TimelineEvent} event
 * @param {Pick<Arrow, "key" | "from" | "to" | "title" | "phase">} fields
 * @returns {Arrow}
 */
function newArrow({ epoch, slots, digest, declines }, { key, from, to, title, phase }) {
  return {
    key,
    from,
    to,
    title,
    phase,
    epoch,
    slots,
    digest,
    declines,
    sent: null,
    received: null,
    lost: undefined,
    refused: undefined,
    ignored: null,
    isDelayed: false,
    isNew: false,
    isNotable: false,
  };
}

/**
 * An arrow between a client and a node. The node's report stands for both ends.
 * @param {TimelineEvent} event
 * @param {Lane} from
 * @param {Lane} to
 * @param {string} title
 */
function newCallArrow(event, from, to, title) {
  const arrow = newArrow(event, { key: null, from, to, title, phase: "client" });
  arrow.sent = event;
  arrow.received = event;
  return arrow;
}

/**
 * Inserts an event that belongs at the end, or close to it.
 * @param {TimelineEvent[]} events
 * @param {TimelineEvent} event
 */
function insertInOrder(events, event) {
  let position = events.length;
  while (position > 0 && events[position - 1].at_us > event.at_us) {
    events[position] = events[position - 1];
    position -= 1;
  }
  events[position] = event;
}

/**
 * Copies each field, even if it is absent: browsers are much faster with objects that all have the same fields.
 * @param {ReportedEvent} reported
 * @returns {TimelineEvent}
 */
function newEvent(reported) {
  return {
    at_us: reported.at_us,
    earlier_us: reported.earlier_us,
    place: reported.place,
    node: reported.node,
    kind: reported.kind,
    type: reported.type,
    message: reported.message,
    id: reported.id,
    peer: reported.peer,
    lost: reported.lost,
    slots: reported.slots ?? undefined,
    index: reported.index,
    request: reported.request,
    operation: reported.operation,
    peers: reported.peers,
    to: reported.to,
    file: reported.file,
    offset: reported.offset,
    charge: reported.charge,
    disputed: reported.disputed,
    summary: reported.summary,
    detail: reported.reason ?? reported.note ?? reported.fault ?? reported.attack,
    role: roleAfter(reported),
    text: reported.text,
    epoch: reported.epoch,
    digest: reported.digest,
    declines: reported.declines,
    refused: reported.refused,
    quorum: reported.quorum,
    accused: reported.accused,
    lane: reported.place === "world" ? null : laneOf(reported.place),
    arrow: null,
    cause: null,
  };
}
