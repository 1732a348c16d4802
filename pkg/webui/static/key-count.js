// This module shows how many keys a map has for Redis clients. The status cannot tell, because its figure includes the
// pages of collections, and because it must not wait for a replica.

import { setText } from "./dom.js";
import { fetchJSON } from "./feed.js";
import { dataPath, pluralize } from "./values.js";

const timeout = 2500; // ms
const unknown = "number of keys unknown";

// Maps are counted one at a time, so that slow reads cannot take the connections that the status needs.
const queue = new Map(); // the map to count, by the element that shows the count
let isCounting = false;

// renderKeyCount updates node with the count of a map in the status, if node is visible.
export function renderKeyCount(node, map) {
  queue.set(node, map);
  if (isCounting) return;

  isCounting = true;
  queueMicrotask(countQueued); // the caller has yet to attach a new node
}

async function countQueued() {
  for (const [node, { name, serving }] of queue) {
    queue.delete(node);
    if (!node.checkVisibility()) continue;

    const response = serving && (await fetchJSON(dataPath({ map: name, counts: true }), timeout).catch(() => false));
    setText(node, response.counts ? describeCounts(response.counts) : unknown);
  }
  isCounting = false;
}

// describeCounts lists the databases that have keys. No command reports their sum, so it is not shown.
function describeCounts(counts) {
  if (counts.slice(1).every((count) => count === 0)) return pluralize(counts[0], "key");
  return counts.flatMap((count, db) => (count ? `${pluralize(count, "key")} in database ${db}` : [])).join(", ");
}
