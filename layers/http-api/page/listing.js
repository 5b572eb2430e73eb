// Lists keys without their values. Each call does a bounded amount of work, however many keys the cluster has.
//
// A listing returns `entries` and `next`, which the following call takes to continue, and which is null at the end.
// An entry is `{ folder }`, or `{ key }` with the key's fields. Unlike a cursor, `next` does not expire while the page
// stays open.

import { readKeys } from './api.js';
import { fromJson, prefixEnd, toQuery } from './bytes.js';
import { foldersOf, readable } from './tuples.js';

const ENTRIES = 50;
/** The keys of one request while a folder is listed, and the fewer that are read among large subfolders. */
const FOLDER_BATCH = 200;
const PROBE_BATCH = 10;
/** The keys of one request of a search, and the requests after which it pauses. */
const SEARCH_BATCH = 5000;
const SEARCH_REQUESTS = 10;

const successor = (key) => `${key}\0`;

async function readRange(kind, from, to, limit) {
  const page = await readKeys(`${kind}=true&limit=${limit}&from=${toQuery(from)}&to=${toQuery(to)}`);
  const items = (page.keys ?? page.leases).map((item) => ({ ...item, key: fromJson(item.key) }));
  return { items, hasMore: Boolean(page.cursor) };
}

/**
 * Lists the keys with a prefix. All keys that have a further slash or element of a tuple are represented by their folder.
 *
 * Names that begin with a control byte, as most tuples do, are listed last. In the cluster they precede all text, so
 * any number of them could otherwise come before the first folder. `postponed` is the first of them, once it is known.
 */
export async function listFolder(prefix, position = { from: prefix, to: prefixEnd(prefix), postponed: null }) {
  // Within a tuple, the first byte of a name is only the type of an element, so nothing is postponed.
  const firstText = readable(prefix, { isPrefix: true }).endsWith('…)') ? prefix : `${prefix} `;
  const entries = [];
  let { from, to, postponed } = position;
  let limit = FOLDER_BATCH;
  const pause = () => ({ entries, next: { from, to, postponed } });
  while (entries.length < ENTRIES) {
    const { items, hasMore } = await readRange('keys_only', from, to, limit);
    const before = entries.length;
    for (const item of items) {
      if (item.key < from) continue;
      if (entries.length === ENTRIES) return pause();
      if (to > firstText && item.key > prefix && item.key < firstText) {
        [postponed, from] = [item.key, firstText];
        continue;
      }
      const folder = foldersOf(item.key).find((it) => it.length > prefix.length);
      entries.push(folder ? { folder } : item);
      // The next request begins after the folder, so a folder of millions of keys costs one request.
      from = folder ? prefixEnd(folder) : successor(item.key);
    }
    if (!hasMore || from >= to) {
      if (postponed === null) return { entries, next: null };
      [from, to, postponed] = [postponed, firstText, null];
    }
    limit = entries.length - before > 1 ? FOLDER_BATCH : PROBE_BATCH;
  }
  return pause();
}

/** Finds the keys whose name below the prefix contains a text, in any case. Also returns how many were `searched`. */
export async function search(prefix, text, from = prefix) {
  const needle = text.toLowerCase();
  const entries = [];
  let [next, searched] = [from, 0];
  for (let request = 0; request < SEARCH_REQUESTS; request++) {
    const { items, hasMore } = await readRange('keys_only', next, prefixEnd(prefix), SEARCH_BATCH);
    for (const item of items) {
      if (entries.length === ENTRIES) return { entries, next, searched };
      if (readable(item.key, { folder: prefix }).toLowerCase().includes(needle)) entries.push(item);
      next = successor(item.key);
      searched++;
    }
    if (!hasMore) return { entries, next: null, searched };
  }
  return { entries, next, searched };
}

/** Returns the entry of one key with its TTL, or undefined if the key does not exist. */
export async function listKey(key) {
  const { items } = await readRange('keys_only', key, successor(key), 1);
  return (await withTtls(items))[0];
}

/** Adds `ttl` to the entries that have a lease. It is `unknown` if the leases cannot be read. */
export async function withTtls(entries) {
  const ttls = new Map();
  let pending = entries.filter((entry) => entry.key !== undefined && entry.lease_hash).map((entry) => entry.key).sort();
  try {
    while (pending.length) {
      const { items, hasMore } = await readRange('leases', pending[0], successor(pending.at(-1)), FOLDER_BATCH);
      for (const { key, ttl } of items) ttls.set(key, ttl);
      // Leased keys of subfolders may fill the page. Continue at the next listed key.
      pending = hasMore ? pending.filter((key) => key > items.at(-1).key) : [];
    }
  } catch {
    for (const key of pending) ttls.set(key, 'unknown');
  }
  return entries.map((entry) => ({ ...entry, ttl: ttls.get(entry.key) }));
}
