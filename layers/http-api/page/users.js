// Lists, adds and removes users, and shows their usage.

import { json, latestOnly, needsToken } from './api.js';
import { escaped, fromJson, toJson, unescaped } from './bytes.js';
import { remark, report, table, warning as caution } from './report.js';
import { onEnter } from './router.js';
import { $, button, confirmed, el, failure, number, rate, show, size } from './view.js';

const latest = latestOnly();

const mayDo = ({ permission, prefix }) => (permission === 'administer' ? permission : `${permission} ${prefix ? `${escaped(fromJson(prefix))}*` : 'all keys'}`);

async function removeUser(name) {
  try {
    if (!confirmed(`Remove ${name}? Its tokens will no longer be valid.`)) return;
    await json(`/v1/users/${encodeURIComponent(name)}`, { method: 'DELETE' });
    show('new-token', '');
    drawUsers();
  } catch (error) {
    show('users-note', ...failure(error));
  }
}

async function drawUsers() {
  try {
    const { users, authentication, require_credentials: isClosed, refuses_anonymous: isClosedHere } = await latest(json('/v1/users'));
    const areChecked = authentication ? authentication === 'on' : users.some((user) => !user.from_etcd);
    $('users-note').textContent = areChecked ? (users.length ? '' : 'None. Requests still need credentials, because authentication is on.')
      : users.length ? 'Authentication is off, so these grants are not checked. The command plinth users enable switches it on.'
      : isClosed ? 'None. Requests still need credentials, because require_credentials is set.'
        : isClosedHere ? 'None. This gateway refuses requests without credentials, so add a user.'
          : 'None: anyone who reaches this gateway may read and write all keys. Once a user exists, requests need a token.';
    show('user-list', ...users.map((user) => el('tr', {},
      el('th', { scope: 'row' }, user.name),
      el('td', {}, [...user.grants.map(mayDo), ...(user.roles ?? []).map((role) => `role ${escaped(fromJson(role))}`)].join(', ') || 'nothing'),
      el('td', { 'data-label': 'requests/s:' }, user.requests_per_second ? number(user.requests_per_second) : 'any'),
      el('td', {}, button('Remove', () => removeUser(user.name), `Remove ${user.name}`)))));
  } catch (error) {
    show('user-list');
    show('users-note', 'Cannot list users: ', ...failure(error));
  }
}

onEnter('users', drawUsers);
$('add-user').addEventListener('submit', async (event) => {
  event.preventDefault();
  const { name, prefix, read, write, watch } = event.target.elements;
  try {
    const scope = prefix.value ? { prefix: toJson(unescaped(prefix.value)) } : {};
    const grants = [read, write, watch].filter((box) => box.checked).map((box) => ({ permission: box.name, ...scope }));
    const added = await json('/v1/users', { method: 'POST', body: { name: name.value, grants } });
    if (added.token) show('new-token', `The token of ${added.user.name}, shown only once:`, el('code', {}, added.token));
    else show('new-token', `A client without a token may ${added.user.grants.map(mayDo).join(', ') || 'do nothing'}.`);
    event.target.reset();
    drawUsers();
  } catch (error) {
    show('new-token', ...failure(error));
  }
});

/** The table of usage has at most so many rows. */
const USAGE_ROWS = 50;

const usageRow = (user) => [
  [user.name, user.full ? el('span', { className: 'tag warn' }, 'full') : null],
  user.stored_bytes === undefined ? 'unknown' : size(user.stored_bytes),
  user.quota_bytes === undefined ? 'none' : size(user.quota_bytes),
  rate(user.requests_per_second),
  size(Math.round(user.bytes_per_second)),
  ...[user.waiting, user.watches, user.refusals, user.quota_refusals].map((count) => number(count)),
];

function drawUsage({ users, missing, refusal }) {
  if (refusal) return [remark('Only administrators see the usage.')];
  if (!users.length) return [remark('There is nothing to show without users.')];

  const by = $('usage').querySelector('form').elements.by.value;
  const ranked = [...users].sort((a, b) => b.full - a.full || (b[by] ?? 0) - (a[by] ?? 0));
  return [
    table(['User', 'Stored', 'Quota', 'Requests/s', 'Bytes/s', 'Waiting', 'Watches', 'Refused', 'Over quota'], ranked.slice(0, USAGE_ROWS).map(usageRow)),
    users.length > USAGE_ROWS && remark(`These are ${USAGE_ROWS} of ${number(users.length)} users, full ones first. The command plinth users usage lists all.`),
    ...missing.map(({ gateway, reason }) => caution(`The requests of ${gateway} are missing: ${reason}`)),
  ];
}

report('usage', {
  path: () => '/v1/usage',
  read: (url) => json(url).catch((error) => (needsToken(error) ? { refusal: error } : Promise.reject(error))),
  draw: drawUsage,
});
