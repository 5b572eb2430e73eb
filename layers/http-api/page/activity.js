// Shows the slow requests, and the busiest prefixes, keys and users.

import { isHot } from './attention.js';
import { escaped, fromJson, toQuery, unescaped } from './bytes.js';
import { bar, filterButton, keyName, remark, report, table, tokenHint, upButton, warning } from './report.js';
import { duration, el, ms, note, rate, spaced } from './view.js';

const caveats = ({ missing, redacted }) => [
  ...missing.map(({ gateway, reason }) => warning(`The requests of ${gateway} are missing: ${reason}`)),
  redacted && tokenHint("The administrator's token shows all keys and users."),
];

/** These outcomes are ordinary results of a request. */
const RESULTS = ['key_not_found', 'check_failed', 'precondition_failed'];

const outcome = (code) => (code === 'ok' ? null : el('span', { className: RESULTS.includes(code) ? 'soft' : 'bad' }, ` ${spaced(code)}`));

function slowRow(request) {
  const [stage] = request.stages;
  const trace = /^https?:\/\//.test(request.trace_url ?? '')
    ? el('a', { href: request.trace_url }, 'trace')
    : request.trace_id && el('code', {}, request.trace_id);
  return [
    [request.operation, ' ', request.key === undefined ? null : keyName(request.key, request.range)],
    [el('b', {}, ms(request.duration_ms)), outcome(request.outcome)],
    stage ? `${stage.description}, ${ms(stage.ms)}` : spaced(request.stage),
    [request.user, ' ', note(request.client ?? '')],
    [`${duration(request.age_ms / 1000)} ago `, note(`at ${request.gateway}`), ' ', trace],
  ];
}

report('slow', {
  path: ({ limit }) => `/v1/slow_requests?limit=${limit.value}`,
  draw: (slow) => [
    slow.requests.length
      ? table(['Request', 'Took', 'Longest stage', 'Caller', 'Ended'], slow.requests.map(slowRow))
      : remark(`No recent request took ${ms(slow.threshold_ms)} or more.`),
    ...caveats(slow),
  ],
});

const accesses = (rates) => rates.reads + rates.writes;

/** The prefix of the latest request for hot keys. */
let hotPrefix = '';

function drawTop(top) {
  const ranking = (title, rows, name, empty) => el('div', {},
    table([title, 'Reads', 'Writes', 'Conflicts'], rows.map((row) => [
      [name(row), bar(accesses(row.rates) / accesses(top.total))], rate(row.rates.reads), rate(row.rates.writes), rate(row.rates.conflicts),
    ]), 'numeric'),
    rows.length ? null : remark(empty));

  // A request may touch many keys, so these rates can exceed those of the requests on the overview.
  const { reads, writes, conflicts } = top.total;
  const rates = `${rate(reads)} reads, ${rate(writes)} writes and ${rate(conflicts)} conflicts of keys per second, as the mean of ${top.seconds} s.`;
  const summary = !top.redacted ? rates
    : accesses(top.total) > 0 ? `Among the keys that you may read: ${rates}` : 'None of the keys that you may read is in use. The load on other keys is hidden.';
  const keyCell = (row) => el('span', {}, keyName(row.key, row.range), isHot(row, top.total) ? el('span', { className: 'tag warn' }, 'hot') : null);

  return [
    remark(summary, ' ', upButton('hot', hotPrefix)),
    accesses(top.total) > 0 && el('div', { className: 'columns' },
      ranking('Key', top.keys, keyCell, 'No single key stands out.'),
      ranking('Prefix', top.prefixes, ({ key }) => filterButton('hot', 'prefix', escaped(fromJson(key)), keyName(key)), 'These keys are in no further folder.'),
      ranking('User', top.users, ({ user }) => user, 'No user is visible.')),
    ...caveats(top),
  ];
}

report('hot', {
  path({ prefix, by }) {
    hotPrefix = unescaped(prefix.value);
    return `/v1/top?prefix=${toQuery(hotPrefix)}&by=${by.value}`;
  },
  draw: drawTop,
});
