import { el, setText } from "./dom.js";
import { fetchJSON } from "./feed.js";

const timeout = 10_000; // ms
const statusTimeout = 2500; // ms
const freezeDuration = "5s";
const maxListedMaps = 3; // in a toast

const dialog = document.getElementById("confirm");
const confirmButton = document.getElementById("confirm-go");
const choice = document.getElementById("confirm-choice");
const notice = document.getElementById("confirm-notice");
let onConfirm; // handles a click on the dialog's button
let describe; // returns the dialog's text for a status, if that depends on one
let currentStatus; // undefined while it is unknown

document.getElementById("confirm-cancel").addEventListener("click", () => dialog.close());

// The second click of a double click would confirm a text that the first one has changed.
confirmButton.addEventListener("click", (e) => e.detail < 2 && onConfirm());

// updateDialog keeps an open dialog's prediction true. status is undefined while it is unknown.
export function updateDialog(status) {
  currentStatus = status;
  if (dialog.open && describe) setText(document.getElementById("confirm-text"), describe(status));
}

// confirmAction describes an action in a dialog, and runs it if the user confirms. description is a text, or a function
// of the status. If that has changed by the time of the click, the user must confirm again.
export function confirmAction({ title, description, button, choices = [], action }) {
  describe = typeof description === "function" ? description : undefined;
  let shown = describe?.(currentStatus) ?? description;

  setText(dialog.querySelector("h2"), title);
  setText(document.getElementById("confirm-text"), shown);
  setText(notice, "");
  setText(confirmButton, button);

  choice.hidden = choices.length === 0;
  choice.replaceChildren(
    choice.firstElementChild,
    ...choices.map((name, i) =>
      el(
        "label",
        {},
        el("input", { type: "radio", name: "choice", value: name, ...(i === 0 && { checked: "" }) }),
        ` ${name}`,
      ),
    ),
  );

  let isChecking = false;
  const confirm = async () => {
    if (isChecking) return;
    if (describe) {
      // The last status can be a second old.
      isChecking = true;
      const latest = await fetchJSON("/page/view", statusTimeout).catch(() => undefined);
      isChecking = false;
      if (!dialog.open || onConfirm !== confirm) return;

      updateDialog(latest);
      if (describe(latest) !== shown) {
        shown = describe(latest);
        setText(
          notice,
          "The cluster has changed, so nothing was done. Read the text again, and confirm if you still want to.",
        );
        return;
      }
    }

    dialog.close();
    toast(`${title}: in progress`);
    try {
      toast(await action(choice.querySelector("input:checked")?.value));
    } catch (e) {
      toast(e.rejected ? `Rejected: ${e.message}` : `No response, so the request may have taken effect: ${e.message}`);
    }
  };

  onConfirm = confirm;
  dialog.showModal();
}

let toastTimer;

// toast shows a message temporarily.
export function toast(message) {
  setText(document.getElementById("toast"), message);
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => setText(document.getElementById("toast"), ""), 2 * timeout);
}

// adminRequest sends an admin request with a deadline, so that it cannot take effect after the web UI has timed out.
async function adminRequest(method, path, message = {}) {
  const clock = await fetchJSON("/v1/clock", timeout);
  return fetchJSON(path, timeout, {
    method,
    body: JSON.stringify(message),
    headers: {
      "Content-Type": "application/json",
      "Understudy-Deadline": `${clock.run_id}.${clock.ms + timeout * 0.9}`,
    },
  });
}

const nodePath = (node, verb) => `/v1/nodes/${encodeURIComponent(node.name)}/${verb}`;

// switchover offers to change a map's primary. In a pair, it moves the whole node instead, which is requested as a
// switchover of the map default. Only a map that is on the pair's other node moves alone, and thereby rejoins the rest.
export function switchover(selected, { pair, maps }) {
  const defaultMap = maps.find((m) => m.name === "default");
  const movesNode = pair && selected.primary === defaultMap?.primary;
  const map = movesNode ? defaultMap : selected;

  const others = map.in_sync.filter((name) => name !== map.primary);
  confirmAction({
    title: movesNode ? `Change the primary of all maps on ${map.primary}` : `Change the primary of map ${map.name}`,
    button: "Change the primary",
    description: `${map.primary} hands over to the node that you choose. Requests are buffered for a few milliseconds, and none fails.`,
    choices: others.sort((a, b) => (b === map.candidate) - (a === map.candidate)),
    action: async (to) => describeSwitchover(await adminRequest("POST", "/v1/switchover", { map: map.name, to })),
  });
}

// describeSwitchover reports which maps a switchover moved, and which it left behind.
export function describeSwitchover({ map, from, to, moved, left_behind: leftBehind }) {
  const sentences = [`${to} took over ${listMaps([map, ...(moved ?? [])])} from ${from}`];
  if (leftBehind?.length > 0) {
    sentences.push(`Left behind: ${listMaps(leftBehind.map((m) => `${m.map} (${m.reason})`))}`);
  }
  return sentences.join(". ");
}

function listMaps(names) {
  const rest = names.length > maxListedMaps ? ` and ${names.length - maxListedMaps} more` : "";
  return `${names.length > 1 ? "maps" : "map"} ${names.slice(0, maxListedMaps).join(", ")}${rest}`;
}

export function maintenance(node) {
  const on = !node.maintenance;
  confirmAction({
    title: on ? `Start maintenance of ${node.name}` : `End maintenance of ${node.name}`,
    button: on ? "Start maintenance" : "End maintenance",
    description: on
      ? `${node.name} hands over the maps of which it is the primary, and its replicas are no longer kept in sync. Then no write waits for it. It stays in the cluster, and no spare replaces it.`
      : `${node.name} catches up, and its replicas rejoin the in-sync sets.`,
    action: async () => {
      const result = await adminRequest("PUT", nodePath(node, "maintenance"), { on });
      if (!result.on) return `${result.node} is back from maintenance`;
      return result.needed_reason
        ? `${result.node} is in maintenance, but do not stop it or remove its data yet: ${result.needed_reason}`
        : `${result.node} is in maintenance, and its replica is not needed`;
    },
  });
}

function failureImpact(status, { name }) {
  const impact = status?.nodes.find((n) => n.name === name)?.failure_impact;
  return impact ?? "The cluster's status is unknown. Without a monitor, no node takes over, and requests wait.";
}

export function kill(node) {
  confirmAction({
    title: `Kill ${node.name}`,
    button: `Kill ${node.name}`,
    description: (status) =>
      `The process exits immediately, as in a crash, and stays down until it is started again. ${failureImpact(status, node)}`,
    action: async () => `killed ${(await adminRequest("POST", nodePath(node, "kill"))).node}`,
  });
}

export function freeze(node) {
  confirmAction({
    title: `Freeze ${node.name}`,
    button: `Freeze ${node.name}`,
    description: (status) => `The process stops for ${freezeDuration}, as if it hung. ${failureImpact(status, node)}`,
    action: async () =>
      `${(await adminRequest("POST", nodePath(node, "freeze"), { duration: freezeDuration })).node} is frozen for ${freezeDuration}`,
  });
}
