// This module renders the applications: one entry for each map that proxies serve.

import { el, renderList, setAttribute, setText, tableRow } from "./dom.js";
import { routeHash } from "./router.js";
import { formatBytes, pluralize } from "./values.js";

const byId = (id) => document.getElementById(id);
const questions = [
  ["Slow commands", "slowlog get"],
  ["Every command, live", "monitor"],
  ["Calls and time by command", "info commandstats"],
  ["Connections", "client list"],
];

// renderApplications shows the maps that have a proxy, sorted as in the status.
export function renderApplications({ maps, reporter, proxies = [] }, meter) {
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
  setText(
    byId("applications-empty"),
    `No proxy is reporting to ${reporter}. Each local proxy reports to the monitors every few seconds.`,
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
      setText(part(".keys"), `${pluralize(map.size.keys, "key")}, incl. internal`);
      setText(part(".memory"), `${formatBytes(map.size.bytes)} of memory`);
      setText(part(".writes"), `${formatNumber(meter.writes(name))} writes/s`);

      renderList(
        part("tbody"),
        proxies.map((p, i) => ({ ...p, i })),
        (p) => p.i,
        () => newRow(part("table")),
      );

      const prefix = cliPrefix(proxies);
      renderList(
        part("dl"),
        questions,
        ([, command]) => prefix + command,
        ([question, command]) => ({
          node: el("div", {}, el("dt", {}, question), el("dd", {}, el("code", {}, `${prefix} ${command}`))),
        }),
      );
    },
  };
}

// cliPrefix returns the command that runs redis-cli against one of proxies, preferably an installed one.
function cliPrefix(proxies) {
  const installed = proxies.find((p) => p.name);
  if (installed) return `sudo understudy redis cli ${installed.name} --`;

  const { port } = proxies[0].traffic;
  return port ? `redis-cli -p ${port}` : "redis-cli -s SOCKET";
}

function newRow(table) {
  const [machine, state, clients, rate, commands, errors] = Array.from({ length: 6 }, () => el("span"));
  const remark = el("small");
  const node = tableRow(table, el("span", {}, machine, remark), state, clients, rate, commands, errors);
  state.className = "sign";

  return {
    node,
    update: (proxy) => {
      const { traffic } = proxy;
      const labels = describeProxy(proxy);
      setAttribute(node, "data-health", labels.health);
      setText(machine, labels.machine);
      setText(remark, labels.remark);
      setText(state, labels.state);

      setText(clients, traffic ? formatNumber(traffic.clients) : "–");
      setText(rate, traffic ? formatNumber(traffic.commands_per_second) : "–");
      renderCounts(commands, traffic?.top_commands, traffic ? "none" : "no report");
      renderCounts(errors, traffic?.errors, traffic ? "none" : "no report");
    },
  };
}

// describeProxy returns a proxy's labels. No node checks a proxy that is not installed, so it is only known to run.
function describeProxy({ map, name, node, state, health, user, host, traffic }) {
  if (node) {
    return {
      machine: node,
      remark: name === map ? "" : `proxy ${name}`,
      state: health ? state : "unknown",
      health: health || "old",
    };
  }

  const remarks = [traffic.port && `port ${traffic.port}`, user && user !== "root" && `user ${user}`];
  return {
    machine: host ?? "Other host",
    remark: remarks.filter(Boolean).join(", "),
    state: "running",
    health: "healthy",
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

      const number = el("span");
      return {
        node: el("span", {}, el("span", { class: "count" }, el("b", {}, name.toUpperCase()), " ", number), " "),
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
