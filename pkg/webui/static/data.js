import { attribute, el, list, text } from "./dom.js";
import { drop, edit } from "./edit.js";
import { direct, get } from "./feed.js";
import { Key } from "./key.js";
import { oneLine, preview } from "./values.js";

const pollInterval = 500; // ms
const timeout = 15_000; // ms: a read may wait for a primary
const reducedMotion = matchMedia("(prefers-reduced-motion: reduce)");

const section = document.getElementById("data");
const part = (name) => document.getElementById(`data-${name}`);

// Data is the key browser for a map. It has at most one request in flight, and no stream.
export class Data {
  #query; // map, prefix and key
  #pages = []; // the last key of each page before this one
  #view;
  #data;
  #key = new Key(() => this.#read(), () => this.#ask({ key: "" }));
  #reading;
  #timer;

  constructor() {
    const link = new URLSearchParams(location.hash.slice(1)); // from the web UI of another process
    this.#query = Object.fromEntries(["map", "prefix", "key"].map((name) => [name, link.get(name) ?? ""]));
    this.#query.map ||= "default";
    part("prefix").value = this.#query.prefix;
    const on = (name, event, act) => part(name).addEventListener(event, act);
    on("map", "change", () => this.#ask({ map: part("map").value, key: "" }, []));
    on("prefix", "input", () => this.#ask({ prefix: part("prefix").value }, []));
    on("back", "click", () => this.#ask({}, this.#pages.slice(0, -1)));
    on("next", "click", () => this.#ask({}, [...new Set([...this.#pages, this.#data.rows.at(-1).key])]));
    on("new", "click", () => edit(this.#query.map, this.#query.prefix, undefined, (key) => this.#ask({ key })));
    drop(section, () => this.#data?.can_write && this.#query.map, () => this.#read());
    document.addEventListener("visibilitychange", () => this.#read());
  }

  // show updates the browser from the cluster view, which lists the maps that the user may read.
  show(view) {
    const first = section.hidden, names = view.maps.map((m) => m.name);
    if (names.length === 0) return; // the monitors may briefly report none
    this.#view = view;
    section.hidden = false;
    list(part("map"), names, (name) => name, (name) => ({ node: el("option", {}, name) }));
    part("map").parentNode.hidden = names.length === 1;
    if (!names.includes(this.#query.map)) this.#ask({ map: names.includes("default") ? "default" : names[0], key: "" }, []);
    else if (first) this.#ask({});
    if (first && location.hash) this.#key.reveal();
  }

  #ask(change, pages = this.#pages) {
    if ("map" in change) { // the previous map's rows must not stay clickable
      this.#data = undefined;
      list(part("keys"), []);
      part("writes").hidden = part("back").parentNode.hidden = true;
    }
    Object.assign(this.#query, change);
    this.#pages = pages;
    part("map").value = this.#query.map;
    part("next").disabled = true; // until the keys have loaded
    this.#key.open(this.#query.map, this.#query.key);
    this.#read();
  }

  async #read() {
    clearTimeout(this.#timer);
    this.#reading?.abort();
    if (document.hidden || !this.#view) return;
    const reading = this.#reading = new AbortController(), began = performance.now();
    const params = new URLSearchParams({ ...this.#query, after: this.#pages.at(-1) ?? "", known: this.#key.revision });
    const late = setTimeout(() => this.#showError("No response yet."), 4 * pollInterval);
    const response = await get(`/page/data?${params}`, timeout, { signal: AbortSignal.any([reading.signal, AbortSignal.timeout(timeout)]) }).catch((e) => e);
    clearTimeout(late);
    if (reading.signal.aborted) return;
    // Large values take long to read, so they are read less often.
    this.#timer = setTimeout(() => this.#read(), Math.min(Math.max(pollInterval, 5 * (performance.now() - began)), 4 * pollInterval));
    if (!response.rows) this.#showError(response.rejected ? `The data cannot be read: ${response.message}.` : `${location.host} is not responding.`);
    else this.#draw(response);
  }

  #showError(message) {
    section.classList.add("old");
    text(part("source"), this.#data ? `${message} Showing revision ${this.#data.revision}.` : message);
  }

  #draw(data) {
    const before = this.#data;
    this.#data = data;
    section.classList.remove("old");
    this.#drawSource(data);
    list(part("keys"), data.rows, (row) => row.key, (row) => this.#row(row.key, before));
    const count = data.rows.length, { prefix } = this.#query;
    const none = this.#pages.length ? "There are no more keys." : prefix ? "No key has this prefix." : "This map has no keys.";
    text(part("count"), count === 0 ? none : data.remaining ? `${data.remaining.toLocaleString("en")} more` : "");
    part("back").parentNode.hidden = count > 0 && !data.remaining && !this.#pages.length;
    part("back").hidden = part("next").hidden = !data.remaining && !this.#pages.length;
    part("back").disabled = !this.#pages.length;
    part("next").disabled = !data.remaining;
    part("writes").hidden = !data.can_write;
    this.#key.show(data.open, data.can_write);
  }

  // drawSource names the replica that is shown, and links to the same keys on the other replicas.
  #drawSource({ node, revision }) {
    const map = this.#view.maps.find((m) => m.name === this.#query.map);
    const role = node === map.primary ? "the primary" : map.in_sync.includes(node) ? "a standby" : "which is not in sync and may lack writes";
    text(part("source"), `Replica on ${node}, ${role}, at revision ${revision}.`);
    const others = this.#view.nodes.filter((n) => direct && n.name !== node && map.in_sync.includes(n.name));
    list(part("others"), others, (n) => n.name, (n) => {
      const link = el("a", {}, `View on ${n.name}`);
      return { node: link, update: ({ address }) => attribute(link, "href", `${location.protocol}//${address}/#${new URLSearchParams(this.#query)}`) };
    });
  }

  // row returns a list row, which flashes when the key is written.
  #row(key, before) {
    const [value, revision] = [el("span", { class: "value" }), el("span", { class: "revision" })];
    const open = () => {
      this.#ask({ key });
      this.#key.reveal();
    };
    const button = el("button", { type: "button", click: open }, el("span", { class: "key" }, oneLine(key)), value, revision);
    let seen = BigInt(before?.revision ?? this.#data.revision);
    return {
      node: el("li", {}, button),
      update: (row) => {
        text(value, preview(row));
        text(revision, row.revision);
        attribute(button, "aria-current", String(key === this.#query.key));
        if (BigInt(row.revision) <= seen || reducedMotion.matches) return;
        seen = BigInt(row.revision);
        button.animate({ backgroundColor: ["color-mix(in srgb, Highlight 30%, transparent)", "transparent"] }, 1500);
      },
    };
  }
}
