import { Data } from "./data.js";
import { attribute, el, list, text } from "./dom.js";
import { showDrawing } from "./drawing.js";
import { direct, subscribe } from "./feed.js";
import { History } from "./history.js";
import { Maps } from "./maps.js";
import { Meter } from "./meter.js";
import { showNodes } from "./nodes.js";
import { showRecent } from "./recent.js";
import { showRequests } from "./requests.js";

const byId = (id) => document.getElementById(id);
const headlines = { healthy: "Cluster is healthy", warning: "Cluster needs attention", failure: "Requests may fail" };
const meter = new Meter(), maps = new Maps(), history = new History(), data = new Data();
let cluster, updatedAt, view, drawing;

const replay = subscribe({ view: show, event, lost });

function show(now) {
  view = now;
  updatedAt = new Date();
  byId("lost").hidden = true;
  document.body.classList.remove("lost");
  const measured = meter.update(view, performance.now());

  attribute(byId("state"), "data-health", view.health);
  text(byId("health"), view.cause ?? headlines[view.health]);
  text(byId("summary"), view.summary);
  const count = view.problems.length;
  text(byId("problems-title"), count === 0 ? "No problems" : count === 1 ? "1 problem" : `${count} problems`);
  list(byId("problems"), view.problems, (p) => p, (p) => ({ node: el("li", {}, p) }));
  text(byId("upgrade"), view.upgrade ?? "");
  document.title = view.health === "healthy" ? "Understudy" : `(!) ${view.cause ?? "Understudy"}`;
  text(byId("source"), `reported by ${view.reporter}, via ${location.host}`);

  showDrawing(view, meter);
  showRecent(view);
  showRequests(view, meter.total);
  history.showWaits(view.changes ?? []);
  maps.show(view, meter);
  data.show(view);
  showNodes(view, meter, measured);
}

function event(name, e) {
  if (name === "history") {
    history.add(e);
    drawing ??= requestAnimationFrame(() => { drawing = undefined; history.show(); });
    return;
  }
  const before = cluster;
  cluster = e.cluster;
  if (before && before !== cluster) { // a new registry restarts the event IDs
    history.clear();
    replay();
  }
}

// lost marks the status as stale, and links to the web UI of the other processes.
function lost(reason, rejected) {
  text(byId("lost-text"), rejected ? `${location.host} cannot report the cluster status: ${reason}.` : `${location.host} is not responding.`);
  if (updatedAt) {
    attribute(byId("state"), "data-health", "old");
    text(byId("health"), `Last known status, as of ${updatedAt.toLocaleTimeString("en-GB")}`);
    document.title = "(?) Understudy";
  }
  const others = [...(view?.monitors ?? []), ...(view?.nodes ?? [])].filter((p) => direct && p.address !== location.host);
  const links = others.flatMap((p) => [" ", el("a", { href: `${location.protocol}//${p.address}/` }, p.name)]);
  byId("lost-links").replaceChildren(...(links.length ? ["Open the web UI at:", ...links] : []));
  byId("lost").hidden = false;
  document.body.classList.add("lost");
}
