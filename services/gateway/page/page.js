// The page of the cluster. What comes from the cluster is only ever set as text, never as markup.

const $ = (id) => document.getElementById(id);
const PHASE_COLOURS = ['#4e79a7', '#f28e2b', '#59a14f', '#e15759', '#76b7b2', '#b07aa1', '#edc948', '#9c755f', '#8cd17d', '#499894', '#d37295'];

/** An element with properties and children; strings become text. */
function el(name, properties = {}, ...children) {
  const element = document.createElement(name);
  for (const [key, value] of Object.entries(properties)) {
    if (key === 'style') Object.assign(element.style, value);
    else if (key in element) element[key] = value;
    else element.setAttribute(key, value);
  }
  element.append(...children.filter((child) => child !== null && child !== undefined));
  return element;
}

const show = (id, ...children) => $(id).replaceChildren(...children);

async function ask(path, options = {}) {
  const headers = new Headers(options.headers);
  const token = sessionStorage.getItem('token');
  if (token) headers.set('authorization', `Bearer ${token}`);
  const answer = await fetch(path, { ...options, headers, cache: 'no-store' });
  if (!answer.ok) {
    const problem = await answer.json().catch(() => ({ detail: `status ${answer.status}` }));
    throw new Error(problem.detail ?? problem.title);
  }
  return answer;
}

const json = async (path, options) => (await ask(path, options)).json();

/** What was last heard of each part, so that an outage shows how old the rest is. */
const heard = {};

async function hear(name, path, draw) {
  try {
    heard[name] = { value: await json(path), at: Date.now() };
    draw();
  } catch (error) {
    if (heard[name]) heard[name].error = error.message;
    else heard[name] = { error: error.message };
    draw();
  }
}

const value = (name) => heard[name]?.value;
const number = (count) => count.toLocaleString('en');
const ms = (count) => (count < 1000 ? `${Math.round(count)} ms` : `${(count / 1000).toFixed(1)} s`);
const ago = (unix) => {
  const seconds = Math.max(0, (Date.now() - unix) / 1000);
  if (seconds < 90) return `${Math.round(seconds)} s ago`;
  if (seconds < 5400) return `${Math.round(seconds / 60)} min ago`;
  if (seconds < 172800) return `${Math.round(seconds / 3600)} h ago`;
  return new Date(unix).toISOString().slice(0, 16).replace('T', ' ');
};

function drawStatus() {
  const status = value('status');
  const lost = heard.status?.error;
  if (!status && !lost) return;
  const health = lost ? 'this gateway does not answer' : status.health;
  const tone = { ready: 'good', degraded: 'warn', recovering: 'warn' }[health] ?? 'bad';
  $('health').textContent = health;
  $('health').className = `pill ${tone}`;
  document.title = `${health} · Plinth`;
  if (!status) return;
  const bearing = value('bearing');
  // Without a majority of the coordinators nothing is lost, and nothing goes on.
  const spare = bearing?.may_lose_for_availability;
  const known = knownNodes();
  const here = known.filter((node) => node.report).length;
  const words = [`${here} of ${known.length} nodes`];
  if (spare !== undefined && spare !== null) words.push(spare === 0 ? 'none may be lost now' : `${spare} may be lost`);
  words.push(`epoch ${status.epoch}`, status.phase.replaceAll('_', ' '));
  $('summary').textContent = words.join(' · ') + (lost ? ` · as heard ${ago(heard.status.at)}` : '');
  const problems = [...new Set([...status.problems, ...(bearing?.reasons ?? [])])];
  $('problems').hidden = problems.length === 0;
  show('problem-list', ...problems.map((problem) => el('li', {}, problem)));
  drawFigures();
}

/** The nodes that the configuration knows or that report, in the order of their names. */
function knownNodes() {
  const reports = new Map((value('nodes')?.nodes ?? []).map((report) => [report.node, report]));
  const entries = value('config')?.config?.nodes ?? value('config')?.nodes ?? {};
  const names = new Set([...reports.keys(), ...Object.keys(entries)]);
  return [...names].sort().map((name) => ({ name, report: reports.get(name), entry: entries[name] }))
    .filter((node) => node.report || node.entry?.standing !== 'removed');
}

function drawNodes() {
  const ordered = new Map((value('nodes')?.ordered ?? []).map((node) => [node.node, node]));
  const leader = value('status')?.coordinator?.leader;
  const director = value('status')?.coordinator?.director?.service;
  show('node-list', ...knownNodes().map(({ name, report }) => {
    const order = ordered.get(name)?.standing;
    const state = !report ? 'silent' : order && order !== 'in_use' ? order : 'up';
    const workers = (report?.workers ?? []).map((worker) => {
      const service = `${worker.name}@${name}`;
      const role = service === leader ? 'leader' : service === director ? 'active' : worker.state;
      return el('li', {}, worker.name, el('span', { className: worker.state === 'up' ? 'soft' : 'bad' }, role));
    });
    return el('article', { className: 'node' },
      el('h3', {}, name, el('span', { className: { up: 'good', silent: 'bad' }[state] ?? 'warn' }, state)),
      el('p', { className: 'soft' }, report ? `zone ${report.zone}` : 'It has not reported lately: start it, or replace it.'),
      el('ul', {}, ...workers));
  }));
  drawStatus();
}

/** Counters of this gateway, by route and status, and the latencies of what users do. */
function readMetrics(text) {
  const read = { reads: 0, writes: 0, conflicts: 0, buckets: new Map() };
  for (const line of text.split('\n')) {
    const found = /^plinth_http_(requests_total|request_seconds_bucket)\{(.*)\} (\S+)$/.exec(line);
    if (!found) continue;
    const labels = Object.fromEntries([...found[2].matchAll(/(\w+)="([^"]*)"/g)].map((match) => match.slice(1)));
    if (!/^\/v1\/(keys|transactions)/.test(labels.route)) continue;
    const count = Number(found[3]);
    const isRead = labels.method === 'GET';
    if (found[1] === 'request_seconds_bucket') {
      if (!isRead) read.buckets.set(labels.le, (read.buckets.get(labels.le) ?? 0) + count);
    } else {
      read[isRead ? 'reads' : 'writes'] += count;
      if (labels.status === '409' || labels.status === '412') read.conflicts += count;
    }
  }
  return read;
}

/** The least bound that 99 of 100 writes were within since the last look. */
function p99(before, now) {
  const bounds = [...now.keys()].map((le) => [le === '+Inf' ? Infinity : Number(le), now.get(le) - (before.get(le) ?? 0)]);
  bounds.sort((a, b) => a[0] - b[0]);
  const all = bounds.at(-1)?.[1] ?? 0;
  const bound = bounds.find(([, count]) => count >= 0.99 * all);
  return all > 0 && bound ? (bound[0] === Infinity ? '> 10 s' : `≤ ${ms(bound[0] * 1000)}`) : '–';
}

let last = null;
let rates = null;

async function measure() {
  try {
    const now = { ...readMetrics(await (await ask('/metrics')).text()), at: performance.now() };
    if (last) {
      const seconds = (now.at - last.at) / 1000;
      const rate = (name) => Math.round(Math.max(0, now[name] - last[name]) / seconds);
      rates = { reads: rate('reads'), writes: rate('writes'), conflicts: rate('conflicts'), p99: p99(last.buckets, now.buckets) };
    }
    last = now;
  } catch {
    rates = null;
  }
  drawFigures();
}

function drawFigures() {
  const rate = value('status')?.director?.rate;
  const disk = rate?.fullest_disk;
  const lag = Math.max(0, ...(rate?.storages ?? []).map((storage) => storage.lag_ms));
  const figure = (title, content, note) => el('div', { className: 'figure' }, title, el('b', {}, content), el('span', { className: 'soft' }, note));
  show('figures',
    figure('Reads', rates ? number(rates.reads) : '–', 'a second at this gateway'),
    figure('Writes', rates ? number(rates.writes) : '–', 'a second at this gateway'),
    figure('99 % of writes', rates?.p99 ?? '–', 'at this gateway'),
    figure('Conflicts', rates ? number(rates.conflicts) : '–', 'a second at this gateway'),
    figure('Slowest storage', rate ? ms(lag) : '–', 'behind the logs'),
    figure('Fullest disk', disk ? `${Math.floor((100 * disk.free_bytes) / disk.total_bytes)} % free` : '–', disk ? `${number(Math.floor(disk.free_bytes / 2 ** 30))} GB on ${disk.service.split('@')[1]}` : 'of logs and storages'),
    figure('Limit', rate?.per_second ? `${number(rate.per_second)} /s` : 'none', rate?.reason ?? 'of transactions'));
}

function drawRecoveries() {
  const recoveries = value('recoveries')?.recoveries ?? [];
  const traces = value('settings')?.traces;
  show('recovery-list', ...recoveries.slice(0, 12).map((recovery) => {
    const phases = recovery.phases.filter((phase) => phase.duration_ms !== null && phase.name !== 'fully_recovered');
    const trace = recovery.trace_id && (traces
      ? el('a', { href: `${traces}/trace/${encodeURIComponent(recovery.trace_id)}` }, 'trace')
      : `trace ${recovery.trace_id}`);
    const longest = [...phases].sort((a, b) => b.duration_ms - a.duration_ms).slice(0, 3);
    return el('li', {},
      el('b', {}, `Epoch ${recovery.epoch}`), ` · ${ms(recovery.duration_ms)} · ${ago(recovery.started_unix_ms)} · ${recovery.cause} `, trace,
      el('div', { className: 'phases', role: 'img', 'aria-label': phases.map((phase) => `${phase.name.replaceAll('_', ' ')} ${ms(phase.duration_ms)}`).join(', ') },
        ...phases.map((phase, at) => el('span', {
          title: `${phase.name.replaceAll('_', ' ')}: ${ms(phase.duration_ms)}`,
          style: { flexGrow: Math.max(phase.duration_ms, 1), background: PHASE_COLOURS[at % PHASE_COLOURS.length] },
        }))),
      el('span', { className: 'soft' }, 'Longest: ', longest.map((phase) => `${phase.name.replaceAll('_', ' ')} ${ms(phase.duration_ms)}`).join(', ')));
  }));
  const changes = recoveries.flatMap((recovery) => recovery.changes).sort((a, b) => b.unix_ms - a.unix_ms);
  show('changes', ...(changes.length ? changes.slice(0, 20).map((change) => el('li', {}, el('b', {}, `${change.config_version}`), ` · ${change.what} · `, el('span', { className: 'soft' }, ago(change.unix_ms)))) : [el('li', {}, 'none')]));
}

function drawConfig() {
  const config = value('config')?.config ?? value('config');
  if (!config) return;
  $('config-number').textContent = config.config_version;
  show('parameters', ...Object.entries(config.parameters).map(([name, set]) => el('tr', {}, el('th', { scope: 'row' }, name), el('td', {}, number(set)))));
  drawNodes();
}

/** Names a key in a query, whatever it has. */
const named = (key) => `/v1/keys?key_b64=${encodeURIComponent(btoa(String.fromCharCode(...new TextEncoder().encode(key))))}`;

/** Keys and values are text, or `{"b64": …}` where they are no UTF-8. */
const text = (bytes) => (typeof bytes === 'string' ? bytes : bytes?.b64 !== undefined ? `base64:${bytes.b64}` : JSON.stringify(bytes));
const LONGEST = 400;
let cursor = null;

function row(item) {
  const key = text(item.key);
  const whole = text(item.value);
  const remove = el('button', { type: 'button', 'aria-label': `Remove ${key}` }, 'Remove');
  remove.addEventListener('click', async () => {
    if (!confirm(`Remove ${key}?`)) return;
    try {
      await ask(named(key), { method: 'DELETE' });
      remove.closest('tr').remove();
    } catch (error) {
      $('browse-note').textContent = error.message;
    }
  });
  const edit = el('button', { type: 'button', 'aria-label': `Edit ${key}` }, 'Edit');
  edit.addEventListener('click', () => {
    const form = $('write');
    form.elements.key.value = key;
    form.elements.value.value = whole;
    form.elements.value.focus();
  });
  const isText = typeof item.key === 'string' && typeof item.value === 'string';
  const shown = whole.length > LONGEST ? `${whole.slice(0, LONGEST)}… (${number(whole.length)} characters)` : whole;
  return el('tr', {}, el('td', {}, key), el('td', {}, shown), el('td', {}, ...(isText ? [edit, ' ', remove] : [])));
}

async function browse(isMore) {
  const prefix = $('browse').elements.prefix.value;
  const query = isMore ? `cursor=${encodeURIComponent(cursor)}` : `limit=50&prefix=${encodeURIComponent(prefix)}`;
  try {
    const page = await json(`/v1/keys?${query}`, { headers: { accept: 'application/json' } });
    if (!isMore) show('key-list');
    $('key-list').append(...page.items.map(row));
    cursor = page.cursor ?? null;
    $('more').hidden = cursor === null;
    $('browse-note').textContent = $('key-list').children.length ? '' : 'No key begins so.';
  } catch (error) {
    $('browse-note').textContent = error.message;
  }
}

$('browse').addEventListener('submit', (event) => {
  event.preventDefault();
  browse(false);
});
$('more').addEventListener('click', () => browse(true));
$('write').addEventListener('submit', async (event) => {
  event.preventDefault();
  const { key, value: content } = event.target.elements;
  try {
    const headers = { 'content-type': 'application/octet-stream' };
    const written = await json(named(key.value), { method: 'PUT', body: content.value, headers });
    $('write-note').textContent = `Written at version ${written.version}.`;
    browse(false);
  } catch (error) {
    $('write-note').textContent = error.message;
  }
});
const mayDo = (grant) => (grant.permission === 'administer' ? 'administer' : `${grant.permission} ${grant.prefix ? `${text(grant.prefix)}*` : 'all keys'}`);

async function drawUsers() {
  try {
    const { users } = await json('/v1/users');
    $('users-note').textContent = users.length ? '' : 'None: anyone who reaches a gateway may read and write all keys. From the first one on, requests need a token.';
    show('user-list', ...users.map((user) => {
      const remove = el('button', { type: 'button', 'aria-label': `Remove ${user.name}` }, 'Remove');
      remove.addEventListener('click', async () => {
        if (!confirm(`Remove ${user.name}? Its tokens count no more.`)) return;
        try {
          await ask(`/v1/users/${user.name}`, { method: 'DELETE' });
        } catch (error) {
          $('users-note').textContent = error.message;
          return;
        }
        drawUsers();
      });
      return el('tr', {}, el('th', { scope: 'row' }, user.name), el('td', {}, user.grants.map(mayDo).join(', ') || 'nothing'),
        el('td', {}, user.requests_per_second ? number(user.requests_per_second) : 'any'), el('td', {}, remove));
    }));
  } catch (error) {
    show('user-list');
    $('users-note').textContent = `Only the administrator sees them: ${error.message}`;
  }
}

$('add-user').addEventListener('submit', async (event) => {
  event.preventDefault();
  const { name, prefix, read, write, watch } = event.target.elements;
  const grants = [read, write, watch].filter((box) => box.checked).map((box) => ({ permission: box.name, ...(prefix.value ? { prefix: prefix.value } : {}) }));
  try {
    const headers = { 'content-type': 'application/json' };
    const added = await json('/v1/users', { method: 'POST', headers, body: JSON.stringify({ name: name.value, grants }) });
    $('new-token').textContent = added.token ? `The token of ${added.user.name}, told this once: ${added.token}` : `A client without a token may ${added.user.grants.map(mayDo).join(', ') || 'do nothing'}.`;
    event.target.reset();
    drawUsers();
  } catch (error) {
    $('new-token').textContent = error.message;
  }
});

$('access').addEventListener('submit', (event) => {
  event.preventDefault();
  sessionStorage.setItem('token', event.target.elements.token.value);
  event.target.reset();
  refresh();
  browse(false);
  drawUsers();
});

function refresh() {
  hear('status', '/v1/status', drawStatus);
  hear('bearing', '/v1/cluster/health', drawStatus);
  hear('nodes', '/v1/nodes', drawNodes);
  hear('config', '/v1/config', drawConfig);
  hear('recoveries', '/v1/recoveries', drawRecoveries);
  measure();
}

hear('settings', '/page/settings.json', drawRecoveries);
json('/v1/info').then((info) => {
  $('source').textContent = `As ${info.service} sees it. The same page is at every gateway.`;
});
refresh();
browse(false);
drawUsers();
// A hidden tab needs no refresh.
setInterval(() => document.hidden || refresh(), 2000);
