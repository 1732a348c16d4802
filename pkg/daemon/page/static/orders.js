import { el, text } from "./dom.js";
import { get } from "./feed.js";

const patience = 10_000; // ms
const frozen = "5s";

const dialog = document.getElementById("order");
const go = document.getElementById("order-go");
const choice = document.getElementById("order-choice");
let chosen; // what go does

document.getElementById("order-cancel").addEventListener("click", () => dialog.close());
go.addEventListener("click", () => {
  dialog.close();
  chosen();
});

// ask says what an order will do, and gives it if the user agrees.
export function ask({ title, what, button, choices = [], order }) {
  text(dialog.querySelector("h2"), title);
  text(document.getElementById("order-text"), what);
  text(go, button);
  choice.hidden = choices.length === 0;
  choice.replaceChildren(choice.firstElementChild, ...choices.map((name, i) =>
    el("label", {}, el("input", { type: "radio", name: "choice", value: name, ...(i === 0 && { checked: "" }) }), ` ${name}`)));
  chosen = async () => {
    say(`${title}: under way`);
    try {
      say(await order(choice.querySelector("input:checked")?.value));
    } catch (e) {
      say(e.answered ? `Not done: ${e.message}` : `No answer came, so the order may have been carried out: ${e.message}`);
    }
  };
  dialog.showModal();
}

let silence;

// say shows the result of an order for a while.
export function say(sentence) {
  text(document.getElementById("answer"), sentence);
  clearTimeout(silence);
  silence = setTimeout(() => text(document.getElementById("answer"), ""), 2 * patience);
}

// send gives an order with a deadline: it is not carried out after this page has given up.
async function send(method, path, message = {}) {
  const clock = await get("/v1/clock", patience);
  return get(path, patience, {
    method, body: JSON.stringify(message),
    headers: { "Content-Type": "application/json", "Understudy-Deadline": `${clock.run}.${clock.ms + patience * 0.9}` },
  });
}

const ofNode = (node, action) => `/v1/nodes/${encodeURIComponent(node.name)}/${action}`;

export function switchover(map) {
  const others = map.in_sync.filter((name) => name !== map.primary);
  ask({
    title: `Change the primary of map ${map.name}`, button: "Change the primary",
    what: `${map.primary} hands over to the node that you choose. Requests wait meanwhile, for some milliseconds, and none fails.`,
    choices: others.sort((a, b) => (b === map.next) - (a === map.next)),
    order: async (to) => {
      const done = await send("POST", "/v1/switchover", { map: map.name, to });
      return `${done.to} took over map ${done.map} from ${done.from}`;
    },
  });
}

export function maintenance(node) {
  const on = !node.maintenance;
  ask({
    title: on ? `Begin maintenance of ${node.name}` : `End maintenance of ${node.name}`, button: on ? "Begin" : "End",
    what: on
      ? `${node.name} hands over the maps of which it is the primary, and its copies are no longer kept in sync. Then no write waits for it. It stays in the cluster, and no spare replaces it.`
      : `${node.name} gets the writes that it lacks, and its copies are in sync again.`,
    order: async () => {
      const done = await send("PUT", ofNode(node, "maintenance"), { on });
      if (!done.on) return `${done.node} is back from maintenance`;
      return done.needed ? `${done.node} is in maintenance, but do not stop it or remove its data yet: ${done.needed}` : `${done.node} is in maintenance, and its copy is not needed`;
    },
  });
}

export function kill(node) {
  ask({
    title: `Kill ${node.name}`, button: `Kill ${node.name}`,
    what: `The process ends at once, as in a crash, and stays down until it is started again. ${node.if_failed}`,
    order: async () => `killed ${(await send("POST", ofNode(node, "kill"))).node}`,
  });
}

export function freeze(node) {
  ask({
    title: `Freeze ${node.name}`, button: `Freeze ${node.name}`,
    what: `The process stops for ${frozen}, as if it hung. ${node.if_failed}`,
    order: async () => `${(await send("POST", ofNode(node, "freeze"), { for: frozen })).node} is frozen for ${frozen}`,
  });
}
