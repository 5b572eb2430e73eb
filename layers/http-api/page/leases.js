// Shows leases, and the holders and waiters of locks.

import { escaped, fromJson, toQuery, unescaped } from './bytes.js';
import { filterButton, keyName, remark, report, table, tokenHint, warning } from './report.js';
import { $, button, duration, el, note } from './view.js';

function subject({ lock, keys, more_keys: hasMore }) {
  if (lock) {
    const role = lock.holds ? el('b', {}, 'holds') : el('span', { className: 'warn' }, 'waits for');
    return [role, ' the lock ', filterButton('leases', 'lock', escaped(fromJson(lock.name)), keyName(lock.name))];
  }
  return keys.length ? [keyName(keys[0]), keys.length > 1 || hasMore ? note(' and other keys') : null] : note('no keys');
}

const row = (lease) => [
  subject(lease),
  [el('bdi', {}, lease.lock?.label), ' ', note(lease.address ?? '')],
  lease.user === '*' ? '(administrator)' : lease.user ?? (lease.lease && 'anonymous'),
  lease.age_seconds === null ? null : duration(lease.age_seconds),
  `ends in ${duration(lease.remaining_seconds)}`,
  lease.lease && el('code', {}, lease.lease),
];

/** Each lock's holder comes before its waiters, and leases without a lock come last. */
function byLock({ lock: a }, { lock: b }) {
  if (!a || !b) return Boolean(b) - Boolean(a);
  const [first, second] = [fromJson(a.name), fromJson(b.name)];
  return first === second ? b.holds - a.holds : first < second ? -1 : 1;
}

function drawLeases({ leases, cursor, prefix_has_data: hasData }) {
  const isFiltered = $('leases').querySelector('form').elements.lock.value !== '';
  const rows = [...leases].sort(byLock).map(row);

  return [
    rows.length
      ? el('div', { className: 'long' }, table(['Lease', 'Host', 'User', 'Age', 'If not renewed', 'Id'], rows))
      : remark(isFiltered ? 'Nobody holds this lock.' : cursor ? 'This page has no leases that you may see.' : 'There are no leases that you may see.'),
    hasData && warning('Ordinary keys are stored below the name of this lock, so clients of etcd cannot acquire it.'),
    leases.some((lease) => !lease.lease) && tokenHint("The administrator's token shows each lease's user, address and id."),
    leases.some((lease) => lease.lock?.holds) && remark('A lock stays held while its holder renews the lease. To free it, stop the holder, or run ', el('code', {}, 'plinth lease revoke ID'), '.'),
    (isFiltered || cursor) && remark(isFiltered ? filterButton('leases', 'lock', '', 'All leases') : null,
      cursor ? button('Next page', () => load(`&cursor=${encodeURIComponent(cursor)}`)) : null),
  ];
}

const { load } = report('leases', {
  path: ({ lock }) => (lock.value ? `/v1/leases?lock=${toQuery(unescaped(lock.value))}` : '/v1/leases?limit=100'),
  draw: drawLeases,
});
