// The overview: what needs attention, the main figures, and the beginnings of the lists of nodes and events.

import { needsToken } from './api.js';
import { allItems, countItems, drawItem } from './attention.js';
import { standbyFigure } from './backup.js';
import { briefEntry, readHistory, timeline } from './events.js';
import { knownNodes, nodeTable } from './nodes.js';
import { remark, tokenHint } from './report.js';
import { address } from './router.js';
import { shardsFigure } from './shards.js';
import { current, define, errorOf, value, watch } from './state.js';
import { $, el, figure, ms, number, percent, plural, size, update } from './view.js';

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

function drawFigures() {
  const { rate, data } = current('status')?.director ?? {};
  const standby = current('status')?.standby;
  const disk = rate?.fullest_disk;
  const [slowest] = [...(rate?.storages ?? [])].sort((a, b) => b.lag_ms - a.lag_ms);
  const { continuous } = current('backup') ?? {};
  const backup = !current('backup') ? '–' : !continuous ? 'off' : continuous.latest ? ms(continuous.behind_ms) : 'starting';

  update('figures',
    figure('Data', data ? size(data.bytes) : '–', data ? `about ${plural(data.keys, 'key')}` : 'in one copy', address('space')),
    shardsFigure(),
    figure('Fullest disk', disk ? percent(1 - disk.free_bytes / disk.total_bytes) : '–',
      disk ? `used on ${disk.service.split('@')[1]}` : 'of logs and storages', address('nodes')),
    figure('Storage lag', slowest ? ms(slowest.lag_ms) : '–',
      slowest ? `highest on ${slowest.service.split('@')[1]}` : 'of the slowest storage', address('nodes')),
    figure('Rate limit', Number.isFinite(rate?.per_second) ? `${number(rate.per_second)}/s` : rate ? 'none' : '–', 'for commits', address('activity')),
    standby ? standbyFigure(standby, address('backup'))
      : figure('Backup', backup, continuous?.latest ? 'behind the cluster' : continuous ? 'no snapshot yet' : current('backup') && 'no continuous backup', address('backup')));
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

watch(['overview'], ['status', 'top'], drawAttention);
watch(['overview'], ['status', 'health', 'shards', 'backup'], drawFigures);
watch(['overview'], ['status', 'nodes', 'health', 'resources'], drawNodes);
watch(['overview'], ['history', 'recoveries'], drawEvents);
