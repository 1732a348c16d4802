// Formatting of keys and values for display and for URLs.

import { base64Key, isMalformed, toBytes } from "./key-text.js";

// escapeControls escapes invisible and bidirectional control characters.
export const escapeControls = (text) =>
  text.replace(
    /[\p{Cc}\p{Bidi_Control}\u200b\u2028\u2029\ufeff]/gu,
    (c) => ({ "\n": "\\n", "\r": "\\r", "\t": "\\t" })[c] ?? `\\u${c.charCodeAt(0).toString(16).padStart(4, "0")}`,
  );

// escapeLines is like escapeControls for a text of several lines, whose line breaks and tabs it keeps.
export const escapeLines = (text) => text.replace(/[^\r\n\t]+|\r(?!\n)/g, escapeControls);

export const pluralize = (n, noun, plural = `${noun}s`) => `${n.toLocaleString("en")} ${n === 1 ? noun : plural}`;

// preview returns the beginning of a value as one line.
export function preview(value) {
  if (value.size === 0 && !value.collection) return "(empty)";
  if (value.escaped) {
    // A binary header, such as a pickle's, would fill the line.
    const text = value.text.replace(/(\\\\)|(?:\\x..){3,}/g, (_, backslash) => backslash ?? "…");
    return value.truncated ? `${text}…` : text;
  }
  return `${value.binary ? `(${pluralize(value.size, "byte")}) ` : ""}${escapeControls(value.text)}${value.truncated ? "…" : ""}`;
}

export function formatBytes(n) {
  for (const [unit, size] of [
    ["GiB", 2 ** 30],
    ["MiB", 2 ** 20],
    ["KiB", 2 ** 10],
  ]) {
    if (n >= size) return `${(n / size).toFixed(1)} ${unit}`;
  }
  return `${n} B`;
}

// formatDuration returns seconds in the two largest units, rounded down.
export function formatDuration(seconds) {
  const parts = [
    [seconds / 86400, "d"],
    [(seconds / 3600) % 24, "h"],
    [(seconds / 60) % 60, "min"],
    [seconds % 60, "s"],
  ];
  const first = parts.findIndex(([n]) => n >= 1);
  return first < 0
    ? "0 s"
    : parts
        .slice(first, first + 2)
        .filter(([n]) => n >= 1)
        .map(([n, unit]) => `${Math.floor(n)} ${unit}`)
        .join(" ");
}

// shellQuote returns text as one word of a POSIX shell.
const shellQuote = (text) => (/^[\w:/.-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`);

// getCommand returns the command that prints a whole string. Invisible characters would not survive copying or could act
// on the terminal, and shells disagree about backslashes, so a key with either is given in base64.
export function getCommand(map, key) {
  const word = /(?! )[\p{C}\p{Z}\\]/u.test(key) ? base64Key(key) : shellQuote(key);
  return `understudy get --map ${shellQuote(map)} --raw ${key.startsWith("-") ? "-- " : ""}${word}`;
}

// dataPath returns the path that reads a page of keys. A query has up to three keys, and long ones fit into the server's
// limit on headers only as base64, because escaping can triple their size.
export function dataPath(query) {
  const maxPlainLength = 1024;
  const params = new URLSearchParams(query);

  for (const name of ["prefix", "after", "key"]) {
    const key = params.get(name) ?? "";
    if (key.length > maxPlainLength) params.set(name, base64Key(key));
  }
  return `/page/data?${params}`;
}

// keyPath returns the path of the key with that key text.
export function keyPath(map, key) {
  if (isMalformed(key)) throw rejection('"base64:" must be followed by unpadded base64url');

  const escaped = toBytes(key).replace(/[^\w.~-]/g, (byte) => `%${byte.charCodeAt(0).toString(16).padStart(2, "0")}`);
  if (escaped === "." || escaped === "..") {
    throw rejection("a browser cannot address this key by URL: use the command line");
  }
  return `/v1/maps/${encodeURIComponent(map)}/kv/${escaped}`;
}

// rejection returns an error which guarantees that nothing was changed.
export const rejection = (message) => Object.assign(new Error(message), { rejected: true });
