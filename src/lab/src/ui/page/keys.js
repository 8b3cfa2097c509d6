// The form that reads and writes a key, and the key browser: keys, their history and leases, as one node has them.

import { button, byId, counted, el, inputOf, lastOf, messageOf, nodeOptions, offer, render, selectOf } from "./dom.js";

/** The shortest time after which a scene reloads the keys. Under load, the store changes all the time. */
const RELOAD_INTERVAL_MS = 1000;
/** The key that experiments write, whatever the form says. */
const EXAMPLE_KEY = "colour";
/** The values that experiments write in turn, because entries that differ are easier to tell apart. */
const EXAMPLE_VALUES = ["green", "red", "blue", "amber", "violet", "teal"];
/** A listing cuts off longer keys and values, as `KeyVersion::SHOWN_BYTES` says. */
const SHOWN_BYTES = 200;

export class StoreForm {
  #key = inputOf("store-form", "key");
  #value = inputOf("store-form", "value");
  #node = selectOf("store-form", "node");
  /** The node that "any node" stands for: the leader, unless the leader lies or does not run. */
  #defaultNode = 0;
  /** Whether the user has typed the value. Any other value belongs to the key with which it came. */
  #isValueTyped = false;
  #examples = 0;

  /** @param {(request: ActionRequest) => void} act */
  constructor(act) {
    const form = /** @type {HTMLFormElement} */ (byId("store-form"));
    form.addEventListener("submit", (event) => {
      event.preventDefault();
      const request = this.#request(/** @type {KeyVerb} */ (event.submitter?.getAttribute("value") ?? "get"));
      if (request) act(request);
    });
    // The browser would press the first button, Put, from every field.
    form.addEventListener("keydown", (event) => {
      if (event.key !== "Enter" || event.target === this.#value || event.target instanceof HTMLButtonElement) return;
      event.preventDefault();
      if (!event.isComposing) form.requestSubmit();
    });
    this.#key.addEventListener("input", () => {
      if (!this.#isValueTyped) this.#value.value = "";
    });
    this.#value.addEventListener("input", () => {
      this.#isValueTyped = true;
    });
  }

  /** @param {Scene} scene */
  update(scene) {
    const running = runningNodes(scene);
    offer(this.#node, [["", "any node"], ...nodeOptions(running)]);
    const honest = running.filter(({ attack }) => !attack);
    const best = honest.find(({ id }) => id === scene.leader) ?? honest.at(0) ?? scene.nodes.at(0);
    if (best) this.#defaultNode = best.id;
  }

  /**
   * Fills in a key of the listing and its value. A field that cannot hold its text exactly is left empty.
   * @param {KeyVersion} version
   * @returns {boolean} Whether the form has the key.
   */
  choose({ key, value }) {
    const hasKey = isExact(key);
    this.#key.value = hasKey ? key : "";
    this.#value.value = hasKey && isExact(value) ? value : "";
    this.#isValueTyped = false;
    return hasKey;
  }

  /**
   * The next put of an experiment.
   * @param {NodeId} [through] Overrides the node that the user has chosen.
   * @returns {ActionRequest}
   */
  examplePut(through) {
    const value = EXAMPLE_VALUES[this.#examples % EXAMPLE_VALUES.length];
    this.#examples += 1;
    return { do: "put", key: EXAMPLE_KEY, value, node: through ?? this.#chosenNode() };
  }

  #chosenNode() {
    return Number(this.#node.value) || this.#defaultNode;
  }

  /**
   * The request that the form describes; null if it would erase a value, and the user declines that.
   * @param {KeyVerb} verb
   * @returns {ActionRequest | null}
   */
  #request(verb) {
    const key = this.#key.value;
    const { value } = this.#value;
    if (verb === "delete" && !confirm(`Delete the key “${key}”?`)) return null;
    if (verb === "put" && value === "" && !confirm(`Store an empty value under “${key}”?`)) return null;
    const request = { do: verb, key, node: this.#chosenNode() };
    return verb === "put" ? { ...request, value } : request;
  }
}

/**
 * Whether a text of a listing is the whole key or value, and survives in a field of one line.
 * @param {string} text
 */
function isExact(text) {
  const isUnread = text === "…";
  return !isUnread && new TextEncoder().encode(text).length <= SHOWN_BYTES && !/[\r\n\uFFFD]/.test(text);
}

export class KeyBrowser {
  #node = selectOf("key-form", "node");
  #prefix = inputOf("key-form", "prefix");
  /** @type {Scene | null} */
  #scene = null;
  /** @type {KeyVersion[]} */
  #keys = [];
  /**
   * The key whose history is shown.
   * @type {string | null}
   */
  #openKey = null;
  /**
   * Identifies the query and the revision of the listing that is shown.
   * @type {string | null}
   */
  #loaded = null;
  #loadedAt = -Infinity;
  #isLoading = false;

  /**
   * @param {(query: KeyQuery) => Promise<KeyListing | ErrorReply>} read
   * @param {(version: KeyVersion) => void} onChoose
   */
  constructor(read, onChoose) {
    this.read = read;
    this.onChoose = onChoose;
    byId("key-form").addEventListener("input", () => this.#load());
    byId("key-form").addEventListener("submit", (event) => event.preventDefault());
  }

  /** Marks the listing as outdated. */
  invalidate() {
    this.#loaded = null;
  }

  /** @param {Scene} scene */
  update(scene) {
    this.#scene = scene;
    offer(this.#node, nodeOptions(runningNodes(scene)));
    if (performance.now() - this.#loadedAt >= RELOAD_INTERVAL_MS) this.#load();
  }

  /** @returns {KeyQuery} */
  #query() {
    const position = this.#keys.findIndex(({ key }) => key === this.#openKey);
    return { node: Number(this.#node.value), prefix: this.#prefix.value, history_of: position < 0 ? null : position };
  }

  async #load() {
    if (!this.#scene || this.#isLoading) return;
    const query = this.#query();
    const revision = this.#scene.nodes.find(({ id }) => id === query.node)?.revision;
    // Reading a lease is a request that the diagram shows, so nothing is read again unless it has changed.
    const wanted = JSON.stringify([query, this.#scene.protocol, revision]);
    if (wanted === this.#loaded) return;

    this.#isLoading = true;
    const listing = await this.read(query).catch((error) => ({ error: messageOf(error) }));
    const hasFailed = "error" in listing;
    this.#isLoading = false;
    this.#loadedAt = performance.now();
    this.#loaded = hasFailed ? null : wanted;
    this.#keys = hasFailed ? [] : listing.keys;
    render(byId("key-list"), [listing, this.#openKey], () => this.#draw(listing));
  }

  /** @param {KeyListing | ErrorReply} listing */
  #draw(listing) {
    if ("error" in listing) return el("p", { class: "bad" }, listing.error);
    const { revision, count, keys } = listing;
    const limitNote = count > keys.length ? `; these are the first ${keys.length}` : "";
    const rows = keys.map((version) => this.#keyCells(version));
    return [
      el("p", { class: "help" }, `${counted(count, "key", "keys")} at revision ${revision}${limitNote}.`),
      drawHistory(listing),
      rows.length > 0 && drawTable("Keys", ["key", "value", "revision"], rows),
      drawLeases(listing),
    ];
  }

  /** @param {KeyVersion} version */
  #keyCells(version) {
    const { key, value, lease, revision } = version;
    const attributes = { class: "plain", "aria-pressed": String(this.#openKey === key), title: "Choose this key" };
    const name = button(key, () => this.#choose(version), attributes);
    const leaseNote = lease && el("small", {}, ` lease ${lease}`);
    return [name, [value, leaseNote], revision];
  }

  /**
   * Hands a key to the form, and shows or hides its history.
   * @param {KeyVersion} version
   */
  #choose(version) {
    this.onChoose(version);
    this.#openKey = this.#openKey === version.key ? null : version.key;
    this.#load();
  }
}

/** @param {Scene} scene */
function runningNodes({ nodes }) {
  return nodes.filter(({ state }) => state === "running");
}

/** @param {KeyListing} listing */
function drawHistory({ history }) {
  if (history.length === 0) return null;
  const rows = history.map(({ revision, version, value }) => [revision, version, value]);
  return [
    el("h3", {}, `History of ${history[0].key}`),
    drawTable("History", ["revision", "version", "value"], rows),
    lastOf(history).version > 1 && el("p", { class: "help" }, "Earlier versions are left out."),
    el("h3", {}, "Keys"),
  ];
}

/** @param {KeyListing} listing */
function drawLeases({ leases }) {
  if (leases.length === 0) return null;
  const rows = leases.map(([id, ttl_s, keys]) => [id, `${ttl_s} s`, keys]);
  return [el("h3", {}, "Leases of these keys"), drawTable("Leases", ["lease", "time to live", "keys"], rows)];
}

/**
 * @param {string} label
 * @param {string[]} titles
 * @param {Content[][]} rows
 */
function drawTable(label, titles, rows) {
  const headings = titles.map((title) => el("th", { scope: "col" }, title));
  const body = rows.map((row) => {
    const cells = row.map((content) => el("td", {}, content));
    return el("tr", {}, cells);
  });
  return el("table", { "aria-label": label }, el("thead", {}, el("tr", {}, headings)), el("tbody", {}, body));
}
