// All content reaches the DOM through these functions, as text and never as HTML.

// el creates an element. Strings among the children become text.
export function el(tag, attributes, ...children) {
  const node = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (typeof value === "function") node.addEventListener(name, value);
    else node.setAttribute(name, value);
  }
  node.append(...children);
  return node;
}

// shape creates an SVG element.
export function shape(tag, attributes) {
  const node = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  return node;
}

// text sets a node's text only if it differs, which avoids repaints and screen reader announcements.
export function text(node, value) {
  if (node.textContent !== value) node.textContent = value;
}

export function attribute(node, name, value) {
  if (node.getAttribute(name) !== value) node.setAttribute(name, value);
}

const kept = new WeakMap(); // by parent: its children, by key

// list shows one child for each item, in their order. make returns a child with an update function,
// which is kept for as long as there is an item with this key.
export function list(parent, items, key, make) {
  const before = kept.get(parent) ?? new Map(), now = new Map();
  let place = parent.firstChild;
  for (const item of items) {
    const k = key(item), child = before.get(k) ?? make(item);
    before.delete(k);
    now.set(k, child);
    child.update?.(item);
    if (child.node === place) place = place.nextSibling;
    else parent.insertBefore(child.node, place);
  }
  for (const child of before.values()) child.node.remove();
  kept.set(parent, now);
}

// lines returns a box with a minimum height, so that changing text does not shift the layout.
export const lines = (...children) => el("div", { class: "lines" }, ...children);

// row returns a table row with a cell for each column. On a phone each cell shows its column's name.
export function row(table, ...cells) {
  const columns = [...table.tHead.rows[0].cells];
  return el("tr", { role: "row" }, ...cells.map((content, i) => el("td", {
    role: "cell", class: columns[i].className, "data-column": columns[i].textContent,
  }, content)));
}
