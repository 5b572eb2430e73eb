// The page of the cluster. What comes from the cluster is only ever set as text, never as markup.

const $ = (id) => document.getElementById(id);
const PHASE_COLOURS = ['#4e79a7', '#f28e2b', '#59a14f', '#e15759', '#76b7b2', '#b07aa1', '#edc948', '#9c755f', '#8cd17d', '#499894', '#d37295'];

/** An element with properties and children; strings become text. */
function el(name, properties = {}, ...children) {
  const element = document.createElement(name);
  for (const [key, value] of Object.entries(properties)) {
    if (key === 'style') Object.assign(element.style, value);
    else if (key in element) element[key] = value;
    else element.setAttribute(key, value);
  }
  element.append(...children.filter((child) => child !== null && child !== undefined));
  return element;
}

/** Replaces an element's content. If a link in it had the keyboard focus, the new link to the same place gets it. */
function show(id, ...children) {
  const href = $(id).contains(document.activeElement) && document.activeElement.href;
  $(id).replaceChildren(...children);
  if (href) [...$(id).querySelectorAll('a')].find((link) => link.href === href)?.focus({ preventScroll: true });
}

/** Returns a version of `json` for a view that shows only its latest request. A superseded request never settles. */
function latestOnly() {
  let latest = 0;
  return async (path, options) => {
    const number = ++latest;
    const response = json(path, options);
    await response.catch(() => {});
    return number === latest ? response : new Promise(() => {});
  };
}

async function ask(path, options = {}) {
  const headers = new Headers(options.headers);
  const token = sessionStorage.getItem('token');
  if (token) headers.set('authorization', `Bearer ${token}`);
  const answer = await fetch(path, { ...options, headers, cache: 'no-store' });
  if (!answer.ok) {
    const problem = await answer.json().catch(() => ({ detail: `status ${answer.status}` }));
    throw new Error(problem.detail ?? problem.title);
  }
  return answer;
}

const json = async (path, options) => (await ask(path, options)).json();

/** What was last heard of each part, so that an outage shows how old the rest is. */
const heard = {};

async function hear(name, path, draw) {
  try {
    heard[name] = { value: await json(path), at: Date.now() };
    draw();
  } catch (error) {
    if (heard[name]) heard[name].error = error.message;
    else heard[name] = { error: error.message };
    draw();
  }
}

const value = (name) => heard[name]?.value;
const number = (count) => count.toLocaleString('en');
const ms = (count) => (count < 1000 ? `${Math.round(count)} ms` : `${(count / 1000).toFixed(1)} s`);
const ago = (unix) => {
  const seconds = Math.max(0, (Date.now() - unix) / 1000);
  if (seconds < 90) return `${Math.round(seconds)} s ago`;
  if (seconds < 5400) return `${Math.round(seconds / 60)} min ago`;
  if (seconds < 172800) return `${Math.round(seconds / 3600)} h ago`;
  return new Date(unix).toISOString().slice(0, 16).replace('T', ' ');
};

const spaced = (name) => name.replaceAll('_', ' ');
const plural = (count, noun) => `${count} ${noun}${count === 1 ? '' : 's'}`;
/** The last response, unless the latest request failed. */
const current = (name) => (heard[name]?.error ? undefined : value(name));

const findingCard = ({ severity, cause, effect, action }) => el('div',
  { className: `finding ${{ critical: 'bad', warning: 'warn' }[severity] ?? 'soft'}` },
  el('b', {}, cause),
  effect && el('p', {}, el('span', { className: 'soft' }, 'Effect: '), effect),
  action && el('p', {}, el('span', { className: 'soft' }, 'Action: '), ...withCode(action)));

function drawStatus() {
  const status = value('status');
  const lost = heard.status?.error;
  if (!status && !lost) return;
  const health = lost ? 'status unavailable' : status.health;
  const tone = { ready: 'good', degraded: 'warn', recovering: 'warn' }[health] ?? 'bad';
  $('health').textContent = health;
  $('health').className = `pill ${tone}`;
  document.title = `${health} · Plinth`;
  const findings = lost ? [{ severity: 'critical', cause: `This gateway did not return the status: ${lost}` }] : status.findings;
  $('problems').hidden = findings.length === 0;
  show('problem-list', ...findings.map(findingCard));
  const notices = current('status')?.notices ?? [];
  $('notices').hidden = notices.length === 0;
  show('notice-list', ...notices.map(findingCard));
  if (!status) return;
  const { census, may_lose_for_availability: spare } = current('resilience') ?? {};
  const words = [];
  if (census) words.push(`${census.nodes.length - census.down.length} of ${census.nodes.length} nodes up`);
  if (Number.isInteger(spare)) words.push(spare === 0 ? 'tolerates no further failure' : `tolerates ${plural(spare, 'failure')}`);
  words.push(`epoch ${status.epoch}`);
  if (health === 'recovering') words.push(spaced(status.phase));
  if (lost) words.push(`as of ${ago(heard.status.at)}`);
  $('summary').textContent = words.join(' · ');
  drawFigures();
}

/** Renders the parts of a sentence between backticks as code. */
const withCode = (sentence) => sentence.split('`').map((part, at) => (at % 2 ? el('code', {}, part) : part));

/** The services that the current epoch uses. Other sequencers, proxies, resolvers, logs and storages are on standby. */
function servicesInUse() {
  const layout = value('config')?.layout;
  if (!layout) return null;
  const storages = layout.storage_teams.flatMap((team) => [...team.members, ...(team.joining ?? [])]);
  const entries = [...layout.resolvers, ...layout.logs, ...storages].map((entry) => entry.service);
  return new Set([layout.director, layout.sequencer, ...layout.commit_proxies, ...entries]);
}

function roleOf(worker, node, inUse) {
  const service = `${worker.name}@${node}`;
  const status = value('status');
  if (worker.state !== 'up') return worker.state;
  if (worker.name.startsWith('coordinator')) {
    const hasQuorum = !status?.findings.some((finding) => finding.kind === 'no_quorum');
    return !hasQuorum ? 'no quorum' : service === status?.coordinator?.leader ? 'leader' : 'follower';
  }
  if (!status?.ready || !inUse) return 'running';
  return worker.name.startsWith('gateway') || inUse.has(service) ? 'serving' : 'standby';
}

/** Names every release that runs on a node; during an upgrade there may be several. */
function releasesOf(node) {
  const { releases = [], unknown = 1 } = value('status')?.releases?.find((it) => it.node === node) ?? {};
  return [...releases, ...(unknown ? ['unknown'] : [])].join(' and ');
}

function drawNodes() {
  const reports = new Map((value('nodes')?.nodes ?? []).map((report) => [report.node, report]));
  const ordered = new Map((value('nodes')?.ordered ?? []).map((node) => [node.node, node.standing]));
  const names = new Set([...reports.keys(), ...(value('resilience')?.census?.nodes ?? [])]);
  const inUse = servicesInUse();
  show('node-list', ...[...names].sort().map((name) => {
    const report = reports.get(name);
    const state = !current('nodes') ? 'unknown' : !report ? 'down' : ordered.get(name) ?? 'up';
    const workers = (report?.workers ?? []).map((worker) => {
      const role = roleOf(worker, name, inUse);
      const className = { serving: 'good', leader: 'good', down: 'bad', 'no quorum': 'bad' }[role] ?? 'soft';
      return el('li', {}, worker.name, el('span', { className }, role));
    });
    return el('article', { className: 'node' },
      el('h3', {}, name, el('span', { className: { up: 'good', down: 'bad' }[state] ?? 'warn' }, state)),
      el('p', { className: 'soft' }, report ? `zone ${report.zone} · version ${releasesOf(name)}` : 'This node does not report to the coordinators.'),
      el('ul', {}, ...workers));
  }));
  drawStatus();
}

const figure = (title, content, ...rest) => el('div', { className: 'figure' }, title, el('b', {}, content), ...rest);
const note = (content) => el('span', { className: 'soft' }, content);

function svg(name, attributes, ...children) {
  const element = document.createElementNS('http://www.w3.org/2000/svg', name);
  for (const [key, content] of Object.entries(attributes)) element.setAttribute(key, content);
  element.append(...children);
  return element;
}

const CHART_MS = 300_000;

/** An area chart of values that come newest first, with the present at the right edge. */
function chart(title, values, intervalMs, format) {
  const peak = Math.max(0, ...values);
  const x = (age) => 100 - (100 * age * intervalMs) / CHART_MS;
  const points = values.map((sample, age) => `${x(age)},${100 - (95 * sample) / (peak || 1)}`).join(' ');
  return figure(title, values.length ? format(values[0]) : '–',
    svg('svg', { viewBox: '0 0 100 100', preserveAspectRatio: 'none', role: 'img', 'aria-label': `${title} over five minutes` },
      svg('polygon', { points: `100,100 ${points} ${x(Math.max(values.length - 1, 0))},100` }),
      svg('polyline', { points })),
    note(`peak ${format(peak)}`));
}

function drawCharts() {
  const { samples = [], interval_ms: intervalMs = 0, gateways } = current('traffic') ?? {};
  $('load-note').textContent = gateways ? `last five minutes, ${plural(gateways, 'gateway')}` : '';
  const of = (title, name, format) => chart(title, samples.map((sample) => sample[name]), intervalMs, format);
  const rate = (count) => `${number(Math.ceil(count))}/s`;
  show('charts',
    of('Reads', 'reads', rate),
    of('Writes', 'writes', rate),
    of('Write latency, p99', 'write_p99_ms', (bound) => (bound ? `≤ ${number(bound)} ms` : '–')),
    of('Conflicts', 'conflicts', rate),
    of('Errors', 'errors', rate));
}

function drawFigures() {
  const rate = current('status')?.director?.rate;
  const disk = rate?.fullest_disk;
  const lag = Math.max(0, ...(rate?.storages ?? []).map((storage) => storage.lag_ms));
  show('figures',
    figure('Storage lag', rate ? ms(lag) : '–', note('of the slowest storage')),
    figure('Fullest disk', disk ? `${Math.floor((100 * disk.free_bytes) / disk.total_bytes)}% free` : '–',
      note(disk ? `${number(Math.floor(disk.free_bytes / 2 ** 30))} GiB on ${disk.service.split('@')[1]}` : 'of logs and storages')),
    figure('Rate limit', rate?.per_second ? `${number(rate.per_second)}/s` : rate ? 'none' : '–', note('for commits')));
}

const isTimed = (phase) => phase.duration_ms !== null && phase.name !== 'fully_recovered';

function size(bytes) {
  if (bytes === null) return '–';
  const power = Math.min(4, Math.floor(Math.log10(Math.max(bytes, 1)) / 3));
  return `${(bytes / 1000 ** power).toFixed(power ? 1 : 0)} ${['B', 'kB', 'MB', 'GB', 'TB'][power]}`;
}

/** Returns each shard's place on the axis of keys, in percent. Small shards get a minimum width. */
function shardPlaces(shards) {
  const least = Math.max(1, shards.reduce((sum, shard) => sum + shard.bytes, 0) / shards.length / 5);
  const weights = shards.map((shard) => Math.max(shard.bytes, least));
  const total = weights.reduce((sum, weight) => sum + weight, 0);
  let end = 0;
  return weights.map((weight) => {
    end += weight;
    return { left: `${(100 * (end - weight)) / total}%`, width: `${(100 * weight) / total}%` };
  });
}

function shardRow(node, shards, places) {
  const load = (shard) => shard.reads_per_second + shard.writes_per_second;
  const most = Math.max(1, ...shards.map(load));
  const blocks = shards.map((shard, at) => {
    const range = `from "${text(shard.from)}" to ${shard.to === null ? 'the end' : `"${text(shard.to)}"`}`;
    const title = `Shard ${shard.shard}, ${range}: ${size(shard.bytes)}, ${number(load(shard))} operations per second, ${shard.state}`;
    const move = shard.moves.find((it) => it.to === node.node);
    if (move) return el('span', { className: 'incoming', title, style: places[at] }, el('i', { style: { width: `${move.percent}%` } }));
    if (!shard.nodes.includes(node.node)) return null;
    return el('span', { className: shard.state, title, style: { ...places[at], opacity: 0.4 + (0.6 * load(shard)) / most } });
  });
  const summary = `${plural(node.shards, 'shard')}, ${size(node.bytes)}`;
  return el('div', { className: 'shard-row' }, el('b', {}, node.node),
    el('div', { className: 'shard-strip', role: 'img', 'aria-label': `${node.node}: ${summary}` }, ...blocks), note(summary));
}

function drawShards() {
  const listing = value('shards');
  const state = listing && `${plural(listing.shards.length, 'shard')}${listing.paused ? ' · balancing is paused' : ''}`;
  $('shards-note').textContent = heard.shards.error ?? state;
  if (!listing) return;
  const { shards, nodes } = listing;
  const places = shardPlaces(shards);
  const labels = shards.map((shard, at) => el('span', { style: places[at], title: text(shard.from) }, `${shard.shard} `, el('code', {}, text(shard.from))));
  const axis = el('div', { className: 'shard-row' }, note('shard, from'), el('div', { className: 'shard-axis' }, ...labels));
  show('shard-map', axis, ...nodes.map((node) => shardRow(node, shards, places)));
  show('shard-moves', ...shards.flatMap((shard) => shard.moves.map((move) => el('li', {},
    el('progress', { max: 100, value: move.percent }),
    ` Shard ${shard.shard}${move.from ? ` from ${move.from}` : ''} to ${move.to}: ${spaced(move.state)}, ${move.percent} % `,
    note(`(${move.reason})`)))));
  const rate = (count) => (count === null ? '–' : number(count));
  show('shard-list', ...shards.concat(listing.service_shard ?? []).map((shard) => el('tr', {}, ...[
    `${shard.shard}`, shard === listing.service_shard ? '(service)' : el('code', {}, text(shard.from)), size(shard.bytes), rate(shard.reads_per_second),
    rate(shard.writes_per_second), shard.nodes.join(', '), shard.state,
  ].map((cell) => el('td', {}, cell)))));
}

function drawRecoveries() {
  const recoveries = value('recoveries')?.recoveries ?? [];
  const traces = value('settings')?.traces;
  const names = [...new Set(recoveries.flatMap((recovery) => recovery.phases.filter(isTimed).map((phase) => phase.name)))];
  const colour = (name) => PHASE_COLOURS[names.indexOf(name) % PHASE_COLOURS.length];
  show('phase-legend', ...names.map((name) => el('li', {}, el('span', { style: { background: colour(name) } }), spaced(name))));
  show('recovery-list', ...recoveries.slice(0, 12).map((recovery) => {
    const phases = recovery.phases.filter(isTimed);
    const trace = recovery.trace_id && (traces
      ? el('a', { href: `${traces}/trace/${encodeURIComponent(recovery.trace_id)}` }, 'trace')
      : `trace ${recovery.trace_id}`);
    const longest = [...phases].sort((a, b) => b.duration_ms - a.duration_ms).slice(0, 3);
    return el('li', {},
      el('b', {}, `Epoch ${recovery.epoch}`), ` · ${ms(recovery.duration_ms)} · ${ago(recovery.started_unix_ms)} · ${recovery.cause} `, trace,
      el('div', { className: 'phases', role: 'img', 'aria-label': phases.map((phase) => `${spaced(phase.name)} ${ms(phase.duration_ms)}`).join(', ') },
        ...phases.map((phase) => el('span', {
          title: `${spaced(phase.name)}: ${ms(phase.duration_ms)}`,
          style: { flexGrow: Math.max(phase.duration_ms, 1), background: colour(phase.name) },
        }))),
      el('span', { className: 'soft' }, 'Longest: ', longest.map((phase) => `${spaced(phase.name)} ${ms(phase.duration_ms)}`).join(', ')));
  }));
  const changes = recoveries.flatMap((recovery) => recovery.changes).sort((a, b) => b.unix_ms - a.unix_ms);
  show('changes', ...(changes.length ? changes.slice(0, 20).map((change) => el('li', {}, el('b', {}, `${change.config_version}`), ` · ${change.what} · `, el('span', { className: 'soft' }, ago(change.unix_ms)))) : [el('li', {}, 'none')]));
}

function drawBackup() {
  const { continuous, create, verify, restore, origin } = value('backup') ?? {};
  const time = (point) => `${new Date(point.unix_ms).toISOString().slice(0, 19).replace('T', ' ')} UTC`;
  const job = (title, it) => it && figure(title, it.state === 'running' && it.percent !== null ? `${it.percent}%` : it.state,
    note(it.error?.message ?? it.problems[0] ?? `${number(it.rows)} rows, ${it.url}`));
  $('backup-note').textContent = heard.backup.error ?? continuous?.settings.location.url ?? 'off; start it with plinth backup start';
  show('backup-figures', ...[
    continuous && figure('Restorable to', continuous.latest ? `${ms(continuous.behind_ms)} ago` : 'not yet',
      note(continuous.error?.message ?? (continuous.earliest ? `from ${time(continuous.earliest)}` : 'the first snapshot is in progress'))),
    continuous && figure('Uploaded', `${number(Math.ceil(continuous.uploaded_bytes / 2 ** 20))} MiB`,
      note(continuous.snapshot_rows === null ? `by ${continuous.gateway ?? 'no gateway yet'}` : `snapshot at ${number(continuous.snapshot_rows)} rows`)),
    job('One-off backup', create), job('Verification', verify), job('Restore', restore),
    origin && figure('Created from', time(origin.point), note(origin.url)),
  ].filter(Boolean));
}

function drawConfig() {
  const config = value('config');
  if (!config) return;
  $('config-number').textContent = config.config_version;
  show('parameters', ...Object.entries(config.parameters).map(([name, set]) => el('tr', {}, el('th', { scope: 'row' }, name), el('td', {}, number(set)))));
  drawNodes();
}

/** Names a key in a query, whatever it has. */
const named = (key) => `/v1/keys?key_b64=${encodeURIComponent(btoa(String.fromCharCode(...new TextEncoder().encode(key))))}`;

/** Keys and values are text, or `{"b64": …}` if they are not UTF-8. Those are shown with `\xNN` escapes. */
const text = (bytes) => (typeof bytes === 'string' ? bytes : bytes?.b64 !== undefined ? atob(bytes.b64).replace(/[^ -[\]-~]/g, (byte) => `\\x${byte.charCodeAt(0).toString(16).padStart(2, '0')}`) : JSON.stringify(bytes));
const LONGEST = 400;
let cursor = null;

function row(item) {
  const key = text(item.key);
  const whole = text(item.value);
  const remove = el('button', { type: 'button', 'aria-label': `Remove ${key}` }, 'Remove');
  remove.addEventListener('click', async () => {
    if (!confirm(`Remove ${key}?`)) return;
    try {
      await ask(named(key), { method: 'DELETE' });
      remove.closest('tr').remove();
    } catch (error) {
      $('browse-note').textContent = error.message;
    }
  });
  const edit = el('button', { type: 'button', 'aria-label': `Edit ${key}` }, 'Edit');
  edit.addEventListener('click', () => {
    const form = $('write');
    form.elements.key.value = key;
    form.elements.value.value = whole;
    form.elements.value.focus();
  });
  const isText = typeof item.key === 'string' && typeof item.value === 'string';
  const shown = whole.length > LONGEST ? `${whole.slice(0, LONGEST)}… (${number(whole.length)} characters)` : whole;
  return el('tr', {}, el('td', {}, key), el('td', {}, shown), el('td', {}, ...(isText ? [edit, ' ', remove] : [])));
}

const listKeys = latestOnly();

async function browse(isMore) {
  const { prefix, system } = $('browse').elements;
  const query = isMore ? `cursor=${encodeURIComponent(cursor)}` : `limit=50&prefix=${system.checked ? '%FF%2Fsystem%2F' : ''}${encodeURIComponent(prefix.value)}`;
  try {
    const page = await listKeys(`/v1/keys?${query}`, { headers: { accept: 'application/json' } });
    if (!isMore) show('key-list');
    $('key-list').append(...page.items.map(row));
    cursor = page.cursor ?? null;
    $('more').hidden = cursor === null;
    $('browse-note').textContent = $('key-list').children.length ? '' : 'No keys have this prefix.';
  } catch (error) {
    if (!isMore) show('key-list');
    $('browse-note').textContent = error.message;
  }
}

$('browse').addEventListener('submit', (event) => {
  event.preventDefault();
  browse(false);
});
$('browse').elements.system.addEventListener('change', () => browse(false));
$('more').addEventListener('click', () => browse(true));
$('write').addEventListener('submit', async (event) => {
  event.preventDefault();
  const { key, value: content } = event.target.elements;
  try {
    const headers = { 'content-type': 'application/octet-stream' };
    const written = await json(named(key.value), { method: 'PUT', body: content.value, headers });
    $('write-note').textContent = `Written at version ${written.version}.`;
    browse(false);
  } catch (error) {
    $('write-note').textContent = error.message;
  }
});
const mayDo = (grant) => (grant.permission === 'administer' ? 'administer' : `${grant.permission} ${grant.prefix ? `${text(grant.prefix)}*` : 'all keys'}`);

const listUsers = latestOnly();

async function drawUsers() {
  try {
    const { users } = await listUsers('/v1/users');
    $('users-note').textContent = users.length ? '' : 'None: anyone who reaches a gateway may read and write all keys. Once a user exists, requests need a token.';
    show('user-list', ...users.map((user) => {
      const remove = el('button', { type: 'button', 'aria-label': `Remove ${user.name}` }, 'Remove');
      remove.addEventListener('click', async () => {
        if (!confirm(`Remove ${user.name}? Its tokens will no longer be valid.`)) return;
        try {
          await ask(`/v1/users/${user.name}`, { method: 'DELETE' });
        } catch (error) {
          $('users-note').textContent = error.message;
          return;
        }
        drawUsers();
      });
      return el('tr', {}, el('th', { scope: 'row' }, user.name), el('td', {}, user.grants.map(mayDo).join(', ') || 'nothing'),
        el('td', {}, user.requests_per_second ? number(user.requests_per_second) : 'any'), el('td', {}, remove));
    }));
  } catch (error) {
    show('user-list');
    $('users-note').textContent = `Cannot list users: ${error.message}`;
  }
}

$('add-user').addEventListener('submit', async (event) => {
  event.preventDefault();
  const { name, prefix, read, write, watch } = event.target.elements;
  const grants = [read, write, watch].filter((box) => box.checked).map((box) => ({ permission: box.name, ...(prefix.value ? { prefix: prefix.value } : {}) }));
  try {
    const headers = { 'content-type': 'application/json' };
    const added = await json('/v1/users', { method: 'POST', headers, body: JSON.stringify({ name: name.value, grants }) });
    $('new-token').textContent = added.token ? `The token of ${added.user.name}, shown only once: ${added.token}` : `A client without a token may ${added.user.grants.map(mayDo).join(', ') || 'do nothing'}.`;
    event.target.reset();
    drawUsers();
  } catch (error) {
    $('new-token').textContent = error.message;
  }
});

$('access').addEventListener('submit', (event) => {
  event.preventDefault();
  sessionStorage.setItem('token', event.target.elements.token.value);
  event.target.reset();
  refresh();
  browse(false);
  drawUsers();
});

function refresh() {
  hear('status', '/v1/status', drawNodes);
  hear('resilience', '/v1/cluster/health', drawNodes);
  hear('nodes', '/v1/nodes', drawNodes);
  hear('config', '/v1/config', drawConfig);
  hear('shards', '/v1/shards', drawShards);
  hear('backup', '/v1/backup', drawBackup);
  hear('recoveries', '/v1/recoveries', drawRecoveries);
  hear('traffic', '/v1/traffic', drawCharts);
}

hear('settings', '/page/settings.json', drawRecoveries);
json('/v1/info').then((info) => {
  $('source').textContent = `Served by ${info.service}. Every gateway serves this page.`;
});
refresh();
browse(false);
drawUsers();
// A hidden tab needs no refresh.
setInterval(() => document.hidden || refresh(), 2000);
