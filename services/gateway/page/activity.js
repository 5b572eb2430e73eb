// Shows the slow requests, and the busiest prefixes, keys and users.

import { escaped, fromJson, toQuery, unescaped } from './bytes.js';
import { bar, filterButton, keyName, remark, report, table, tokenHint, upButton, warning } from './report.js';
import { duration, el, ms, note, number, spaced } from './view.js';

const caveats = ({ missing, redacted }) => [
  ...missing.map(({ gateway, reason }) => warning(`The requests of ${gateway} are missing: ${reason}`)),
  redacted && tokenHint("The administrator's token shows all keys and users."),
];

function slowRow(request) {
  const [stage] = request.stages;
  const trace = /^https?:\/\//.test(request.trace_url ?? '')
    ? el('a', { href: request.trace_url }, 'trace')
    : request.trace_id && el('code', {}, request.trace_id);
  return [
    [request.operation, ' ', request.key === undefined ? null : keyName(request.key, request.range)],
    [el('b', {}, ms(request.duration_ms)), request.outcome === 'ok' ? null : el('span', { className: 'bad' }, ` ${spaced(request.outcome)}`)],
    stage ? `${stage.description}, ${ms(stage.ms)}` : spaced(request.stage),
    [request.user, ' ', note(request.client ?? '')],
    [`${duration(request.age_ms / 1000)} ago `, note(`at ${request.gateway}`), ' ', trace],
  ];
}

export const loadSlowRequests = report('slow', {
  path: ({ limit }) => `/v1/slow_requests?limit=${limit.value}`,
  draw: (slow) => [
    slow.requests.length
      ? table(['Request', 'Took', 'Longest stage', 'Caller', 'Ended'], slow.requests.map(slowRow))
      : remark(`No recent request took ${ms(slow.threshold_ms)} or more.`),
    ...caveats(slow),
  ],
});

const rate = (count) => number(count < 10 ? Math.round(count * 100) / 100 : Math.round(count));
const accesses = (rates) => rates.reads + rates.writes;

function drawTop(top) {
  const ranking = (title, rows, name, empty) => el('div', {},
    table([title, 'Reads', 'Writes', 'Conflicts'], rows.map((row) => [
      [name(row), bar(accesses(row.rates) / accesses(top.total))], rate(row.rates.reads), rate(row.rates.writes), rate(row.rates.conflicts),
    ]), 'numeric'),
    rows.length ? null : remark(empty));
  const { reads, writes, conflicts } = top.total;

  return [
    remark(`${rate(reads)} reads, ${rate(writes)} writes and ${rate(conflicts)} conflicts per second in the last ${top.seconds} s. `, upButton('hot')),
    accesses(top.total) > 0 && el('div', { className: 'columns' },
      ranking('Prefix', top.prefixes, ({ key }) => filterButton('hot', 'prefix', escaped(fromJson(key)), keyName(key)), 'These keys are in no further folder.'),
      ranking('Key', top.keys, ({ key, range }) => keyName(key, range), 'No single key stands out.'),
      ranking('User', top.users, ({ user }) => user, 'No user is visible.')),
    ...caveats(top),
  ];
}

export const loadTop = report('hot', {
  path: ({ prefix, by }) => `/v1/top?prefix=${toQuery(unescaped(prefix.value))}&by=${by.value}`,
  draw: drawTop,
});
