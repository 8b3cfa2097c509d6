// The events of a run in order of time, and the messages between its places. An event is what `telemetry::Event` in the
// sources describes; `arrow` and `rank` are added here.

// Ranks are spread evenly below this number. If there is too much to draw, the lowest are drawn: the same ones in every
// frame.
export const RANKS = 1 << 16;
// RANKS divided by the golden ratio, so that no rhythm of the protocol favours a link.
const RANK_STEP = 40503;
// The kind of a message that its protocol does not describe.
const UNKNOWN_KIND = { phase: "state" };

export class Timeline {
  constructor(limit = 20000) {
    this.limit = limit;
    this.rank = 0;
    this.kinds = new Map();
    this.clear();
  }

  // Sets the protocol's kinds of messages, before its events are added. Each is what `MessageKind` in the sources
  // describes.
  setKinds(kinds) {
    this.kinds = new Map(kinds.map((kind) => [kind.name, kind]));
  }

  kindOf(event) {
    return this.kinds.get(event.message) ?? UNKNOWN_KIND;
  }

  clear() {
    this.events = [];
    this.arrows = new Map();
    this.roles = new Map();
    // Since when the status of a place has contradicted its events.
    this.doubted = new Map();
    this.places = [];
    this.adversaries = new Set();
    this.acknowledged = new Map();
  }

  // Whether the times are those of a clock, and not since the start of a simulated run.
  get isReal() {
    return this.start > 1e14;
  }

  // Adds events that are in order among themselves. Those of different nodes may overlap with earlier ones.
  add(events) {
    for (const reported of events) {
      this.rank = (this.rank + RANK_STEP) % RANKS;
      const event = uniform(reported, this.rank);
      this.connect(event);
      this.insert(event);
      if (!this.places.includes(event.place)) this.addPlace(event.place);
      if (event.lies) this.adversaries.add(event.place);
      if (event.role) this.addRole(event.place, event.at_us, event.role);
    }
    if (this.events.length > this.limit) {
      for (const old of this.events.splice(0, this.events.length - this.limit)) {
        if (old.arrow) this.arrows.delete(old.arrow.key);
      }
    }
  }

  // An event belongs at the end, or close to it.
  insert(event) {
    const { events } = this;
    let n = events.length;
    for (; n > 0 && events[n - 1].at_us > event.at_us; n -= 1) events[n] = events[n - 1];
    events[n] = event;
  }

  // Nodes come first, by their numbers.
  addPlace(place) {
    const rank = (name) => name.startsWith("n") ? [0, parseInt(name.slice(1), 10), name] : [1, 0, name];
    this.places.push(place);
    this.places.sort((a, b) => {
      const [x, y] = [rank(a), rank(b)];
      return x[0] - y[0] || x[1] - y[1] || (x[2] < y[2] ? -1 : 1);
    });
  }

  // Finds the other end of a message.
  connect(event) {
    if (event.kind !== "send" && event.kind !== "receive") return;
    const sends = event.kind === "send";
    const from = sends ? event.place : event.peer;
    const to = sends ? event.peer : event.place;
    const key = event.id == null ? `${from}>${to}@${event.at_us}` : `${from}>${to}:${event.id}`;
    const arrow = this.arrows.get(key) ?? { key, from, to, sent: null, received: null, group: null, lost: null };
    if (sends) arrow.sent = event;
    // A message that the network repeats arrives twice: the first time counts.
    else arrow.received ??= event;
    arrow.lost ??= event.lost ?? null;
    arrow.group ??= this.groupOf(event, arrow);
    this.arrows.set(key, arrow);
    event.arrow = arrow;
  }

  // The group of a message: its phase, unless it is only a heartbeat. The answer to a heartbeat says nothing new.
  groupOf(event, { from, to }) {
    const { phase, heartbeat } = this.kindOf(event);
    if (heartbeat === "if-no-slots" && !event.slots) return "heartbeat";
    if (heartbeat !== "if-old-slots" || !event.slots) return phase;
    const link = `${from}>${to}`;
    const before = this.acknowledged.get(link) ?? -1;
    this.acknowledged.set(link, Math.max(before, event.slots[1]));
    return event.slots[1] > before ? phase : "heartbeat";
  }

  get start() {
    return this.events[0]?.at_us ?? 0;
  }

  get end() {
    return this.events.at(-1)?.at_us ?? 0;
  }

  // The position of the first event at this time or later.
  position(at) {
    let [low, high] = [0, this.events.length];
    while (low < high) {
      const middle = (low + high) >> 1;
      if (this.events[middle].at_us < at) low = middle + 1;
      else high = middle;
    }
    return low;
  }

  // If no event says who leads, this place has led since before the first event.
  suppose(leader) {
    const isKnown = [...this.roles.values()].flat().some(({ role }) => role === "leader");
    if (!isKnown) this.roles.set(leader, [{ at: 0, role: "leader" }, ...(this.roles.get(leader) ?? [])]);
  }

  addRole(place, at, role) {
    this.roles.set(place, [...(this.roles.get(place) ?? []), { at, role }].slice(-200));
  }

  // Compares the role in a status with the events. They may be a moment apart, but if they differ twice in a row about
  // who leads, the event of the change was left out.
  confirmRole(place, role, at) {
    const since = this.doubted.get(place);
    this.doubted.delete(place);
    if ((role === "leader") === (this.roleAt(place, Infinity) === "leader")) return;
    if (since == null) this.doubted.set(place, at);
    else this.addRole(place, since, role);
  }

  // The role of a place at a time, as far as events show it.
  roleAt(place, at) {
    const roles = this.roles.get(place) ?? [];
    return roles.findLast((change) => change.at <= at)?.role ?? null;
  }

  // Everything that happened because of a command, from its caller through every message to the answer. Returns the
  // events and the index of the command, if it is known.
  follow(command) {
    // A node that was restarted counts its reads from the start, so an earlier one can have the same name.
    const accepted = this.events.findLastIndex((event) => event.kind === "request" && event.commands?.includes(command));
    const named = this.events.slice(Math.max(0, accepted)).filter((event) => event.commands?.includes(command));
    const found = new Set(named);
    const slot = named.map((event) => event.slots).find((slots) => slots && slots[0] > 0)?.[0];
    const first = named[0];
    if (!first) return { events: found, slot };
    const isRead = command.startsWith("read ");
    const last = isRead ? named.at(-1) : this.events.at(-1);
    const seen = new Set();
    const once = (key, event) => {
      if (seen.has(key)) return;
      seen.add(key);
      found.add(event);
      for (const end of [event.arrow?.sent, event.arrow?.received]) if (end) found.add(end);
    };
    for (const event of this.events.slice(this.events.indexOf(first))) {
      // On its way to the leader, the command has no index yet. A read has none at all: its node asks the leader for
      // one, or if it leads, asks the others whether it still does.
      const carries = event.place === first.place && this.kindOf(event)[isRead ? "serves_reads" : "forwards_commands"];
      if (carries && event.at_us <= last.at_us && (isRead || event.kind === "send")) once(`${event.kind} ${event.message}>${event.peer}`, event);
      if (slot == null || !event.slots) continue;
      const covers = event.slots[0] <= slot && slot <= event.slots[1];
      if (!covers || event.kind === "request") continue;
      // A slot is committed, and later executed with everything up to it.
      const what = event.kind === "store" ? event.slots[0] === 0 : `${event.peer} ${event.message}`;
      once(`${event.kind} ${event.place} ${what}`, event);
    }
    // A node learns from a message that a slot is committed.
    for (const event of [...found].filter((event) => event.kind === "store" && event.slots && !event.commands?.length)) {
      const cause = this.events.findLast(
        (other) => other.kind === "receive" && other.place === event.place && other.at_us <= event.at_us,
      );
      if (cause && event.at_us - cause.at_us < 5000) once(`cause ${event.place} ${event.text.split(" ")[0]}`, cause);
    }
    if (isRead) return { events: found, slot };
    // What they had to wait for: the first write to disk after the command arrived.
    for (const place of new Set([...found].map((event) => event.place))) {
      const begin = [...found].filter((event) => event.place === place).map((event) => event.at_us);
      const disk = this.events.find(
        (event) => event.kind === "disk" && event.place === place && event.at_us >= Math.min(...begin),
      );
      if (disk) found.add(disk);
    }
    return { events: found, slot };
  }
}

// Reported events have only the fields that they need. Browsers read objects that all have the same fields much faster,
// and without allocating.
function uniform({ at_us, place, lies, kind, message, id, peer, lost, slots, commands, role, text }, rank) {
  return { at_us, place, lies, kind, message, id, peer, lost, slots, commands, role, text, rank, arrow: null };
}

// The groups of messages, one for each `MessagePhase`, with their names. Each has a colour.
export const GROUP_NAMES = {
  election: "elections",
  order: "entries",
  accept: "acknowledgements",
  commit: "commits",
  client: "clients' requests",
  heartbeat: "heartbeats",
  state: "snapshots and others",
};
