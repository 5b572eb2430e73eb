// Reads keys in FoundationDB's tuple encoding, to show them as tuples and to group them into folders.
//
// The cluster treats every key as bytes, so this only guesses at their structure. `libs/api/src/tuples.rs` finds the same folders.

import { escaped } from './bytes.js';

const ZERO = 0x14;
/** The lengths of the elements other than strings and integers, by their code. */
const LENGTHS = { 0x20: 4, 0x21: 8, 0x26: 0, 0x27: 0, 0x30: 16, 0x33: 12 };
/** A tuple is recognised at the beginning of a name, if its first element is a string or an integer that is not negative. */
const BEGINNINGS = /(?<=^|\/)[\x01\x02\x14-\x1c]/g;

const octets = (bytes) => Uint8Array.from(bytes, (byte) => byte.charCodeAt(0));
const hex = (bytes) => Array.from(octets(bytes), (byte) => byte.toString(16).padStart(2, '0')).join('');

/** Returns the length of the element at the beginning of the bytes, or 0. Nulls and nested tuples count as none. */
function elementLength(bytes) {
  const code = bytes.charCodeAt(0);
  // A zero within a string is followed by 0xff.
  if (code === 1 || code === 2) return bytes.search(/\0(?!\xff)/) + 1;
  const length = Math.abs(code - ZERO) <= 8 ? Math.abs(code - ZERO) : LENGTHS[code];
  return length < bytes.length ? length + 1 : 0;
}

function float(body) {
  // The sign bit is flipped, and a negative number is inverted.
  const isNegative = body.charCodeAt(0) < 0x80;
  const view = new DataView(octets(body).map((byte, at) => byte ^ (isNegative ? 0xff : at === 0 ? 0x80 : 0)).buffer);
  return body.length === 4 ? Number(view.getFloat32(0).toPrecision(7)) : view.getFloat64(0);
}

function elementText(element) {
  const code = element.charCodeAt(0);
  const body = element.slice(1);
  if (code <= 2) return `${code === 1 ? 'b' : ''}"${escaped(body.slice(0, -1).replaceAll('\0\xff', '\0')).replaceAll('"', '\\"')}"`;
  if (code === 0x20 || code === 0x21) return `${float(body)}`.replace(/^-?\d+$/, '$&.0');
  if (code === 0x26 || code === 0x27) return `${code === 0x27}`;
  if (code === 0x30) return hex(body).replace(/(.{8})(.{4})(.{4})(.{4})/, '$1-$2-$3-$4-');
  if (code === 0x33) return `versionstamp ${hex(body)}`;
  // A negative integer is stored as its ones' complement.
  return `${BigInt(`0x0${hex(body)}`) - (code < ZERO ? 256n ** BigInt(body.length) - 1n : 0n)}`;
}

/** Splits a key into the `path` before its tuple, the tuple's encoded `elements`, and the `rest` that is none. */
function split(key) {
  const start = [...key.matchAll(BEGINNINGS)].find(({ index }) => elementLength(key.slice(index)))?.index ?? key.length;
  const elements = [];
  let rest = key.slice(start);
  for (let length = elementLength(rest); length; length = elementLength(rest)) {
    elements.push(rest.slice(0, length));
    rest = rest.slice(length);
  }
  return { path: key.slice(0, start), elements, rest };
}

/**
 * Returns the folders that a key is in, outermost first. One ends at each slash before a tuple, and at each of its elements
 * but the last, which is the key's own name. With `isPrefix`, the last element ends a folder too.
 */
export function foldersOf(key, isPrefix = false) {
  const { path, elements, rest } = split(key);
  const names = [...(path.match(/[^/]*\//g) ?? []), ...(isPrefix || rest ? elements : elements.slice(0, -1))];
  let folder = '';
  return names.map((name) => (folder += name));
}

/** Returns a key as visible text, such as `app/("job", 7)`, without the `folder` that it is in. A prefix ends with `…`. */
export function readable(key, { folder = '', isPrefix = false } = {}) {
  const { path, elements, rest } = split(key);
  const text = escaped(path.slice(folder.length));
  if (!elements.length) return text;

  const parts = elements.map(elementText);
  const skipped = foldersOf(key).filter((it) => it.length > path.length && it.length <= folder.length).length;
  parts.splice(0, skipped, ...(skipped ? ['…'] : []));
  if (rest) parts.push(escaped(rest));
  if (isPrefix) parts.push('…');
  return `${text}(${parts.join(', ')})`;
}
