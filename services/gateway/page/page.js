// The status page's entry point. Polls the cluster's state and draws it; the larger sections have their own modules.

import { loadSlowRequests, loadTop } from './activity.js';
import { json, needsToken } from './api.js';
import { loadEvents } from './events.js';
import { browse } from './keys.js';
import { loadLeases } from './leases.js';
import { drawShards } from './shards.js';
import { loadSpace } from './space.js';
import { drawUsers } from './users.js';
import { $, ago, el, ms, note, number, plural, show, spaced, utc } from './view.js';

const PHASE_COLOURS = ['#4e79a7', '#f28e2b', '#59a14f', '#e15759', '#76b7b2', '#b07aa1', '#edc948', '#9c755f', '#8cd17d', '#499894', '#d37295'];

/** What was last heard of each part, so that an outage shows how old the rest is. */
const heard = {};

async function hear(name, path, draw) {
  try {
    heard[name] = { value: await json(path), at: Date.now() };
    draw();
  } catch (error) {
    // The token prompt explains a refusal once, so the sections need not repeat the gateway's advice.
    const refusal = needsToken(error) ? error : null;
    heard[name] = { ...heard[name], error: refusal ? 'needs a token' : error.message, refusal };
    draw();
  }
}

const value = (name) => heard[name]?.value;
/** The last response, unless the latest request failed. */
const current = (name) => (heard[name]?.error ? undefined : value(name));

const findingCard = ({ severity, cause, effect, action }) => el('div',
  { className: `finding ${{ critical: 'bad', warning: 'warn' }[severity] ?? 'soft'}` },
  el('b', {}, cause),
  effect && el('p', {}, el('span', { className: 'soft' }, 'Effect: '), effect),
  action && el('p', {}, el('span', { className: 'soft' }, 'Action: '), ...withCode(action)));

/** The error of the latest listing of keys, or null if it succeeded. */
let listingError = null;

/** Returns why the page needs a token, as a title, advice and the gateway's own words, or null if it needs none. */
function tokenReason() {
  // A user may lack the grant for one folder and still have the right token, so `forbidden` keys are no reason.
  const refusal = heard.status?.refusal ?? (listingError?.code === 'unauthenticated' ? listingError : null);
  if (!refusal) return null;
  const advice = heard.status?.refusal
    ? "Enter the administrator's token to see the cluster's state. It is in the file `admin-token` of the data directory."
    : "Enter a user's token or the administrator's to see the keys.";
  const title = !sessionStorage.getItem('token') ? 'This cluster needs a token'
    : refusal.code === 'forbidden' ? "This token may not read the cluster's state" : 'The token was not accepted';
  return [title, advice, refusal.message];
}

/** Moves the token field from the footer to the top of the page while a token is needed, and says why. */
function drawTokenPrompt() {
  const reason = tokenReason();
  const [form, prompt] = [$('access'), $('token-prompt')];
  if (!reason) {
    if (!prompt.hidden) $('source').before(form);
    prompt.hidden = true;
    show('token-reason');
    return;
  }
  const [title, advice, detail] = reason;
  const content = el('div', {}, el('b', {}, title), el('p', {}, ...withCode(advice)), el('p', {}, el('span', { className: 'soft' }, 'Gateway: ', ...withCode(detail))));
  // A screen reader would announce the alert again at every refresh.
  if ($('token-reason').textContent !== content.textContent) show('token-reason', content);
  if (!prompt.hidden) return;
  const hadFocus = form.contains(document.activeElement);
  prompt.hidden = false;
  prompt.append(form);
  // A token may expire at any time. That must neither interrupt typing elsewhere nor scroll the page.
  if (hadFocus || document.activeElement === document.body) $('token').focus({ preventScroll: !hadFocus });
}

function drawStatus() {
  drawTokenPrompt();
  const status = value('status');
  const lost = heard.status?.error;
  if (!status && !lost) return;
  const { refusal } = heard.status;
  const health = refusal ? 'needs a token' : lost ? 'status unavailable' : status.health;
  const tone = { ready: 'good', degraded: 'warn', recovering: 'warn', 'needs a token': 'warn' }[health] ?? 'bad';
  $('health').textContent = health;
  $('health').className = `pill ${tone}`;
  document.title = `${health} · Plinth`;
  const findings = refusal ? [] : lost ? [{ severity: 'critical', cause: `This gateway did not return the status: ${lost}` }] : status.findings;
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
      ...(current('status')?.findings ?? []).filter((it) => report && it.nodes?.includes(name)).map((it) => el('p', { className: 'warn' }, it.cause)),
      el('ul', {}, ...workers));
  }));
  drawStatus();
}

const figure = (title, content, ...rest) => el('div', { className: 'figure' }, title, el('b', {}, content), ...rest);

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
      : el('span', {}, 'trace ', el('code', {}, recovery.trace_id)));
    const longest = [...phases].sort((a, b) => b.duration_ms - a.duration_ms).slice(0, 3);
    return el('li', {},
      el('b', {}, `Epoch ${recovery.epoch}`), ` · ${ms(recovery.duration_ms)} · ${ago(recovery.started_unix_ms)} · ${recovery.cause}`,
      el('div', { className: 'phases', role: 'img', 'aria-label': phases.map((phase) => `${spaced(phase.name)} ${ms(phase.duration_ms)}`).join(', ') },
        ...phases.map((phase) => el('span', {
          title: `${spaced(phase.name)}: ${ms(phase.duration_ms)}`,
          style: { flexGrow: Math.max(phase.duration_ms, 1), background: colour(phase.name) },
        }))),
      el('div', { className: 'recovery-notes soft' },
        el('span', {}, 'Longest: ', longest.map((phase) => `${spaced(phase.name)} ${ms(phase.duration_ms)}`).join(', ')), trace));
  }));
  const changes = recoveries.flatMap((recovery) => recovery.changes).sort((a, b) => b.unix_ms - a.unix_ms);
  show('changes', ...(changes.length ? changes.slice(0, 20).map((change) => el('li', {}, el('b', {}, `${change.config_version}`), ` · ${change.what} · `, el('span', { className: 'soft' }, ago(change.unix_ms)))) : [el('li', {}, 'none')]));
}

function drawBackup() {
  const { continuous, create, verify, restore, origin } = value('backup') ?? {};
  const time = (point) => utc(point.unix_ms);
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

$('access').addEventListener('submit', (event) => {
  event.preventDefault();
  sessionStorage.setItem('token', event.target.elements.token.value);
  event.target.reset();
  load();
});
$('browse').addEventListener('listed', ({ detail: error }) => {
  listingError = error;
  drawTokenPrompt();
});

function refresh() {
  hear('status', '/v1/status', drawNodes);
  hear('resilience', '/v1/cluster/health', drawNodes);
  hear('nodes', '/v1/nodes', drawNodes);
  hear('config', '/v1/config', drawConfig);
  hear('shards', '/v1/shards', () => drawShards(heard.shards));
  hear('backup', '/v1/backup', drawBackup);
  hear('recoveries', '/v1/recoveries', drawRecoveries);
  hear('traffic', '/v1/traffic', drawCharts);
}

function drawSource() {
  const info = value('info');
  if (info) $('source').textContent = `Served by ${info.service}. Every gateway serves this page.`;
}

/** Reads everything, including the parts that are not polled, because another token may see more of them. */
function load() {
  hear('settings', '/page/settings.json', drawRecoveries);
  hear('info', '/v1/info', drawSource);
  refresh();
  browse();
  drawUsers();
  loadSlowRequests();
  loadTop();
  loadSpace();
  loadLeases();
  loadEvents();
}

load();
// A hidden tab needs no refresh.
setInterval(() => document.hidden || refresh(), 2000);
