// Display of Redis databases and collections.

import { el, renderList } from "./dom.js";
import { indentFields, indentJSON } from "./json.js";
import { escapeControls, formatBytes, pluralize } from "./values.js";

const elementNouns = { list: "element", hash: "field", set: "member", zset: "member", string: "byte" };

export const elementNoun = (type) => elementNouns[type] ?? "entry";

// describeLength returns a text such as "12 fields", or "" if the collection is unreadable.
export function describeLength({ type, length = 0 }) {
  if (type === "stream") return pluralize(length, "entry", "entries");
  return type in elementNouns ? pluralize(length, elementNouns[type]) : "";
}

// renderElements fills a table with a collection's preview, and hides it if that has no rows. If onExpand is given, each
// truncated or binary cell has a button that calls it.
export function renderElements(table, { columns = [], rows = [], page }, onExpand, type) {
  table.hidden = rows.length === 0;
  table.tHead.replaceChildren(el("tr", {}, ...columns.map((name) => el("th", { scope: "col" }, columnTitle(name)))));

  // Unchanged rows are kept, so that a write elsewhere in the collection takes away neither a click nor the focus.
  renderList(
    table.tBodies[0],
    rows.map((cells, i) => ({ cells, i, rank: page?.ranks[i] })),
    ({ cells, i }) => JSON.stringify([i, cells, Boolean(onExpand)]),
    ({ cells }) => newRow(cells, onExpand, type === "stream" ? indentFields : indentJSON),
  );
}

function newRow(cells, onExpand, indent) {
  let rank;
  const expand = (cell, column) => onExpand && (() => onExpand({ cell, rank, column }));

  return {
    node: el("tr", {}, ...cells.map((cell, column) => newCell(cell, expand(cell, column), indent))),
    update: (row) => {
      rank = row.rank;
    },
  };
}

// renderGroups fills a table with a stream's consumer groups, and hides it if there are none.
export function renderGroups(table, { groups = [] }) {
  const count = (number) => ({ text: number.toLocaleString("en-US") });
  const rows = groups.map(({ name, lag, pending }) => [name, count(lag), count(pending)]);
  renderElements(table, { columns: ["group", "lag", "pending"], rows });
}

const columnTitle = (name) => (name === "id" ? "ID" : name[0].toUpperCase() + name.slice(1));

function newCell({ text, size, binary, truncated }, onExpand, indent) {
  const lines = indent(text).split("\n").map(escapeControls);
  const cell = el("td", {}, el("div", {}, lines.join("\n") + (truncated ? "…" : "")));

  if (size === 0) cell.append(el("small", {}, "(empty)"));
  else if (binary) cell.append(el("small", {}, `${formatBytes(size)}, binary`));
  else if (truncated) cell.append(el("small", {}, `${formatBytes(size)} in total`));

  if (onExpand && (truncated || binary)) {
    cell.append(el("button", { type: "button", click: onExpand }, truncated ? "Show all" : "Inspect"));
  }
  return cell;
}
