// The JSON that the page exchanges with Rust. Each type names its Rust counterpart, which documents the fields. Fields
// that the page does not use are left out.

type NodeId = number;

/** `core::MessagePhase`. */
type Phase = "election" | "order" | "accept" | "commit" | "client" | "heartbeat" | "state";

/** `core::MessageKind`. */
interface MessageKind {
  name: string;
  title: string;
  phase: Phase;
  heartbeat: "never" | "if-no-slots" | "if-old-slots";
  serves_reads: boolean;
}

/** `telemetry::scene::ProtocolInfo`, with the protocol's own terms from `core::Vocabulary`. */
interface ProtocolInfo {
  name: string;
  leader: string;
  follower: string;
  candidate: string;
  epoch: string;
  index: string;
  chooses_successor: boolean;
  messages: MessageKind[];
  attacks: [name: string, summary: string][];
}

/** `telemetry::EventKind`. */
type EventKind =
  | "send"
  | "receive"
  | "request"
  | "timer"
  | "link"
  | "protocol"
  | "disk"
  | "store"
  | "snapshot"
  | "lifecycle"
  | "fault"
  | "heal"
  | "client";

type SlotRange = [first: number, last: number];

/** `core::Role`. */
type Role = "leader" | "follower" | "pre-candidate" | "candidate";

/** The variants of the enums in `telemetry::Fact` that the page tells apart. Only the page itself makes a `gap`. */
type EventType =
  | "became"
  | "follows"
  | "quorum"
  | "ignored"
  | "convicted"
  | "entries-replaced"
  | "already-leads"
  | "asked-to-hand-over"
  | "rejected"
  | "started"
  | "start-failed"
  | "restored"
  | "paused"
  | "resumed"
  | "stopping"
  | "crashed"
  | "down"
  | "cut-off"
  | "starts-lying"
  | "scheduled"
  | "reconnected"
  | "stops-lying"
  | "gap";

/** `telemetry::Event`. Its `kind` and its `type` determine which of the fields of a fact it has. */
interface ReportedEvent extends Partial<TracedMessage>, Partial<FactFields> {
  at_us: number;
  earlier_us?: number;
  place: string;
  node?: NodeId | null;
  lies?: boolean;
  cause?: DecisionCause;
  kind: EventKind;
  type?: EventType;
  text: string;
}

/** `telemetry::TracedMessage`. Decisions of the protocol can also have `message`, `epoch`, `slots` and `summary`. */
interface TracedMessage {
  message: string;
  id?: string;
  peer: string;
  epoch?: number;
  slots?: SlotRange | null;
  digest?: string;
  content?: string;
  declines?: boolean;
  disputed?: NodeId;
  lost?: string;
  refused?: string;
  summary: string;
}

/** The fields of the enums in `telemetry::Fact`. */
interface FactFields {
  role: Role | null;
  index: number;
  quorum: EventQuorum;
  accused: NodeId;
  charge: string;
  request: { is_read: boolean; id: string };
  operation: OperationSummary | null;
  peers: NodeId[];
  reason: string;
  note: string;
  fault: string;
  attack: string;
  to: NodeId | null;
  file: string;
  offset: number;
}

/** `telemetry::DecisionCause`. */
interface DecisionCause {
  from: string;
  id: string;
}

/** `core::machine::OperationSummary`. */
interface OperationSummary {
  text: string;
  verb?: string;
  short?: string;
  purpose: "application" | "housekeeping" | "access-control";
}

/** `telemetry::EventQuorum`. */
interface EventQuorum {
  phase: Phase;
  voters: NodeId[];
  of: number;
  elects: boolean;
  votes: string;
  effect: string;
}

/** `telemetry::scene::Scene`. */
interface Scene {
  protocol: string;
  health: "healthy" | "degraded" | "unavailable" | "unknown";
  headline: string;
  problems: string[];
  controls_processes: boolean;
  leader: NodeId | null;
  partition: NodeId[][];
  links: SceneLink[];
  convicted: Record<NodeId, number>;
  nodes: SceneNode[];
}

/** `telemetry::scene::SceneLink`. */
interface SceneLink {
  from: NodeId[];
  to: NodeId[];
  is_cut: boolean;
  text: string;
}

/** `telemetry::scene::SceneNode`. */
interface SceneNode {
  id: NodeId;
  state: "running" | "paused" | "stopped" | "failed" | "silent";
  member_role: string | null;
  attack: string | null;
  disk: string | null;
  status: Status | null;
  epoch: string | null;
  log: LogView | null;
  revision: number | null;
  facts: [name: string, value: string][];
}

/** `core::Status`. */
interface Status {
  role: Role;
  last: number;
  committed: number;
  applied: number;
  snapshot: number;
  details: Record<string, number | undefined>;
  peers: PeerStatus[];
}

/** `core::PeerStatus`. */
interface PeerStatus {
  id: NodeId;
  matched: number;
  active: boolean;
  state: string;
}

/** `telemetry::scene::LogView`. */
interface LogView {
  slots: SlotView[];
  alternatives: SlotView[];
  timer: [name: string, left_ms: number, longest_ms: number] | null;
  next: Record<NodeId, number>;
  voted_for: NodeId | null;
}

/** `telemetry::scene::SlotView`. */
interface SlotView extends OperationSummary {
  index: number;
  epoch: string | null;
  commands: number;
  digest: string | null;
  is_unsynced: boolean;
  votes: [round: string, voters: NodeId[]][];
}

/** `telemetry::scene::Sample`, with its `Totals`. */
interface Sample {
  at_us: number;
  applied_commands: number;
  answered: number;
  answered_us: number;
  leader_changes: number;
  fsync_last_us: number;
  messages_sent: number;
}

type SamplesByNode = Record<string, Sample[]>;

/** `telemetry::scene::Charge`. */
interface Charge {
  accused: NodeId;
  charge: string;
  epoch: number | null;
  index: number | null;
  held_by: NodeId[];
  messages: [title: string, fields: ChargeField[]][];
}

/** `telemetry::scene::ChargeField`. */
interface ChargeField {
  name: string;
  role: "position" | "digest" | "signature" | "other";
  value: string;
}

/** `telemetry::scene::KeyQuery`. */
interface KeyQuery {
  node: NodeId;
  prefix: string;
  history_of: number | null;
}

/** `telemetry::scene::KeyListing`. */
interface KeyListing {
  revision: number;
  count: number;
  keys: KeyVersion[];
  history: KeyVersion[];
  leases: [id: string, ttl_s: number, keys: number][];
}

/** `telemetry::scene::KeyVersion`. */
interface KeyVersion {
  key: string;
  value: string;
  revision: number;
  version: number;
  lease: string | null;
}

/** The answer of the server or the playground to a request that has failed. */
interface ErrorReply {
  error: string;
  hint?: string | null;
}

type KeyVerb = "put" | "get" | "delete";
type MemberVerb = "promote" | "remove" | "replace" | "recover";

/** What a link fault does to messages. Shares are per mille, and `throttle` is in bytes per second. */
type LinkEffect =
  | { lose: number }
  | { delay: { by_ms: number; jitter_ms: number } }
  | { duplicate: number }
  | { reorder: { per_mille: number; by_ms: number } }
  | { throttle: number };

/** The attack that a node is told to carry out. */
interface Lie {
  kind: string;
  aim: null;
  per_mille: number;
  from_epoch: number;
  seed: null;
}

/** A `DirectAction` of `actions.rs`, a `UiCommand` of `commands.rs`, or a `Fault`. */
type ActionRequest =
  | { do: KeyVerb; node: NodeId; key: string; value?: string }
  | { do: "heal" | "heal-links" | "save-backup" }
  | { do: "lead" | `${MemberVerb}-member`; id: NodeId }
  | { do: "add-member"; learner: boolean }
  | { do: "kill"; ids: NodeId[]; signal: "kill" }
  | { do: "pause" | "resume"; ids: NodeId[] }
  | { do: "restart"; ids: NodeId[]; rolling: boolean }
  | { do: "partition"; groups: NodeId[][] }
  | { do: "link"; from: NodeId[]; to: NodeId[]; kinds: string[]; effect: LinkEffect }
  | { do: "disk"; ids: NodeId[]; fault: string | { slow: number } }
  | { do: "lie"; ids: NodeId[]; lie: Lie | null };

/** `Done` in `actions.rs`. */
interface ActionResult {
  commands: string[];
  text: string | null;
}

/** The answer to `api/clusters` in `server.rs`. */
interface ClusterList {
  clusters: { name: string; running: boolean }[];
  protocols: ProtocolInfo[];
}

/** The server-sent event `scene` of `live.rs`. */
interface SceneUpdate {
  scene: Scene;
  samples: SamplesByNode;
}

/** The server-sent event `events` of `live.rs`. */
interface EventsUpdate {
  events: ReportedEvent[];
  incomplete: boolean;
  since_us: number | null;
}

/** `playground::lessons::LessonInfo`. */
interface LessonInfo {
  name: string;
  title: string;
  shows: string;
  protocol: string | null;
}

/** `playground::lessons::Lesson`. */
interface Lesson extends LessonInfo {
  labels: Record<string, string>;
  pages: LessonPage[];
}

/** `playground::lessons::Page`. */
interface LessonPage {
  text: string;
  commands: LessonCommand[];
  question: LessonQuestion | null;
  link: string;
  from_us: number;
  to_us: number;
}

/** `playground::lessons::Command`. */
interface LessonCommand {
  text: string;
  at_us: number;
  answer: { ok: boolean; text: string } | null;
  answered_us: number;
}

/** `playground::lessons::Question`. */
interface LessonQuestion {
  text: string;
  choices: string[];
  answer: string;
  because: string;
}

/** `PicturedViolation` in `picture.rs`. */
interface PicturedViolation {
  invariant: string;
  at_us: number;
  index: number | null;
}

/** `Overview` in `picture.rs`. */
interface Overview {
  verdict: string;
  length_us: number;
  faults: PicturedFault[] | null;
  lasting: PicturedFault[];
}

/** `PicturedFault` in `picture.rs`. */
interface PicturedFault {
  kind: string;
  text: string;
  from_us: number;
  to_us: number;
}

/** The data that `picture.rs` puts into a picture. */
interface FinishedRun {
  title: string;
  notes: string[];
  overview: Overview | null;
  violation: PicturedViolation | null;
  scene: Scene | null;
  evidence: Charge[];
  protocol: ProtocolInfo;
  events: ReportedEvent[];
}

/** `Call` in the crate `playground`. */
type EngineCall =
  | { call: "protocols" | "lessons" | "step" | "evidence" }
  | { call: "lesson"; name: string }
  | { call: "open"; link: string }
  | { call: "advance" | "rewind"; to_us: number }
  | { call: "act"; request: ActionRequest }
  | { call: "keys"; query: KeyQuery };

/** Answers a call to the crate `playground`. `at` is the link of the frame from which the call continues. */
type Engine = (request: EngineCall & { at?: string }) => Promise<object>;

/** The successful `Response` of the crate `playground` to each call. */
interface EngineAnswers {
  protocols: { protocols: ProtocolInfo[] };
  lessons: { lessons: LessonInfo[] };
  lesson: Lesson;
  open: Frame;
  advance: Frame;
  step: Frame;
  rewind: Frame;
  act: Frame;
  evidence: { charges: Charge[] };
  keys: KeyListing;
}

/** `Frame` in the crate `playground`. */
interface Frame {
  now_us: number;
  link: string;
  digest: string;
  scene: Scene;
  last_seen: SceneNode[];
  events: ReportedEvent[];
  samples: SamplesByNode;
  answers: { ok: boolean; text: string }[];
  actions: [at_us: number, line: string][];
  failure: { invariant: string; detail: string } | null;
  commands: string[];
}
