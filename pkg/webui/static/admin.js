import { el, text } from "./dom.js";
import { get } from "./feed.js";

const timeout = 10_000; // ms
const freezeDuration = "5s";

const dialog = document.getElementById("confirm");
const go = document.getElementById("confirm-go");
const choice = document.getElementById("confirm-choice");
let chosen; // the action that the dialog confirms

document.getElementById("confirm-cancel").addEventListener("click", () => dialog.close());
go.addEventListener("click", () => {
  dialog.close();
  chosen();
});

// ask describes an action in a dialog, and runs it if the user confirms.
export function ask({ title, what, button, choices = [], action }) {
  text(dialog.querySelector("h2"), title);
  text(document.getElementById("confirm-text"), what);
  text(go, button);
  choice.hidden = choices.length === 0;
  choice.replaceChildren(choice.firstElementChild, ...choices.map((name, i) =>
    el("label", {}, el("input", { type: "radio", name: "choice", value: name, ...(i === 0 && { checked: "" }) }), ` ${name}`)));
  chosen = async () => {
    toast(`${title}: in progress`);
    try {
      toast(await action(choice.querySelector("input:checked")?.value));
    } catch (e) {
      toast(e.rejected ? `Rejected: ${e.message}` : `No response, so the request may have taken effect: ${e.message}`);
    }
  };
  dialog.showModal();
}

let toastTimer;

// toast shows a message temporarily.
export function toast(message) {
  text(document.getElementById("toast"), message);
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => text(document.getElementById("toast"), ""), 2 * timeout);
}

// send sends an admin request with a deadline, so that it cannot take effect after the web UI has timed out.
async function send(method, path, message = {}) {
  const clock = await get("/v1/clock", timeout);
  return get(path, timeout, {
    method, body: JSON.stringify(message),
    headers: { "Content-Type": "application/json", "Understudy-Deadline": `${clock.run_id}.${clock.ms + timeout * 0.9}` },
  });
}

const ofNode = (node, verb) => `/v1/nodes/${encodeURIComponent(node.name)}/${verb}`;

export function switchover(map) {
  const others = map.in_sync.filter((name) => name !== map.primary);
  ask({
    title: `Change the primary of map ${map.name}`, button: "Change the primary",
    what: `${map.primary} hands over to the node that you choose. Requests are buffered for a few milliseconds, and none fails.`,
    choices: others.sort((a, b) => (b === map.candidate) - (a === map.candidate)),
    action: async (to) => {
      const done = await send("POST", "/v1/switchover", { map: map.name, to });
      return `${done.to} took over map ${done.map} from ${done.from}`;
    },
  });
}

export function maintenance(node) {
  const on = !node.maintenance;
  ask({
    title: on ? `Start maintenance of ${node.name}` : `End maintenance of ${node.name}`, button: on ? "Start maintenance" : "End maintenance",
    what: on
      ? `${node.name} hands over the maps of which it is the primary, and its replicas are no longer kept in sync. Then no write waits for it. It stays in the cluster, and no spare replaces it.`
      : `${node.name} catches up, and its replicas rejoin the in-sync sets.`,
    action: async () => {
      const done = await send("PUT", ofNode(node, "maintenance"), { on });
      if (!done.on) return `${done.node} is back from maintenance`;
      return done.needed_reason ? `${done.node} is in maintenance, but do not stop it or remove its data yet: ${done.needed_reason}` : `${done.node} is in maintenance, and its replica is not needed`;
    },
  });
}

export function kill(node) {
  ask({
    title: `Kill ${node.name}`, button: `Kill ${node.name}`,
    what: `The process exits immediately, as in a crash, and stays down until it is started again. ${node.failure_impact}`,
    action: async () => `killed ${(await send("POST", ofNode(node, "kill"))).node}`,
  });
}

export function freeze(node) {
  ask({
    title: `Freeze ${node.name}`, button: `Freeze ${node.name}`,
    what: `The process stops for ${freezeDuration}, as if it hung. ${node.failure_impact}`,
    action: async () => `${(await send("POST", ofNode(node, "freeze"), { duration: freezeDuration })).node} is frozen for ${freezeDuration}`,
  });
}
