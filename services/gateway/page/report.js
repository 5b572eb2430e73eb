// The parts that the sections with a form and tables share: loading, refreshing, and the tables' cells.

import { json, latestOnly } from './api.js';
import { escaped, fromJson } from './bytes.js';
import { $, button, el, failure, note, show } from './view.js';

const REFRESH_MS = 5000;

function isOnScreen(element) {
  const { top, bottom } = element.getBoundingClientRect();
  return !document.hidden && bottom > 0 && top < innerHeight;
}

/**
 * Connects the section `id` to the gateway. `path` makes the request from the fields of the section's form, and `draw`
 * returns the content for its response. Returns a function that loads the section, with further query parameters if any.
 */
export function report(id, { path, draw, isRefreshed = true }) {
  const form = $(id).querySelector('form');
  const latest = latestOnly();
  /** The request to repeat, or null while one is in flight. A refresh must not use a half-typed field. */
  let repeated = null;

  async function request(makePath) {
    repeated = null;
    let url = null;
    try {
      url = makePath();
      show(`${id}-content`, ...draw(await latest(json(url))).filter(Boolean));
    } catch (error) {
      show(`${id}-content`, el('p', {}, ...failure(error)));
    }
    repeated = url;
  }

  const load = (query = '') => request(() => path(form?.elements) + query);
  form?.addEventListener('submit', (event) => {
    event.preventDefault();
    load();
  });
  for (const choice of form?.querySelectorAll('select') ?? []) choice.addEventListener('change', () => load());

  // These requests cost more than the status, so only a visible section repeats them. A redraw would clear a selection.
  setInterval(() => {
    const url = repeated;
    const isSelected = !getSelection().isCollapsed && $(id).contains(getSelection().anchorNode);
    if (isRefreshed && url && isOnScreen($(id)) && !isSelected) request(() => url);
  }, REFRESH_MS);
  return load;
}

/** A table whose first column names each row. On a narrow screen, the other cells carry their column's title. */
export function table(titles, rows, className = 'stacked') {
  const cell = (content, column) => (column === 0
    ? el('th', { scope: 'row' }, ...[content].flat())
    : el('td', { 'data-label': `${titles[column]}:` }, ...[content].flat()));
  return el('table', { className: `report ${className}` },
    el('thead', {}, el('tr', {}, ...titles.map((title) => el('th', { scope: 'col' }, title)))),
    el('tbody', {}, ...rows.map((row) => el('tr', {}, ...row.map(cell)))));
}

export const keyName = (key, isRange = false) => el('code', {}, escaped(fromJson(key)), isRange ? note(key ? '…' : '(all keys)') : null);
export const remark = (...content) => el('p', { className: 'note' }, ...content);
export const warning = (...content) => el('p', { className: 'warn' }, ...content);
export const tokenHint = (text) => remark(text, ' ', button('Enter a token', () => $('token').focus()));

/** A bar for a share between 0 and 1. */
export const bar = (share) => el('span', { className: 'bar', style: { width: `${Math.min(100, 100 * share || 0)}%` } });

/** A button that fills one field of a section's form, and submits it. */
export const filterButton = (id, field, text, content) => button(content, () => {
  const form = $(id).querySelector('form');
  form.elements[field].value = text;
  form.requestSubmit();
  form.querySelector('button').focus({ preventScroll: true });
}, `Show ${id} for ${text || 'all keys'}`);

/** The button that leads from the prefix in a section's form to its parent folder, or null at the top. */
export function upButton(id) {
  const prefix = $(id).querySelector('form').elements.prefix.value;
  return prefix ? filterButton(id, 'prefix', prefix.replace(/[^/]*\/?$/, ''), 'Up') : null;
}
