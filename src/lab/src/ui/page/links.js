// The form for faults on links. It offers what `consensusctl link set` does.

import { byId, offer } from "./dom.js";

const perMille = (percent) => Math.round(percent * 10);

// For each effect: the fields that it needs, and what the supervisor gets for their values.
const EFFECTS = {
  cut: [[], () => ({ lose: 1000 })],
  lose: [["share"], (share) => ({ lose: perMille(share) })],
  delay: [["time", "jitter"], (time, jitter) => ({ delay: { by_ms: time, jitter_ms: jitter } })],
  duplicate: [["share"], (share) => ({ duplicate: perMille(share) })],
  reorder: [["share", "time"], (share, time) => ({ reorder: { per_mille: perMille(share), by_ms: time } })],
  throttle: [["rate"], (rate) => ({ throttle: rate })],
};

export class LinkForm {
  // `act` sends a request, and shows the answer in the element that it is given.
  constructor(form, act) {
    Object.assign(this, { form, fields: form.elements, ids: [] });
    this.act = (request) => act(request, byId("link-answer"));
    form.addEventListener("submit", (event) => {
      event.preventDefault();
      this.apply();
    });
    this.fields.effect.addEventListener("change", () => this.showFields());
    this.fields.mend.addEventListener("click", () => this.act({ do: "heal-links" }));
    this.showFields();
  }

  update({ status, info }, protocol) {
    this.ids = status.nodes.map((node) => node.id);
    const nodes = this.ids.map((id) => [id, `node ${id}`]);
    offer(this.fields.from, [...nodes, ["", "all nodes"]]);
    offer(this.fields.to, [["", "all nodes"], ...nodes]);
    offer(this.fields.kind, [["", "all"], ...protocol.messages.map(({ name }) => [name, name])]);
    this.fields.mend.disabled = info.links.length === 0;
  }

  // Opens the form for the link between two nodes.
  choose(one, other) {
    [this.fields.from.value, this.fields.to.value] = [one, other];
    this.form.closest("details").open = true;
    this.fields.effect.focus();
  }

  // Fields that the effect does not need are also disabled, so that the browser does not validate them.
  showFields() {
    const [needed] = EFFECTS[this.fields.effect.value];
    for (const field of this.form.querySelectorAll("[type=number]")) {
      field.disabled = field.closest("label").hidden = !needed.includes(field.name);
    }
  }

  async apply() {
    const { from, to, both, kind, effect } = this.fields;
    const [needed, make] = EFFECTS[effect.value];
    const fault = { do: "link", kinds: kind.value ? [kind.value] : [], effect: make(...needed.map((name) => this.fields[name].valueAsNumber)) };
    const [senders, receivers] = [from, to].map(({ value }) => (value ? [Number(value)] : this.ids));
    const back = both.checked && from.value !== to.value;
    if ((await this.act({ ...fault, from: senders, to: receivers })) && back) await this.act({ ...fault, from: receivers, to: senders });
  }
}
