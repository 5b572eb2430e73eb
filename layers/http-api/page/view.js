// Builds elements and formats figures. Data from the cluster is only ever set as text, never as markup.

import { clusterNow, needsToken } from './api.js';
import { escaped, fromJson } from './bytes.js';

/** The time for which selected text keeps an element from being refreshed. A selection may be left behind for days. */
const SELECTION_MS = 30_000;

export const $ = (id) => document.getElementById(id);

/** Escapes the characters that change the direction of text, with which a user's words could reorder those around them. */
const inert = (child) => (typeof child === 'string' ? child.replace(/\p{Bidi_Control}/gu, (control) => escaped(fromJson(control))) : child);

/** An element with properties and children; strings become text. */
export function el(name, properties = {}, ...children) {
  const element = document.createElement(name);
  for (const [key, value] of Object.entries(properties)) {
    if (key === 'style') Object.assign(element.style, value);
    else if (key in element) element[key] = value;
    else element.setAttribute(key, value);
  }
  element.append(...children.filter((child) => child !== null && child !== undefined).map(inert));
  return element;
}

const identity = (control) => control.dataset.id ?? control.href ?? control.ariaLabel ?? control.textContent;

/** Replaces an element's content. A link or button keeps the keyboard focus, and a long list its scroll position. */
export function show(id, ...children) {
  const focused = $(id).contains(document.activeElement) && identity(document.activeElement);
  const scrolled = $(id).querySelector('.long')?.scrollTop;
  $(id).replaceChildren(...children.map(inert));
  if (scrolled) $(id).querySelector('.long')?.scrollTo(0, scrolled);
  if (focused) [...$(id).querySelectorAll('a, button, summary')].find((control) => identity(control) === focused)?.focus({ preventScroll: true });
}

/** The time since which a selection has held back each element's refresh. */
const heldSince = new Map();

/**
 * Shows the result of a periodic refresh, and skips children that are false. The element stays as it is if nothing has
 * changed, or while the reader clicks on it or has just selected some of its text.
 */
export function update(id, ...children) {
  const [old, fresh] = [$(id), $(id).cloneNode()];
  fresh.append(...children.filter(Boolean).map(inert));

  const isSelected = !getSelection().isCollapsed && old.contains(getSelection().anchorNode);
  if (!isSelected) heldSince.delete(id);
  else if (!heldSince.has(id)) heldSince.set(id, performance.now());
  const isHeld = isSelected && performance.now() - heldSince.get(id) < SELECTION_MS;

  if (!fresh.isEqualNode(old) && !isHeld && !old.matches(':active')) show(id, ...fresh.childNodes);
}

/** Returns the parts of a text, in which a name such as `node-1` breaks only if it is longer than a line. */
export const unbroken = (text) => text.split(/(?<!\S)(\S*-\S*)/).map((part, at) => (at % 2 ? el('span', { className: 'word' }, part) : part));

export const note = (...content) => el('span', { className: 'soft' }, ...content.flatMap((part) => (typeof part === 'string' ? unbroken(part) : part)));

/** Renders the parts of a sentence between backticks as code. */
export const withCode = (sentence) => sentence.split('`').flatMap((part, at) => (at % 2 ? el('code', {}, part) : unbroken(part)));

/** A card with one figure. It is a link if there is an address. */
export const figure = (title, content, detail, href) => el(href ? 'a' : 'div', { className: 'card figure', ...(href && { href, 'data-id': title }) },
  el('span', {}, title), el('b', {}, content), note(detail ?? ''));

/** A button that does not submit its form. `label` is its name for a screen reader, if the text is not enough. */
export const button = (content, onclick, label) => el('button', { type: 'button', onclick, ...(label && { 'aria-label': label }) }, content);

/** Returns the content that reports a failed request, with a way to the token field if a token could help. */
export const failure = (error) => (needsToken(error) ? [error.message, ' ', button('Enter a token', () => $('token').focus())] : [error.message]);

export const number = (count) => count.toLocaleString('en');
/** A rate with about three digits. */
export const rate = (count) => count.toLocaleString('en', { maximumFractionDigits: count < 10 ? 2 : count < 100 ? 1 : 0 });
export const percent = (share) => `${Math.round(100 * share)}%`;
export const ms = (count) => (count < 1000 ? `${Math.round(count)} ms` : `${(count / 1000).toFixed(1)} s`);
export const utc = (unix) => `${new Date(unix).toISOString().slice(0, 19).replace('T', ' ')} UTC`;

export function duration(seconds) {
  if (seconds < 90) return `${Math.round(seconds)} s`;
  if (seconds < 5400) return `${Math.round(seconds / 60)} min`;
  return seconds < 172800 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86400)} days`;
}

export function ago(unix) {
  const seconds = Math.max(0, (clusterNow() - unix) / 1000);
  return seconds < 172800 ? `${duration(seconds)} ago` : utc(unix);
}

export const spaced = (name) => name.replaceAll('_', ' ');
export const plural = (count, noun) => `${number(count)} ${noun}${count === 1 ? '' : 's'}`;

export function size(bytes) {
  if (bytes === null) return '–';
  const power = Math.min(4, Math.floor(Math.log10(Math.max(bytes, 1)) / 3));
  return `${(bytes / 1000 ** power).toFixed(power ? 1 : 0)} ${['B', 'kB', 'MB', 'GB', 'TB'][power]}`;
}

/** Asks before a removal, and names the cluster, since the tabs of two clusters look alike. */
export const confirmed = (question) => confirm(`${question}\n\nCluster: ${location.host}`);
