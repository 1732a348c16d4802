import { updateDialog } from "./admin.js";
import { renderApplications } from "./applications.js";
import { renderCapacity } from "./capacity.js";
import { setAttribute, setText } from "./dom.js";
import { renderLastFailover } from "./failover.js";
import { subscribe } from "./feed.js";
import { renderFindings } from "./findings.js";
import { EventLog } from "./history.js";
import { KeyBrowser } from "./key-browser.js";
import { MapTable } from "./maps.js";
import { Meter } from "./meter.js";
import { renderNodes } from "./nodes.js";
import { hideOutage, renderOutage } from "./outage.js";
import { renderRequests } from "./requests.js";
import { startRouter } from "./router.js";
import { formatTime } from "./time.js";
import { renderTopology } from "./topology.js";

const byId = (id) => document.getElementById(id);
const headlines = {
  healthy: "Cluster is healthy",
  warning: "Cluster needs attention",
  failure: "Requests are failing",
};
const meter = new Meter();
const maps = new MapTable();
const eventLog = new EventLog();
const keyBrowser = new KeyBrowser();

let cluster;
let updatedAt;
let status;
let pendingFrame;

const replay = subscribe({ onStatus, onEvent, onError });
startRouter(() => {
  keyBrowser.applyRoute();
  if (status) renderNodes(status, meter); // a hidden canvas cannot be drawn
});

function onStatus(latest) {
  hideOutage();
  if (latest.starting) {
    showUnknown("Starting", `The monitor ${latest.reporter} is starting`);
    return;
  }

  status = latest;
  updatedAt = new Date();
  updateDialog(status);
  meter.update(status, performance.now());

  setAttribute(byId("state"), "data-health", status.health);
  setText(byId("health"), status.cause ?? headlines[status.health]);
  setText(byId("summary"), status.summary);
  renderBadge(status.health, headlines[status.health]);
  document.title = status.health === "healthy" ? "Understudy" : `(!) ${status.cause ?? "Understudy"}`;
  setText(byId("source"), `Reported by ${status.reporter}, via ${location.host}`);

  renderTopology(status, meter);
  renderCapacity(status);
  renderFindings(status);
  renderLastFailover(status);
  renderRequests(status, meter.total);
  eventLog.update(status);
  renderApplications(status, meter);
  maps.render(status, meter);
  keyBrowser.render(status);
  renderNodes(status, meter);
}

function renderBadge(health, label) {
  setAttribute(byId("health-badge"), "data-health", health);
  setText(byId("health-badge"), label);
}

function onEvent(name, e) {
  if (name === "history") {
    eventLog.add(e);
    cancelAnimationFrame(pendingFrame); // render a burst of events once
    pendingFrame = requestAnimationFrame(() => eventLog.render());
    return;
  }

  const previous = cluster;
  cluster = e.cluster;
  if (previous && previous !== cluster) {
    // A new registry restarts the event IDs.
    eventLog.clear();
    replay();
  }
}

function onError(reason, rejected) {
  renderOutage(status, rejected && reason);
  showUnknown("Status unknown", updatedAt && `Last known status, as of ${formatTime(updatedAt)}`);
}

// showUnknown marks the status as stale. headline may be undefined if there has been no status.
function showUnknown(label, headline) {
  updateDialog(undefined);
  renderBadge("old", label);
  eventLog.refreshDates();

  if (headline) {
    setAttribute(byId("state"), "data-health", "old");
    setText(byId("health"), headline);
    document.title = "(?) Understudy";
  }
}
