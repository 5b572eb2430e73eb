// Lists keys without their values. Each call does a bounded amount of work, however many keys the cluster has.
//
// A listing returns `entries` and `next`, the key to continue from, which is null at the end. An entry is `{ folder }`,
// or `{ key }` with the key's fields. Unlike a cursor, `next` does not expire while the page stays open.

import { json } from './api.js';
import { escaped, fromJson, prefixEnd, toQuery } from './bytes.js';

const ENTRIES = 50;
/** The keys of one request while a folder is listed, and the fewer that are read among large subfolders. */
const FOLDER_BATCH = 200;
const PROBE_BATCH = 10;
/** The keys of one request of a search, and the requests after which it pauses. */
const SEARCH_BATCH = 5000;
const SEARCH_REQUESTS = 10;

const successor = (key) => `${key}\0`;

async function readRange(kind, from, to, limit) {
  const page = await json(`/v1/keys?${kind}=true&limit=${limit}&from=${toQuery(from)}&to=${toQuery(to)}`);
  const items = (page.keys ?? page.leases).map((item) => ({ ...item, key: fromJson(item.key) }));
  return { items, hasMore: Boolean(page.cursor) };
}

/** Lists the keys with a prefix. All keys that have a further slash are represented by their folder. */
export async function listFolder(prefix, from) {
  const end = prefixEnd(prefix);
  const entries = [];
  let [next, limit] = [from, FOLDER_BATCH];
  while (entries.length < ENTRIES) {
    const { items, hasMore } = await readRange('keys_only', next, end, limit);
    const before = entries.length;
    for (const item of items) {
      if (item.key < next) continue;
      if (entries.length === ENTRIES) return { entries, next };
      const folder = item.key.slice(0, item.key.indexOf('/', prefix.length) + 1);
      entries.push(folder ? { folder } : item);
      // The next request begins after the folder, so a folder of millions of keys costs one request.
      next = folder ? prefixEnd(folder) : successor(item.key);
    }
    if (!hasMore || next >= end) return { entries, next: null };
    limit = entries.length - before > 1 ? FOLDER_BATCH : PROBE_BATCH;
  }
  return { entries, next };
}

/** Finds the keys whose part after the prefix contains a text, in any case. Also returns how many were `searched`. */
export async function search(prefix, from, text) {
  const needle = text.toLowerCase();
  const entries = [];
  let [next, searched] = [from, 0];
  for (let request = 0; request < SEARCH_REQUESTS; request++) {
    const { items, hasMore } = await readRange('keys_only', next, prefixEnd(prefix), SEARCH_BATCH);
    for (const item of items) {
      if (entries.length === ENTRIES) return { entries, next, searched };
      if (escaped(item.key.slice(prefix.length)).toLowerCase().includes(needle)) entries.push(item);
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
  // Below format level 13 a listing has no fields, so any key may have a lease.
  let pending = entries.filter((entry) => entry.key !== undefined && (entry.lease_hash || !entry.change_count)).map((entry) => entry.key);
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
