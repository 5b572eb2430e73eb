// Shows the size of a prefix and of its largest folders.

import { escaped, fromJson, toQuery, unescaped } from './bytes.js';
import { bar, filterButton, keyName, remark, report, table, upButton, warning } from './report.js';
import { note, number, size } from './view.js';

function drawSpace(usage) {
  const figures = ({ bytes, keys, exact }) => [size(bytes), number(keys)].map((text) => (exact ? text : `~${text}`));
  const row = (name, part) => [[name, bar(part.bytes / usage.bytes)], ...figures(part)];
  const rows = usage.folders.map((folder) => row(filterButton('space', 'prefix', escaped(fromJson(folder.prefix)), keyName(folder.prefix)), folder));

  const remainder = (name) => Math.max(0, usage.folders.reduce((left, folder) => left - folder[name], usage[name]));
  const other = { bytes: remainder('bytes'), keys: remainder('keys'), exact: usage.exact };
  if (rows.length && other.keys) rows.push(row(note('other keys and smaller folders'), other));

  const [bytes, keys] = figures(usage);
  return [
    remark(`${bytes} in ${keys} ${usage.keys === 1 ? 'key' : 'keys'}. `, upButton('space')),
    ...usage.unmeasured.map(({ range, reason }) => warning('The keys from ', range.from ? keyName(range.from) : 'the start', ` are not measured: ${reason}`)),
    rows.length && table(['Folder', 'Size', 'Keys'], rows, 'numeric'),
  ];
}

export const loadSpace = report('space', {
  path: ({ prefix }) => `/v1/space?prefix=${toQuery(unescaped(prefix.value))}&limit=10`,
  draw: drawSpace,
  isRefreshed: false,
});
