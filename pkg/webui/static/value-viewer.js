import { setText } from "./dom.js";
import { fetchJSON } from "./feed.js";
import { indentFields, indentJSON } from "./json.js";
import { dataPath, escapeLines, pluralize } from "./values.js";

const timeout = 15_000; // ms: a read may wait for a primary
const bytesPerLine = 16;

const dialog = document.getElementById("viewer");
const part = (name) => document.getElementById(`viewer-${name}`);

// hexDump breaks bytes such as "00 ff" into lines that begin with their offsets.
function hexDump({ text, from }) {
  const lines = text.match(new RegExp(`.{1,${3 * bytesPerLine}}`, "g")) ?? [];
  const offset = (i) => (from + i * bytesPerLine).toString(16).padStart(8, "0");
  return lines.map((line, i) => `${offset(i)}  ${line.trimEnd()}`).join("\n");
}

// ValueViewer is a dialog that pages through one version of a string, or of a cell of a collection.
export class ValueViewer {
  #query;
  #indent;
  #offset = 0;
  #page; // the displayed bytes
  #controller;

  constructor() {
    const on = (name, offset) => part(name).addEventListener("click", () => this.#load(offset(this.#page)));
    on("first", () => 0);
    on("previous", ({ step }) => this.#offset - step);
    on("next", ({ step }) => this.#offset + step);
    on("last", ({ size, step }) => Math.floor((size - 1) / step) * step);

    part("hex").addEventListener("change", () => this.#load(this.#offset));
    part("close").addEventListener("click", () => dialog.close());
    dialog.addEventListener("close", () => dialog.open || this.#controller.abort());
  }

  // open shows what query selects. format is "hex" or "text" at first, or "fields" for a stream's entry, which is only text.
  open(title, query, format) {
    this.#query = query;
    this.#indent = format === "fields" ? indentFields : indentJSON;
    this.#offset = 0;

    setText(part("title"), title);
    setText(part("position"), "Loading…");
    setText(part("error"), "");
    part("text").hidden = true;
    part("pages").hidden = true;
    part("format").hidden = format === "fields";
    part("hex").checked = format === "hex";

    dialog.showModal();
    this.#load(0);
  }

  close() {
    dialog.close();
  }

  async #load(wanted) {
    this.#controller?.abort();
    const controller = new AbortController();
    this.#controller = controller;

    const offset = Math.max(0, wanted);
    const isHex = part("hex").checked;
    const path = dataPath({ ...this.#query, offset, format: isHex ? "hex" : "text" });
    const signal = AbortSignal.any([controller.signal, AbortSignal.timeout(timeout)]);
    const response = await fetchJSON(path, timeout, { signal }).catch((e) => e);
    if (controller.signal.aborted) return;

    if (response instanceof Error) {
      setText(part("error"), `Cannot show this value: ${response.message}.`);
      if (part("text").hidden) setText(part("position"), "");
      return;
    }

    this.#offset = offset;
    this.#page = response.open.window;
    this.#render(this.#page, isHex);
  }

  #render(page, isHex) {
    const { text, from, to, size, escaped } = page;
    const isWhole = to - from === size;
    const indented = isWhole && !isHex ? this.#indent(text) : text;

    setText(part("error"), "");
    setText(part("text"), isHex ? hexDump(page) : escapeLines(indented));
    part("text").hidden = false;
    part("text").classList.toggle("hex", isHex);
    part("text").scrollTo(0, 0);

    const total = pluralize(size, "byte");
    const range = `${(from + 1).toLocaleString("en")} to ${to.toLocaleString("en")}`;
    const notes = [isWhole ? `${total}.` : `Showing ${range} of ${total}.`];
    if (indented !== text) notes.push("Indented for display.");
    if (escaped) notes.push("Unprintable bytes are shown as \\xNN.");
    setText(part("position"), notes.join(" "));

    part("pages").hidden = isWhole;
    part("first").disabled = part("previous").disabled = from === 0;
    part("next").disabled = part("last").disabled = to === size;
  }
}
