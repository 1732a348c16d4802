import { el, setText } from "./dom.js";
import { deleteKey, editKey } from "./edit.js";
import { apiURL } from "./feed.js";
import { indentJSON } from "./json.js";
import { clientName, describeLength, renderElements, renderGroups } from "./redis.js";
import { escapeControls, formatBytes, formatDuration, keyPath, pluralize, preview } from "./values.js";

const panel = document.getElementById("key");
const part = (name) => document.getElementById(`key-${name}`);

function describeTTL(key) {
  if (key.has_deadline) return `TTL: ${formatDuration(key.remaining_ms / 1000)} left`;
  if (!key.has_lease) return "";
  if (!key.ttl) return "This key expires, but no primary has reported its TTL.";
  return `TTL: ${formatDuration(key.remaining_ms / 1000)} left of ${formatDuration(key.ttl)}`;
}

// KeyPanel shows the key that is open: its value, its TTL and its history.
export class KeyPanel {
  #map;
  #name = "";
  #shown; // the last state in which the key existed
  #exists = false;

  constructor(onChange, onClose) {
    part("change").addEventListener("click", () => editKey(this.#map, this.#name, this.#shown, onChange));
    part("delete").addEventListener("click", () => deleteKey(this.#map, this.#name, this.#shown, onChange));
    part("close").addEventListener("click", onClose);
  }

  // revision is the revision of the displayed value, so that the server can omit it. A failed preview is read again.
  get revision() {
    return this.#exists && !this.#shown.preview?.error ? this.#shown.revision : "";
  }

  open(map, name) {
    if (map === this.#map && name === this.#name) return;

    this.#map = map;
    this.#name = name;
    this.#shown = undefined;
    this.#exists = false;

    panel.hidden = name === "";
    part("body").hidden = part("writes").hidden = true;
    setText(part("name"), escapeControls(clientName(name)));
    setText(part("facts"), "");
    setText(part("time"), "");
    panel.focus(); // also scrolls it into view
  }

  render(key, canWrite) {
    if (!key) return;

    this.#exists = key.revision !== "0";
    panel.classList.toggle("gone", !this.#exists);
    part("writes").hidden = !canWrite || !this.#exists;
    part("change").hidden = Boolean(key.collection);
    setText(part("time"), describeTTL(key));

    if (!this.#exists) {
      setText(
        part("facts"),
        this.#shown
          ? `This key was deleted. This was its value at revision ${this.#shown.revision}.`
          : "There is no such key.",
      );
      return;
    }

    if (key.unchanged) return;

    this.#shown = key;
    part("body").hidden = false;
    part("value").hidden = Boolean(key.preview) && !key.preview.string;
    part("history").hidden = Boolean(key.preview);
    setText(part("error"), key.preview?.error ? `Cannot show this key: ${key.preview.error}.` : "");
    renderGroups(part("groups"), key.preview ?? {});
    renderElements(part("elements"), key.preview ?? {});

    if (key.preview) this.#renderPreview(key);
    else this.#renderValue(key);
  }

  // renderPreview describes a Redis collection or large string. It offers no download, which would be only the root.
  #renderPreview({ revision, size, collection, preview: { rows = [], string, error, more_groups: hasMoreGroups } }) {
    const length = describeLength(collection);
    const facts = length ? [`Redis ${collection.type}`, length, formatBytes(size)] : [];
    setText(part("facts"), [`Revision ${revision}`, ...facts].join(" · "));

    let note = "";
    if (string) {
      setText(part("value"), `${string.text}…`);
      note = 'The preview is truncated. "understudy get" prints the whole value.';
    } else if (!error && rows.length < collection.length) {
      note = `Showing the first ${rows.length} of ${length}.`;
    }
    if (hasMoreGroups) note += " Some consumer groups are not shown.";
    setText(part("whole"), note);
  }

  #renderValue(key) {
    const size = pluralize(key.size, "byte") + (key.binary ? ", binary" : "");
    setText(part("facts"), `Revision ${key.revision} · ${size} · ${pluralize(key.writes, "write")}`);

    const displayed = key.truncated ? `${key.text}…` : indentJSON(key.text);
    setText(part("value"), displayed);

    part("whole").replaceChildren();
    if (displayed !== key.text) {
      part("whole").append(key.truncated ? "The preview is truncated. " : "Indented for display. ");
    }
    if (key.escaped) part("whole").append("Unprintable bytes are shown as \\xNN. ");
    if (displayed !== key.text || key.binary) part("whole").append(this.#link(key, "Download the value"));

    const earlier = key.history ?? [];
    const omittedCount = key.writes - 1 - earlier.length;
    part("earlier").replaceChildren(
      ...earlier.map((value) =>
        el("li", {}, this.#link(value, value.revision), el("span", { class: "value" }, preview(value))),
      ),
    );
    const omitted = omittedCount
      ? `${pluralize(omittedCount, "older value")}: ${key.compacted ? "compacted" : "not shown"}.`
      : "";
    setText(part("older"), key.writes === 1 ? "The key has not changed since it was created." : omitted);
  }

  // link downloads a value. The current one may be older than all retained revisions.
  #link(value, label) {
    try {
      const href =
        apiURL(keyPath(this.#map, this.#name)) + (value === this.#shown ? "" : `?revision=${value.revision}`);
      return el("a", { href, download: "value", title: `Download the value of revision ${value.revision}` }, label);
    } catch {
      return el("span", {}, value === this.#shown ? "" : label); // this key has no URL
    }
  }
}
