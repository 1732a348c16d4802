import { Data } from "./data.js";
import { attribute, el, list, text } from "./dom.js";
import { showDrawing } from "./drawing.js";
import { direct, follow } from "./feed.js";
import { History } from "./history.js";
import { Maps } from "./maps.js";
import { Meter } from "./meter.js";
import { showNodes } from "./nodes.js";
import { showRecent } from "./recent.js";
import { showRequests } from "./requests.js";

const byId = (id) => document.getElementById(id);
const words = { well: "All is well", warning: "Something needs attention", failure: "Requests may fail" };
const meter = new Meter(), maps = new Maps(), history = new History(), data = new Data();
let cluster, heard, view, drawing;

const again = follow({ view: show, event, lost });

function show(now) {
  view = now;
  heard = new Date();
  byId("lost").hidden = true;
  document.body.classList.remove("lost");
  const measured = meter.take(view, performance.now());

  attribute(byId("state"), "data-health", view.health);
  text(byId("health"), view.cause ?? words[view.health]);
  text(byId("summary"), view.summary);
  const count = view.problems.length;
  text(byId("problems-title"), count === 0 ? "No problems" : count === 1 ? "1 problem" : `${count} problems`);
  list(byId("problems"), view.problems, (p) => p, (p) => ({ node: el("li", {}, p) }));
  text(byId("upgrade"), view.upgrade ?? "");
  document.title = view.health === "well" ? "Understudy" : `(!) ${view.cause ?? "Understudy"}`;
  text(byId("source"), `as ${view.by} sees it, shown by ${location.host}`);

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
  if (before && before !== cluster) { // another registry counts its events anew
    history.clear();
    again();
  }
}

// lost says that the page is old, and where there is a newer one.
function lost(why, answered) {
  text(byId("lost-text"), answered ? `${location.host} cannot say how the cluster is: ${why}.` : `${location.host} does not answer.`);
  if (heard) {
    attribute(byId("state"), "data-health", "old");
    text(byId("health"), `This is how it was at ${heard.toLocaleTimeString("en-GB")}`);
    document.title = "(?) Understudy";
  }
  const others = [...(view?.monitors ?? []), ...(view?.nodes ?? [])].filter((p) => direct && p.address !== location.host);
  const links = others.flatMap((p) => [" ", el("a", { href: `${location.protocol}//${p.address}/` }, p.name)]);
  byId("lost-links").replaceChildren(...(links.length ? ["See the same page at:", ...links] : []));
  byId("lost").hidden = false;
  document.body.classList.add("lost");
}
