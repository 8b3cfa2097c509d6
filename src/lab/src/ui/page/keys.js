// The key browser: keys, their history and their leases, as one node has them.

import { button, byId, counted, el, offer, render } from "./dom.js";

// Under load, the store changes all the time.
const RELOAD_MS = 1000;

export class Keys {
  // `read` answers what `scene::KeyQuery` in the sources describes.
  constructor(read) {
    Object.assign(this, { read, fields: byId("key-form").elements, open: null, keys: [], loaded: null, isLoading: false, scene: null });
    byId("key-form").addEventListener("input", () => this.load());
    byId("key-form").addEventListener("submit", (event) => event.preventDefault());
  }

  update(scene) {
    this.scene = scene;
    offer(this.fields.node, scene.nodes.filter(({ state }) => state === "running").map(({ id }) => [id, `node ${id}`]));
    if (!(performance.now() - this.loadedAt < RELOAD_MS)) this.load();
  }

  async load() {
    const position = this.keys.findIndex(({ key }) => key === this.open);
    const query = { node: Number(this.fields.node.value), prefix: this.fields.prefix.value, history_of: position < 0 ? null : position };
    // Reading a lease is a request that the diagram shows, so nothing is read again unless it has changed.
    const wanted = JSON.stringify([query, this.scene.protocol, this.scene.nodes.find(({ id }) => id === query.node)?.revision]);
    if (this.isLoading || wanted === this.loaded) return;
    this.isLoading = true;
    const listing = await this.read(query).catch((error) => ({ error: error.message }));
    Object.assign(this, { isLoading: false, loaded: listing.error ? null : wanted, loadedAt: performance.now(), keys: listing.keys ?? [] });
    render(byId("key-list"), [listing, this.open], () => (listing.error ? el("p", { class: "bad" }, listing.error) : this.draw(listing)));
  }

  draw({ revision, count, keys, history, leases }) {
    const table = (label, titles, rows) => el("table", { "aria-label": label }, el("thead", {}, el("tr", {}, titles.map((title) => el("th", { scope: "col" }, title)))),
      el("tbody", {}, rows.map((cells) => el("tr", {}, cells.map((cell) => el("td", {}, cell))))));
    const name = (key) => button(key, () => {
      this.open = this.open === key ? null : key;
      this.load();
    }, { class: "plain", "aria-pressed": String(this.open === key), title: "Show its history" });
    return [
      el("p", { class: "help" }, `${counted(count, "key", "keys")} at revision ${revision}${count > keys.length ? `; these are the first ${keys.length}` : ""}.`),
      history.length > 0 && [el("h3", {}, `History of ${history[0].key}`),
        table("History", ["revision", "version", "value"], history.map((one) => [one.revision, one.version, one.value])),
        history.at(-1).version > 1 && el("p", { class: "help" }, "Earlier versions are left out."), el("h3", {}, "Keys")],
      keys.length > 0 && table("Keys", ["key", "value", "revision"], keys.map((one) => [name(one.key), [one.value, one.lease && el("small", {}, ` lease ${one.lease}`)], one.revision])),
      leases.length > 0 && [el("h3", {}, "Leases of these keys"), table("Leases", ["lease", "time to live", "keys"], leases.map(([id, ttl, attached]) => [id, `${ttl} s`, attached]))],
    ];
  }
}
