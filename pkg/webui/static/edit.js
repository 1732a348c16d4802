// Writes from the web UI use the client API, so its permissions and errors apply.

import { ask, toast } from "./admin.js";
import { text } from "./dom.js";
import { get } from "./feed.js";
import { readPairs } from "./pairs.js";
import { count, keyPath, mapPath, oneLine, preview, rejection } from "./values.js";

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
  text(part("title"), `${shown ? "Change a key of" : "New key in"} map ${map}`);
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
      toast(`set "${oneLine(key)}"`);
      done(key);
    } else if (now && waiting) {
      seen = { name: key, revision: now.revision };
      if (now.revision === "0") tell("Not saved: the key was deleted in the meantime.", "Create it again");
      else tell(`Not saved: the key was written at revision ${now.revision}, and its value is now: ${start(now)}`, "Overwrite that");
    } else {
      (waiting ? tell : toast)(failure.rejected ? `Not saved: ${failure.message}` : `Outcome unknown; it may have been saved: ${failure.message}`, "Save");
    }
  };
  dialog.showModal();
  part(shown ? "value" : "key").focus();
}

export function remove(map, name, shown, done) {
  ask({
    title: `Delete a key of map ${map}`, button: "Delete the key",
    what: `${oneLine(name)} is deleted, unless it was written after revision ${shown.revision}. Its value then: ${start(shown)}`,
    action: async () => {
      await write("DELETE", keyPath(map, name), unchanged(shown.revision)).catch((e) => {
        throw e.code === "precondition_failed" ? rejection("the key was written or deleted in the meantime. Review it and retry.") : e;
      }).finally(done);
      return `deleted "${oneLine(name)}"`;
    },
  });
}

// drop accepts files of key=value lines that are chosen, or dropped anywhere in the window. writable returns
// the map that is shown, if the user may write to it.
export function drop(section, writable, done) {
  async function take(files) {
    const map = writable(), [file] = files;
    try {
      if (!map) throw rejection("you have no write permission for this map");
      if (files.length > 1) throw rejection("drop one file at a time");
      const pairs = await readPairs(file), keys = count(pairs.size, "key");
      const some = [...pairs.keys()].slice(0, 5).map(oneLine).join(", ") + (pairs.size > 5 ? ", …" : "");
      ask({
        title: `Set ${keys} in map ${map}`, button: `Set ${keys}`,
        what: `${file.name} has ${some}. They are written atomically, and existing keys are overwritten.`,
        action: async () => {
          await write("PATCH", `${mapPath(map)}/state`, { Prefer: "return=minimal" }, JSON.stringify(Object.fromEntries(pairs))).finally(done);
          return `set ${keys} from ${file.name}`;
        },
      });
    } catch (e) {
      toast(`${file.name}: ${e.message} (nothing was sent)`);
    }
  }
  const chooser = document.getElementById("data-file");
  document.getElementById("data-choose").addEventListener("click", () => chooser.click());
  chooser.addEventListener("change", () => take([...chooser.files]).finally(() => { chooser.value = ""; }));
  for (const name of ["dragover", "dragleave", "drop"]) {
    document.addEventListener(name, (e) => {
      if (!e.dataTransfer.types.includes("Files") || e.target === part("file")) return;
      e.preventDefault(); // the browser would show the file instead of the web UI
      if (document.querySelector("dialog[open]")) return;
      section.classList.toggle("target", name === "dragover" && Boolean(writable()));
      if (name === "drop" && e.dataTransfer.files.length) take([...e.dataTransfer.files]);
    });
  }
}
