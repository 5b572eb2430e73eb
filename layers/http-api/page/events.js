// Shows recoveries, changes and findings as one timeline.
//
// The stored history is complete, but needs the administrator's token and a cluster that serves reads. In its place the
// timeline uses the gateway's copy of it, the coordinators' list of recoveries, and the findings of this moment.

import { clusterNow, json, needsToken } from './api.js';
import { toneOf } from './attention.js';
import { drawPhases } from './recoveries.js';
import { remark, report, tokenHint, warning } from './report.js';
import { address, route } from './router.js';
import { current, value, watch } from './state.js';
import { $, ago, button, duration, el, ms, note, unbroken, utc } from './view.js';

const PAGE_ROWS = 30;

/** Returns a page of `/v1/events` with `isComplete`, or as much of it as can be had. A refusal of the token is its `refusal`. */
export async function readHistory(path) {
  const cached = () => json(`${path}&cached=true`);
  try {
    // During an outage, the stored history would keep the reader waiting for its deadline.
    if (value('status')?.ready === false) return await cached();
    return await json(path).then((page) => ({ ...page, isComplete: true }), (error) => (needsToken(error) ? Promise.reject(error) : cached()));
  } catch (error) {
    return { events: [], refusal: needsToken(error) };
  }
}

/** Returns the recoveries and changes that the coordinators remember, in the form of events. */
const coordinatorsEvents = () => (value('recoveries')?.recoveries ?? []).flatMap((recovery) => [
  { kind: 'recovery', unix_ms: recovery.started_unix_ms, epoch: recovery.epoch, message: recovery.cause, duration_ms: recovery.duration_ms },
  ...recovery.changes.map((change) => ({ kind: 'change', unix_ms: change.unix_ms, config_version: change.config_version, message: change.what })),
]);

/** Returns the entries of the timeline for the result of `readHistory`, newest first. An ongoing finding has no time. */
export function timeline({ events, isComplete }) {
  // A finding from an outage is recorded after the recovery that ended it.
  const byTime = (entries) => [...entries].sort((a, b) => b.unix_ms - a.unix_ms);
  if (isComplete) return byTime(events);

  const isSame = (stored, other) => (other.kind === 'recovery'
    ? stored.kind === 'recovery' && stored.epoch === other.epoch
    : ['config', 'shard'].includes(stored.kind) && stored.config_version === other.config_version);
  const others = coordinatorsEvents().filter((other) => !events.some((stored) => isSame(stored, other)));
  const ongoing = (current('status')?.findings ?? []).map((finding) => ({ kind: 'finding', message: finding.cause, finding }));
  return [...ongoing, ...byTime([...events, ...others])];
}

function tag({ kind, finding, ended, superseded, planned }) {
  if (superseded) return el('span', { className: 'tag plain' }, 'ended');
  if (finding) return el('span', { className: `tag ${ended ? 'good' : toneOf(finding.severity)}` }, ended ? 'resolved' : finding.severity);
  return el('span', { className: `tag ${kind === 'recovery' && !planned ? 'info' : 'plain'}` }, kind);
}

export const briefEntry = (event) => el('li', {}, tag(event),
  el('a', { href: address('events'), title: event.message, 'data-id': `${event.unix_ms} ${event.message}` }, event.message), note(ago(event.unix_ms)));

function entry(event) {
  const isRecovery = event.kind === 'recovery';
  const recovery = isRecovery && value('recoveries')?.recoveries.find((it) => it.epoch === event.epoch);
  const took = event.duration_ms;
  const details = [
    event.planned && 'planned',
    isRecovery && `epoch ${event.epoch}`,
    !isRecovery && !event.finding && `configuration ${event.config_version}`,
    took !== undefined && (isRecovery ? `took ${ms(took)}` : `seen for ${duration(took / 1000)}`),
    event.unavailable_ms && `commits unavailable for ${ms(event.unavailable_ms)}`,
    event.author && `by ${event.author}`,
  ].filter(Boolean);

  const time = event.unix_ms === undefined ? 'now' : utc(event.unix_ms).slice(11, 19);
  return el('li', {}, el('time', {}, time), tag(event),
    el('div', {}, ...unbroken(event.message), details.length ? remark(details.join(' · ')) : null, recovery ? drawPhases(recovery) : null));
}

/** The kind, and the time before which events are shown. They are those of the last request, not of a half-edited form. */
let filter = {};

/** The gateway filters only the stored events. The coordinators' changes may be of two kinds. */
function matches(event) {
  const kinds = event.kind === 'change' ? ['config', 'shard'] : [event.kind];
  return (!filter.kind || kinds.includes(filter.kind)) && (!filter.until || event.unix_ms < filter.until);
}

async function showOlder(before) {
  await events.load(`&before=${encodeURIComponent(before)}`);
  // The reader may be typing in another view by now.
  if (route.view === 'events') $('title').focus();
}

function drawEvents(history) {
  const days = Map.groupBy(timeline(history).filter(matches), (event) => utc(event.unix_ms ?? clusterNow()).slice(0, 10));
  const lists = [...days].flatMap(([day, events]) => [el('h3', {}, day, note(' UTC')), el('ol', { className: 'timeline' }, ...events.map(entry))]);

  return [
    history.refusal && tokenHint("These are the latest recoveries and changes. The administrator's token adds past findings, authors and older events."),
    !history.refusal && !history.isComplete && warning('The stored history cannot be read now. These events are from memory, and may be incomplete.'),
    ...(lists.length ? lists : [remark('There are no such events.')]),
    history.next && remark(button('Older events', () => showOlder(history.next))),
  ];
}

const events = report('timeline', {
  path({ kind, until }) {
    filter = { ...(kind.value && { kind: kind.value }), ...(until.value && { until: Date.parse(`${until.value}Z`) }) };
    return `/v1/events?${new URLSearchParams({ limit: PAGE_ROWS, ...filter })}`;
  },
  read: readHistory,
  draw: drawEvents,
});

watch(['events'], ['status', 'recoveries', 'settings'], events.redraw);
