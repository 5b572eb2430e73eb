// Collects everything that needs attention, with a link to the place that shows more.
//
// The cluster's findings come first. The page adds what is worth a look although it is no fault, or cannot be a finding
// because it names a key: a machine that stands out, and a hot key. A lock with waiters is not listed, since every election has some.

import { needsToken } from './api.js';
import { fromJson } from './bytes.js';
import { address } from './router.js';
import { current, define, errorOf } from './state.js';
import { readable } from './tuples.js';
import { el, ms, note, percent, plural, rate, withCode } from './view.js';

/** The values from which a node's figures are highlighted. */
export const LIMITS = { waitPercent: 50, syncMs: 50, lagMs: 500, storageLagMs: 10_000, memoryShare: 0.9, diskShare: 0.9 };
/** A key is hot with this share and rate of all accesses, or with this rate of conflicts. */
const HOT = { share: 0.3, perSecond: 20, conflicts: 5 };
const MAX_HOT_KEYS = 3;

define('top', '/v1/top', 5);

/** Where findings without a node lead, by the beginning of their kind. */
const PLACES = [
  [/^slow_requests/, 'slow', 'Slow requests'],
  [/^overloaded/, 'hot', 'Hot keys'],
  [/^(backup|restor|standby_|switching|primary_)/, 'backup', 'Backup'],
  [/^(shard_|data_at_risk|under_replicated)/, 'shards', 'Shards'],
  [/^recover/, 'events', 'Events'],
];

const nodeLink = (node) => [address('nodes', { node }), node];

function fromFinding(finding) {
  const [, target, name] = PLACES.find(([pattern]) => pattern.test(finding.kind)) ?? [];
  const nodes = finding.nodes ?? [];
  const link = nodes.length === 1 ? nodeLink(nodes[0]) : nodes.length ? [address('nodes'), 'Nodes'] : target && [address(target), name];
  return { ...finding, nodes, id: `${finding.kind} ${nodes}`, cause: withCode(finding.cause), link };
}

/** Returns the time that a sync takes on a node, or undefined if it has no log. */
export function syncMs({ resources, logs = [] }) {
  const times = logs.map((log) => log.sync_ms).filter(Number.isFinite);
  return times.length ? Math.max(...times) : resources?.sync_ms;
}

function machineItems(figures, findings) {
  const { node, resources } = figures;
  const item = (name, cause, effect, action) => ({ id: `${name} ${node}`, severity: 'warning', nodes: [node], cause: withCode(cause), effect, action, link: nodeLink(node) });

  // The syncs of a starved node only seem slow.
  const isExplained = resources?.cpu_wait_percent >= LIMITS.waitPercent
    || findings.some((it) => it.kind === 'slow_requests' && it.nodes?.includes(node));
  const memory = resources?.memory_bytes / resources?.memory_limit_bytes;
  const disk = 1 - resources?.disk?.free_bytes / resources?.disk?.total_bytes;
  const isDiskReported = findings.some((it) => it.kind === 'disk_full' && it.nodes?.includes(node));
  return [
    syncMs(figures) >= LIMITS.syncMs && !isExplained && item('disk', `${node} has a slow disk: a sync takes ${ms(syncMs(figures))}`,
      'commits that wait for its log are slow', 'check for a failing disk, and for other programs that use it'),
    memory >= LIMITS.memoryShare && item('memory', `${node} uses ${percent(memory)} of its memory`,
      'the system may kill one of its services', 'give the node more memory'),
    disk >= LIMITS.diskShare && !isDiskReported && item('space', `${node} uses ${percent(disk)} of its disk`,
      'writes may be refused once the disk is full', 'free some space, or enlarge the disk'),
  ].filter(Boolean);
}

const accesses = (rates) => rates.reads + rates.writes;

export function isHot({ rates }, total) {
  return rates.conflicts >= HOT.conflicts || (accesses(rates) >= HOT.perSecond && accesses(rates) >= HOT.share * accesses(total));
}

function hotKeyItems({ keys, total }) {
  return keys.filter((key) => isHot(key, total)).slice(0, MAX_HOT_KEYS).map(({ key, range, rates }) => ({
    id: `hot ${fromJson(key)} ${range}`,
    severity: 'info',
    label: 'hot key',
    cause: [el('code', {}, readable(fromJson(key)), range ? '…' : ''), ` gets ${percent(accesses(rates) / accesses(total))} of all requests`],
    effect: `${rate(rates.reads)} reads, ${rate(rates.writes)} writes and ${rate(rates.conflicts)} conflicts per second`,
    action: 'if that is unexpected, look up the user who causes it',
    link: [address('hot'), 'Hot keys'],
  }));
}

/** Returns the findings, and the figures of nodes that stand out. All views count these as the problems. */
export function clusterItems() {
  const error = errorOf('status');
  if (error && !needsToken(error)) {
    return [{ id: 'gateway', severity: 'critical', nodes: [], cause: [`This gateway did not return the status: ${error.message}`], action: 'open the console of another node' }];
  }
  const { findings = [], nodes = [] } = current('status') ?? {};
  return [...findings.map(fromFinding), ...nodes.flatMap((figures) => machineItems(figures, findings))];
}

/** Returns all items, the most urgent first. */
export function allItems() {
  const top = current('top');
  const notices = (current('status')?.notices ?? []).map((notice) => ({ ...fromFinding(notice), label: 'notice' }));
  return [...clusterItems(), ...(top ? hotKeyItems(top) : []), ...notices];
}

/** Counts items by their kind, as in `2 problems · 1 hot key`. Only problems have no label. */
export const countItems = (items) => [...Map.groupBy(items, (item) => item.label ?? 'problem')].map(([noun, group]) => plural(group.length, noun)).join(' · ');

export const toneOf = (severity) => ({ critical: 'bad', warning: 'warn' }[severity] ?? 'info');

/** The reader's choice for each item that was opened or closed. */
const toggled = new Map();

/** Draws an item, whose effect and remedy can be folded away. */
export function drawItem({ id, severity, label, cause, effect, action, link }, isOpen) {
  const line = (title, text) => (text ? el('p', {}, note(`${title}: `), ...withCode(text)) : null);
  const onclick = (event) => toggled.set(id, !event.currentTarget.parentElement.open);
  const body = effect || action
    ? el('details', { open: toggled.get(id) ?? isOpen }, el('summary', { onclick, 'data-id': id }, ...cause), line('Effect', effect), line('Action', action))
    : el('div', { className: 'cause' }, ...cause);

  return el('li', { className: 'item' }, el('span', { className: `tag ${toneOf(severity)}` }, label ?? severity), body,
    link ? el('a', { href: link[0], className: 'onward', 'data-id': `link ${id}` }, link[1]) : null);
}
