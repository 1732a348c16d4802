import { setAttribute, setText } from "./dom.js";
import { formatBytes } from "./values.js";

const byId = (id) => document.getElementById(id);

// renderCapacity shows the data's size against the limit at which writes are rejected.
export function renderCapacity({ capacity }) {
  const { limit = 0, used = 0, cached = 0, deleted = 0, percent, scope, health = "healthy" } = capacity ?? {};

  setAttribute(byId("capacity"), "data-health", health);
  setText(byId("capacity-title"), capacity ? `Memory for ${scope}` : "Memory");
  setText(
    byId("capacity-usage"),
    capacity ? `${formatBytes(used)} of ${formatBytes(limit)} used (${percent}%)` : "No limit is reported",
  );

  const parts = { data: used - cached - deleted, cached, deleted, free: limit - used };
  for (const [name, bytes] of Object.entries(parts)) {
    byId("capacity-bar").querySelector(`.${name}`).style.flexGrow = Math.max(0, bytes);

    const label = byId("capacity-legend").querySelector(`.${name}`);
    label.hidden = bytes <= 0;
    setText(label.querySelector("span"), formatBytes(bytes));
  }
}
