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

// svgEl creates an SVG element.
export function svgEl(tag, attributes) {
  const node = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  return node;
}

// setText sets a node's text only if it differs, which avoids repaints and screen reader announcements.
export function setText(node, value) {
  if (node.textContent !== value) node.textContent = value;
}

export function setAttribute(node, name, value) {
  if (node.getAttribute(name) !== value) node.setAttribute(name, value);
}

// setDisabled disables or enables a button. A disabled one would lose the focus to the start of the page, so its cell
// or section takes that instead.
export function setDisabled(button, isDisabled) {
  if (isDisabled && document.activeElement === button) {
    const container = button.closest("td, section");
    container.tabIndex = -1;
    container.focus({ preventScroll: true });
  }
  button.disabled = isDisabled;
}

const childrenByParent = new WeakMap(); // by parent: its children, by key

// renderList shows one child for each item, in their order. create returns a child with an update function,
// which is kept for as long as there is an item with this key.
export function renderList(parent, items, key, create) {
  const previous = childrenByParent.get(parent) ?? new Map();
  const current = new Map();
  let cursor = parent.firstChild;

  for (const item of items) {
    const k = key(item);
    const child = previous.get(k) ?? create(item);
    previous.delete(k);
    current.set(k, child);
    child.update?.(item);

    if (child.node === cursor) cursor = cursor.nextSibling;
    else parent.insertBefore(child.node, cursor);
  }

  for (const child of previous.values()) child.node.remove();
  childrenByParent.set(parent, current);
}

// nameLabel returns the label of a name in the diagram. A long name is shortened in the middle, because the names in a
// cluster usually differ at the end.
export function nameLabel(name) {
  const long = name.length > 8;
  const parts = long ? [name.slice(0, -3), name.slice(-3)] : [name];
  return el("span", { class: long ? "name long" : "name" }, ...parts.map((part) => el("span", {}, part)));
}

// textBlock returns a box with a minimum height, so that changing text does not shift the layout.
export const textBlock = (...children) => el("div", { class: "lines" }, ...children);

// tableRow returns a table row with a cell for each column. On a phone each cell shows its column's name.
export function tableRow(table, ...cells) {
  const columns = [...table.tHead.rows[0].cells];
  return el(
    "tr",
    { role: "row" },
    ...cells.map((content, i) =>
      el(
        "td",
        {
          role: "cell",
          class: columns[i].className,
          "data-column": columns[i].textContent,
        },
        content,
      ),
    ),
  );
}
