// Compares the nodes' machines, charts their last hour, and lists their services.

import { clusterNow } from './api.js';
import { LIMITS, clusterItems, drawItem, syncMs, toneOf } from './attention.js';
import { chart, fitPeriod } from './chart.js';
import { address, route } from './router.js';
import { current, errorOf, receivedAt, value, watch } from './state.js';
import { $, ago, el, ms, note, number, percent, rate, size, update } from './view.js';

const COLOURS = 8;
const HOUR_MS = 3_600_000;
const byName = new Intl.Collator('en', { numeric: true }).compare;

/** Returns the time of a node's last report in the gateway's history, which is exact to one of its intervals. */
function lastSeen(name) {
  const { interval_ms: intervalMs, nodes = [] } = value('resources') ?? {};
  const age = nodes.find((it) => it.node === name)?.cpu_millicores.findIndex((sample) => sample !== null);
  return age >= 0 ? receivedAt('resources') - age * intervalMs : undefined;
}

/** Returns what is known about each node. Those with the worst problems come first. */
export function knownNodes() {
  const index = (rows) => new Map((rows ?? []).map((row) => [row.node, row]));
  const [reports, ordered, figures] = [value('nodes')?.nodes, value('nodes')?.ordered, current('status')?.nodes].map(index);
  const items = clusterItems();
  // Without a quorum the coordinators list no nodes, but the findings and the gateway's history still name them.
  const remembered = errorOf('nodes') ? [...items.flatMap((item) => item.nodes), ...index(value('resources')?.nodes).keys()] : [];
  const names = [...new Set([...reports.keys(), ...(value('health')?.census?.nodes ?? []), ...remembered])].sort(byName);
  const storages = current('status')?.director?.rate?.storages ?? [];

  const nodes = names.map((name, at) => {
    const report = reports.get(name);
    const state = !current('nodes') ? 'unknown' : !report ? 'down' : ordered.get(name)?.standing ?? 'up';
    const tones = items.filter((item) => item.nodes.includes(name)).map((item) => toneOf(item.severity));
    const tone = state === 'down' ? 'bad' : ['bad', 'warn'].find((it) => tones.includes(it));
    const storageLags = storages.filter((it) => it.service.endsWith(`@${name}`)).map((it) => it.lag_ms);
    return { logs: [], ...figures.get(name), name, report, state, tone, storageLags, colour: at % COLOURS };
  });
  const rank = ({ tone }) => ({ bad: 0, warn: 1 }[tone] ?? 2);
  return nodes.sort((a, b) => rank(a) - rank(b));
}

const processors = (millicores) => rate(millicores / 1000);
const highest = (values) => (values.length ? Math.max(...values) : undefined);
const timed = (time, limit, detail) => time !== undefined && { text: ms(time), isHigh: time >= limit, detail };

/** Each column returns a node's `text`, and optionally a `detail`, a `share` for a bar, and whether the value `isHigh`. */
const COLUMNS = {
  Processor: ({ resources: it }) => it && {
    text: percent(it.cpu_millicores / it.cpu_limit_millicores), detail: `${processors(it.cpu_millicores)} of ${processors(it.cpu_limit_millicores)}`,
    share: it.cpu_millicores / it.cpu_limit_millicores,
  },
  Waiting: ({ resources: it }) => it && {
    text: `${it.cpu_wait_percent}%`, share: it.cpu_wait_percent / 100, isHigh: it.cpu_wait_percent >= LIMITS.waitPercent,
  },
  Memory: ({ resources: it }) => it && {
    text: size(it.memory_bytes), detail: it.memory_limit_bytes && `of ${size(it.memory_limit_bytes)}`,
    share: it.memory_bytes / it.memory_limit_bytes, isHigh: it.memory_bytes / it.memory_limit_bytes >= LIMITS.memoryShare,
  },
  'Disk used': ({ resources: { disk } = {} }) => {
    const share = disk && 1 - disk.free_bytes / disk.total_bytes;
    return disk && { text: percent(share), detail: `${size(disk.free_bytes)} free`, share, isHigh: share >= LIMITS.diskShare };
  },
  Sync: (node) => timed(syncMs(node), LIMITS.syncMs),
  'Log lag': ({ logs }) => {
    const lag = timed(highest(logs.map((log) => log.lag_ms)), LIMITS.lagMs);
    return lag && { ...lag, detail: lag.isHigh && `${number(highest(logs.map((log) => log.lag_versions)))} versions` };
  },
  'Storage lag': ({ storageLags }) => timed(highest(storageLags), LIMITS.storageLagMs),
};

const stateTag = ({ state, tone }) => el('span', { className: `tag ${tone ?? (state === 'up' ? 'good' : 'info')}` }, state === 'up' && tone ? 'problem' : state);
const selectedName = () => (route.view === 'nodes' ? route.fields.get('node') : null);

/** Returns a table of nodes with these columns. A brief one has no details and no bars. */
export function nodeTable(nodes, titles, isBrief) {
  function cell(node, title) {
    const { text = '–', detail, share, isHigh } = COLUMNS[title](node) || {};
    const bar = !isBrief && Number.isFinite(share) && el('span', { className: 'meter' }, el('i', { style: { width: percent(Math.min(1, share)) } }));
    return el('td', { className: isHigh ? 'high' : '', 'data-label': title }, el('b', {}, text), !isBrief && detail ? note(` ${detail}`) : null, bar || null);
  }
  function row(node) {
    const isSelected = node.name === selectedName();
    const link = el('a', { href: address('nodes', { node: isSelected ? '' : node.name }), 'data-id': node.name }, node.name);
    const seenAt = node.state === 'down' && lastSeen(node.name);
    const cells = seenAt ? [el('td', { colSpan: titles.length, className: 'absence' }, `last seen about ${ago(seenAt)}`)] : titles.map((title) => cell(node, title));
    return el('tr', { className: `${node.tone ? `is-${node.tone}` : ''} ${isSelected ? 'selected' : ''}` },
      el('th', { scope: 'row' }, link), el('td', { className: 'state' }, stateTag(node)), ...cells);
  }

  return el('table', { className: 'machines' },
    el('thead', {}, el('tr', {}, ...['Node', 'State', ...titles].map((title) => el('th', { scope: 'col' }, title)))),
    el('tbody', {}, ...nodes.map(row)));
}

function drawMachines() {
  const selected = selectedName();
  const problems = clusterItems();
  const items = problems.filter((item) => (selected ? item.nodes.includes(selected) : item.nodes.length));
  $('node-problems').hidden = !items.length;
  update('node-problems', el('li', { className: 'note' }, `Problems caused by ${selected || 'a node'}: ${items.length} of ${problems.length}`),
    ...items.map((item) => drawItem({ ...item, link: null }, Boolean(selected) || items.length === 1)));
  update('node-table', nodeTable(knownNodes(), Object.keys(COLUMNS), false));
}

function drawCharts() {
  const { interval_ms: intervalMs = 10_000, nodes: histories = [] } = value('resources') ?? {};
  if (value('resources')) fitPeriod(intervalMs * Math.max(0, ...histories.map((it) => it.cpu_millicores.length)));

  // The axis ends now, so an old response moves to the left and leaves a gap.
  const ageMs = Math.min(HOUR_MS, Math.max(0, clusterNow() - (receivedAt('resources') ?? Infinity)));
  const gap = Array(Math.floor(ageMs / intervalMs)).fill(null);

  const nodes = knownNodes();
  // With more nodes than colours, only those that need attention are told apart.
  const isFaint = (node, at) => (selectedName() ? node.name !== selectedName() : nodes.length > COLOURS && (!node.tone || at >= COLOURS));
  const of = (title, field, format, least, now, unit = 1) => chart({
    title, intervalMs, format, least,
    series: nodes.map((node, at) => ({
      name: node.name, colour: node.colour, isFaint: isFaint(node, at), now: node.resources && now(node),
      values: gap.concat(histories.find((it) => it.node === node.name)?.[field] ?? []).map((sample) => sample && sample * unit),
    })).sort((a, b) => byName(a.name, b.name)),
  });

  update('node-charts',
    of('Processors used', 'cpu_millicores', processors, 100, (node) => node.resources.cpu_millicores),
    of('Waiting for a processor', 'cpu_wait_percent', (share) => `${share}%`, 100, (node) => node.resources.cpu_wait_percent),
    of('Disk sync', 'sync_ms', ms, 10, syncMs),
    of('Memory', 'memory_mib', size, 1e8, (node) => node.resources.memory_bytes, 2 ** 20));
}

/** The services that the current epoch uses. Other sequencers, proxies, resolvers, logs and storages are on standby. */
function servicesInUse() {
  const layout = value('config')?.layout;
  if (!layout) return null;
  const storages = layout.storage_teams.flatMap((team) => [...team.members, ...(team.joining ?? [])]);
  const entries = [...layout.resolvers, ...layout.logs, ...storages].map((entry) => entry.service);
  return new Set([layout.director, layout.sequencer, ...layout.commit_proxies, ...entries]);
}

function roleOf(worker, service, inUse) {
  const status = current('status');
  const isCoordinator = worker.name.startsWith('coordinator');
  if (isCoordinator && worker.state === 'up' && status?.findings.some((finding) => finding.kind === 'no_quorum')) return 'no quorum';
  // The last report may be from before the outage.
  if (!status || !current('nodes')) return 'unknown';
  if (worker.state !== 'up') return worker.state;
  if (isCoordinator) return service === status.coordinator?.leader ? 'leader' : 'follower';
  if (!status.ready || !inUse) return 'running';
  return worker.name.startsWith('gateway') || inUse.has(service) ? 'serving' : 'standby';
}

/** Names every release that runs on a node; during an upgrade there may be several. */
function releasesOf(name) {
  const { releases = [], unknown = 1 } = value('status')?.releases?.find((it) => it.node === name) ?? {};
  return [...releases, ...(unknown ? ['unknown'] : [])].join(' and ');
}

function serviceCard(node, inUse) {
  const { name, report, logs } = node;
  const workers = (report?.workers ?? []).map((worker) => {
    const service = `${worker.name}@${name}`;
    const role = roleOf(worker, service, inUse);
    const log = logs.find((it) => it.service === service);
    const className = { serving: 'good', leader: 'good', down: 'bad', 'no quorum': 'bad' }[role] ?? 'soft';
    return el('li', {}, el('span', {}, worker.name, log ? note(` lag ${ms(log.lag_ms)}`) : null), el('span', { className }, role));
  });

  const absence = node.state === 'unknown' ? 'The state of this node cannot be read now.' : 'This node does not report to the coordinators.';
  return el('article', { className: 'card node' }, el('h3', {}, el('span', {}, name), stateTag(node)),
    el('p', { className: 'note' }, report ? `zone ${report.zone} · version ${releasesOf(name)}` : absence),
    el('ul', {}, ...workers));
}

function drawServices() {
  const inUse = servicesInUse();
  const nodes = knownNodes().sort((a, b) => byName(a.name, b.name));
  update('node-list', ...nodes.map((node) => serviceCard(node, inUse)));
}

watch(['nodes'], ['status', 'nodes', 'health', 'resources'], drawMachines);
watch(['nodes'], ['status', 'nodes', 'resources', 'recoveries'], drawCharts);
watch(['nodes'], ['status', 'nodes', 'health', 'config', 'resources'], drawServices);
