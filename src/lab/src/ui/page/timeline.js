// The events of a run in order of time, the messages between them, and its episodes. An event is what
// `telemetry::Event` in the sources describes.
//
// Most events of a cluster are heartbeats and retries. The others are *notable*, and are kept for longer. An *episode*
// is a cause, such as a put or a fault, with the notable events that follow from it.

// The lane that all clients share.
export const CLIENT = "client";
// A message or decision is a retry if the same one occurred within this time, in microseconds like all times here.
const RETRY_US = 6e6;
// After this much silence, whatever happens has another cause. It is longer than the protocols' timers.
const SILENCE_US = 5.5e6;
// The parts of one fault, such as the two sides of a partition, are reported within this time.
export const ONE_FAULT_US = 3e5;
// How far a scene may be behind the events.
const DOUBT_US = 9e5;
// Under load there is no silence, so an episode ends after this many proposals or requests, or else events.
const [EPISODE_PROPOSALS, EPISODE_EVENTS] = [4, 1200];
// The reads that nodes and clients make for themselves when they start.
const HOUSEKEEPING = /^accepts read \S+ (a request about users|probe)/;
const FAULTS = new Set(["fault", "heal", "life"]);

export function isFault(event) {
  return FAULTS.has(event.kind);
}

// The lane of a place: a node's number, such as "3", or `CLIENT`; null for the world.
export function laneOf(place) {
  return place.startsWith("n") ? place.slice(1) : place === "world" ? null : CLIENT;
}

export class Timeline {
  // `limit` applies to all events, and again to the notable ones.
  constructor(protocol, limit = 2000) {
    Object.assign(this, { limit, events: [], notable: [], spans: [], reading: null, proposed: 0, version: 0 });
    this.kinds = new Map(protocol.messages.map((kind) => [kind.name, kind]));
    // The arrows that are on their way, and those that a node may still say something about.
    this.arrows = new Map();
    // For each link, the last index that was acknowledged on it.
    this.acknowledged = new Map();
    // When each message was last delivered, and when each was lost or each decision made.
    [this.lastDelivered, this.lastSeen] = [new Map(), new Map()];
    this.housekeeping = new Set();
    // The lanes that are known to have lied.
    this.liars = new Set();
    // For each lane, its changes of role, and since when scenes have contradicted the last one.
    this.roles = new Map();
    this.doubted = new Map();
    // What digests stand for, as far as logs have shown it.
    this.contents = new Map();
  }

  // Learns from a scene what events do not tell.
  addScene({ nodes, convicted }) {
    if (this.contents.size > this.limit) this.contents.clear();
    for (const { id, state, status, attack, log } of nodes) {
      const lane = String(id);
      if (attack || id in convicted) this.liars.add(lane);
      for (const { digest, text } of log?.slots ?? []) if (digest && text) this.contents.set(digest, text);
      this.confirmRole(lane, state === "stopped" || state === "failed" ? "down" : status?.role);
    }
    for (const lane of this.roles.keys()) if (lane && !nodes.some(({ id }) => String(id) === lane)) this.confirmRole(lane, "down");
  }

  // A scene may be a moment behind the events. If it differs for longer, the event of the change was left out.
  confirmRole(lane, role) {
    const last = this.roles.get(lane)?.at(-1);
    const band = (name) => (name === "leader" || name === "down" ? name : null);
    const since = this.doubted.get(lane) ?? this.end;
    this.doubted.delete(lane);
    if (!role || this.events.length === 0 || last && band(last.role) === band(role)) return;
    if (last && this.end - since < DOUBT_US) return void this.doubted.set(lane, since);
    if (last?.role === "unknown") last.role = role;
    else this.addRole({ lane, role, at_us: last ? since : -Infinity });
    this.version += 1;
  }

  addRole(change) {
    this.roles.set(change.lane, [...(this.roles.get(change.lane) ?? []), change].slice(-200));
  }

  // Notes that the events up to a time are missing.
  addGap(to_us, text) {
    for (const lane of this.roles.keys()) this.addRole({ lane, role: "unknown", at_us: this.end });
    this.add([{ at_us: to_us, place: "world", kind: "life", text }]);
  }

  get end() {
    return this.events.at(-1)?.at_us ?? 0;
  }

  // Adds events that are in order among themselves. Those of different nodes may overlap with earlier ones.
  add(events) {
    for (const reported of events) {
      const event = uniform(reported);
      // A real node that starts does not say in which role.
      if (event.kind === "life" && event.text === "starts") event.role ??= "unknown";
      if (reported.lies) this.liars.add(event.lane);
      if (event.role) this.addRole(event);
      if (reported.content && !this.contents.has(event.digest)) this.contents.set(event.digest, reported.content);
      // After a fault, what arrives is news again. What is still lost, or still decided, is not.
      if (isFault(event)) this.lastDelivered.clear();
      event.arrow = this.connect(event);
      insert(this.events, event);
      if (event.arrow ? event.arrow.isNotable : this.isNotable(event)) {
        insert(this.notable, event);
        this.version += 1;
      }
    }
    for (const old of this.events.splice(0, this.events.length - this.limit)) this.arrows.delete(old.arrow?.key);
    this.notable.splice(0, this.notable.length - this.limit);
    for (const memory of [this.lastDelivered, this.lastSeen, this.housekeeping]) if (memory.size > this.limit) memory.clear();
  }

  // The arrow of which an event is an end, if any. A client's request to a node, and the answer, are arrows, too.
  connect(event) {
    const { kind, lane, place, peer } = event;
    if (event.node != null && (kind === "request" || kind === "client")) return this.call(event);
    if (kind === "protocol") event.cause = this.arrows.get(`${peer}>${place}:${event.id}`);
    if (event.cause && event.message) event.cause.ignored = event.text;
    if (kind !== "send" && kind !== "receive" || !peer) return null;
    const [from, to] = kind === "send" ? [lane, laneOf(peer)] : [laneOf(peer), lane];
    const key = `${kind === "send" ? `${place}>${peer}` : `${peer}>${place}`}:${event.id ?? `@${event.at_us}`}`;
    let arrow = this.arrows.get(key);
    if (!arrow) {
      const { title = event.message, phase = "state", serves_reads } = this.kinds.get(event.message) ?? {};
      arrow = newArrow(key, from, to, title, this.isHeartbeat(event, from, to) ? "heartbeat" : phase, event);
      // Any node can pass on a signed proposal.
      const what = `${phase === "order" && event.digest ? "" : from}>${to} ${title} ${event.epoch} ${event.slots} ${event.digest} ${event.declines} ${event.lost}`;
      // Two requests of a client look alike, and what else it asks is no part of them.
      arrow.isNotable = phase === "client" ? (!serves_reads || this.reading != null) && !(event.lost && this.isRetry(what, event))
        : arrow.phase !== "heartbeat" && from !== CLIENT && to !== CLIENT && (this.isAwaited(event) || !this.isRetry(what, event));
      // Old proposals help a node to catch up, and are no new cause.
      arrow.isNew = phase === "order" && event.slots?.[1] > this.proposed;
      if (arrow.isNew) this.proposed = event.slots[1];
      this.arrows.set(key, arrow);
    }
    // A message that the network repeats arrives twice: the first time counts.
    if (kind === "send") arrow.sent = event;
    else arrow.received ??= event;
    arrow.lost ??= event.lost;
    arrow.refused ??= event.refused;
    return arrow;
  }

  call(event) {
    const [asks, name] = [event.kind === "request", event.commands?.[0]];
    if (asks && HOUSEKEEPING.test(event.text)) this.housekeeping.add(name);
    // A node that has died only breaks the connection.
    const isNotable = asks ? !this.housekeeping.has(name) : !this.housekeeping.delete(name) && this.roles.get(event.lane)?.at(-1).role !== "down";
    if (isNotable && name?.startsWith("read ")) this.reading = asks ? event : null;
    const title = asks ? /: (\S+)/.exec(event.text)?.[1] ?? "request" : event.text.startsWith("rejects") ? "failure" : "answer";
    const [from, to] = asks ? [CLIENT, event.lane] : [event.lane, CLIENT];
    return { ...newArrow(null, from, to, title, "client", event), sent: event, received: event, isNotable };
  }

  // Whether a read waits for this message, which would otherwise be a heartbeat.
  isAwaited(event) {
    return this.reading != null && event.at_us - this.reading.at_us < 4e4 && this.kinds.get(event.message)?.serves_reads === true;
  }

  isHeartbeat(event, from, to) {
    const { heartbeat, phase } = this.kinds.get(event.message) ?? {};
    if (this.isAwaited(event)) return false;
    if (!event.slots) return heartbeat === "if-no-slots";
    // The next acknowledgement is news, even if it is the first one that is seen on its link.
    if (phase === "order" && !this.acknowledged.has(`${to}>${from}`)) this.acknowledged.set(`${to}>${from}`, -1);
    if (heartbeat !== "if-old-slots") return false;
    const before = this.acknowledged.get(`${from}>${to}`);
    this.acknowledged.set(`${from}>${to}`, Math.max(before ?? 0, event.slots[1]));
    return before == null || event.slots[1] <= before;
  }

  isNotable(event) {
    if (event.kind !== "protocol") return isFault(event) || event.kind === "client";
    // The arrows show whom a node follows.
    return !event.message && !/^(follows|the \w+ of) /.test(event.text) && (event.quorum != null || !this.isRetry(`${event.place} ${event.accused ?? event.text}`, event));
  }

  isRetry(what, { at_us, kind, lost }) {
    const memory = kind === "protocol" || lost ? this.lastSeen : this.lastDelivered;
    const before = memory.get(what);
    memory.set(what, at_us);
    return at_us - before < RETRY_US;
  }

  // The role of a lane just before a time, if that is known.
  roleBefore(lane, at_us) {
    return this.roles.get(lane)?.findLast((change) => change.at_us < at_us)?.role;
  }

  // Makes one episode of all that happens from now until the returned function is called: the user causes it.
  beginEpisode() {
    const span = { from: this.end, to: Infinity };
    this.spans = [...this.spans.slice(-100), span];
    // The nodes report a moment later.
    return () => { span.to = this.end + 2 * ONE_FAULT_US; };
  }

  // The episodes, oldest first: each has its `events`, and `isMajor` if it has a fault or an election.
  episodes() {
    if (this.cached?.version === this.version) return this.cached.all;
    const all = [];
    this.cached = { version: this.version, all };
    let now = null;
    for (const event of this.notable) {
      if (!now || this.begins(event, now)) all.push(now = { events: [], proposals: 0, requests: 0, isMajor: false, isSettled: false, faultAt: -Infinity });
      now.events.push(event);
      if (proposes(event)) now.proposals += 1;
      if (event.kind === "request") now.requests += 1;
      if (isFault(event)) now.faultAt = event.at_us;
      now.isMajor ||= isFault(event) || event.role != null || event.accused != null;
      if (isFault(event) || event.arrow?.from === CLIENT) now.isSettled = false;
      else if (event.arrow?.to === CLIENT || event.quorum && event.slots) now.isSettled = true;
    }
    return all;
  }

  // Whether an event is a new cause, and not a consequence of the episode so far.
  begins(event, { events, proposals, requests, isMajor, isSettled, faultAt }) {
    const asks = event.arrow?.from === CLIENT;
    const suspects = event.role?.endsWith("candidate");
    const isFull = Math.max(proposals, requests) >= EPISODE_PROPOSALS * (isMajor ? 2 : 1);
    if (events.length >= EPISODE_EVENTS || isFull && (asks || proposes(event))) return true;
    if (!asks && !suspects && !isFault(event)) return false;
    const span = this.spans.findLast(({ from }) => from <= event.at_us);
    if (span && event.at_us <= span.to && (events[0].at_us >= span.from || !suspects)) return events[0].at_us < span.from;
    const silence = event.at_us - events.at(-1).at_us;
    if (isFault(event)) return event.at_us - faultAt > ONE_FAULT_US;
    // A deposed leader notices that only after the others have moved on.
    return silence > (!isSettled ? SILENCE_US : asks ? 3e4 : 2e6);
  }
}

// Of some events, those about one slot, and those that change who leads.
export function aboutSlot(events, slot) {
  const covers = ({ slots }) => slots[0] <= slot && slot <= slots[1];
  const first = events.findIndex((event) => event.slots && covers(event));
  const concerns = (event) => (event.slots ? covers(event) && (event.slots[0] > 0 || event.slots[1] === slot)
    : isFault(event) || event.role || event.quorum || event.accused != null);
  return events.slice(Math.max(0, first)).filter(concerns);
}

function proposes(event) {
  return event.arrow?.isNew && event === (event.arrow.sent ?? event.arrow.received);
}

function newArrow(key, from, to, title, phase, { epoch, slots, digest, declines }) {
  return { key, from, to, title, phase, epoch, slots, digest, declines, sent: null, received: null, lost: null, refused: null, ignored: null, isDelayed: false, isNew: false, isNotable: false };
}

// An event belongs at the end, or close to it.
function insert(events, event) {
  let n = events.length;
  for (; n > 0 && events[n - 1].at_us > event.at_us; n -= 1) events[n] = events[n - 1];
  events[n] = event;
}

// Reported events have only the fields that they need. Browsers are much faster with objects that all have the same.
function uniform({ at_us, place, node, kind, message, id, peer, lost, slots, commands, role, text, epoch, digest, declines, refused, quorum, accused }) {
  return { at_us, place, node, kind, message, id, peer, lost, slots, commands, role, text, epoch, digest, declines, refused, quorum, accused, lane: laneOf(place), arrow: null, cause: null };
}
