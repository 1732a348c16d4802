const maxPositions = 100;

// ListPosition returns the user to the row from which they opened a key or a folder. The browser cannot do that: it
// restores an offset in the page, before the rows have loaded and before the closed key has changed the layout.
export class ListPosition {
  #list;
  #positions = new Map(); // by row ID, the oldest first
  #pending = []; // the IDs of the rows to return to

  // Each link in list must have its row's ID in data-row.
  constructor(list) {
    this.#list = list;
    list.addEventListener("click", ({ target }) => {
      const link = target.closest("a");
      if (link) this.#remember(link);
    });
  }

  #remember(link) {
    this.#positions.delete(link.dataset.row);
    this.#positions.set(link.dataset.row, { top: link.getBoundingClientRect().top, scrollY });
    if (this.#positions.size > maxPositions) this.#positions.delete(this.#positions.keys().next().value);
  }

  // returnTo selects the rows that the next call of restore looks for.
  returnTo(ids) {
    this.#pending = ids;
  }

  // restore scrolls to the selected row and focuses it. If the row has gone from a list that is otherwise the same,
  // as after a deletion, it restores the page's offset instead.
  restore({ sameList }) {
    const ids = this.#pending;
    this.#pending = [];
    if (ids.length === 0) return;

    const link = [...this.#list.querySelectorAll("a")].find((a) => ids.includes(a.dataset.row));
    const position = this.#positions.get(link?.dataset.row ?? ids[0]);
    if (link) {
      link.focus({ preventScroll: true });
      if (position) scrollBy(0, link.getBoundingClientRect().top - position.top);
      else link.scrollIntoView({ block: "center" }); // the key was opened from its URL
    } else if (position && sameList) {
      scrollTo(0, position.scrollY);
    }
  }
}
