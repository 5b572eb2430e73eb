// Shows the view that the address names. An address is `#/VIEW/SECTION?FIELD=VALUE`, in which all but the view is optional.

import { $ } from './view.js';

const DEFAULT_VIEW = 'overview';

/** The view on the screen, the section to scroll to, and the values for that section's form. */
export const route = { view: null, section: null, fields: new URLSearchParams() };

const handlers = [];
/** The section that a link led to. It stays on the screen while the content above it loads, until the reader acts. */
let pinned = null;

const viewOf = (id) => $(id)?.closest('.view')?.dataset.view;

/** Returns the address of a view, or of a section within its view. Empty fields are left out. */
export function address(target, fields = {}) {
  const view = viewOf(target);
  const query = new URLSearchParams(Object.entries(fields).filter(([, text]) => text)).toString();
  return `#/${view ? `${view}/` : ''}${target}${query && `?${query}`}`;
}

/** Calls `handler` whenever the address or the token changes. With a section's id, only while its view is shown. */
export function onEnter(section, handler) {
  handlers.push(() => (section === null || viewOf(section) === route.view) && handler());
}

/** Fills a section's form from the address. */
export function restoreForm(section, form) {
  form.reset();
  if (route.section !== section) return;
  for (const [name, text] of route.fields) {
    const field = form.elements.namedItem(name);
    if (field && !(field instanceof HTMLButtonElement)) field.value = text;
  }
}

/** Puts a section's form into the address, so that it can be shared, and the browser's back button returns to it. */
export function rememberForm(section, form) {
  const hash = address(section, Object.fromEntries(new FormData(form)));
  if (hash === location.hash || viewOf(section) !== route.view) return;
  history.pushState(null, '', hash);
  Object.assign(route, parse(hash));
}

function parse(hash) {
  const [, path, query] = /^#?\/?([^?]*)\??(.*)$/.exec(hash);
  const names = path.split('/');
  const fields = new URLSearchParams(query);
  // A section alone is enough, which keeps links such as `#shards` working.
  const section = names.findLast(viewOf) ?? null;
  if ($(`${names[0]}-view`)) return { view: names[0], section: viewOf(section) === names[0] ? section : null, fields };
  return { view: viewOf(section) ?? DEFAULT_VIEW, section, fields };
}

/** Loads the current view again. */
export const reload = () => handlers.forEach((handler) => handler());

const revealPinned = () => pinned?.scrollIntoView({ block: 'nearest' });

function navigate() {
  const previous = route.view;
  Object.assign(route, parse(location.hash));

  for (const view of document.querySelectorAll('.view')) view.hidden = view.dataset.view !== route.view;
  for (const link of $('views').querySelectorAll('a')) {
    link.ariaCurrent = link.hash === `#/${route.view}` ? 'page' : null;
    if (link.ariaCurrent) $('title').textContent = link.textContent;
  }
  document.querySelector('.target')?.classList.remove('target');
  reload();
  if (previous === route.view) return;

  // The link that was followed may now be hidden, so the keyboard continues from the new content.
  const section = $(route.section);
  section?.classList.add('target');
  scrollTo(0, 0);
  pinned = section;
  revealPinned();
  if (previous) (section ?? $('title')).focus({ preventScroll: true });
}

export function startRouter() {
  for (const section of document.querySelectorAll('.view section')) section.tabIndex = -1;
  $('skip').addEventListener('click', () => $('title').focus());
  new ResizeObserver(revealPinned).observe(document.body);
  for (const type of ['wheel', 'keydown', 'pointerdown']) addEventListener(type, () => { pinned = null; }, { passive: true });
  addEventListener('hashchange', navigate);
  navigate();
}
