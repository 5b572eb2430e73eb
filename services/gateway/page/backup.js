// Shows the continuous backup, and the latest one-off backup, verification and restore.

import { needsToken } from './api.js';
import { current, errorOf, watch } from './state.js';
import { figure, ms, number, size, update, utc, withCode } from './view.js';

const time = (point) => utc(point.unix_ms);

const job = (title, it) => it && figure(title, it.state === 'running' && it.percent !== null ? `${it.percent}%` : it.state,
  it.error?.message ?? it.problems[0] ?? `${number(it.rows)} rows, ${it.url}`);

function drawBackup() {
  const { continuous, create, verify, restore, origin } = current('backup') ?? {};
  const error = errorOf('backup');
  const state = needsToken(error) ? 'needs a token' : error?.message ?? continuous?.settings.location.url;
  update('backup-note', ...(state ? [state] : current('backup') ? withCode('The continuous backup is off. Start it with `plinth backup start`.') : []));

  update('backup-figures',
    continuous && figure('Restorable to', continuous.latest ? `${ms(continuous.behind_ms)} ago` : 'not yet',
      continuous.error?.message ?? (continuous.earliest ? `from ${time(continuous.earliest)}` : 'the first snapshot is in progress')),
    continuous && figure('Uploaded', size(continuous.uploaded_bytes),
      continuous.snapshot_rows === null ? `by ${continuous.gateway ?? 'no gateway yet'}` : `snapshot at ${number(continuous.snapshot_rows)} rows`),
    job('One-off backup', create), job('Verification', verify), job('Restore', restore),
    origin && figure('Created from', time(origin.point), origin.url));
}

watch(['configuration'], ['backup'], drawBackup);
