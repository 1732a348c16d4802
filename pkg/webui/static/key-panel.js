import { el, setText } from "./dom.js";
import { deleteKey, editKey } from "./edit.js";
import { ElementPager } from "./element-pager.js";
import { apiURL } from "./feed.js";
import { indentJSON } from "./json.js";
import { displayName } from "./names.js";
import { describeLength, renderGroups } from "./redis.js";
import { ValueViewer } from "./value-viewer.js";
import { escapeLines, formatBytes, formatDuration, getCommand, keyPath, pluralize, preview } from "./values.js";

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
  #readAt; // the latest revision of the map at which the key had that state
  #exists = false;
  #isCurrent = false; // the server need not send the value again, unless it changes
  #pager;
  #viewer = new ValueViewer();

  constructor(onChange, onClose) {
    const onSelect = () => {
      this.#isCurrent = false;
      onChange();
    };
    this.#pager = new ElementPager(onSelect, (cell) => this.#expand(cell));

    part("expand").addEventListener("click", () => this.#expand({ cell: this.#shown.preview?.string ?? this.#shown }));
    part("change").addEventListener("click", () => editKey(this.#map, this.#name, this.#shown, onChange));
    part("delete").addEventListener("click", () => deleteKey(this.#map, this.#name, this.#shown, onChange));
    part("close").addEventListener("click", onClose);
  }

  // query is the parameters that select what to read of the key. known lets the server omit what is already displayed.
  get query() {
    return { ...this.#pager.selection, known: this.#isCurrent ? this.#shown.revision : "" };
  }

  open(map, name) {
    if (map === this.#map && name === this.#name) return;

    this.#map = map;
    this.#name = name;
    this.#shown = undefined;
    this.#exists = false;
    this.#isCurrent = false;
    this.#pager.open(`${map} ${name}`);
    this.#viewer.close();

    panel.hidden = name === "";
    part("body").hidden = part("writes").hidden = true;
    setText(part("name"), displayName(name));
    setText(part("facts"), "");
    setText(part("time"), "");
    panel.focus(); // also scrolls it into view
  }

  render(key, canWrite) {
    if (!key) return;

    this.#exists = key.revision !== "0";
    panel.classList.toggle("gone", !this.#exists);
    part("writes").hidden = !canWrite || !this.#exists;
    part("tools").disabled = !this.#exists;
    part("change").hidden = Boolean(key.collection);
    setText(part("time"), describeTTL(key));

    // A read cannot tell whether the key has expired, was evicted or was deleted.
    if (!this.#exists) {
      this.#isCurrent = false;
      setText(
        part("facts"),
        this.#shown
          ? `This key no longer exists. This was its value at revision ${this.#shown.revision}.`
          : "This key no longer exists, or never did.",
      );
      return;
    }

    this.#readAt = key.read_at ?? key.revision;
    if (key.unchanged) return;

    this.#shown = key;
    this.#isCurrent = !key.preview?.error;
    part("body").hidden = false;
    part("value").hidden = Boolean(key.preview) && !key.preview.string;
    part("history").hidden = Boolean(key.preview);
    setText(part("error"), key.preview?.error ? `Cannot show this key: ${key.preview.error}.` : "");
    renderGroups(part("groups"), key.preview ?? {});
    this.#pager.render(key);
    this.#renderCommand(key.preview ? key.preview.string : key);

    if (key.preview) this.#renderPreview(key);
    else this.#renderValue(key);
  }

  // expand opens a string, or a cell of a collection, in the viewer.
  #expand({ cell, rank = 0, column = 0 }) {
    const { revision, collection } = this.#shown;
    const name = this.#name;

    // The prefix keeps the list of keys short, which every response includes.
    const query = {
      map: this.#map,
      db: 0,
      prefix: name,
      key: name,
      known: revision,
      read_at: this.#readAt,
      rank,
      column,
    };
    const format = cell.binary && !cell.escaped ? "hex" : "text";
    this.#viewer.open(part("name").textContent, query, collection?.type === "stream" ? "fields" : format);
  }

  // renderCommand offers the ways to see all of a string. value is undefined for a collection.
  #renderCommand(value) {
    part("expand").hidden = !value?.size;
    setText(part("expand"), value?.truncated ? "Show all" : "Inspect");
    part("hint").hidden = !value?.truncated;
    setText(part("command"), getCommand(this.#map, this.#name));
  }

  // renderPreview describes a Redis collection or large string. It offers no download, which would be only the root.
  #renderPreview({ revision, size, collection, preview: { string, more_groups: hasMoreGroups } }) {
    const length = describeLength(collection);
    const facts = length ? [`Redis ${collection.type}`, length, formatBytes(size)] : [];
    setText(part("facts"), [`Revision ${revision}`, ...facts].join(" · "));

    if (string) setText(part("value"), escapeLines(`${string.text}…`));
    const note = hasMoreGroups ? "Some consumer groups are not shown." : "";
    setText(part("whole"), string ? "The preview is truncated." : note);
  }

  #renderValue(key) {
    const size = pluralize(key.size, "byte") + (key.binary ? ", binary" : "");
    setText(part("facts"), `Revision ${key.revision} · ${size} · ${pluralize(key.writes, "write")}`);

    const displayed = key.truncated ? `${key.text}…` : indentJSON(key.text);
    setText(part("value"), escapeLines(displayed));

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
