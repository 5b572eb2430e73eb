// Creates, edits and removes keys. Every change is conditional on the state of the key that the user was shown.
//
// Keys travel in base64, never in a path, where a browser would rewrite names such as `..`.

import { areKeysStale, json, latestOnly, readKeys } from './api.js';
import { SYSTEM, escaped, fromField, fromJson, toField, toJson, unescaped } from './bytes.js';
import { readable } from './tuples.js';
import { $, button, confirmed, el, failure, number, show } from './view.js';

const PREVIEW_CHARACTERS = 400;
const form = $('write');
const fields = form.elements;
const latest = latestOnly();

/** The key in the form as it was read, or null while the form is for a new key. */
let opened = null;
let isWriting = false;

/** Returns the key with its fields and its whole `value`, which is null if the key does not exist. */
async function read(key) {
  try {
    const item = await readKeys(`key_b64=${encodeURIComponent(btoa(key))}`);
    return { ...item, key, value: fromJson(item.value) };
  } catch (error) {
    if (error.code === 'key_not_found') return { key, value: null };
    throw error;
  }
}

/** Returns the check that a key is still as it was seen. A key from before format level 7 has no version. */
function unchanged({ key, value, mod_version }) {
  return { key: toJson(key), ...(mod_version ? { mod_version } : value === null ? { absent: true } : { value: toJson(value) }) };
}

/**
 * Returns the mutation that gives a key a new value, provided that it is unchanged.
 *
 * `set` would detach the key from its lease, and the lease's id cannot be read. An atomic operation keeps the lease and
 * its deadline. `xor` first cuts or pads the value to the operand's length, so one operand yields any value.
 */
function replacement({ key, value: old }, value) {
  if (old === null) return { set: { key: toJson(key), value: toJson(value) } };
  const operand = Array.from(value, (byte, at) => String.fromCharCode(byte.charCodeAt(0) ^ (old.charCodeAt(at) || 0))).join('');
  return { xor: { key: toJson(key), operand: toJson(operand) } };
}

const commit = (checks, mutation) => json('/v1/transactions', { method: 'POST', body: { checks, mutations: [mutation] } });

/** Removes a listed key if the user confirms it. Returns true if it did, and throws `check_failed` if the key has changed. */
export async function remove(entry) {
  const seen = entry.mod_version ? entry : await read(entry.key);
  if (!confirmed(`Remove ${readable(entry.key)}?`)) return false;
  await commit([unchanged(seen)], { clear: { key: toJson(entry.key) } });
  return true;
}

/** Fills the form with a key that was read, or empties it for a new key. */
function fill(item) {
  opened = item;
  const isSystem = Boolean(item?.key.startsWith(SYSTEM));
  const isCopy = item !== null && areKeysStale();
  const { format, text } = toField(item?.value ?? '');
  fields.key.value = escaped(item?.key ?? '');
  fields.value.value = text;
  fields.format.value = format;
  fields.key.readOnly = item !== null;
  fields.value.readOnly = fields.format.disabled = fields.write.hidden = isSystem || isCopy;
  fields.close.hidden = item === null;
  $('write-title').textContent = !item ? 'New key' : isSystem ? 'System key, read-only' : isCopy ? "Standby's copy, read-only" : 'Edit key';
  show('write-note', item?.lease_hash && !isCopy ? 'This key expires. Writing it keeps its lease and its deadline.' : '');
}

/** Loads the current value of a key into the form. */
export async function open(key) {
  try {
    const item = await latest(read(key));
    if (item.value === null) throw new Error(`${escaped(key)} has been removed or has expired.`);
    fill(item);
    fields.value.focus();
  } catch (error) {
    show('write-note', ...failure(error));
  }
  form.scrollIntoView({ block: 'nearest' });
}

/** Leaves the user's text in the form, and shows what a write would replace. */
function showConflict(current) {
  const retry = (text) => button(text, () => write(current));
  if (current.value === null) {
    show('write-note', el('p', { className: 'warn' }, 'Not written: the key has been removed or has expired.'), retry('Create it without a TTL'));
    return;
  }
  const { text } = toField(current.value);
  const preview = text.length > PREVIEW_CHARACTERS ? `${text.slice(0, PREVIEW_CHARACTERS)}… (${number(current.value.length)} bytes)` : text;
  const cause = opened ? 'the key has changed since you opened it' : 'the key exists';
  show('write-note', el('p', { className: 'warn' }, `Not written: ${cause}. Its value is now:`), el('pre', {}, preview),
    retry('Replace that value'), ' ', button('Edit that value instead', () => open(current.key)));
}

/** Writes the form's value if the key is still as `seen`. With `seen.isUnreadable` there is no condition. */
async function write(seen) {
  if (isWriting) return;
  isWriting = true;
  const draft = () => JSON.stringify([fields.key.value, fields.value.value]);
  const submitted = draft();
  try {
    const value = fromField({ format: fields.format.value, text: fields.value.value });
    const { version } = await commit(seen.isUnreadable ? [] : [unchanged(seen)], replacement(seen, value));
    // The user may have opened another key or typed on meanwhile.
    if (draft() === submitted) fill(null);
    show('write-note', `Written: ${readable(seen.key)} at version ${version}.`);
    form.dispatchEvent(new CustomEvent('written', { detail: seen.key }));
  } catch (error) {
    const current = error.code === 'check_failed' && await read(seen.key).catch(() => null);
    if (draft() !== submitted) show('write-note', `${escaped(seen.key)}: ${error.message}`);
    else if (current) showConflict(current);
    else if (error.code === 'forbidden' && !opened && !seen.isUnreadable) {
      // The check that the key is absent needs a read grant, which a user who may write can lack.
      show('write-note', el('p', {}, error.message), button('Write without checking whether the key exists', () => write({ ...seen, isUnreadable: true })));
    } else show('write-note', ...failure(error));
  } finally {
    isWriting = false;
  }
}

form.addEventListener('submit', (event) => {
  event.preventDefault();
  try {
    write(opened ?? { key: unescaped(fields.key.value), value: null });
  } catch (error) {
    show('write-note', error.message);
  }
});
// The buttons of a conflict are for the key that was named then.
fields.key.addEventListener('input', () => show('write-note'));
fields.close.addEventListener('click', () => {
  fill(null);
  fields.key.focus();
});
