import { setText } from "./dom.js";
import { describeLength, elementNoun, renderElements } from "./redis.js";

const maxRemembered = 100; // collections
const maxLookupBytes = 4096; // the server limits the size of a URL

const part = (name) => document.getElementById(`key-${name}`);
const lookupLabels = { hash: "Field", set: "Member", zset: "Member", list: "Index", stream: "ID" };

// ElementPager shows one page of a collection, or the result of a lookup. It keeps only that page and its two cursors.
export class ElementPager {
  #selection = {};
  #collection; // the ID of the open one
  #remembered = new Map(); // the selections of those that were open before, by ID, the oldest first
  #page;
  #onSelect;
  #onExpand;

  // onSelect is called when the selection has changed, and onExpand with a cell that the user wants to see whole.
  constructor(onSelect, onExpand) {
    this.#onSelect = onSelect;
    this.#onExpand = onExpand;

    const on = (name, selection) => part(name).addEventListener("click", () => this.#select(selection()));
    on("first", () => ({}));
    on("previous", () => ({ cursor: this.#page.start, backward: "" }));
    on("next", () => ({ cursor: this.#page.end }));
    on("last", () => ({ cursor: "end", backward: "" }));
    part("lookup").addEventListener("input", () => this.#lookUp(part("lookup").value));
  }

  // selection is the query parameters that select the rows.
  get selection() {
    return this.#selection;
  }

  // open returns to the rows that the collection with this ID showed last.
  open(id) {
    this.#remembered.delete(this.#collection);
    this.#remembered.set(this.#collection, this.#selection);
    if (this.#remembered.size > maxRemembered) this.#remembered.delete(this.#remembered.keys().next().value);

    this.#collection = id;
    this.#selection = this.#remembered.get(id) ?? {};
    part("lookup").value = this.#selection.lookup ?? "";
  }

  #select(selection) {
    this.#selection = selection;
    this.#onSelect();
  }

  #lookUp(text) {
    const isTooLong = new TextEncoder().encode(text).length > maxLookupBytes;
    part("lookup").setCustomValidity(isTooLong ? "A name of more than 4 KiB can be looked up only with Redis." : "");
    if (part("lookup").reportValidity()) this.#select(text ? { lookup: text } : {});
  }

  // render shows a key's rows, if it has any.
  render({ collection, preview = {} }) {
    const { page, rows = [], error } = preview;
    const { cursor, lookup } = this.#selection;
    const ranks = page?.ranks ?? [];
    this.#page = page;

    renderElements(part("elements"), preview, page && this.#onExpand, collection?.type);

    // After an error, the controls remain so that the user can leave the page that fails.
    part("find").hidden = !page && !(error && lookup);
    setText(part("lookup-label"), lookupLabels[collection?.type] ?? "");

    const isPartial = ranks.length > 0 && ranks.length < collection.length;
    part("pages").hidden = Boolean(lookup) || !(isPartial || (error && cursor));
    part("first").disabled = ranks.includes(0);
    part("previous").disabled = !page || ranks.includes(0);
    part("next").disabled = !page || ranks.includes(collection.length - 1);
    part("last").disabled = ranks.includes(collection?.length - 1);

    setText(part("position"), page ? this.#describe(collection, rows.length, page) : "");
  }

  #describe(collection, count, page) {
    if (this.#selection.lookup) return count ? "" : `There is no such ${elementNoun(collection.type)}.`;
    if (count === collection.length) return "";

    const total = describeLength(collection);
    const first = Math.min(...page.ranks);
    if (first === 0) return `Showing the first ${count} of ${total}.`;
    return `Showing ${(first + 1).toLocaleString("en")} to ${(first + count).toLocaleString("en")} of ${total}.`;
  }
}
