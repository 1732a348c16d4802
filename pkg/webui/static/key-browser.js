import { renderCaches } from "./caches.js";
import { el, renderList, setAttribute, setText } from "./dom.js";
import { createKey } from "./edit.js";
import { fetchJSON, isDirect } from "./feed.js";
import { KeyPanel } from "./key-panel.js";
import { ListPosition } from "./list-position.js";
import { escapeName, keyLabel, unescapeName } from "./names.js";
import { describeLength } from "./redis.js";
import { currentRoute, routeHash } from "./router.js";
import { dataPath, formatBytes, formatDuration, pluralize, preview } from "./values.js";

const minPollInterval = 500; // ms
const maxPollInterval = 2000; // ms
const timeout = 15_000; // ms: a read may wait for a primary
const databaseCount = 16;
const reducedMotion = matchMedia("(prefers-reduced-motion: reduce)");

const section = document.getElementById("data");
const part = (name) => document.getElementById(`data-${name}`);

const typedPrefix = () => unescapeName(part("prefix").value);

// A key and a folder can have the same name.
const keyRowID = (key) => `key ${key}`;
const folderRowID = (prefix) => `folder ${prefix}`;

// formatTTL returns a row's remaining TTL. For a key with a lease, the list has at most the granted TTL.
function formatTTL(row) {
  if (row.has_deadline) return formatDuration(row.remaining_ms / 1000);
  if (!row.has_lease) return "";
  return `≤ ${formatDuration(row.ttl)}`;
}

// describeOutage returns the status's explanation for a failed read of the named map, or undefined if it has none.
export function describeOutage({ maps, nodes }, name) {
  const map = maps.find((m) => m.name === name);
  if (!map || map.serving) return undefined;

  // A failed node that reports an activity is still running, for example with a failed disk.
  const allDown = nodes.length > 0 && nodes.every((n) => n.health === "failure" && !n.activity);
  return `The keys are unavailable, because ${allDown ? "all nodes are down" : `map ${name} has no serving primary`}.`;
}

// largestMap returns the name of the map that most likely contains the application's data.
const largestMap = (maps) => maps.reduce((largest, m) => (m.size.bytes > largest.size.bytes ? m : largest)).name;

// KeyBrowser lists a map's keys by folder. Its controls only change the URL, and applyRoute then loads what the URL
// selects. It polls only while it is visible, with at most one request in flight.
export class KeyBrowser {
  #query = {}; // map, db, delimiter, prefix, after and key
  #appliedHash; // the URL's fragment from which #query was derived
  #defaults; // what was chosen for the last URL that left the choice open: hash, map, db and delimiter
  #position = new ListPosition(part("keys"));
  #previousPages = new Map(); // the cursor of the previous page, by cursor
  #status;
  #data;
  #panel = new KeyPanel(
    () => this.#poll(),
    () => this.#navigate({ key: "" }),
  );
  #controller;
  #timer;

  constructor() {
    part("db").append(...Array.from({ length: databaseCount }, (_, db) => el("option", { value: db }, String(db))));

    const on = (name, event, listener) => part(name).addEventListener(event, listener);
    on("map", "change", () => location.assign(routeHash("keys", { map: part("map").value })));
    on("db", "change", () => this.#navigate({ db: part("db").value, prefix: "", after: "", key: "" }));
    on("delimiter", "change", () => this.#navigate({ delimiter: part("delimiter").value, after: "" }));
    on("back", "click", () => this.#navigate({ after: this.#previousPages.get(this.#query.after) }));
    on("next", "click", () => this.#nextPage());
    on("new", "click", () => this.#createKey());

    // Typing must not add a history entry per character.
    on("prefix", "input", () => location.replace(this.#hash({ prefix: typedPrefix(), after: "" })));
    document.addEventListener("visibilitychange", () => this.#poll());
  }

  // render updates the map selector from the cluster status, which lists the maps that the user may read.
  render(status) {
    if (status.maps.length === 0) {
      // the monitors may briefly report none
      if (!this.#status) setText(part("source"), "No maps are available.");
      return;
    }

    const first = !this.#status;
    this.#status = status;
    renderList(
      part("map"),
      status.maps,
      (m) => m.name,
      (m) => ({ node: el("option", {}, m.name) }),
    );

    if (first) this.applyRoute();
    else if (part("map").value !== this.#query.map) part("map").value = this.#query.map;
  }

  // applyRoute loads the map, folder and key in the URL.
  applyRoute() {
    const { name, params } = currentRoute();
    if (name !== "keys" || !this.#status) return;

    // A return from another view keeps the chosen defaults, and so the rows, which an outage may prevent reloading.
    if (location.hash === this.#appliedHash) {
      this.#poll();
      return;
    }
    this.#appliedHash = location.hash;

    // Back must lead to the list that was shown, even if its URL does not name it.
    const defaults = this.#defaults?.hash === location.hash ? this.#defaults : {};
    const { maps } = this.#status;
    const query = Object.fromEntries(
      ["map", "db", "delimiter", "prefix", "after", "key"].map((p) => [p, params.get(p) ?? defaults[p] ?? ""]),
    );
    query.map ||= largestMap(maps);
    if (!["/", ":"].includes(query.delimiter)) query.delimiter = ""; // the server chooses

    const sameFolder = ["map", "db", "delimiter", "prefix"].every((p) => query[p] === this.#query[p]);
    if (!sameFolder) this.#previousPages.clear();
    if (!sameFolder || query.after !== this.#query.after) this.#clearList();
    if (query.map !== this.#query.map) renderCaches([]);
    if (["map", "db", "delimiter"].some((p) => query[p] !== this.#query[p])) {
      part("new").hidden = true;
      renderList(part("breadcrumbs"), []);
    }

    this.#position.returnTo(this.#rowsLeftFor(query));
    this.#query = query;
    document.getElementById("nav-keys").href = routeHash("keys", {
      map: params.get("map"),
      db: query.db,
      delimiter: query.delimiter,
    });
    part("map").value = query.map;
    if (query.db) part("db").value = query.db;
    if (query.delimiter) part("delimiter").value = query.delimiter;
    if (typedPrefix() !== query.prefix) part("prefix").value = escapeName(query.prefix);
    this.#panel.open(query.map, query.key);
    if (this.#data) this.#position.restore({ sameList: true });
    this.#poll();
  }

  // rowsLeftFor returns the IDs of the open key and folder that the user leaves by navigating to query.
  #rowsLeftFor(query) {
    const { map, key, prefix } = this.#query;
    const isTyping = !key && document.activeElement === part("prefix");
    if (query.key || query.map !== map || isTyping) return [];

    return [key && keyRowID(key), prefix !== query.prefix && folderRowID(prefix)].filter(Boolean);
  }

  #hash(changes) {
    return routeHash("keys", { ...this.#query, ...changes });
  }

  #folderHash(prefix) {
    return this.#hash({ prefix, after: "", key: "" });
  }

  #navigate(changes) {
    location.assign(this.#hash(changes));
  }

  #createKey() {
    const { map, db, prefix } = this.#query;
    const { hash } = location;

    createKey(map, Number(db), prefix, (key) => {
      // Back works while the editor is open, and may have selected another map.
      if (location.hash === hash) this.#navigate({ key });
    });
  }

  #nextPage() {
    const after = this.#data.rows.at(-1).key;
    this.#previousPages.set(after, this.#query.after);
    this.#navigate({ after });
  }

  // clearList removes the rows, which must not stay clickable while others load, and keeps the keyboard focus nearby.
  #clearList() {
    if (part("panes").contains(document.activeElement)) part("breadcrumbs").focus();

    this.#data = undefined;
    renderList(part("keys"), []);
    setText(part("empty"), "");
    part("head").hidden = true;
    if (section.classList.contains("old")) setText(part("source"), ""); // the error was about the removed rows
    part("pages").hidden = true;
  }

  async #poll() {
    clearTimeout(this.#timer);
    this.#controller?.abort();
    if (document.hidden || section.hidden || !this.#status) return;

    const controller = new AbortController();
    this.#controller = controller;
    const signal = AbortSignal.any([controller.signal, AbortSignal.timeout(timeout)]);
    const path = dataPath({ ...this.#query, ...this.#panel.query });

    const startedAt = performance.now();
    const slowTimer = setTimeout(() => this.#showError(this.#outage() ?? "No response yet."), maxPollInterval);
    const response = await fetchJSON(path, timeout, { signal }).catch((e) => e);
    clearTimeout(slowTimer);
    if (controller.signal.aborted) return;

    // Large values take long to read, so they are read less often.
    const delay = Math.min(Math.max(minPollInterval, 5 * (performance.now() - startedAt)), maxPollInterval);
    this.#timer = setTimeout(() => this.#poll(), delay);

    if (response.rows) this.#renderData(response);
    else this.#showError(this.#describeFailure(response));
  }

  #describeFailure(error) {
    if (error.rejected) return this.#outage() ?? `Failed to read the keys: ${error.message}.`;

    // A read that waits for a replica times out, although this process responds.
    const outage = error.name === "TimeoutError" ? this.#outage() : undefined;
    return outage ?? `${location.host} is not responding.`;
  }

  #outage() {
    return describeOutage(this.#status, this.#query.map);
  }

  #showError(message) {
    section.classList.add("old");
    setText(part("source"), this.#data ? `${message} Showing revision ${this.#data.revision}.` : message);
    this.#renderOtherReplicas(this.#data?.node);
    if (!this.#data) this.#renderBreadcrumbs({});
  }

  #renderData(data) {
    const { revision } = this.#data ?? data;
    this.#data = data;
    section.classList.remove("old");

    this.#adoptDefaults(data);
    this.#renderDatabases(data);
    renderCaches(data.caches ?? []);
    this.#renderSource(data);
    this.#renderOtherReplicas(data.node);
    this.#renderBreadcrumbs(data);
    renderList(
      part("keys"),
      data.rows,
      (row) => `${row.key} ${row.name}`, // a folder's name changes when it is merged with its subfolder
      (row) => (row.folder ? this.#newFolderRow(row) : this.#newKeyRow(row, revision)),
    );
    part("head").hidden = data.rows.length === 0;
    this.#renderPagination(data);

    part("new").hidden = !data.can_write;
    this.#panel.render(data.open, data.can_write);
    this.#position.restore({ sameList: false });
  }

  // adoptDefaults keeps what the server chose for missing parameters, so that the view does not jump as keys come and go.
  #adoptDefaults({ delimiter, database, databases }) {
    if (this.#query.delimiter && (this.#query.db || !databases)) return;

    if (!this.#query.delimiter) {
      this.#query.delimiter = delimiter;
      part("delimiter").value = delimiter;
    }
    if (databases) this.#query.db ||= String(database);

    const { map, db } = this.#query;
    this.#defaults = { hash: this.#appliedHash, map, db, delimiter: this.#query.delimiter };
  }

  // renderDatabases labels the Redis databases. The server lists those with keys only if it knows that the map is Redis's.
  #renderDatabases({ database, databases, caches = [] }) {
    const { db, delimiter } = this.#query;
    section.classList.toggle("redis", Boolean(db) || delimiter === ":");

    for (const { index } of part("db").options) {
      let remark = (databases ?? [0]).includes(index) ? "" : " (empty)";
      if (caches.some((cache) => cache.database === index)) remark = " (cache)";
      setText(part("db").options[index], index + remark);
    }
    if (part("db").selectedIndex !== database) part("db").selectedIndex = database;
  }

  // renderSource names the replica that is shown.
  #renderSource({ node, revision }) {
    const { primary, in_sync: inSync = [] } = this.#status.maps.find((m) => m.name === this.#query.map) ?? {};
    let role = "which is not in sync and may lack writes";
    if (node === primary) role = "the primary";
    else if (inSync.includes(node)) role = "a standby";
    setText(part("source"), `Read from ${node}, ${role}, at revision ${revision}.`);
  }

  // renderOtherReplicas links to the same keys on the running in-sync replicas other than node.
  #renderOtherReplicas(node) {
    const inSync = this.#status.maps.find((m) => m.name === this.#query.map)?.in_sync ?? [];
    const others = this.#status.nodes.filter(
      (n) => isDirect && n.name !== node && n.health !== "failure" && inSync.includes(n.name),
    );
    renderList(
      part("others"),
      others,
      (n) => n.name,
      (n) => {
        const link = el("a", {}, `View on ${n.name}`);

        return {
          node: link,
          update: ({ address }) => setAttribute(link, "href", `${location.protocol}//${address}/${this.#hash()}`),
        };
      },
    );
  }

  #renderBreadcrumbs({ breadcrumbs = [] }) {
    const crumbs = [{ name: "All keys", prefix: "" }, ...breadcrumbs];
    renderList(
      part("breadcrumbs"),
      crumbs,
      (crumb) => crumb.prefix,
      ({ name, prefix }) => {
        const link = el("a", { href: this.#folderHash(prefix) }, escapeName(name));

        return {
          node: el("li", {}, link),
          update: () => setAttribute(link, "aria-current", String(prefix === this.#query.prefix)),
        };
      },
    );
  }

  #renderPagination({ rows, more }) {
    const { db, prefix, after } = this.#query;
    let empty = db ? "This database has no keys." : "This map has no keys.";
    if (after) empty = "There are no more keys.";
    else if (prefix.includes("*"))
      empty = "No key has this prefix. Patterns do not work here: leave out the * and what follows it.";
    else if (prefix) empty = "No key has this prefix.";
    setText(part("empty"), rows.length ? "" : empty);

    // Keys can only be listed forward, so the previous page is unknown after a reload.
    setText(part("back"), after && !this.#previousPages.has(after) ? "First page" : "Previous page");
    part("back").disabled = !after;
    part("next").disabled = !more;
    part("pages").hidden = !after && !more;
  }

  #newFolderRow({ key, name, prefix = key }) {
    const total = el("strong");
    const example = el("span");
    const link = el(
      "a",
      { class: "folder", href: this.#folderHash(prefix), "data-row": folderRowID(prefix) },
      keyLabel(name),
      el("span", { class: "value" }, total, example),
    );

    return {
      node: el("li", {}, link),
      update: ({ count, first_key: firstKey }) => {
        setText(total, count ? pluralize(count, "key") : "");
        const first = firstKey && escapeName(firstKey.text) + (firstKey.truncated ? "…" : "");
        setText(example, first ? `${count === 1 ? ":" : ", such as"} ${first}` : "");
      },
    };
  }

  // newKeyRow returns a row that flashes whenever the key is written after sinceRevision.
  #newKeyRow({ key, name }, sinceRevision) {
    const type = el("span");
    const value = el("span");
    const ttl = el("span", { class: "ttl" });
    const size = el("span", { class: "size" });
    const link = el(
      "a",
      { "data-row": keyRowID(key) },
      keyLabel(name),
      el("span", { class: "value" }, type, value),
      ttl,
      size,
    );
    let seen = BigInt(sinceRevision);

    return {
      node: el("li", {}, link),
      update: (row) => {
        const summary = row.collection;
        setAttribute(type, "class", summary ? "type" : "type plain");
        setText(type, summary?.type ?? "string");
        setText(value, summary ? describeLength(summary) : preview(row));
        setText(ttl, formatTTL(row));
        setText(size, formatBytes(row.size));
        setAttribute(link, "href", this.#hash({ key }));
        setAttribute(link, "aria-current", String(key === this.#query.key));

        if (BigInt(row.revision) <= seen || reducedMotion.matches) return;
        seen = BigInt(row.revision);
        link.animate({ backgroundColor: ["color-mix(in srgb, Highlight 30%, transparent)", "transparent"] }, 1500);
      },
    };
  }
}
