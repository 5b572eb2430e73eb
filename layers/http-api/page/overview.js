// The overview: what needs attention, the main figures, and the beginnings of the lists of nodes and events.

import { needsToken } from './api.js';
import { allItems, countItems, drawItem } from './attention.js';
import { standbyFigure } from './backup.js';
import { briefEntry, readHistory, timeline } from './events.js';
import { knownNodes, nodeTable } from './nodes.js';
import { remark, tokenHint } from './report.js';
import { address } from './router.js';
import { shardsFigure } from './shards.js';
import { current, define, errorOf, receivedAt, value, watch } from './state.js';
import { $, ago, el, figure, ms, number, percent, plural, size, update } from './view.js';

/** The rows of each list, which keep the view within one screen. */
const ROWS = 5;

define('history', () => readHistory(`/v1/events?limit=${ROWS}`), 5);

function drawAttention() {
  const items = allItems();
  const isHidden = current('top')?.redacted || needsToken(errorOf('top'));
  // Silence means unknown, so keys are called calm only if all of them were examined.
  const isChecked = !isHidden && current('top')?.missing.length === 0;
  // A long list is folded, so that all of it is in sight.
  const opened = items.length <= 2 ? items.length : items.length <= 4 ? 1 : 0;
  const calm = current('status') && el('div', { className: 'calm' }, el('b', {}, 'Nothing needs attention'),
    remark(`The cluster reports no problem, and no machine${isChecked ? ' or key' : ''} stands out.`));

  update('attention-note', countItems(items));
  update('attention-list', items.length ? el('ul', {}, ...items.map((item, at) => drawItem(item, at < opened))) : calm,
    isHidden && current('status') && tokenHint("Some hot keys are visible only with the administrator's token."));
}

/** The director's last measurements, each with the time `at` which it came. A director that is recovering has none. */
const measured = { rate: {}, data: {} };

function keepMeasurements() {
  const director = current('status')?.director;
  for (const name of Object.keys(measured)) {
    if (director?.[name]) measured[name] = { value: director[name], at: receivedAt('status') };
  }
}

/** Returns a figure's detail, or its age if it is left over from an earlier status. */
const dated = ({ at }, detail) => (at === undefined || (current('status') && at === receivedAt('status')) ? detail : `as of ${ago(at)}`);

function backupFigure() {
  const { continuous } = value('backup') ?? {};
  const content = !value('backup') ? '–' : !continuous ? 'off' : continuous.latest ? ms(continuous.behind_ms) : 'starting';
  const detail = continuous?.latest ? 'behind the cluster' : continuous ? 'no snapshot yet' : 'no continuous backup';
  return figure('Backup', content, value('backup') && (errorOf('backup') ? `as of ${ago(receivedAt('backup'))}` : detail), address('backup'));
}

function drawFigures() {
  keepMeasurements();
  const rate = measured.rate.value;
  const data = measured.data.value;
  const standby = current('status')?.standby;
  const disk = rate?.fullest_disk;
  const [slowest] = [...(rate?.storages ?? [])].sort((a, b) => b.lag_ms - a.lag_ms);

  update('figures',
    figure('Data', data ? size(data.bytes) : '–', data ? dated(measured.data, `about ${plural(data.keys, 'key')}`) : 'in one copy', address('space')),
    shardsFigure(),
    figure('Fullest disk', disk ? percent(1 - disk.free_bytes / disk.total_bytes) : '–',
      disk ? dated(measured.rate, `used on ${disk.service.split('@')[1]}`) : 'of logs and storages', address('nodes')),
    figure('Storage lag', slowest ? ms(slowest.lag_ms) : '–',
      slowest ? dated(measured.rate, `highest on ${slowest.service.split('@')[1]}`) : 'of the slowest storage', address('nodes')),
    figure('Rate limit', Number.isFinite(rate?.per_second) ? `${number(rate.per_second)}/s` : rate ? 'none' : '–',
      dated(measured.rate, 'for commits'), address('activity')),
    standby ? standbyFigure(standby, address('backup')) : backupFigure());
}

function drawNodes() {
  const nodes = knownNodes();
  $('all-nodes').textContent = nodes.length > ROWS ? `All ${nodes.length} nodes` : 'All nodes';
  update('overview-nodes', nodeTable(nodes.slice(0, ROWS), ['Processor', 'Waiting', 'Memory', 'Sync'], true));
}

function drawEvents() {
  // The ongoing findings are at the top of this view already.
  const entries = timeline(value('history') ?? { events: [] }).filter((event) => event.unix_ms !== undefined).slice(0, ROWS);
  update('overview-events', entries.length ? el('ol', { className: 'brief' }, ...entries.map(briefEntry)) : remark('No events are known.'));
}

watch(null, ['status'], keepMeasurements);
watch(['overview'], ['status', 'top'], drawAttention);
watch(['overview'], ['status', 'health', 'shards', 'backup'], drawFigures);
watch(['overview'], ['status', 'nodes', 'health', 'resources'], drawNodes);
watch(['overview'], ['history', 'recoveries'], drawEvents);
