// The side panel's details: suggested experiments, the chosen node and what can be done to it, what is wrong, faults on
// links, and members.

import { button, byId, drawOptions, el, focusOn, inputOf, nodeOptions, offer, render, selectOf, write } from "./dom.js";
import { linkFaults, roleOf, separates } from "./ring.js";

/**
 * Carries out requests in order, and tells whether all have succeeded.
 * @typedef {(...requests: ActionRequest[]) => Promise<boolean>} Act
 */

/** How long an experiment may take to have its effect, on the cluster's clock. */
const EXPERIMENT_TIMEOUT_US = 10_000_000;
const SLOW_DISK_MS = 500;
const SLOW_LINK = { delay: { by_ms: 150, jitter_ms: 0 } };
/** @type {SelectOption[]} */
const DISK_FAULTS = [
  ["ok", "works"],
  ["slow", `slow (${SLOW_DISK_MS} ms)`],
  ["stall", "stalls"],
  ["full", "full"],
  ["fail", "fails"],
];

/**
 * For each effect on a link: the fields of the form that it needs, and how to build it from their values.
 * @type {Record<string, { fields: string[], build: (...values: number[]) => LinkEffect }>}
 */
const LINK_EFFECTS = {
  cut: { fields: [], build: () => ({ lose: 1000 }) },
  lose: { fields: ["share"], build: (share) => ({ lose: perMille(share) }) },
  delay: { fields: ["time", "jitter"], build: (time, jitter) => ({ delay: { by_ms: time, jitter_ms: jitter } }) },
  duplicate: { fields: ["share"], build: (share) => ({ duplicate: perMille(share) }) },
  reorder: {
    fields: ["share", "time"],
    build: (share, time) => ({ reorder: { per_mille: perMille(share), by_ms: time } }),
  },
  throttle: { fields: ["rate"], build: (rate) => ({ throttle: rate }) },
};

export class Details {
  /** @param {Act} act */
  constructor(act) {
    this.act = act;
    this.linkForm = new LinkForm(act);
    this.members = new MemberList(act);
    byId("backup").addEventListener("click", () => act({ do: "save-backup" }));
  }

  /**
   * @param {Scene} scene
   * @param {ProtocolInfo} protocol
   * @param {NodeId | null} selected
   */
  update(scene, protocol, selected) {
    const node = scene.nodes.find(({ id }) => id === selected);
    byId("node").hidden = !node;
    byId("suggestions").hidden = Boolean(node);
    if (node) {
      showFacts(node, protocol);
      this.#showControls(node, scene, protocol);
    }
    showProblems(scene);
    this.linkForm.update(scene, protocol);
    this.members.update(scene);
  }

  /**
   * @param {SceneNode} node
   * @param {Scene} scene
   * @param {ProtocolInfo} protocol
   */
  #showControls(node, scene, protocol) {
    const { id, state, attack, disk } = node;
    const ids = scene.nodes.map((other) => other.id);
    render(byId("controls"), [id, state, attack, disk, scene.leader, ids, protocol.name], () => {
      const canLead = isAlive(node) && scene.leader !== id;
      const buttons = [
        scene.controls_processes && this.#processButtons(node),
        this.#button("Cut off", isolateRequest(id, scene), "Cut all its links", ids.length > 1),
        protocol.chooses_successor &&
          this.#button("Let it lead", { do: "lead", id }, "Transfer the leadership", canLead),
      ];
      return [el("div", { class: "buttons" }, buttons), this.#diskField(node), this.#attackField(node, protocol)];
    });
  }

  /** @param {SceneNode} node */
  #processButtons(node) {
    const ids = [node.id];
    const isPaused = node.state === "paused";
    return [
      this.#button("Kill", killRequest(node.id), "SIGKILL", isAlive(node) || isPaused),
      isPaused
        ? this.#button("Resume", { do: "resume", ids }, "SIGCONT")
        : this.#button("Pause", { do: "pause", ids }, "SIGSTOP", isAlive(node)),
      this.#button(isAlive(node) ? "Restart" : "Start", { do: "restart", ids, rolling: false }),
    ];
  }

  /** @param {SceneNode} node */
  #diskField(node) {
    const current = node.disk?.split(":")[0] ?? "ok";
    return el("label", { class: "field" }, "disk", this.#select(node, DISK_FAULTS, current, diskRequest));
  }

  /**
   * @param {SceneNode} node
   * @param {ProtocolInfo} protocol
   */
  #attackField(node, { attacks }) {
    if (attacks.length === 0) return null;
    /** @type {SelectOption[]} */
    const options = [["", "none"]];
    for (const [name, summary] of attacks) options.push([name, `${name}: ${summary}`]);
    // The command line can set any aim, and the list has only the usual ones.
    if (node.attack && attacks.every(([name]) => name !== node.attack)) options.push([node.attack, node.attack]);
    return el("label", { class: "field" }, "attack", this.#select(node, options, node.attack ?? "", lieRequest));
  }

  /**
   * @param {string} label
   * @param {ActionRequest} request
   * @param {string} [title]
   * @param {boolean} [isEnabled]
   */
  #button(label, request, title, isEnabled = true) {
    return button(label, () => this.act(request), { title, disabled: !isEnabled });
  }

  /**
   * @param {SceneNode} node
   * @param {SelectOption[]} options
   * @param {string} current The value that is shown again if a choice has no effect.
   * @param {(id: NodeId, value: string) => ActionRequest} requestFor
   */
  #select(node, options, current, requestFor) {
    const select = el("select", { disabled: !isAlive(node) }, drawOptions(options, current));
    // In a closed list, these keys would inject each fault that they pass.
    select.addEventListener("keydown", (event) => {
      if (event.ctrlKey || event.metaKey || !/^(Arrow\w+|Page\w+|Home|End|\S)$/.test(event.key)) return;
      event.preventDefault();
      select.showPicker?.();
    });
    select.addEventListener("change", async () => {
      const hasSucceeded = await this.act(requestFor(node.id, select.value));
      if (!hasSucceeded) select.value = current;
    });
    return select;
  }
}

/**
 * @param {SceneNode} node
 * @param {ProtocolInfo} protocol
 */
function factsOf(node, protocol) {
  const { status, log } = node;
  /** @type {[name: string, value: string | number | null | undefined][]} */
  const facts = [
    ["role", roleOf(node, protocol)],
    ["member", node.member_role],
    [protocol.epoch, node.epoch],
    ["voted for", log?.voted_for],
  ];
  if (log?.timer) {
    const [name, left_ms] = log.timer;
    facts.push([name, `${left_ms} ms left`]);
  }
  facts.push(
    ["last", status?.last],
    ["committed", status?.committed],
    ["executed", status?.applied],
    ["snapshot", status?.snapshot || null],
    ["revision", node.revision],
  );
  for (const [name, value] of Object.entries(status?.details ?? {})) {
    facts.push([name.replaceAll("_", " "), value]);
  }
  for (const { id, state, matched, active } of status?.peers ?? []) {
    facts.push([`peer ${id}`, `${state}, has ${matched}${active ? "" : ", silent"}`]);
  }
  return [...facts, ...node.facts].filter(([, value]) => value != null);
}

/**
 * @param {SceneNode} node
 * @param {ProtocolInfo} protocol
 */
function showFacts(node, protocol) {
  write(byId("node-title"), `Node ${node.id}`);
  const facts = factsOf(node, protocol);
  const names = facts.map(([name]) => name);
  const table = byId("inspector");
  render(table, names, () => names.map((name) => el("tr", {}, el("th", { scope: "row" }, name), el("td"))));
  const cells = table.querySelectorAll("td");
  for (const [n, [, value]] of facts.entries()) write(cells[n], String(value));
}

/** @param {Scene} scene */
function showProblems(scene) {
  const sides = scene.partition.map((side) => side.join(", ")).join(" | ");
  const problems = [sides && `the network is split: ${sides}`, ...scene.problems].filter(Boolean);
  render(byId("reasons"), problems, () => {
    if (problems.length === 0) return null;
    const items = problems.map((text) => el("li", {}, text));
    return [el("h3", {}, "What is wrong, and why"), el("ul", {}, items)];
  });
}

/** The form that injects faults on links. */
class LinkForm {
  #form = byId("link-form");
  #from = selectOf("link-form", "from");
  #to = selectOf("link-form", "to");
  #kind = selectOf("link-form", "kind");
  #effect = selectOf("link-form", "effect");
  #bothWays = inputOf("link-form", "both");
  #healButton = /** @type {HTMLButtonElement} */ (this.#form.querySelector("[name=mend]"));
  /** @type {NodeId[]} */
  #allIds = [];

  /** @param {Act} act */
  constructor(act) {
    this.#form.addEventListener("submit", (event) => {
      event.preventDefault();
      act(...this.#requests());
    });
    this.#effect.addEventListener("change", () => this.#showNeededFields());
    this.#healButton.addEventListener("click", () => act({ do: "heal-links" }));
    this.#showNeededFields();
  }

  /**
   * @param {Scene} scene
   * @param {ProtocolInfo} protocol
   */
  update({ nodes, links }, protocol) {
    this.#allIds = nodes.map(({ id }) => id);
    /** @type {SelectOption[]} */
    const kinds = protocol.messages.map(({ name }) => [name, name]);
    offer(this.#from, [...nodeOptions(nodes), ["", "all nodes"]]);
    offer(this.#to, [["", "all nodes"], ...nodeOptions(nodes)]);
    offer(this.#kind, [["", "all"], ...kinds]);
    this.#healButton.disabled = links.length === 0;
  }

  /**
   * Opens the form for the link between two nodes.
   * @param {NodeId} from
   * @param {NodeId} to
   */
  open(from, to) {
    this.#from.value = String(from);
    this.#to.value = String(to);
    byId("links").toggleAttribute("open", true);
    this.#effect.focus();
  }

  #showNeededFields() {
    const { fields } = LINK_EFFECTS[this.#effect.value];
    for (const input of this.#form.querySelectorAll("input")) {
      if (input.type !== "number") continue;
      const isNeeded = fields.includes(input.name);
      input.closest("label")?.toggleAttribute("hidden", !isNeeded);
      // The browser would validate a field that is only hidden.
      input.disabled = !isNeeded;
    }
  }

  #requests() {
    const { fields, build } = LINK_EFFECTS[this.#effect.value];
    const effect = build(...fields.map((name) => inputOf("link-form", name).valueAsNumber));
    const kinds = this.#kind.value ? [this.#kind.value] : [];
    const from = this.#chosenIds(this.#from);
    const to = this.#chosenIds(this.#to);
    /** @type {ActionRequest} */
    const there = { do: "link", kinds, effect, from, to };
    const back = { ...there, from: to, to: from };
    const needsBack = this.#bothWays.checked && this.#from.value !== this.#to.value;
    return needsBack ? [there, back] : [there];
  }

  /** @param {HTMLSelectElement} select */
  #chosenIds({ value }) {
    return value ? [Number(value)] : this.#allIds;
  }
}

/** The members, with the buttons for membership changes. */
class MemberList {
  /** @param {Act} act */
  constructor(act) {
    this.act = act;
    byId("add-voter").addEventListener("click", () => this.#change({ do: "add-member", learner: false }));
    byId("add-learner").addEventListener("click", () => this.#change({ do: "add-member", learner: true }));
  }

  /** @param {Scene} scene */
  update({ nodes }) {
    const members = nodes.filter(({ member_role }) => member_role && member_role !== "none");
    const roles = members.map(({ id, member_role }) => [id, member_role]);
    render(byId("member-rows"), roles, () => members.map((member) => this.#drawRow(member)));
  }

  /** @param {SceneNode} member */
  #drawRow({ id, member_role }) {
    const buttons = [
      this.#button("remove", id, `Remove node ${id}, and delete its data?`),
      this.#button("replace", id, `Replace node ${id} with a new node, and delete its data?`),
      this.#button("recover", id, `Move the data of node ${id} aside, and fetch it again from the others?`),
      member_role === "learner" && this.#button("promote", id),
    ];
    return el("tr", {}, el("th", { scope: "row" }, `${id} ${member_role}`), el("td", {}, buttons));
  }

  /**
   * @param {MemberVerb} verb
   * @param {NodeId} id
   * @param {string} [question] What the user has to confirm first.
   */
  #button(verb, id, question) {
    const onClick = () => {
      if (!question || confirm(question)) this.#change({ do: `${verb}-member`, id });
    };
    return button(verb, onClick, { "aria-label": `${verb} node ${id}` });
  }

  /**
   * Makes one change at a time: a double click must not add two nodes.
   * @param {ActionRequest} request
   */
  async #change(request) {
    const fieldset = /** @type {HTMLFieldSetElement} */ (byId("member-rows").closest("fieldset"));
    const focused = document.activeElement;
    fieldset.disabled = true;
    try {
      await this.act(request);
    } finally {
      fieldset.disabled = false;
    }
    if (document.activeElement === document.body) focusOn(focused);
  }
}

/**
 * An experiment with a fault.
 * @typedef {object} Experiment
 * @property {string} title
 * @property {string} help
 * @property {boolean} [actsOnProcesses]
 * @property {(leader: NodeId, follower: NodeId) => ActionRequest[]} requests
 * @property {(scene: Scene, leader: NodeId) => boolean} hasWorked Whether the intended effect can be seen.
 * @property {(leader: NodeId) => string} miss Says what has not happened.
 */

/** The cards that offer the experiments that show most. */
export class Suggestions {
  /**
   * The latest scene. A card may be older.
   * @type {Scene}
   */
  #scene;
  /** The time of the latest scene, on the cluster's clock. */
  #now_us = 0;
  /**
   * The experiment whose effect has not been seen yet.
   * @type {{ experiment: Experiment, leader: NodeId, began_us: number } | null}
   */
  #running = null;

  /**
   * @param {Act} act
   * @param {(through?: NodeId) => ActionRequest} putRequest
   */
  constructor(act, putRequest) {
    this.act = act;
    this.putRequest = putRequest;
  }

  /**
   * @param {Scene} scene
   * @param {ProtocolInfo} protocol
   * @param {number} now_us
   */
  update(scene, protocol, now_us) {
    this.#scene = scene;
    this.#now_us = now_us;
    this.#judgeExperiment();
    const targets = experimentTargets(scene, protocol);
    const data = [protocol.name, targets, scene.controls_processes];
    render(byId("cards"), data, () => this.#drawCards(protocol, targets));
    render(byId("first-cards"), data, () => this.#drawCards(protocol, targets).slice(0, 2));
  }

  /**
   * @param {ProtocolInfo} protocol
   * @param {{ leader: NodeId, follower: NodeId } | null} targets
   */
  #drawCards(protocol, targets) {
    const cards = [drawCard("Write a key", "Follow one put to a quorum and back.", () => this.act(this.putRequest()))];
    for (const experiment of this.#experiments(protocol)) {
      const { title, help, actsOnProcesses } = experiment;
      const isPossible = targets && (!actsOnProcesses || this.#scene.controls_processes);
      const onClick = isPossible ? () => this.#begin(experiment, targets) : null;
      cards.push(drawCard(title, help, onClick));
    }
    return cards;
  }

  /**
   * @param {Experiment} experiment
   * @param {{ leader: NodeId, follower: NodeId }} targets
   */
  #begin(experiment, { leader, follower }) {
    this.forgetExperiment();
    this.#running = { experiment, leader, began_us: this.#now_us };
    return this.act(...experiment.requests(leader, follower));
  }

  forgetExperiment() {
    this.#running = null;
    write(byId("missed"), "");
  }

  /** Says if the experiment has not had its effect in time. The remark goes if the effect comes after all. */
  #judgeExperiment() {
    if (!this.#running) return;
    const { experiment, leader, began_us } = this.#running;
    if (experiment.hasWorked(this.#scene, leader)) {
      this.forgetExperiment();
    } else if (this.#now_us - began_us > EXPERIMENT_TIMEOUT_US) {
      const advice = "Heal everything and try again, or take a lesson, which is the same every time.";
      write(byId("missed"), `This did not go as intended: ${experiment.miss(leader)}. ${advice}`);
    }
  }

  /** @param {ProtocolInfo} protocol */
  #experiments(protocol) {
    const attacks = protocol.attacks.map(([name]) => name);
    const attack = attacks.includes("equivocate") ? "equivocate" : attacks.at(0);
    /** @type {Experiment} */
    const lie = {
      title: `Make the ${protocol.leader} lie`,
      help: "It tells the others different things. See it convicted and replaced.",
      requests: (leader, follower) => [lieRequest(leader, attack), this.putRequest(follower)],
      hasWorked: ({ convicted }, leader) => leader in convicted,
      miss: (leader) => `node ${leader} was not convicted, perhaps because it was replaced before it could lie`,
    };
    /** @type {Experiment} */
    const kill = {
      title: `Kill the ${protocol.leader}`,
      help: `See who takes over in the next ${protocol.epoch}, and with whose votes.`,
      actsOnProcesses: true,
      // A leader that may lie is judged by whether it orders requests.
      requests: (leader, follower) =>
        attack ? [killRequest(leader), this.putRequest(follower)] : [killRequest(leader)],
      hasWorked: (scene, leader) => scene.leader != null && scene.leader !== leader,
      miss: (leader) => `no node has taken over from node ${leader}`,
    };
    /** @type {Experiment} */
    const cutOff = {
      title: `Cut off the ${protocol.leader} mid-write`,
      help: "It keeps an entry that can never be committed.",
      requests: (leader) => [isolateRequest(leader, this.#scene), this.putRequest(leader)],
      hasWorked: keepsLostEntry,
      miss: (leader) => `node ${leader} has no entry to lose, perhaps because it resigned before the write arrived`,
    };
    /** @type {Experiment} */
    const slowDown = {
      title: "Slow down a link",
      help: "A quorum does not wait for it.",
      requests: (leader, follower) => [
        { do: "link", from: [leader], to: [follower], kinds: [], effect: SLOW_LINK },
        this.putRequest(),
      ],
      hasWorked: (scene, leader) => scene.leader === leader && scene.links.length > 0,
      miss: (leader) => `node ${leader} no longer leads, so the slow link is not on the way of a write`,
    };
    return attack ? [lie, kill, slowDown] : [kill, cutOff, slowDown];
  }
}

/**
 * @param {string} title
 * @param {string} help
 * @param {(() => unknown) | null} onClick Without a handler, the card is disabled.
 */
export function drawCard(title, help, onClick) {
  return button([el("b", {}, title), el("span", {}, help)], () => onClick?.(), { class: "card", disabled: !onClick });
}

/**
 * Whether a node has an uncommitted entry, while another node leads.
 * @param {Scene} scene
 * @param {NodeId} deposed
 */
function keepsLostEntry({ nodes, leader }, deposed) {
  const status = nodes.find(({ id }) => id === deposed)?.status;
  return leader != null && leader !== deposed && status != null && status.last > status.committed;
}

/**
 * The leader and a working follower; null if either is missing, or the cluster tolerates no further fault.
 * @param {Scene} scene
 * @param {ProtocolInfo} protocol
 */
function experimentTargets(scene, protocol) {
  const { leader, nodes } = scene;
  const voters = nodes.filter(({ member_role }) => !["learner", "joining", "none"].includes(member_role ?? ""));
  const leaderFirst = voters.toSorted((a, b) => Number(b.id === leader) - Number(a.id === leader));
  /** @type {NodeId[]} */
  const sound = [];
  for (const node of leaderFirst) {
    if (isWorking(node, scene) && sound.every((id) => areConnected(scene, id, node.id))) sound.push(node.id);
  }
  const follower = sound.find((id) => id !== leader);
  const faulty = voters.length - sound.length;
  const votersPerFault = protocol.attacks.length > 0 ? 3 : 2;
  const tolerated = Math.floor((voters.length - 1) / votersPerFault);
  return leader && follower && faulty < tolerated ? { leader, follower } : null;
}

/**
 * @param {SceneNode} node
 * @param {Scene} scene
 */
function isWorking({ id, state, attack, member_role, disk }, { convicted }) {
  const isHonest = !attack && !(id in convicted);
  const canWrite = disk == null || disk.startsWith("slow");
  return state === "running" && member_role !== "recovering" && isHonest && canWrite;
}

/**
 * @param {Scene} scene
 * @param {NodeId} one
 * @param {NodeId} other
 */
function areConnected(scene, one, other) {
  const faults = [...linkFaults(scene, one, other), ...linkFaults(scene, other, one)];
  return !separates(scene.partition, one, other) && !faults.some((fault) => fault.is_cut);
}

/** @param {SceneNode} node */
function isAlive({ state }) {
  return state === "running" || state === "silent";
}

/** @param {number} percent */
function perMille(percent) {
  return Math.round(percent * 10);
}

/**
 * @param {NodeId} id
 * @returns {ActionRequest}
 */
function killRequest(id) {
  return { do: "kill", ids: [id], signal: "kill" };
}

/**
 * @param {NodeId} id
 * @param {string} fault
 * @returns {ActionRequest}
 */
function diskRequest(id, fault) {
  return { do: "disk", ids: [id], fault: fault === "slow" ? { slow: SLOW_DISK_MS } : fault };
}

/**
 * @param {NodeId} id
 * @param {string | undefined} attack Without an attack, the node becomes honest.
 * @returns {ActionRequest}
 */
function lieRequest(id, attack) {
  const lie = attack ? { kind: attack, aim: null, per_mille: 1000, from_epoch: 0, seed: null } : null;
  return { do: "lie", ids: [id], lie };
}

/**
 * @param {NodeId} id
 * @param {Scene} scene
 * @returns {ActionRequest}
 */
function isolateRequest(id, { nodes }) {
  const others = nodes.map((node) => node.id).filter((other) => other !== id);
  return { do: "partition", groups: [[id], others] };
}
