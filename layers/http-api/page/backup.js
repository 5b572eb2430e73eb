// Shows the continuous backup, and the latest one-off backup, verification and restore. Also describes a standby.

import { needsToken } from './api.js';
import { current, errorOf, value, watch } from './state.js';
import { duration, figure, ms, number, size, update, utc, withCode } from './view.js';

const time = (point) => utc(point.unix_ms);

const job = (title, it) => it && figure(title, it.state === 'running' && it.percent !== null ? `${it.percent}%` : it.state,
  it.error?.message ?? it.problems[0] ?? `${number(it.rows)} rows, ${it.url}`);

const lag = (standby) => duration(standby.behind_ms / 1000);
const words = (...parts) => parts.filter(Boolean).join(', ');

function progress(standby) {
  // A former primary is not behind until it follows its successor.
  const hasLag = standby.point && !['demoting', 'replaced'].includes(standby.state);
  return words(Number.isInteger(standby.percent) && `${standby.percent}%`, hasLag && `${lag(standby)} behind`);
}

/** Describes a standby in a few words, such as `standby, 3 s behind` or `standby, loading, 40%`. */
export const describeStandby = (standby) => words('standby', standby.state !== 'following' && standby.state, progress(standby));

/** A card with a standby's lag if it follows its primary, and otherwise with its state. */
export const standbyFigure = (standby, href) => (standby.state === 'following'
  ? figure('Standby', lag(standby), 'behind the primary', href)
  : figure('Standby', standby.state, progress(standby), href));

function drawBackup() {
  const { continuous, create, verify, restore, origin } = current('backup') ?? {};
  const error = errorOf('backup');
  const state = needsToken(error) ? 'needs a token' : error?.message ?? continuous?.settings.location.url;
  const off = value('status')?.standby
    ? "A standby writes no backup. It continues its primary's once it is promoted."
    : 'The continuous backup is off. Start it with `plinth backup start`.';
  update('backup-note', ...(state ? [state] : current('backup') ? withCode(off) : []));

  const standby = current('status')?.standby;
  update('backup-figures',
    standby && standbyFigure(standby),
    standby?.point && figure('Has the state of', time(standby.point), `version ${standby.point.version}`),
    continuous && figure('Restorable to', continuous.latest ? `${ms(continuous.behind_ms)} ago` : 'not yet',
      continuous.error?.message ?? (continuous.earliest ? `from ${time(continuous.earliest)}` : 'the first snapshot is in progress')),
    continuous && figure('Uploaded', size(continuous.uploaded_bytes),
      continuous.snapshot_rows === null ? `by ${continuous.gateway ?? 'no gateway yet'}` : `snapshot at ${number(continuous.snapshot_rows)} rows`),
    job('One-off backup', create), job('Verification', verify), job('Restore', restore),
    origin && !standby && figure(origin.promoted ? 'Promoted with the state of' : 'Created from', time(origin.point), origin.url));
}

watch(['configuration'], ['backup', 'status'], drawBackup);
