// Polls the parts of the cluster's state that the current view shows, and keeps the last response of each for an outage.

import { clusterNow, json, needsToken } from './api.js';
import { onEnter, route } from './router.js';

const TICK_MS = 1000;
const TIMEOUT_MS = 15_000;
/** A part that failed is requested again after this time, even if it is otherwise read rarely. */
const RETRY_MS = 5000;

/** Each part by its name: how to read it and how often, and its `value` with the time `at` which it came, or its `error`. */
const parts = new Map();
const drawings = [];

/** Declares a part. `source` is a path, or a function that returns a promise. */
export function define(name, source, everySeconds) {
  const read = typeof source === 'string' ? () => json(source, { timeoutMs: TIMEOUT_MS }) : source;
  parts.set(name, { read, everyMs: everySeconds * 1000, askedAt: -Infinity });
}

define('status', '/v1/status', 2);
define('health', '/v1/cluster/health', 2);
define('nodes', '/v1/nodes', 2);
define('config', '/v1/config', 2);
define('shards', '/v1/shards', 2);
define('backup', '/v1/backup', 5);
define('recoveries', '/v1/recoveries', 5);
define('traffic', '/v1/traffic', 2);
define('trafficHour', '/v1/traffic?hour=true', 10);
define('resources', '/v1/resources', 10);
define('settings', '/page/settings.json', 600);
define('info', '/v1/info', 600);

/** The last response of a part, however old. */
export const value = (name) => parts.get(name).value;
export const receivedAt = (name) => parts.get(name).at;
/** The error of the latest request, if it failed. */
export const errorOf = (name) => parts.get(name).error;
/** The last response, unless the latest request failed. */
export const current = (name) => (errorOf(name) ? undefined : value(name));

/** Polls these parts while one of the `views` is shown, or always if that is null, and calls `draw` when they change. */
export function watch(views, names, draw) {
  drawings.push({ views, names, draw });
}

const visible = () => drawings.filter(({ views }) => views === null || views.includes(route.view));
const due = new Set();

/** Draws everything that depends on a part, or the whole view. Responses that arrive together are drawn once. */
export function redraw(name) {
  for (const { names, draw } of visible()) {
    if (due.has(draw) || (name && !names.includes(name))) continue;
    due.add(draw);
    requestAnimationFrame(() => {
      due.delete(draw);
      draw();
    });
  }
}

async function ask(name, part) {
  const request = Symbol(name);
  Object.assign(part, { request, askedAt: performance.now() });
  const result = await part.read().then((response) => ({ value: response, at: clusterNow(), error: null }), (error) => ({ error }));
  // A later request may have another token.
  if (part.request !== request) return;
  const isAdmittedAgain = name === 'status' && needsToken(part.error) && !result.error;
  Object.assign(part, result, { request: null });
  redraw(name);

  // The gateway's rules have changed, so the other refusals may have ended too.
  if (isAdmittedAgain) poll(true);
}

function poll(isForced) {
  for (const name of new Set(visible().flatMap(({ names }) => names))) {
    const part = parts.get(name);
    const everyMs = part.error ? Math.min(part.everyMs, RETRY_MS) : part.everyMs;
    const isOld = performance.now() - part.askedAt > everyMs - TICK_MS / 2;
    // Only another token changes a refusal. The status is the exception, because it shows when the gateway's rules change.
    const isRefused = needsToken(part.error) && name !== 'status';
    if (isForced || (isOld && !part.request && !isRefused)) ask(name, part);
  }
}

onEnter(null, () => {
  poll(true);
  redraw();
});
setInterval(() => document.hidden || poll(false), TICK_MS);
