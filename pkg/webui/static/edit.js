// Writes from the web UI use the client API, so its permissions and errors apply.

import { confirmAction, toast } from "./admin.js";
import { setText } from "./dom.js";
import { fetchJSON } from "./feed.js";
import { displayName, escapeName, isInternal, shorten, splitKey, storedKey } from "./names.js";
import { dataPath, keyPath, pluralize, preview, rejection } from "./values.js";

const timeout = 30_000; // ms
const maxValue = 3 << 19; // bytes

const dialog = document.getElementById("edit");
const part = (name) => document.getElementById(`edit-${name}`);
let save; // the action of its button
let onRename;

part("cancel").addEventListener("click", () => dialog.close());

// The second click of a double click would overwrite what the first one has found.
part("save").addEventListener("click", (e) => e.detail < 2 && save());
for (const name of ["key", "ttl"]) {
  part(name).addEventListener("keydown", (e) => {
    if (e.key !== "Enter" || e.isComposing) return;
    e.preventDefault(); // It would also press the button that gets the focus when the dialog closes.
    if (!e.repeat) part("save").click();
  });
}
part("key").addEventListener("input", () => onRename());
part("file").addEventListener("change", () => {
  part("value").disabled = part("file").files.length > 0;
});

async function write(method, map, key, { query = "", revision, body }) {
  if (isInternal(key)) throw rejection("this key is internal to the Redis layer");

  return await fetchJSON(keyPath(map, key) + query, timeout, { method, headers: preconditionHeaders(revision), body });
}

const shortName = (key) => shorten(displayName(key));

const describePlace = (map, database) => (database ? `database ${database} of map ${map}` : `map ${map}`);

// A key that is written all the time never has the revision that was shown, so a user who has been warned may replace any.
const anyRevision = "*";

// preconditionHeaders is the condition that a key is unchanged since it was shown. A missing key has revision 0.
function preconditionHeaders(revision) {
  if (revision === "0") return { "If-None-Match": "*" };
  return { "If-Match": revision === anyRevision ? "*" : `"${revision}"` };
}

// readLatest returns the current state of a key, or false if that is unknown.
const readLatest = (map, key) =>
  fetchJSON(dataPath({ map, db: 0, key, prefix: key }), timeout).then(
    (d) => d.open,
    () => false,
  );

const hasTTL = (key) => Boolean(key?.has_deadline || key?.has_lease);

const shortPreview = (key) =>
  preview({ ...key, text: key.text.slice(0, 200), truncated: key.truncated || key.text.length > 200 });

// createKey lets the user add a key to a Redis database, which is 0 for ordinary keys. The name begins as prefix.
// onDone receives the stored key.
export function createKey(map, database, prefix, onDone) {
  setText(part("title"), `New key in ${describePlace(map, database)}`);
  Object.assign(part("key"), { value: escapeName(prefix), readOnly: false });
  openEditor(map, () => storedKey(database, part("key").value), undefined, onDone);
}

// editKey lets the user replace the value of a stored key. shown is its current state.
export function editKey(map, key, shown, onDone) {
  setText(part("title"), `Edit key in ${describePlace(map, splitKey(key).database)}`);
  Object.assign(part("key"), { value: displayName(key), readOnly: true });
  openEditor(map, () => key, shown, onDone);
}

// openEditor shows the form. readKey returns the stored key to write, or throws a rejection.
function openEditor(map, readKey, shown, onDone) {
  // A text field would alter other values, because it drops carriage returns.
  const editable = !shown || !(shown.binary || shown.truncated || shown.text.includes("\r"));
  let expected = shown && { key: readKey(), revision: shown.revision };

  part("escapes").hidden = Boolean(shown);
  Object.assign(part("value"), { value: shown && editable ? shown.text : "", disabled: false });
  part("value").placeholder = editable ? "" : "This value cannot be edited here. What you enter replaces it.";
  part("file").value = "";
  part("ttl").value = hasTTL(shown) ? "keep" : "";
  let knowsTTL = hasTTL(shown); // only then does an empty field remove one

  const setStatus = (message, button) => {
    setText(part("problem"), message);
    setText(part("save"), button);
    part("save").disabled = false;
  };
  setStatus("", "Save");

  onRename = () => {
    if (knowsTTL && part("ttl").value === "keep") part("ttl").value = "";
    knowsTTL = false;
    expected = undefined;
    setStatus("", "Save");
  };

  const warnOfChange = (latest) => {
    const isNewTTL = hasTTL(latest) && !knowsTTL;
    knowsTTL ||= isNewTTL;
    if (isNewTTL) part("ttl").value ||= "keep";

    const ttl = isNewTTL ? "has a TTL, " : "";
    setStatus(
      `Not saved: the key was written at revision ${latest.revision}, ${ttl}and its value is now: ${shortPreview(latest)}`,
      "Overwrite",
    );
  };

  const submit = async () => {
    let key;
    try {
      key = readKey();
    } catch (e) {
      setStatus(`Not saved: ${e.message}`, "Save");
      return;
    }

    const value = part("file").files[0] ?? part("value").value;
    const revision = key === expected?.key ? expected.revision : "0";
    const ttl = part("ttl").value.trim() || (revision === anyRevision && !knowsTTL ? "keep" : "");
    part("save").disabled = true;

    const error = await (async () => {
      if (!editable && value === "") throw rejection("enter the new value, or choose a file");
      if (ttl === "keep" && revision === "0") throw rejection("there is no TTL to keep: enter one, or clear the field");
      if (value.size > maxValue) {
        throw rejection(`the file is too large: ${pluralize(value.size, "byte")}, limit 1.5 MiB`);
      }
      await write("PUT", map, key, { query: ttl && `?${new URLSearchParams({ ttl })}`, revision, body: value });
    })().catch((e) => e);

    const latest = error?.code === "precondition_failed" && (await readLatest(map, key));

    const stillOpen = save === submit && dialog.open; // the user may have closed the dialog
    if (!error) {
      if (stillOpen) dialog.close();
      toast(`saved "${shortName(key)}"`);
      onDone(key);
    } else if (latest?.collection && stillOpen) {
      setStatus("Not saved: the key is a Redis collection. Edit it with a Redis client.", "Save");
    } else if (latest && stillOpen) {
      const exists = latest.revision !== "0";
      expected = { key, revision: exists ? anyRevision : "0" };
      if (exists) warnOfChange(latest);
      else setStatus("Not saved: the key no longer exists.", "Recreate");
    } else {
      (stillOpen ? setStatus : toast)(
        error.rejected ? `Not saved: ${error.message}` : `Outcome unknown; it may have been saved: ${error.message}`,
        "Save",
      );
    }
  };

  save = submit;
  dialog.showModal();
  part(shown ? "value" : "key").focus();
}

// deleteKey deletes a key unless it differs from shown. In that case it asks again, and then deletes any value.
export function deleteKey(map, key, shown, onDone, isWarning = false) {
  const description = isWarning
    ? `${shortName(key)} has changed, and was not deleted. It will be deleted even if it changes again.`
    : `${shortName(key)} will be deleted, unless it has changed since revision ${shown.revision}.`;

  confirmAction({
    title: `Delete key from ${describePlace(map, splitKey(key).database)}`,
    button: isWarning ? "Delete it anyway" : "Delete the key",
    description: `${description} Value: ${shortPreview(shown)}`,
    action: async () => {
      const revision = isWarning ? anyRevision : shown.revision;
      const error = await write("DELETE", map, key, { revision }).then(
        () => undefined,
        (e) => e,
      );
      onDone();
      if (!error) return `deleted "${shortName(key)}"`;
      if (error.code !== "precondition_failed") throw error;

      const latest = await readLatest(map, key);
      if (!latest || latest.revision === "0") throw rejection("the key has changed or no longer exists.");
      if (document.querySelector("dialog[open]")) throw rejection("the key has changed."); // The user has moved on.
      deleteKey(map, key, latest, onDone, true);
      return "";
    },
  });
}
