// Draws the shard map: one strip of the key space for each node, and the details of the selected shard.

import { fromJson } from './bytes.js';
import { address } from './router.js';
import { current, errorOf, receivedAt, value, watch } from './state.js';
import { readable } from './tuples.js';
import { $, ago, el, figure, note, number, plural, show, size, spaced, update } from './view.js';

/** The least widths, in pixels, of a label on the axis and of a block that is followed by a gap. */
const LABEL_PX = 90;
const DIVIDED_PX = 4;

let listing = null;
/** The selection is a key, because splits and merges renumber the shards. */
let selectedKey = '';

const keyText = (key) => readable(fromJson(key));
const load = (shard) => shard.reads_per_second + shard.writes_per_second;
const rate = (count) => (count === null ? 'not measured' : number(count));
const selectedIndex = () => listing.shards.findLastIndex((shard) => fromJson(shard.from) <= selectedKey);
const position = ({ left, width }) => ({ left: `${100 * left}%`, width: `${100 * width}%` });

const isDown = (node) => Boolean(value('health')?.census?.down.includes(node));
const copiesOf = (shard) => shard.nodes.map((node) => (isDown(node) ? `${node} (down)` : node)).join(', ');

/** Counts the shards that lack a copy or have none, as in `2 lack a copy`. Returns an empty text if all are healthy. */
function shortage({ shards }) {
  const [degraded, unavailable] = ['degraded', 'unavailable'].map((state) => shards.filter((shard) => shard.state === state).length);
  const counts = [unavailable && `${number(unavailable)} unavailable`, degraded && `${number(degraded)} ${degraded === 1 ? 'lacks' : 'lack'} a copy`];
  return counts.filter(Boolean).join(', ');
}

/** Returns the overview's card. */
export function shardsFigure() {
  if (!value('shards')) return figure('Shards', '–', errorOf('shards') && 'state unknown', address('shards'));
  if (errorOf('shards')) return figure('Shards', number(value('shards').shards.length), `as of ${ago(receivedAt('shards'))}`, address('shards'));

  const missing = shortage(current('shards'));
  const replication = value('health')?.census?.replication;
  const detail = missing ? el('span', { className: 'warn' }, missing) : replication && `replication ${replication}`;
  return figure('Shards', number(current('shards').shards.length), detail, address('shards'));
}

/** Returns each shard's extent on the axis of keys, as fractions of it. Small shards get a minimum width. */
function extentsOf(shards) {
  const least = Math.max(1, shards.reduce((sum, shard) => sum + shard.bytes, 0) / shards.length / 5);
  const weights = shards.map((shard) => Math.max(shard.bytes, least));
  const total = weights.reduce((sum, weight) => sum + weight, 0);
  let end = 0;
  return weights.map((weight) => {
    end += weight;
    return { left: (end - weight) / total, width: weight / total };
  });
}

function select(index) {
  const shard = listing.shards[index];
  if (!shard) return;
  selectedKey = fromJson(shard.from);
  drawMap();
}

/** Labels as many shards with their first key as can be read. A label extends to the next one. */
function axisLabels(extents, axisPx) {
  const gap = LABEL_PX / axisPx;
  const labelled = [0];
  extents.forEach(({ left }, at) => {
    if (left - extents[labelled.at(-1)].left >= gap && 1 - left >= gap / 2) labelled.push(at);
  });
  return labelled.map((at, order) => {
    const { left } = extents[at];
    const width = (extents[labelled[order + 1]]?.left ?? 1) - left;
    const text = keyText(listing.shards[at].from) || '(start)';
    return el('span', { style: position({ left, width }), title: text }, el('code', {}, text));
  });
}

function nodeRow(node, extents, axisPx) {
  const most = Math.max(1, ...listing.shards.map(load));
  const blocks = listing.shards.map((shard, at) => {
    const title = `Shard ${shard.shard}: ${size(shard.bytes)}, ${shard.state}`;
    const style = position(extents[at]);
    const move = shard.moves.find((it) => it.to === node.node);
    if (move) return el('span', { className: 'incoming', title, style }, el('i', { style: { width: `${move.percent}%` } }));
    if (!shard.nodes.includes(node.node)) return null;
    const className = `${isDown(node.node) ? 'missing' : shard.state} ${extents[at].width * axisPx >= DIVIDED_PX ? 'divided' : ''}`;
    return el('span', { className, title, style: { ...style, opacity: 0.4 + (0.6 * load(shard)) / most } });
  });
  // A refresh replaces the strip, and would swallow a click between its press and its release.
  const onmousedown = (event) => {
    const { left, width } = event.currentTarget.getBoundingClientRect();
    select(extents.findLastIndex((extent) => extent.left <= (event.clientX - left) / width));
  };
  const marker = el('span', { className: 'selected', style: position(extents[selectedIndex()]) });
  const summary = isDown(node.node) ? `down; ${plural(node.shards, 'shard')} out of reach` : `${plural(node.shards, 'shard')}, ${size(node.bytes)}`;
  return el('div', { className: 'shard-row' }, el('b', {}, node.node),
    el('div', { className: 'shard-strip', role: 'img', 'aria-label': `${node.node}: ${summary}`, onmousedown }, ...blocks, marker), note(summary));
}

function drawMap() {
  if (!listing?.shards.length) return;
  const extents = extentsOf(listing.shards);
  // The style sheet decides the width of the axis, so the first drawing adds an empty one to measure.
  if (!$('shard-axis')) show('shard-map', axisRow([]));
  const axisPx = $('shard-axis').clientWidth;
  show('shard-map', axisRow(axisLabels(extents, axisPx)), ...listing.nodes.map((node) => nodeRow(node, extents, axisPx)));

  const shard = listing.shards[selectedIndex()];
  const bound = (key, otherwise) => (key ? el('code', {}, keyText(key)) : otherwise);
  const rates = shard.reads_per_second === null ? '' : ` · ${rate(shard.reads_per_second)} reads/s · ${rate(shard.writes_per_second)} writes/s`;
  $('shard-choice').hidden = false;
  show('shard-details', el('b', {}, `Shard ${shard.shard}`), ' from ', bound(shard.from, 'the start'), ' to ', bound(shard.to, 'the end'), el('br'),
    note(`${shard.state} · ${size(shard.bytes)}${rates} · on ${copiesOf(shard)}`));
}

const axisRow = (labels) => el('div', { className: 'shard-row' }, note('first key'), el('div', { id: 'shard-axis', className: 'shard-axis' }, ...labels));

/** Draws the last response of `/v1/shards`, and the error of the latest request if it failed. */
function drawShards() {
  listing = value('shards');
  const facts = listing ? [plural(listing.shards.length, 'shard'), shortage(listing), listing.paused && 'balancing is paused'] : [];
  update('shards-note', errorOf('shards')?.message ?? facts.filter(Boolean).join(' · '));
  if (!listing) return;
  drawMap();
  show('shard-moves', ...listing.shards.flatMap((shard) => shard.moves.map((move) => el('li', {},
    el('progress', { max: 100, value: move.percent }),
    ` Shard ${shard.shard}${move.from ? ` from ${move.from}` : ''} to ${move.to}: ${spaced(move.state)}, ${move.percent} % `,
    note(`(${move.reason})`)))));
  update('shard-list', ...listing.shards.concat(listing.service_shard ?? []).map((shard) => el('tr', {}, ...[
    `${shard.shard}`, shard === listing.service_shard ? '(service)' : el('code', {}, keyText(shard.from)), size(shard.bytes), rate(shard.reads_per_second),
    rate(shard.writes_per_second), copiesOf(shard), shard.state,
  ].map((cell) => el('td', {}, cell)))));
}

watch(['nodes'], ['shards', 'health'], drawShards);
$('previous-shard').addEventListener('click', () => select(selectedIndex() - 1));
$('next-shard').addEventListener('click', () => select(selectedIndex() + 1));
addEventListener('resize', drawMap);
