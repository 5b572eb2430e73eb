// Charts the requests of all gateways.

import { chart, fitPeriod, isHourShown } from './chart.js';
import { current, watch } from './state.js';
import { ms, plural, rate, update } from './view.js';

/** The period over which the current rates are averaged. `/v1/top` uses the same, so that the two agree. */
const AVERAGE_SECONDS = 30;

function drawLoad() {
  const [recent, hour] = [current('traffic'), current('trafficHour')];
  if (hour) fitPeriod(hour.interval_ms * hour.samples.length);

  const { samples = [], interval_ms: intervalMs = 2000, gateways } = (isHourShown() ? hour : recent) ?? {};
  const latest = recent?.samples.slice(0, (AVERAGE_SECONDS * 1000) / recent.interval_ms) ?? [];
  const mean = (field) => (latest.length ? latest.reduce((sum, sample) => sum + sample[field], 0) / latest.length : null);
  const rates = (title, ...lines) => chart({
    title, intervalMs, least: 2, format: (count) => `${rate(count)}/s`, remark: `mean of ${AVERAGE_SECONDS} s`,
    series: lines.map(([name, colour]) => ({ name, colour, now: mean(name), values: samples.map((sample) => sample[name]) })),
  });

  // An interval without writes has no latency.
  const bounds = samples.map((sample) => sample.write_p99_ms || null);
  const now = latest.find((sample) => sample.write_p99_ms)?.write_p99_ms;
  const latency = chart({ title: 'Write latency', intervalMs, least: 10, format: ms, series: [{ name: '99% within', colour: 4, now, values: bounds }] });

  update('load-note', gateways ? `${plural(gateways, 'gateway')} · dashed lines are recoveries` : '');
  update('load-charts', rates('Requests', ['reads', 0], ['writes', 2]), latency, rates('Failures', ['conflicts', 1], ['errors', 3]));
}

watch(['overview'], ['traffic', 'trafficHour', 'recoveries'], drawLoad);
