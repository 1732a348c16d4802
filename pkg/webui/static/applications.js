// This module renders the applications: one entry for each map that proxies serve.

import { el, renderList, setAttribute, setText, tableRow } from "./dom.js";
import { renderGrowth } from "./growth.js";
import { renderKeyCount } from "./key-count.js";
import { routeHash } from "./router.js";
import { formatTime } from "./time.js";
import { formatBytes } from "./values.js";

const byId = (id) => document.getElementById(id);

// renderApplications shows the maps that have a proxy, sorted as in the status.
export function renderApplications(status, meter) {
  const { maps, reporter } = status;
  const proxies = [...(status.proxies ?? []), ...(status.stale_proxies ?? [])];
  const applications = maps
    .map((map) => ({ map, proxies: proxies.filter((p) => p.map === map.name) }))
    .filter((a) => a.proxies.length > 0);

  renderList(
    byId("application-list"),
    applications,
    (a) => a.map.name,
    (a) => newApplication(a.map.name, meter, applications.length === 1),
  );

  byId("applications-empty").hidden = applications.length > 0;
  setText(byId("applications-empty"), `No proxy is reporting to ${reporter}. Local proxies report every few seconds.`);

  byId("applications-partial").hidden = !status.proxies_from_node;
  setText(
    byId("applications-partial"),
    `${reporter} cannot reach a monitor, so it shows what it knows itself. A proxy that does not report to ` +
      `${reporter} may be serving although it is missing here or has no figures.`,
  );
}

function newApplication(name, meter, showsCommands) {
  const node = byId("application").content.firstElementChild.cloneNode(true);
  const part = (selector) => node.querySelector(selector);

  setText(part("h3"), name);
  setAttribute(part("a"), "href", routeHash("keys", { map: name }));
  setAttribute(part("a"), "aria-label", `Browse keys of ${name}`);
  setAttribute(part("table"), "aria-label", `Proxies of ${name}`);
  part("details").open = showsCommands;

  return {
    node,
    update: ({ map, proxies }) => {
      renderKeyCount(part(".keys"), map);
      const { bytes, max_bytes: limit } = map.size;
      setText(part(".memory"), `${formatBytes(bytes)} of ${limit ? `its ${formatBytes(limit)} limit` : "memory"}`);
      renderGrowth(part(".growth"), map);
      setText(part(".writes"), `${formatNumber(meter.writes(name))} writes/s`);

      renderList(
        part("tbody"),
        proxies.map((p, i) => ({ ...p, i })),
        (p) => p.i,
        () => newRow(part("table")),
      );

      const remedies = proxies.filter((p) => p.remedy).map((p) => ({ label: labelOf(p), ...p.remedy }));
      renderList(part(".remedies"), remedies, JSON.stringify, newRemedy);

      const groups = groupByCommands(proxies);
      part("details").hidden = groups.length === 0;
      renderList(part(".commands"), groups, ({ commands }) => JSON.stringify(commands), newCommands);
    },
  };
}

function newRemedy({ label, text, command }) {
  return { node: el("p", {}, el("strong", {}, `${label}: `), `${text}: `, el("code", {}, command)) };
}

// groupByCommands lists each set of commands once, because an installed proxy has the same on every machine.
function groupByCommands(proxies) {
  const groups = new Map();
  for (const proxy of proxies.filter((p) => p.commands)) {
    const key = JSON.stringify(proxy.commands);
    if (!groups.has(key)) groups.set(key, { commands: proxy.commands, labels: [] });
    groups.get(key).labels.push(labelOf(proxy));
  }
  return [...groups.values()];
}

function newCommands({ commands }) {
  const title = el("h4");
  const entries = commands.map(({ text, command }) =>
    el("div", {}, el("dt", {}, text), el("dd", {}, el("code", {}, command))),
  );

  return {
    node: el("div", {}, title, el("dl", {}, ...entries)),
    update: ({ labels }) => setText(title, `On ${labels.join(", ")}`),
  };
}

// labelOf names a proxy as its row does.
function labelOf(proxy) {
  const { machine, remark } = describeProxy(proxy);
  return remark ? `${machine} (${remark})` : machine;
}

function newRow(table) {
  const [machine, state, clients, rate, commands, errors] = Array.from({ length: 6 }, () => el("span"));
  const remark = el("small");
  const since = el("small");
  const labelCells = [el("span", {}, machine, remark), el("span", {}, state, since)];
  const node = tableRow(table, ...labelCells, clients, rate, commands, errors);
  state.className = "sign";

  return {
    node,
    update: (proxy) => {
      const traffic = proxy.last_report ? undefined : proxy.traffic;
      const labels = describeProxy(proxy);
      setAttribute(node, "data-health", labels.health);
      setText(machine, labels.machine);
      setText(remark, labels.remark);
      setText(state, labels.state);
      setText(since, proxy.last_report ? `since ${formatTime(proxy.last_report)}` : "");

      setText(clients, traffic ? formatNumber(traffic.clients) : "–");
      setText(rate, traffic ? formatNumber(traffic.commands_per_second) : "–");
      renderCounts(commands, traffic?.top_commands, traffic ? "none" : "no report");
      renderCounts(errors, traffic?.errors, traffic ? "none" : "no report");
    },
  };
}

// describeProxy returns a proxy's labels. No node checks a proxy that is not installed, so it is only known to run.
function describeProxy({ map, name, node, state, health, user, host, traffic, access, last_report: lastReport }) {
  if (node) {
    return {
      machine: node,
      remark: name === map ? "" : `proxy ${name}`,
      state: health ? state : "unknown",
      health: health || "old",
    };
  }

  const remarks = [
    traffic.port ? `port ${traffic.port}` : (access?.socket ?? "Unix socket"),
    user && user !== "root" && `user ${user}`,
  ];
  return {
    machine: host ?? "Other host",
    remark: remarks.filter(Boolean).join(", "),
    state: lastReport ? "not reporting" : "running",
    health: lastReport ? "warning" : "healthy",
  };
}

// renderCounts lists counts by name, the highest first, or shows placeholder if there are none.
function renderCounts(parent, counts, placeholder) {
  const entries = Object.entries(counts ?? {}).sort((a, b) => b[1] - a[1]);

  renderList(
    parent,
    entries.length > 0 ? entries : [[placeholder]],
    ([name]) => name,
    ([name, count]) => {
      if (count === undefined) return { node: el("span", { class: "none" }, name) };

      const label = name === "other" ? name : name.toUpperCase(); // "other" is not an error code
      const number = el("span");
      return {
        node: el("span", {}, el("span", { class: "count" }, el("b", {}, label), " ", number), " "),
        update: ([, n]) => setText(number, formatNumber(n)),
      };
    },
  );
}

// formatNumber keeps a number short, and keeps a low rate from being rounded to zero.
function formatNumber(n) {
  if (n >= 100_000) return n.toLocaleString("en", { notation: "compact" });
  return n.toLocaleString("en", { maximumFractionDigits: n < 10 ? 1 : 0 });
}
