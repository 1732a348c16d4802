import { KeyBrowser } from "./data.js";
import { attribute, el, text } from "./dom.js";
import { showDrawing } from "./drawing.js";
import { direct, subscribe } from "./feed.js";
import { showFindings } from "./findings.js";
import { History } from "./history.js";
import { Maps } from "./maps.js";
import { Meter } from "./meter.js";
import { showNodes } from "./nodes.js";
import { showRecent } from "./recent.js";
import { showRequests } from "./requests.js";
import { startRouter } from "./router.js";

const byId = (id) => document.getElementById(id);
const headlines = { healthy: "Cluster is healthy", warning: "Cluster needs attention", failure: "Requests may fail" };
const meter = new Meter(), maps = new Maps(), history = new History(), keyBrowser = new KeyBrowser();
let cluster, updatedAt, view, drawing;

const replay = subscribe({ view: show, event, lost });
startRouter(() => {
  keyBrowser.applyRoute();
  if (view) showNodes(view, meter); // a hidden canvas cannot be drawn
});

function show(now) {
  view = now;
  updatedAt = new Date();
  byId("lost").hidden = true;
  document.body.classList.remove("lost");
  meter.update(view, performance.now());

  attribute(byId("state"), "data-health", view.health);
  text(byId("health"), view.cause ?? headlines[view.health]);
  text(byId("summary"), view.summary);
  showBadge(view.health, headlines[view.health]);
  document.title = view.health === "healthy" ? "Understudy" : `(!) ${view.cause ?? "Understudy"}`;
  text(byId("source"), `Reported by ${view.reporter}, via ${location.host}`);

  showDrawing(view, meter);
  showFindings(view);
  showRecent(view);
  showRequests(view, meter.total);
  history.showWaits(view.changes ?? []);
  maps.show(view, meter);
  keyBrowser.show(view);
  showNodes(view, meter);
}

function showBadge(health, label) {
  attribute(byId("health-badge"), "data-health", health);
  text(byId("health-badge"), label);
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
  showBadge("old", "Status unknown");
  if (updatedAt) {
    attribute(byId("state"), "data-health", "old");
    text(byId("health"), `Last known status, as of ${updatedAt.toLocaleTimeString("en-GB")}`);
    document.title = "(?) Understudy";
  }
  const others = [...(view?.monitors ?? []), ...(view?.nodes ?? [])].filter((p) => direct && p.address !== location.host);
  const links = others.flatMap((p) => [" ", el("a", { href: `${location.protocol}//${p.address}/${location.hash}` }, p.name)]);
  byId("lost-links").replaceChildren(...(links.length ? ["Open the web UI at:", ...links] : []));
  byId("lost").hidden = false;
  document.body.classList.add("lost");
}
