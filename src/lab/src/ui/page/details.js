// The side panel's details: the chosen node and what can be done to it, what is wrong, faults on links, and members.

import { button, byId, el, offer, render, write } from "./dom.js";
import { roleOf } from "./ring.js";

const DISK_FAULTS = [["ok", "works"], ["slow", "slow (500 ms)"], ["stall", "stalls"], ["full", "full"], ["fail", "fails"]];
const perMille = (percent) => Math.round(percent * 10);

// For each effect on a link: the fields that it needs, and the request for their values.
const LINK_EFFECTS = {
  cut: [[], () => ({ lose: 1000 })],
  lose: [["share"], (share) => ({ lose: perMille(share) })],
  delay: [["time", "jitter"], (time, jitter) => ({ delay: { by_ms: time, jitter_ms: jitter } })],
  duplicate: [["share"], (share) => ({ duplicate: perMille(share) })],
  reorder: [["share", "time"], (share, time) => ({ reorder: { per_mille: perMille(share), by_ms: time } })],
  throttle: [["rate"], (rate) => ({ throttle: rate })],
};

// The confirmation prompts for membership changes that delete a node's data.
const CONFIRMATIONS = {
  remove: (id) => `Remove node ${id}, and delete its data?`,
  replace: (id) => `Replace node ${id} with a new node, and delete its data?`,
  recover: (id) => `Move the data of node ${id} aside, and fetch it again from the others?`,
};

export function lieRequest(id, attack) {
  return { do: "lie", ids: [id], lie: attack ? { behaviour: attack, aim: null, per_mille: 1000, from_epoch: 0, seed: null } : null };
}

export function isolateRequest(id, { nodes }) {
  return { do: "partition", groups: [[id], nodes.map((node) => node.id).filter((other) => other !== id)] };
}

export class Details {
  // `act` carries out requests in order, and tells whether all have succeeded.
  constructor(act) {
    Object.assign(this, { act, form: byId("link-form"), ids: [] });
    this.form.addEventListener("submit", (event) => {
      event.preventDefault();
      this.breakLinks();
    });
    this.form.elements.effect.addEventListener("change", () => this.showLinkFields());
    this.form.elements.mend.addEventListener("click", () => act({ do: "heal-links" }));
    this.showLinkFields();
    byId("add-voter").addEventListener("click", () => this.changeMembers({ do: "add-member", learner: false }));
    byId("add-learner").addEventListener("click", () => this.changeMembers({ do: "add-member", learner: true }));
    byId("backup").addEventListener("click", () => act({ do: "save-backup" }));
  }

  update(scene, protocol, selected) {
    const node = scene.nodes.find(({ id }) => id === selected);
    this.ids = scene.nodes.map(({ id }) => id);
    byId("node").hidden = !node;
    byId("suggestions").hidden = Boolean(node);
    if (node) this.showNode(node, scene, protocol);
    const sides = scene.partition.map((side) => side.join(", ")).join(" | ");
    const problems = [sides && `the network is split: ${sides}`, ...scene.problems].filter(Boolean);
    render(byId("reasons"), problems, () => problems.length > 0 && [el("h3", {}, "What is wrong, and why"), el("ul", {}, problems.map((text) => el("li", {}, text)))]);

    const [{ from, to, kind, mend }, nodes] = [this.form.elements, this.ids.map((id) => [id, `node ${id}`])];
    offer(from, [...nodes, ["", "all nodes"]]);
    offer(to, [["", "all nodes"], ...nodes]);
    offer(kind, [["", "all"], ...protocol.messages.map(({ name }) => [name, name])]);
    mend.disabled = scene.links.length === 0;
    const members = scene.nodes.filter(({ member_role }) => member_role && member_role !== "none").map(({ id, member_role }) => [id, member_role]);
    render(byId("member-rows"), members, () => members.map(([id, role]) => this.memberRow(id, role)));
  }

  showNode(node, scene, protocol) {
    const { id, status, log } = node;
    const rows = [
      ["role", roleOf(node, protocol)], ["member", node.member_role], [protocol.epoch, node.epoch], ["voted for", log?.voted_for],
      log?.timer ? [log.timer[0], `${log.timer[1]} ms left`] : [],
      ["last", status?.last], ["committed", status?.committed], ["executed", status?.applied], ["snapshot", status?.snapshot || null], ["revision", node.revision],
      ...Object.entries(status?.details ?? {}).map(([name, value]) => [name.replaceAll("_", " "), value]),
      ...(status?.peers ?? []).map((peer) => [`peer ${peer.id}`, `${peer.state}, has ${peer.matched}${peer.active ? "" : ", silent"}`]),
      ...node.facts,
    ].filter(([, value]) => value != null);
    write(byId("node-title"), `Node ${id}`);
    render(byId("inspector"), rows.map(([name]) => name), () => rows.map(([name]) => el("tr", {}, el("th", { scope: "row" }, name), el("td"))));
    byId("inspector").querySelectorAll("td").forEach((cell, n) => write(cell, rows[n][1]));
    render(byId("controls"), [id, node.state, node.attack, node.disk, scene.leader, this.ids, protocol.name], () => this.controls(node, scene, protocol));
  }

  controls({ id, state, attack, disk }, scene, protocol) {
    const [ids, runs] = [[id], state === "running" || state === "silent"];
    const action = (text, request, title, enabled = true) => button(text, () => this.act(request), { title, disabled: !enabled });
    // If the choice has no effect, the old one is shown again.
    const choice = (label, value, options, request) => el("label", { class: "field" }, label,
      el("select", { disabled: !runs, onchange: async ({ target }) => { if (!(await this.act(request(target.value)))) target.value = value; } },
        options.map(([name, text]) => el("option", { value: name, selected: name === value }, text))));
    return [
      el("div", { class: "buttons" },
        !scene.is_unsupervised && [
          action("Kill", { do: "kill", ids, signal: "kill" }, "SIGKILL", runs || state === "paused"),
          state === "paused" ? action("Resume", { do: "resume", ids }, "SIGCONT") : action("Pause", { do: "pause", ids }, "SIGSTOP", runs),
          action(runs ? "Restart" : "Start", { do: "restart", ids, rolling: false })],
        action("Cut off", isolateRequest(id, scene), "Cut all its links", this.ids.length > 1),
        protocol.chooses_successor && action("Let it lead", { do: "lead", id }, "Transfer the leadership", runs && scene.leader !== id)),
      choice("disk", disk?.split(":")[0] ?? "ok", DISK_FAULTS, (value) => ({ do: "disk", ids, fault: value === "slow" ? { slow: 500 } : value })),
      protocol.attacks.length > 0
        && choice("attack", attack ?? "", [["", "none"], ...protocol.attacks.map(([name, summary]) => [name, `${name}: ${summary}`])], (value) => lieRequest(id, value)),
    ];
  }

  // Opens the form for the link between two nodes.
  chooseLink(one, other) {
    [this.form.elements.from.value, this.form.elements.to.value] = [one, other];
    this.form.closest("details").open = true;
    this.form.elements.effect.focus();
  }

  // Fields that the effect does not need are also disabled, so that the browser does not validate them.
  showLinkFields() {
    const [needed] = LINK_EFFECTS[this.form.elements.effect.value];
    for (const field of this.form.querySelectorAll("[type=number]")) field.disabled = field.closest("label").hidden = !needed.includes(field.name);
  }

  breakLinks() {
    const { from, to, both, kind, effect } = this.form.elements;
    const [needed, make] = LINK_EFFECTS[effect.value];
    const fault = { do: "link", kinds: kind.value ? [kind.value] : [], effect: make(...needed.map((name) => this.form.elements[name].valueAsNumber)) };
    const [senders, receivers] = [from, to].map(({ value }) => (value ? [Number(value)] : this.ids));
    const back = both.checked && from.value !== to.value ? [{ ...fault, from: receivers, to: senders }] : [];
    this.act({ ...fault, from: senders, to: receivers }, ...back);
  }

  memberRow(id, role) {
    const action = (verb) => button(verb, () => {
      if (!CONFIRMATIONS[verb] || confirm(CONFIRMATIONS[verb](id))) this.changeMembers({ do: `${verb}-member`, id });
    }, { "aria-label": `${verb} node ${id}` });
    return el("tr", {}, el("th", { scope: "row" }, `${id} ${role}`), el("td", {}, [...Object.keys(CONFIRMATIONS), ...(role === "learner" ? ["promote"] : [])].map(action)));
  }

  // One change at a time: a double click must not add two nodes.
  async changeMembers(request) {
    const [all, focused] = [byId("member-rows").closest("fieldset"), document.activeElement];
    all.disabled = true;
    await this.act(request).finally(() => { all.disabled = false; });
    if (document.activeElement === document.body) focused.focus();
  }
}
