// Charts the requests of all gateways.

import { chart, fitPeriod, isHourShown } from './chart.js';
import { current, watch } from './state.js';
import { ms, number, plural, rate, update } from './view.js';

/** The period over which the current rates are averaged. `/v1/top` uses the same, so that the two agree. */
const AVERAGE_SECONDS = 30;
const STARTING_SAMPLES = 2;

function drawLoad() {
  const [recent, hour] = [current('traffic'), current('trafficHour')];
  if (hour) fitPeriod(hour.interval_ms * hour.samples.length);

  const { samples = [], interval_ms: intervalMs = 2000 } = (isHourShown() ? hour : recent) ?? {};
  // A gateway is counted up to the last copy of its history. Gateways start one by one, so the oldest samples may lack some.
  const most = Math.max(0, ...samples.map((sample) => sample.gateways));
  const incomplete = [...samples.slice(0, -STARTING_SAMPLES).keys()].filter((age) => samples[age].gateways < most);

  const latest = recent?.samples.slice(0, (AVERAGE_SECONDS * 1000) / recent.interval_ms) ?? [];
  const mean = (field) => (latest.length ? latest.reduce((sum, sample) => sum + sample[field], 0) / latest.length : null);
  const rates = (title, ...lines) => chart({
    title, intervalMs, incomplete, least: 2, format: (count) => `${rate(count)}/s`, remark: `mean of ${AVERAGE_SECONDS} s`,
    series: lines.map(([name, colour]) => ({ name, colour, now: mean(name), values: samples.map((sample) => sample[name]) })),
  });

  // An interval without writes has no latency.
  const bounds = samples.map((sample) => sample.write_p99_ms || null);
  const now = latest.find((sample) => sample.write_p99_ms)?.write_p99_ms;
  const latency = chart({ title: 'Write latency', intervalMs, incomplete, least: 10, format: ms, series: [{ name: '99% within', colour: 4, now, values: bounds }] });

  const facts = recent ? [plural(recent.gateways, 'gateway'), `${number(recent.watches)} open ${recent.watches === 1 ? 'watch' : 'watches'}`, 'dashed lines are recoveries'] : [];
  if (incomplete.length) facts.push(`shaded times count fewer than ${most} gateways`);
  update('load-note', facts.join(' · '));
  update('load-charts', rates('Requests', ['reads', 0], ['writes', 2]), latency, rates('Failures', ['conflicts', 1], ['errors', 3]));
}

watch(['overview'], ['traffic', 'trafficHour', 'recoveries'], drawLoad);
