// Shows the size of a prefix and of its largest folders and keys.

import { escaped, fromJson, toQuery, unescaped } from './bytes.js';
import { bar, filterButton, folderName, keyName, remark, report, table, upButton, warning } from './report.js';
import { note, number, size } from './view.js';

const ROWS = 10;

function drawSpace(usage) {
  const figures = ({ bytes, keys, exact }) => [size(bytes), number(keys)].map((text) => (exact ? text : `~${text}`));
  const row = (name, part) => [[name, bar(part.bytes / usage.bytes)], ...figures(part)];
  const folders = usage.folders.map((folder) => ({ ...folder, name: filterButton('space', 'prefix', escaped(fromJson(folder.prefix)), folderName(folder.prefix)) }));
  const largeKeys = (usage.largest_keys ?? []).map(({ key, bytes }) => ({ bytes, keys: 1, exact: true, name: keyName(key) }));
  const parts = [...folders, ...largeKeys].sort((a, b) => b.bytes - a.bytes).slice(0, ROWS);
  const rows = parts.map((part) => row(part.name, part));

  const remainder = (name) => Math.max(0, parts.reduce((left, part) => left - part[name], usage[name]));
  const other = { bytes: remainder('bytes'), keys: remainder('keys'), exact: usage.exact };
  if (rows.length && other.keys) rows.push(row(note('smaller folders and keys'), other));

  const [bytes, keys] = figures(usage);
  return [
    remark(`${usage.unmeasured.length ? 'At least ' : ''}${bytes} in ${keys} ${usage.keys === 1 ? 'key' : 'keys'}. `, upButton('space', fromJson(usage.prefix))),
    ...usage.unmeasured.map(({ range, reason }) => warning('The keys from ', range.from ? keyName(range.from) : 'the start', ` are not measured: ${reason}`)),
    rows.length && table(['Folder or key', 'Size', 'Keys'], rows, 'numeric'),
  ];
}

report('space', {
  path: ({ prefix }) => `/v1/space?prefix=${toQuery(unescaped(prefix.value))}&limit=${ROWS}&tuples=true`,
  draw: drawSpace,
  isRefreshed: false,
});
