import { el, renderList, setAttribute, setText } from "./dom.js";
import { formatBytes } from "./values.js";

// renderCaches shows the usage of each cache against its limit. A full cache is healthy, so it is not highlighted.
export function renderCaches(caches) {
  renderList(document.getElementById("data-caches"), caches, (cache) => cache.database, newRow);
}

function newRow({ database }) {
  const bar = el("meter", { "aria-hidden": "true" });
  const usage = el("span");

  return {
    node: el("li", {}, el("span", {}, `Database ${database} is a cache`), bar, usage),
    update: ({ bytes, limit }) => {
      setAttribute(bar, "value", String((bytes ?? 0) / limit));
      setText(usage, `${bytes === undefined ? "unknown usage" : formatBytes(bytes)} of ${formatBytes(limit)}`);
    },
  };
}
