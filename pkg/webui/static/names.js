// Conversions between the forms of a key's name:
//
//   - Key text is what the server and the URL use. It and bytes are described in key-text.js.
//   - The escaped form is what users read and type. As in redis-cli, a backslash begins an escape, so no two names
//     have the same form. Unlike there, printable UTF-8 is left alone.
//
// A stored key of Redis databases 1 to 15 also begins with a prefix, which users never see or type.

import { el } from "./dom.js";
import { decodeUTF8, encodeUTF8, toBytes, toKeyText } from "./key-text.js";
import { rejection } from "./values.js";

const maxKeyBytes = 8192; // kv.MaxKey
const reservedPrefix = "understudy-redis/";
const maxPrefixedNameBytes = maxKeyBytes - `${reservedPrefix}db15/key/`.length; // the same in all databases
const databasePattern = /^understudy-redis\/db([1-9]|1[0-5])\/key\//;

const escapes = { "\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t", "\x07": "\\a", "\b": "\\b" };
const unescapes = { ...Object.fromEntries(Object.entries(escapes).map(([byte, text]) => [text, byte])), '\\"': '"' };
const escapePattern = /\\(?:x[\da-fA-F]{2}|[\\nrtab"])/g;
const invisible = /[\p{Cc}\p{Bidi_Control}\u00ad\u200b\u2028\u2029\u2060\ufeff]/u;

// nonPlainPattern matches bytes that have the shape of a UTF-8 sequence, or else one byte that needs an escape.
const nonPlainPattern = /[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}|[^ -~]|\\/g;

// A name of more than maxShortLength characters is shortened in the middle, because names often differ at the end.
const maxShortLength = 80;
const tailLength = 16;

const escapeByte = (byte) => escapes[byte] ?? `\\x${byte.charCodeAt(0).toString(16).padStart(2, "0")}`;

// escapeName returns the escaped form of key text.
export const escapeName = (keyText) =>
  toBytes(keyText).replace(nonPlainPattern, (bytes) => {
    const character = bytes.length > 1 && decodeUTF8(bytes);
    return character && !invisible.test(character) ? character : Array.from(bytes, escapeByte).join("");
  });

// unescapeName is the inverse of escapeName. A backslash that begins no escape stands for itself.
export const unescapeName = (escaped) =>
  toKeyText(
    encodeUTF8(escaped).replace(
      escapePattern,
      (text) => unescapes[text] ?? String.fromCharCode(Number.parseInt(text.slice(2), 16)),
    ),
  );

// splitKey returns the Redis database of a stored key, and the key text of the name by which clients know it.
export function splitKey(key) {
  const bytes = toBytes(key);
  const [prefix, database] = bytes.match(databasePattern) ?? ["", 0];
  return { database: Number(database), name: toKeyText(bytes.slice(prefix.length)) };
}

// displayName returns the escaped name by which clients know a stored key.
export const displayName = (key) => escapeName(splitKey(key).name);

// isInternal is redisformat.IsInternal.
export function isInternal(key) {
  const bytes = toBytes(key);
  return bytes.startsWith(reservedPrefix) && !databasePattern.test(bytes);
}

// storedKey returns the stored key for a name that the user has typed. It throws a rejection if the name is invalid.
export function storedKey(database, escaped) {
  const name = toBytes(unescapeName(escaped));
  const prefix = database ? `${reservedPrefix}db${database}/key/` : "";
  const limit = database ? maxPrefixedNameBytes : maxKeyBytes;

  if (name === "") throw rejection("enter the key's name");
  if (escaped.replace(escapePattern, "").includes("\\")) {
    throw rejection("the name has an invalid escape: write a backslash as \\\\, and a byte as \\xNN");
  }
  if (name.length > limit) throw rejection(`the name is too long: ${name.length} bytes, limit ${limit}`);
  if (!database && name.startsWith(reservedPrefix)) {
    throw rejection(`the prefix ${reservedPrefix} is internal to the Redis layer`);
  }
  return toKeyText(prefix + name);
}

// characters splits an escaped name, and keeps each escape whole.
const characters = (escaped) => escaped.match(/\\x..|\\.|./gsu) ?? [];

// shorten returns an escaped name that fits into a message.
export function shorten(escaped) {
  const all = characters(escaped);
  if (all.length <= maxShortLength) return escaped;
  return [...all.slice(0, maxShortLength - tailLength), "…", ...all.slice(-tailLength)].join("");
}

// keyLabel returns the element that shows key text in the list. The style sheet clamps the first part of a long name.
export function keyLabel(keyText) {
  const all = characters(escapeName(keyText));
  const long = all.length > maxShortLength;
  const parts = long ? [all.slice(0, -tailLength), all.slice(-tailLength)] : [all];
  return el("span", { class: long ? "key long" : "key" }, ...parts.map((part) => el("span", {}, part.join(""))));
}
