// The members of the cluster. It offers what `consensusctl member` does.

import { byId, el, fill, hasChanged } from "./dom.js";

// The confirmation prompts for changes that delete a node's data.
const QUESTIONS = {
  remove: (id) => `Remove node ${id}, and delete its data?`,
  replace: (id) => `Replace node ${id} by a new node, and delete its data?`,
  recover: (id) => `Move the data of node ${id} away, and get it again from the others?`,
};

export class Members {
  // `act` sends a request, and shows the answer in the element that it is given.
  constructor(rows, act) {
    Object.assign(this, { rows, act });
    byId("add-voter").addEventListener("click", () => this.change({ do: "add-member", learner: false }));
    byId("add-learner").addEventListener("click", () => this.change({ do: "add-member", learner: true }));
  }

  update({ configuration }) {
    const members = configuration?.members ?? [];
    if (hasChanged(this.rows, members)) fill(this.rows, ...members.map((member) => this.row(member)));
  }

  row({ id, standing }) {
    const button = (verb) => el("button", { type: "button", "aria-label": `${verb} node ${id}`, onclick: () => {
      if (!QUESTIONS[verb] || confirm(QUESTIONS[verb](id))) this.change({ do: `${verb}-member`, id });
    } }, verb);
    const verbs = [...Object.keys(QUESTIONS), ...(standing === "learner" ? ["promote"] : [])];
    return el("tr", {}, el("th", { scope: "row" }, `node ${id}`), el("td", {}, standing), el("td", {}, ...verbs.map(button)));
  }

  // One change at a time: a double click must not add two nodes.
  async change(request) {
    const [all, focused] = [this.rows.closest("fieldset"), document.activeElement];
    all.disabled = true;
    await this.act(request, byId("member-answer")).finally(() => { all.disabled = false; });
    if (document.activeElement === document.body) focused.focus();
  }
}
