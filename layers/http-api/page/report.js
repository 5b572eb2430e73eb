// The parts that the sections with a form and tables share: loading, refreshing, and the tables' cells.

import { json, latestOnly } from './api.js';
import { escaped, fromJson } from './bytes.js';
import { onEnter, rememberForm, restoreForm } from './router.js';
import { foldersOf, readable } from './tuples.js';
import { $, button, el, failure, note, show, update } from './view.js';

const REFRESH_MS = 5000;

function isOnScreen(element) {
  const { top, bottom } = element.getBoundingClientRect();
  return !document.hidden && bottom > 0 && top < innerHeight;
}

/**
 * Connects the section `id` to the gateway, and its form to the address. `path` makes the request from the form's fields,
 * `read` sends it, and `draw` returns the content for its response. Returns `load`, which takes further query parameters,
 * and `redraw` for content that depends on more than the response.
 */
export function report(id, { path, read = json, draw, isRefreshed = true }) {
  const [form, content] = [$(id).querySelector('form'), `${id}-content`];
  const latest = latestOnly();
  /** The request to repeat, or null while one is in flight. A refresh must not use a half-typed field. */
  let repeated = null;
  let response = null;

  async function request(makePath, place) {
    repeated = null;
    let url = null;
    try {
      // A form that is invalid also supersedes the request in flight.
      const send = async () => {
        url = makePath();
        return read(url);
      };
      response = await latest(send());
      place(content, ...draw(response).filter(Boolean));
      // Only another token changes a refusal.
      if (response.refusal) return;
    } catch (error) {
      response = null;
      place(content, el('p', {}, ...failure(error)));
    }
    repeated = url;
  }

  const load = (query = '') => request(() => path(form.elements) + query, show);
  form.addEventListener('submit', (event) => {
    event.preventDefault();
    rememberForm(id, form);
    load();
  });
  for (const choice of form.querySelectorAll('select')) choice.addEventListener('change', () => form.requestSubmit());
  onEnter(id, () => {
    restoreForm(id, form);
    load();
  });

  // These requests cost more than the status, so only a visible section repeats them.
  setInterval(() => {
    const url = repeated;
    if (isRefreshed && url && isOnScreen($(id))) request(() => url, update);
  }, REFRESH_MS);
  return { load, redraw: () => response && update(content, ...draw(response)) };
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

export const keyName = (key, isRange = false) => el('code', {}, readable(fromJson(key)), isRange ? note(key ? '…' : '(all keys)') : null);
export const folderName = (prefix) => el('code', {}, readable(fromJson(prefix), { isPrefix: true }));
export const remark = (...content) => el('p', { className: 'note' }, ...content);
export const warning = (...content) => el('p', { className: 'warning' }, ...content);
export const tokenHint = (text) => remark(text, ' ', button('Enter a token', () => $('token').focus()));

/** A bar for a share between 0 and 1. */
export const bar = (share) => el('span', { className: 'bar', style: { width: `${Math.min(100, Math.floor(100 * share) || 0)}%` } });

/** A button that fills one field of a section's form, and submits it. */
export const filterButton = (id, field, text, content) => button(content, () => {
  const form = $(id).querySelector('form');
  form.elements[field].value = text;
  form.requestSubmit();
  form.querySelector('button').focus({ preventScroll: true });
}, `Show ${id} for ${text || 'all keys'}`);

/** The button that leads from the `prefix` of a section's response to its parent folder, or null at the top. */
export function upButton(id, prefix) {
  return prefix ? filterButton(id, 'prefix', escaped(foldersOf(prefix.slice(0, -1), true).at(-1) ?? ''), 'Up') : null;
}
