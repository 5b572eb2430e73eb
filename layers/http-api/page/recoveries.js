// Draws the phases of a recovery, and the link to its trace.

import { value } from './state.js';
import { el, ms, spaced } from './view.js';

/** The colours of the longest phases, which the legend names. The others are grey. */
const COLOURS = ['colour-0', 'colour-2', 'colour-4'];

const isTimed = (phase) => phase.duration_ms !== null && phase.name !== 'fully_recovered';

function trace(id) {
  const traces = value('settings')?.traces;
  // Jaeger then opens with the system transaction selected.
  const href = `${traces}/trace/${encodeURIComponent(id)}?uiFind=system_transaction`;
  return traces ? el('a', { href }, 'trace') : el('span', {}, 'trace ', el('code', {}, id));
}

/** Returns a bar that runs from the appointment of the director until commits were accepted, with its longest phases. */
export function drawPhases(recovery) {
  const phases = recovery.phases.filter(isTimed).map((phase) => ({ ...phase, className: 'minor', text: `${spaced(phase.name)} ${ms(phase.duration_ms)}` }));
  const longest = [...phases].sort((a, b) => b.duration_ms - a.duration_ms).slice(0, COLOURS.length);
  longest.forEach((phase, rank) => Object.assign(phase, { className: COLOURS[rank] }));

  return el('div', { className: 'recovery-phases' },
    el('div', { className: 'phases', role: 'img', 'aria-label': phases.map((phase) => phase.text).join(', ') },
      ...phases.map(({ className, text, duration_ms: time }) => el('span', { className, title: text, style: { flexGrow: Math.max(time, 1) } }))),
    el('ul', { className: 'legend' },
      ...phases.filter((phase) => longest.includes(phase)).map(({ className, text }) => el('li', {}, el('i', { className }), text)),
      recovery.trace_id ? el('li', { className: 'trace' }, trace(recovery.trace_id)) : null));
}
