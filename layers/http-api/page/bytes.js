// Converts keys and values between the API, the screen and form fields without changing a byte.
//
// The page holds them as byte strings: one character from U+0000 to U+00FF for each byte, as `atob` returns them.
// JavaScript compares these in the order of the cluster's keys.

const hex = (byte) => byte.charCodeAt(0).toString(16).padStart(2, '0');
const escapeAll = (bytes) => bytes.replace(/[^]/g, (byte) => `\\x${hex(byte)}`);
const fromText = (text) => Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join('');

// A byte order mark is part of the value, and would be dropped by default.
const UTF8 = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });
const NOT_ASCII = /[^\0-\x7f]/;

/** Returns null unless the bytes are UTF-8. */
function toText(bytes) {
  if (!NOT_ASCII.test(bytes)) return bytes;
  try {
    return UTF8.decode(Uint8Array.from(bytes, (byte) => byte.charCodeAt(0)));
  } catch {
    return null;
  }
}

/** Decodes a key or value of a response: text, or `{"b64": …}`. */
export const fromJson = (it) => (typeof it !== 'string' ? atob(it.b64) : NOT_ASCII.test(it) ? fromText(it) : it);
export const toJson = (bytes) => ({ b64: btoa(bytes) });
export const toQuery = (bytes) => bytes.replace(/[^\w/.-]/g, (byte) => `%${hex(byte)}`);

/** Returns one line of visible text, with `\\` for a backslash and `\xNN` for other bytes. `unescaped` reverses it. */
export function escaped(bytes) {
  const doubled = bytes.replaceAll('\\', '\\\\');
  return toText(doubled)?.replace(/[\p{C}\p{Zl}\p{Zp}]/gu, (hidden) => escapeAll(fromText(hidden))) ?? doubled.replace(/[^ -~]/g, escapeAll);
}

/** Throws if a backslash begins no escape. */
export function unescaped(text) {
  return fromText(text).replace(/\\(\\|x[0-9a-fA-F]{2})?/g, (_, escape) => {
    if (!escape) throw new Error('A backslash must begin \\xNN for a byte, or \\\\ for a backslash.');
    return escape === '\\' ? escape : String.fromCharCode(parseInt(escape.slice(1), 16));
  });
}

/** Returns the `text` for a textarea, and the `format` in which `fromField` turns it into the same bytes again. */
export function toField(bytes) {
  const text = toText(bytes);
  // A textarea turns every CR into LF, so only uniform line ends can be restored.
  if (text !== null && !/[^\P{Cc}\t\r\n]/u.test(text)) {
    if (!text.includes('\r')) return { format: 'text', text };
    if (!/[\r\n]/.test(text.replaceAll('\r\n', ''))) return { format: 'crlf', text: text.replaceAll('\r\n', '\n') };
  }
  return { format: 'escaped', text: bytes.split('\n').map(escaped).join('\n') };
}

export function fromField({ format, text }) {
  if (format === 'escaped') return unescaped(text);
  return fromText(format === 'crlf' ? text.replaceAll('\n', '\r\n') : text);
}

/** The first of the system keys, which cannot be written. */
export const SYSTEM = '\xff';

/** Returns the first key after all that have the prefix. */
export function prefixEnd(prefix) {
  const stem = prefix.replace(/\xff+$/, '');
  if (!stem) return prefix + SYSTEM;
  return stem.slice(0, -1) + String.fromCharCode(stem.charCodeAt(stem.length - 1) + 1);
}
