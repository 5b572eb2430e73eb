// Shows the cluster's stored history.

import { remark, report, table } from './report.js';
import { button, duration, el, ms, note, utc } from './view.js';

function row(event) {
  const isRecovery = event.kind === 'recovery';
  const tone = event.ended ? 'good' : { critical: 'bad', warning: 'warn' }[event.finding?.severity] ?? '';
  const details = [
    isRecovery && `epoch ${event.epoch}`,
    event.duration_ms !== undefined && (isRecovery ? `took ${ms(event.duration_ms)}` : `seen for ${duration(event.duration_ms / 1000)}`),
    event.unavailable_ms && `commits unavailable for ${duration(event.unavailable_ms / 1000)}`,
    event.author && `by ${event.author}`,
  ].filter(Boolean);

  return [
    utc(event.unix_ms),
    el('span', { className: tone }, event.planned ? 'planned recovery' : event.kind),
    [event.message, details.length ? note(` · ${details.join(', ')}`) : null],
  ];
}

export const loadEvents = report('events', {
  path: ({ kind, until }) => `/v1/events?${new URLSearchParams({
    limit: 20, ...(kind.value && { kind: kind.value }), ...(until.value && { until: Date.parse(`${until.value}Z`) }),
  })}`,
  draw: ({ events, next }) => [
    // A finding from an outage is recorded after the recovery that ended it.
    events.length ? table(['Time', 'Kind', 'Event'], [...events].sort((a, b) => b.unix_ms - a.unix_ms).map(row)) : remark('There are no such events.'),
    next && remark(button('Older events', () => loadEvents(`&before=${encodeURIComponent(next)}`))),
  ],
});
