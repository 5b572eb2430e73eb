// The console's entry point, and the header that all views share. Each view registers itself when it is imported.

import './access.js';
import './activity.js';
import './configuration.js';
import './events.js';
import './keys.js';
import './leases.js';
import './load.js';
import './nodes.js';
import './overview.js';
import './shards.js';
import './space.js';
import './users.js';
import { needsToken } from './api.js';
import { clusterItems } from './attention.js';
import { describeStandby } from './backup.js';
import { startRouter } from './router.js';
import { current, errorOf, receivedAt, value, watch } from './state.js';
import { $, ago, el, plural, spaced, update } from './view.js';

const TONES = { ready: 'good', degraded: 'warn', recovering: 'warn', 'needs a token': 'warn', loading: 'soft' };

/** Describes a cluster that follows an etcd, such as `follows etcd, 12 ms behind`. */
function describeEtcd({ state, percent, behind_ms: lag }) {
  if (state === 'switched') return null;
  const progress = { loading: `loading, ${percent ?? 0}%`, switching: 'switching' }[state];
  return `follows etcd, ${progress ?? (lag < 2000 ? `${lag} ms behind` : `${Math.round(lag / 1000)} s behind`)}`;
}

function drawHeader() {
  const [status, error] = [value('status'), errorOf('status')];
  const health = needsToken(error) ? 'needs a token' : error ? 'status unavailable' : status?.health ?? 'loading';
  update('health', health);
  $('health').className = `pill ${TONES[health] ?? 'bad'}`;
  document.title = `${$('title').textContent} · ${status?.standby ? 'standby · ' : ''}${health} · Plinth ${location.host}`;

  const problems = clusterItems().length;
  $('problems').hidden = problems === 0;
  update('problems', plural(problems, 'problem'));
  if (!status) return;

  const { census, may_lose_for_availability: spare } = current('health') ?? {};
  const words = [
    status.standby && describeStandby(status.standby),
    status.etcd && describeEtcd(status.etcd),
    census && `${census.nodes.length - census.down.length} of ${census.nodes.length} nodes up`,
    Number.isInteger(spare) && (spare === 0 ? 'tolerates no further failure' : `tolerates ${plural(spare, 'failure')}`),
    `epoch ${status.epoch}`,
    health === 'recovering' && spaced(status.phase),
    error && `as of ${ago(receivedAt('status'))}`,
  ];
  update('summary', words.filter(Boolean).join(' · '));
}

/** A healthy standby is `ready` too, so every view says that it is no primary. */
function drawStandbyNote() {
  const standby = value('status')?.standby;
  $('standby-note').hidden = !standby;
  if (!standby) return;
  update('standby-note', 'This cluster is a standby of ', el('code', {}, standby.url), '. Change keys and users at the primary.');
}

watch(null, ['status'], drawStandbyNote);
watch(null, ['status', 'health'], drawHeader);
watch(null, ['info'], () => value('info') && update('source', 'Served by', el('br'), value('info').service));
startRouter();
