// Writes from the web UI use the client API, so its permissions and errors apply.

import { ask, toast } from "./admin.js";
import { text } from "./dom.js";
import { get } from "./feed.js";
import { count, keyPath, oneLine, preview, rejection } from "./values.js";

const timeout = 30_000; // ms
const maxValue = 3 << 19; // bytes

const dialog = document.getElementById("edit");
const part = (name) => document.getElementById(`edit-${name}`);
let save; // the action of its button

part("cancel").addEventListener("click", () => dialog.close());
// The second click of a double click would overwrite what the first one has found.
part("save").addEventListener("click", (e) => e.detail < 2 && save());
part("file").addEventListener("change", () => { part("value").disabled = part("file").files.length > 0; });

const write = (method, path, headers, body) => get(path, timeout, { method, headers, body });

// unchanged is the condition that a key is unchanged since it was shown. A missing key has revision 0.
const unchanged = (revision) => (revision === "0" ? { "If-None-Match": "*" } : { "If-Match": `"${revision}"` });

const start = (key) => preview({ ...key, text: key.text.slice(0, 200), truncated: key.truncated || key.text.length > 200 });

// edit lets the user write a key. shown is its current state, or undefined for a new key.
export function edit(map, name, shown, done) {
  // A text field would alter other values, because it drops carriage returns.
  const editable = !shown || !(shown.binary || shown.truncated || shown.text.includes("\r"));
  let seen = { name, revision: shown?.revision ?? "0" };
  text(part("title"), `${shown ? "Edit key in" : "New key in"} map ${map}`);
  Object.assign(part("key"), { value: shown ? oneLine(name) : name, readOnly: Boolean(shown) });
  Object.assign(part("value"), { value: shown && editable ? shown.text : "", disabled: false });
  part("value").placeholder = editable ? "" : "This value cannot be edited here. What you enter replaces it.";
  part("file").value = "";
  part("ttl").value = !shown?.has_lease ? "" : shown.ttl % 60 ? `${shown.ttl}s` : `${shown.ttl / 60}m`;
  const tell = (message, button) => {
    text(part("problem"), message);
    text(part("save"), button);
    part("save").disabled = false;
  };
  tell("", "Save");
  const own = save = async () => {
    const key = shown ? name : part("key").value, ttl = part("ttl").value.trim(), value = part("file").files[0] ?? part("value").value;
    part("save").disabled = true;
    const failure = await (async () => {
      if (!editable && value === "") throw rejection("enter the new value, or choose a file");
      if (value.size > maxValue) throw rejection(`the file is too large: ${count(value.size, "byte")}, limit 1.5 MiB`);
      await write("PUT", keyPath(map, key) + (ttl && `?${new URLSearchParams({ ttl })}`), unchanged(key === seen.name ? seen.revision : "0"), value);
    })().catch((e) => e);
    const now = failure?.code === "precondition_failed" && await get(`/page/data?${new URLSearchParams({ map, key, prefix: key })}`, timeout).then((d) => d.open, () => false);
    const waiting = save === own && dialog.open; // the user may have closed the dialog
    if (!failure) {
      if (waiting) dialog.close();
      toast(`saved "${oneLine(key)}"`);
      done(key);
    } else if (now && waiting) {
      seen = { name: key, revision: now.revision };
      if (now.revision === "0") tell("Not saved: the key was deleted in the meantime.", "Recreate");
      else tell(`Not saved: the key was written at revision ${now.revision}, and its value is now: ${start(now)}`, "Overwrite");
    } else {
      (waiting ? tell : toast)(failure.rejected ? `Not saved: ${failure.message}` : `Outcome unknown; it may have been saved: ${failure.message}`, "Save");
    }
  };
  dialog.showModal();
  part(shown ? "value" : "key").focus();
}

export function remove(map, name, shown, done) {
  ask({
    title: `Delete key from map ${map}`, button: "Delete the key",
    what: `${oneLine(name)} will be deleted, unless it has changed since revision ${shown.revision}. Value: ${start(shown)}`,
    action: async () => {
      await write("DELETE", keyPath(map, name), unchanged(shown.revision)).catch((e) => {
        throw e.code === "precondition_failed" ? rejection("the key was written or deleted in the meantime. Review it and retry.") : e;
      }).finally(done);
      return `deleted "${oneLine(name)}"`;
    },
  });
}
