// Shows the cluster's identity and its parameters.

import { remark, table, warning } from './report.js';
import { errorOf, receivedAt, value, watch } from './state.js';
import { ago, duration, el, note, number, rate, unbroken, update, withCode } from './view.js';

/** Returns a value in a larger unit, if its name has one. */
function readable(name, amount) {
  if (name.endsWith('_ms')) return amount >= 1000 ? duration(amount / 1000) : '';
  if (!name.includes('_bytes') || amount < 2 ** 20) return '';
  return `${rate(amount / 2 ** 20)} MiB${name.endsWith('_per_second') ? '/s' : ''}`;
}

/** Returns a parameter's name, which may break after each underscore. */
const parameterName = (name) => el('code', {}, ...name.split(/(?<=_)/).flatMap((part) => [part, el('wbr')]));

function parameterRow({ name, description, default: initial, if_omitted: omitted }, parameters) {
  const amount = parameters[name] ?? omitted;
  // The further sentences give the bounds, which `plinth config get` prints.
  const [meaning] = description.split(/(?<=\.)\s/);
  const mark = parameters[`automatic_${name}`] ? el('span', { className: 'tag plain' }, 'automatic')
    : amount !== initial ? el('span', { className: 'tag info' }, `changed from ${number(initial)}`) : null;
  return [[parameterName(name), mark, remark(...withCode(meaning))], note(readable(name, amount)), number(amount)];
}

function drawConfiguration() {
  const config = value('config');
  if (!config) {
    update('parameter-list', errorOf('config') && remark(errorOf('config').message));
    return;
  }

  const rows = (value('settings')?.parameters ?? []).map((parameter) => parameterRow(parameter, config.parameters));
  const error = errorOf('config');
  update('parameter-list', error && warning(`These values are from ${ago(receivedAt('config'))}: ${error.message}`), table(['Name', '', 'Value'], rows, 'numeric'));

  const { cluster, members = [] } = value('status')?.coordinator ?? {};
  const facts = [
    ['Id', cluster && el('code', {}, cluster)],
    ['Configuration', `${config.config_version}`],
    ['Format level', `${config.format_level}`],
    ['Releases', [...new Set(value('status')?.releases?.flatMap((node) => node.releases))].join(', ')],
    ['Coordinators', members.length && el('span', {}, ...unbroken(members.join(', ')))],
  ];
  update('cluster-facts', ...facts.flatMap(([name, fact]) => [el('dt', {}, name), el('dd', {}, fact || '–')]));
}

watch(['configuration'], ['config', 'status', 'settings'], drawConfiguration);
