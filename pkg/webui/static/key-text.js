// Key text is a key itself, or "base64:" and base64url; see kv.KeyText. This module converts it to and from bytes, which
// are a string with one character for each byte.

const base64Prefix = "base64:";
const base64Pattern = /^base64:([\w-]{4})*([\w-]{2,3})?$/;

const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

export const encodeUTF8 = (text) =>
  Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join("");

// decodeUTF8 returns undefined if bytes are not UTF-8.
export function decodeUTF8(bytes) {
  try {
    return decoder.decode(Uint8Array.from(bytes, (byte) => byte.charCodeAt(0)));
  } catch {
    return undefined;
  }
}

// isMalformed reports whether key text has invalid base64, which can only come from an edited URL.
export const isMalformed = (keyText) => keyText.startsWith(base64Prefix) && !base64Pattern.test(keyText);

// toBytes takes malformed key text literally.
export function toBytes(keyText) {
  if (!base64Pattern.test(keyText)) return encodeUTF8(keyText);
  return atob(keyText.slice(base64Prefix.length).replaceAll("-", "+").replaceAll("_", "/"));
}

const toBase64 = (bytes) => base64Prefix + btoa(bytes).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");

export function toKeyText(bytes) {
  const text = decodeUTF8(bytes);
  return text === undefined || text.startsWith(base64Prefix) ? toBase64(bytes) : text;
}

// base64Key returns the key text of the same key that consists only of letters, digits, ":", "-" and "_".
export const base64Key = (keyText) => (keyText.startsWith(base64Prefix) ? keyText : toBase64(encodeUTF8(keyText)));
