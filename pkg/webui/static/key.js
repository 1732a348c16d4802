import { el, text } from "./dom.js";
import { edit, remove } from "./edit.js";
import { here } from "./feed.js";
import { indentJSON } from "./json.js";
import { count, duration, keyPath, oneLine, preview } from "./values.js";

const panel = document.getElementById("key");
const part = (name) => document.getElementById(`key-${name}`);

function describeTTL(key) {
  if (!key.has_lease) return "";
  if (!key.ttl) return "This key expires, but no primary has reported its TTL.";
  return `TTL: ${duration(key.remaining_ms / 1000)} left of ${duration(key.ttl)}`;
}

// Key shows the key that is open: its value, its TTL and its history.
export class Key {
  #map;
  #name = "";
  #shown; // the last state in which the key existed
  #exists = false;

  constructor(changed, close) {
    part("change").addEventListener("click", () => edit(this.#map, this.#name, this.#shown, changed));
    part("delete").addEventListener("click", () => remove(this.#map, this.#name, this.#shown, changed));
    part("close").addEventListener("click", close);
  }

  // revision is the revision of the displayed value, so that the server can omit it.
  get revision() { return this.#exists ? this.#shown.revision : ""; }

  open(map, name) {
    if (map === this.#map && name === this.#name) return;

    this.#map = map;
    this.#name = name;
    this.#shown = undefined;
    this.#exists = false;

    panel.hidden = name === "";
    part("body").hidden = part("writes").hidden = true;
    text(part("name"), oneLine(name));
    text(part("facts"), "");
    text(part("time"), "");
    panel.focus(); // also scrolls it into view
  }

  show(key, mayWrite) {
    if (!key) return;
    this.#exists = key.revision !== "0";
    panel.classList.toggle("gone", !this.#exists);
    part("writes").hidden = !mayWrite || !this.#exists;
    text(part("time"), describeTTL(key));

    if (!this.#exists) {
      text(part("facts"), this.#shown ? `This key was deleted. This was its value at revision ${this.#shown.revision}.` : "There is no such key.");
      return;
    }
    if (key.unchanged) this.#shown.ttl ||= key.ttl;
    else this.#draw(key);
    part("change").disabled = Boolean(key.has_lease && !this.#shown.ttl); // it would be written without its TTL
  }

  #draw(key) {
    this.#shown = key;
    const kind = key.binary ? ", binary" : "";
    text(part("facts"), `Revision ${key.revision} · ${count(key.size, "byte")}${kind} · ${count(key.writes, "write")}`);

    const displayed = key.truncated ? `${key.text}…` : indentJSON(key.text);
    text(part("value"), displayed);

    part("whole").replaceChildren();
    if (displayed !== key.text) part("whole").append(key.truncated ? "The preview is truncated. " : "Indented for display. ");
    if (displayed !== key.text || key.binary) part("whole").append(this.#link(key, "Download the value"));

    const earlier = key.history ?? [], hidden = key.writes - 1 - earlier.length;
    part("earlier").replaceChildren(...earlier.map((value) => el("li", {}, this.#link(value, value.revision), el("span", { class: "value" }, preview(value)))));
    text(part("older"), key.writes === 1 ? "The key has not changed since it was created."
      : hidden ? `${count(hidden, "older value")}: ${key.compacted ? "compacted" : "not shown"}.` : "");
    part("body").hidden = false;
  }

  // link downloads a value. The current one may be older than all retained revisions.
  #link(value, label) {
    try {
      const href = here(keyPath(this.#map, this.#name)) + (value === this.#shown ? "" : `?revision=${value.revision}`);
      return el("a", { href, download: "value", title: `Download the value of revision ${value.revision}` }, label);
    } catch {
      return el("span", {}, value === this.#shown ? "" : label); // this key has no URL
    }
  }
}
