import { switchover } from "./admin.js";
import { attribute, el, lines, list, row, text } from "./dom.js";

const few = 10; // rows shown initially

// Maps is the table of the maps, sorted as in the view. When it is collapsed, maps with problems take priority.
export class Maps {
  #section = document.getElementById("maps");
  #table = this.#section.querySelector("table");
  #find = this.#section.querySelector("input");
  #more = this.#section.querySelector(".more button");
  #all = false;
  #last;

  constructor() {
    const redraw = () => this.show(...this.#last);
    this.#find.addEventListener("input", redraw);
    this.#more.addEventListener("click", () => { this.#all = !this.#all; redraw(); });
  }

  show(view, meter) {
    this.#last = [view, meter];
    const urgency = { failure: 0, warning: 1, healthy: 2 };
    const found = view.maps.filter((m) => m.name.includes(this.#find.value));
    const urgent = new Set([...found].sort((a, b) => urgency[a.health] - urgency[b.health]).slice(0, few));
    list(this.#table.tBodies[0], this.#all ? found : found.filter((m) => urgent.has(m)), (m) => m.name, () => this.#row(view.can_administer, meter));
    this.#section.querySelector(".tools").hidden = view.maps.length <= few;
    this.#more.hidden = found.length <= few;
    text(this.#more, this.#all ? "Show fewer maps" : `Show all ${found.length} maps`);
    text(document.getElementById("takeover"), view.failover_time && `Failover begins ${view.failover_time} of the primary.`);
    text(document.getElementById("backup"), view.backup ?? "");
  }

  #row(isAdmin, meter) {
    const [name, primary, inSync, next, loss, keys, size, writes] = Array.from({ length: 8 }, () => el("span"));
    let map;
    const button = el("button", { type: "button", click: () => switchover(map) }, "Switch over");
    const node = row(this.#table, lines(name), lines(primary), lines(inSync), lines(next, el("small", {}, loss)), keys, size, writes, isAdmin ? button : "");
    primary.className = "sign";
    return {
      node,
      update: (m) => {
        map = m;
        attribute(node, "data-health", m.health);
        text(name, m.name);
        text(primary, m.primary ? (m.serving ? m.primary : `${m.primary} (unconfirmed)`) : "none");
        text(inSync, m.in_sync.join(", "));
        text(next, m.loss ? `${m.candidate || "no node"} would take over${m.candidate && m.reason ? ", unless the whole machine fails" : ""}` : "unknown");
        text(loss, m.loss);
        text(keys, m.size.keys.toLocaleString("en"));
        text(size, bytes(m.size.bytes));
        text(writes, Math.round(meter.writes(m.name)).toLocaleString("en"));
        button.disabled = m.in_sync.length < 2;
        attribute(button, "aria-label", `Switch over map ${m.name}`);
      },
    };
  }
}

function bytes(n) {
  for (const [unit, size] of [["GiB", 2 ** 30], ["MiB", 2 ** 20]]) {
    if (n >= size) return `${(n / size).toFixed(1)} ${unit}`;
  }
  return `${(n / 1024).toFixed(1)} KiB`;
}
