// Line charts with axes. All of them cover the same period, which the reader chooses, and mark the recoveries within it.
//
// The lines are an SVG that stretches with its card. The labels are HTML, so they keep their size at any width.

import { clusterNow } from './api.js';
import { redraw, value } from './state.js';
import { el, note, utc } from './view.js';

const PERIODS = {
  hour: { ms: 3_600_000, ticks: ['−60 min', '−45', '−30', '−15', 'now'], name: 'the last hour' },
  minutes: { ms: 300_000, ticks: ['−5 min', '−4', '−3', '−2', '−1', 'now'], name: 'the last five minutes' },
};

/** Several views have the same choice of period. */
const choices = document.querySelectorAll('[data-period]');

let period = PERIODS.hour;
let isChosen = false;
/** The title of the chart under the pointer, and the pointer's position from 0 to 1. It outlasts a redraw. */
let pointer = null;

export const isHourShown = () => period === PERIODS.hour;

function setPeriod(next) {
  period = next;
  for (const choice of choices) choice.ariaPressed = String(PERIODS[choice.dataset.period] === period);
}

/** Selects the period for a history of this length, unless the reader has chosen one. */
export function fitPeriod(historyMs) {
  if (!isChosen) setPeriod(historyMs < PERIODS.minutes.ms ? PERIODS.minutes : PERIODS.hour);
}

function svg(name, attributes, ...children) {
  const element = document.createElementNS('http://www.w3.org/2000/svg', name);
  for (const [key, content] of Object.entries(attributes)) element.setAttribute(key, content);
  element.append(...children);
  return element;
}

/** Returns a round number at or above `peak` whose half is round too. */
function ceiling(peak) {
  const unit = 10 ** Math.floor(Math.log10(peak));
  return unit * [1, 2, 4, 6, 8, 10].find((factor) => factor * unit >= peak);
}

/** Returns the runs of consecutive points. A null value is a gap. */
function runsOf(values, x, y) {
  const runs = [[]];
  values.forEach((sample, age) => (sample === null ? runs.push([]) : runs.at(-1).push([x(age).toFixed(2), y(sample).toFixed(1)])));
  return runs.filter((run) => run.length);
}

function drawLine({ values, colour, isFaint }, x, y, isFilled) {
  const runs = runsOf(values, x, y);
  // The first point is repeated, so that a run of one is visible as a dot.
  const line = runs.map((run) => `M${run[0]}L${run.join(' ')}`).join('');
  const area = runs.map((run) => `M${run[0][0]},100L${run.join(' ')} ${run.at(-1)[0]},100Z`).join('');
  return svg('g', { class: `colour-${colour}${isFaint ? ' faint' : ''}` },
    ...(isFilled ? [svg('path', { class: 'area', d: area })] : []), svg('path', { class: 'line', d: line }));
}

function recoveryMarks() {
  const positions = (value('recoveries')?.recoveries ?? []).map((it) => 100 - (100 * (clusterNow() - it.started_unix_ms)) / period.ms);
  return positions.filter((x) => x >= 0).map((x) => svg('path', { class: 'recovery', d: `M${Math.min(x, 100).toFixed(1)},0V100` }));
}

/**
 * Returns a chart. Each of the `series` has a `name`, a `colour` from 0 to 7, and `values` that come newest first, every
 * `intervalMs`. The legend shows its value `now`, or else its newest one; with `isFaint` it is drawn in grey and not listed.
 * The vertical axis ends at `least` or above, so that noise on an idle cluster stays flat. The samples whose ages
 * are in `incomplete` are shaded.
 */
export function chart({ title, series: whole, intervalMs, format, least, remark, incomplete = [] }) {
  const series = whole.map((line) => ({ ...line, values: line.values.slice(0, period.ms / intervalMs + 1) }));
  const peak = series.reduce((most, line) => Math.max(most, ...line.values), 0);
  const top = ceiling(Math.max(peak, least));
  const x = (age) => 100 - (100 * age * intervalMs) / period.ms;
  const y = (sample) => 100 - (100 * sample) / top;

  const [legend, time, cursor] = [el('ul', { className: 'legend' }), note(), el('span', { className: 'cursor' })];
  function point(share) {
    const age = share === null ? null : Math.round(((1 - share) * period.ms) / intervalMs);
    cursor.hidden = age === null;
    cursor.style.left = `${x(age)}%`;
    time.textContent = age === null ? remark ?? '' : utc(clusterNow() - age * intervalMs).slice(11);
    legend.replaceChildren(...series.filter((line) => !line.isFaint).map(({ name, colour, values, now }) => {
      // The newest interval may not have a value yet.
      const sample = (age === null ? now ?? values[0] ?? values[1] : values[age]) ?? null;
      return el('li', {}, el('i', { className: `colour-${colour}` }), `${name} `, el('b', {}, sample === null ? '–' : format(sample)));
    }));
  }
  point(pointer?.title === title ? pointer.share : null);

  const onpointermove = (event) => {
    const { left, width } = event.currentTarget.getBoundingClientRect();
    pointer = { title, share: Math.min(1, Math.max(0, (event.clientX - left) / width)) };
    point(pointer.share);
  };
  const onpointerleave = () => point(pointer = null);
  const bands = incomplete.filter((age) => x(age) > 0).map((age) => `M${x(age).toFixed(2)},0V100H${Math.max(0, x(age + 1)).toFixed(2)}V0Z`);
  const label = `${title} over ${period.name}, with a peak of ${format(peak)}`;
  const lines = [...series].sort((a, b) => Boolean(b.isFaint) - Boolean(a.isFaint)).map((line) => drawLine(line, x, y, series.length <= 2));

  return el('figure', { className: 'card chart' },
    el('figcaption', {}, el('h3', {}, title), time), legend,
    el('div', { className: 'y-axis', ariaHidden: 'true' }, ...[top, top / 2, 0].map((tick) => el('span', {}, tick ? format(tick).replace('.0 ', ' ') : '0'))),
    el('div', { className: 'plot', onpointermove, onpointerleave },
      svg('svg', { viewBox: '0 0 100 100', preserveAspectRatio: 'none', role: 'img', 'aria-label': label },
        svg('path', { class: 'incomplete', d: bands.join('') }),
        svg('path', { class: 'grid', d: 'M0,0H100M0,50H100M0,100H100' }), ...recoveryMarks(), ...lines),
      cursor),
    el('div', { className: 'x-axis', ariaHidden: 'true' }, ...period.ticks.map((tick) => el('span', {}, el('span', {}, tick)))));
}

for (const choice of choices) {
  choice.addEventListener('click', () => {
    isChosen = true;
    setPeriod(PERIODS[choice.dataset.period]);
    redraw();
  });
}
