import { switchover } from "./admin.js";
import { el, renderList, setAttribute, setDisabled, setText, tableRow, textBlock } from "./dom.js";
import { formatBytes } from "./values.js";

const collapsedRows = 10; // rows shown initially

// MapTable is the table of the maps, sorted as in the status. When it is collapsed, maps with problems take priority.
export class MapTable {
  #section = document.getElementById("maps");
  #table = this.#section.querySelector("table");
  #filter = this.#section.querySelector("input");
  #toggle = this.#section.querySelector(".more button");
  #expanded = false;
  #lastArgs;

  constructor() {
    const redraw = () => this.render(...this.#lastArgs);
    this.#filter.addEventListener("input", redraw);
    this.#toggle.addEventListener("click", () => {
      this.#expanded = !this.#expanded;
      redraw();
    });
  }

  render(status, meter) {
    this.#lastArgs = [status, meter];

    const urgency = { failure: 0, warning: 1, healthy: 2 };
    const matches = status.maps.filter((m) => m.name.includes(this.#filter.value));
    const urgent = new Set([...matches].sort((a, b) => urgency[a.health] - urgency[b.health]).slice(0, collapsedRows));
    renderList(
      this.#table.tBodies[0],
      this.#expanded ? matches : matches.filter((m) => urgent.has(m)),
      (m) => m.name,
      () => this.#newRow(status.can_administer, meter),
    );

    this.#section.querySelector(".tools").hidden = status.maps.length <= collapsedRows;
    this.#toggle.hidden = matches.length <= collapsedRows;
    setText(this.#toggle, this.#expanded ? "Show fewer maps" : `Show all ${matches.length} maps`);
    setText(
      document.getElementById("takeover"),
      status.failover_time && `Failover begins ${status.failover_time} of the primary.`,
    );
    setText(document.getElementById("backup"), status.backup ?? "");
  }

  #newRow(isAdmin, meter) {
    const [name, primary, inSync, candidate, loss, keys, size, writes] = Array.from({ length: 8 }, () => el("span"));

    let map;
    const button = el("button", { type: "button", click: () => switchover(map, this.#lastArgs[0]) }, "Switch over");
    const node = tableRow(
      this.#table,
      textBlock(name),
      textBlock(primary),
      textBlock(inSync),
      textBlock(candidate, el("small", {}, loss)),
      keys,
      size,
      writes,
      isAdmin ? button : "",
    );
    primary.className = "sign";

    return {
      node,
      update: (m) => {
        map = m;
        setAttribute(node, "data-health", m.health);
        setText(name, m.name);
        setText(primary, m.primary && !m.serving ? `${m.primary} (unconfirmed)` : m.primary || "none");
        setText(inSync, m.in_sync.join(", "));
        setText(
          candidate,
          m.loss
            ? `${m.candidate || "no node"} would take over${m.candidate && m.reason ? ", unless the whole machine fails" : ""}`
            : "unknown",
        );
        setText(loss, m.loss);

        setText(keys, m.size.keys.toLocaleString("en"));
        setText(size, formatBytes(m.size.bytes));
        setText(writes, Math.round(meter.writes(m.name)).toLocaleString("en"));

        setDisabled(button, m.in_sync.length < 2);
        setAttribute(button, "aria-label", `Switch over map ${m.name}`);
      },
    };
  }
}
