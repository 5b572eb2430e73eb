// Shows keys as folders, or the results of a search, with each key's size, version and TTL.

import { areKeysStale, latestOnly } from './api.js';
import { SYSTEM, escaped, unescaped } from './bytes.js';
import { open, remove } from './editor.js';
import { listFolder, listKey, search, withTtls } from './listing.js';
import { onEnter, rememberForm, restoreForm } from './router.js';
import { foldersOf, readable } from './tuples.js';
import { $, button, el, failure, note, number, plural, show, size } from './view.js';

const SYSTEM_FOLDER = `${SYSTEM}/system/`;
const fields = $('browse').elements;
const latest = latestOnly();

/** The listing on the screen: its `prefix` and search `text`, where it continues, and the table's row of each key. */
let listing = { rows: new Map() };

const folderOf = (key, isPrefix) => foldersOf(key, isPrefix).at(-1) ?? '';
const report = (...content) => show('browse-note', ...content);
/** Announces the end of a listing, with its error or null, so that the page can ask for a token. */
const announce = (error) => $('browse').dispatchEvent(new CustomEvent('listed', { detail: error }));

function openFolder(folder) {
  fields.prefix.value = escaped(folder);
  fields.search.value = '';
  rememberForm('browser', $('browse'));
  return browse();
}

/** The button that was pressed is about to be replaced, so the keyboard continues from the path. */
const folderButton = (content, folder) => button(content, async () => {
  await openFolder(folder);
  $('folders').lastChild?.focus();
});

function drawPath(prefix) {
  const folders = foldersOf(prefix, true).filter((folder) => folder !== `${SYSTEM}/`);
  const name = (folder, at) => el('code', {}, readable(folder, { folder: folders[at - 1], isPrefix: true }));
  show('folders', folderButton('All keys', ''), ...folders.map((folder, at) => folderButton(name(folder, at), folder)));
}

/** The API gives a TTL in seconds. Returns it in the largest unit that divides it, such as `10m` for `600s`. */
function shortTtl(ttl) {
  const seconds = Number(/^(\d+)s$/.exec(ttl)?.[1]);
  const [unit, length] = [['d', 86400], ['h', 3600], ['m', 60]].find(([, it]) => seconds % it === 0) ?? [];
  return unit ? `${seconds / length}${unit}` : ttl;
}

function row(entry) {
  const whole = entry.folder ?? entry.key;
  // A key may be named like the folder that it is in.
  const folder = whole === listing.prefix ? '' : folderOf(listing.prefix, true);
  const text = readable(whole, { folder, isPrefix: Boolean(entry.folder) });
  const name = whole ? el('code', { title: escaped(whole) }, text) : note('(the empty key)');
  if (entry.folder) return el('tr', { className: 'folder' }, el('th', { scope: 'row', colSpan: 5 }, folderButton(name, entry.folder)));

  const isReadOnly = whole.startsWith(SYSTEM) || areKeysStale();
  const element = el('tr', {},
    el('th', { scope: 'row' }, button(name, () => open(whole), `${isReadOnly ? 'View' : 'Edit'} ${readable(whole)}`)), el('td', {}, size(entry.value_bytes)),
    el('td', { 'data-label': 'version' }, entry.mod_version), el('td', { 'data-label': 'TTL' }, entry.ttl && shortTtl(entry.ttl)),
    el('td', {}, isReadOnly ? null : button('Remove', () => removeKey(entry), `Remove ${readable(whole)}`)));
  listing.rows.set(whole, element);
  return element;
}

/** Redraws the row of one key, so that the rest of a long listing stays. */
async function refreshRow(key) {
  const entry = await listKey(key);
  const old = listing.rows.get(key);
  listing.rows.delete(key);
  old?.replaceWith(...(entry ? [row(entry)] : []));
}

async function removeKey(entry) {
  try {
    if (!await remove(entry)) return;
    report(`Removed ${readable(entry.key)}.`);
  } catch (error) {
    if (error.code === 'check_failed') report(`Not removed: ${readable(entry.key)} has changed since it was listed.`);
    else report(...failure(error));
    $('browse-note').scrollIntoView({ block: 'nearest' });
  }
  // After a failure the row keeps its old version, with which nothing newer can be removed.
  await refreshRow(entry.key).catch(() => {});
}

async function readEntries({ prefix, text, next }) {
  const page = await (text ? search(prefix, text, next) : listFolder(prefix, next));
  return { ...page, entries: await withTtls(page.entries) };
}

function append({ entries, next, searched = 0 }) {
  // Folders stay above the keys, even those that only a later page finds.
  const folders = entries.filter((entry) => entry.folder);
  const firstKey = $('key-list').querySelector('tr:not(.folder)');
  for (const folder of folders) $('key-list').insertBefore(row(folder), firstKey);
  $('key-list').append(...entries.filter((entry) => !entry.folder).map(row));
  listing.next = next;
  listing.searched += searched;
  $('more').hidden = next === null;
  $('stale-note').hidden = !areKeysStale();
  $('more').textContent = listing.text ? 'Search further' : 'More';
  const count = $('key-list').children.length;
  if (listing.text) report(`Found ${plural(count, 'key')} among ${next === null ? 'all' : 'the first'} ${number(listing.searched)}.`);
  else if (firstKey && folders.length) report(`Added ${plural(folders.length, 'folder')} above the keys.`);
  else report(count ? '' : 'No keys have this prefix.');
}

/** Lists what the form asks for, from the beginning. */
async function browse() {
  $('more').hidden = true;
  report('Listing…');
  const read = async () => {
    const prefix = unescaped(fields.prefix.value);
    const request = { prefix, text: fields.search.value };
    return [request, await readEntries(request)];
  };
  try {
    const [request, page] = await latest(read());
    listing = { ...request, searched: 0, rows: new Map() };
    drawPath(listing.prefix);
    show('key-list');
    append(page);
    announce(null);
  } catch (error) {
    listing = { rows: new Map() };
    drawPath('');
    show('key-list');
    report(...failure(error));
    announce(error);
  }
}

onEnter('browser', () => {
  restoreForm('browser', $('browse'));
  browse();
});
$('browse').addEventListener('submit', (event) => {
  event.preventDefault();
  rememberForm('browser', $('browse'));
  browse();
});
fields.system.addEventListener('click', () => openFolder(SYSTEM_FOLDER));
$('more').addEventListener('click', () => {
  report('Listing…');
  latest(readEntries(listing)).then(append, (error) => report(...failure(error)));
});
$('write').addEventListener('written', ({ detail: key }) => {
  if (listing.rows.has(key)) refreshRow(key).catch((error) => report(error.message));
  else openFolder(folderOf(key));
});
