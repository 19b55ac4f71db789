'use strict';
// The status page: asks this node for the state of the whole cluster and draws it. Text from the
// server only ever becomes text nodes and attributes, never markup.

/** @typedef {{is_critical: boolean, may_pass: boolean, node: string, words: string, cure: string, since: number | null}} Alarm */
/** @typedef {{stanzas_in: number, stanzas_out: number, stanzas_in_per_minute?: number, stanzas_out_per_minute?: number, logins: number, logins_failed: number, waiting: Record<string, number>, machine: {memory_bytes: number, disk_free_bytes: number, disk_bytes: number}}} Activity */
/** @typedef {{node: string, state: string, address: string, version: string, uptime?: number | null, sessions?: number | null, activity?: Activity | null}} NodeLine */
/** @typedef {{from: string, nodes: NodeLine[], gone: {node: string, address: string, version: string}[], verdict: string, notes: string[], alarms: Alarm[], links: {from: string, to: string, by: string | null}[]}} Status */
/** @typedef {{at: number, nodes: string[], words: string, is_loss: boolean}} Occurrence */
/** @typedef {{at: number, sessions: number[]}} Sample */
/** @typedef {{nodes: string[], hour: Sample[], day: Sample[]}} SessionHistory */
/** @typedef {{jid: string, node: string, bound: number, address: string | null, is_away: boolean}} Session */
/** @typedef {{node: string, address: string, words: string, cure: string, count: number, first: number, last: number}} Failed */
/** @typedef {{account: string, exists: boolean, obstacles: Alarm[], failed: Failed[]}} LoginReport */
/** @typedef {Node | string | number | null | undefined | false} Child */

/** Milliseconds from a response to the next request. */
const PAUSE = 2000;
/** Like `PAUSE`, while the page is hidden. */
const HIDDEN_PAUSE = 15000;
/** Like `PAUSE`, for data that changes slowly. */
const SLOW_PAUSE = 10000;
/** An alarm that may pass by itself is shown after it has lasted for this many milliseconds. */
const PASSING_TIME = 5000;
const ANSWER_TIME_MAX = 10000;
const EVENTS_SHOWN = 12;
const MATCHES_MAX = 20;
/** Maximum number of nodes that are drawn. The links of more nodes could not be told apart. */
const DRAWN_MAX = 12;
const SPANS = { hour: { range: 3600e3, step: 10e3 }, day: { range: 86400e3, step: 300e3 } };
const TOKEN = 'jabiru token';

class Refusal extends Error {
  /** @param {number} status @param {string} detail */
  constructor(status, detail) {
    super(detail);
    this.status = status;
  }
}

const state = {
  /** @type {Status | null} */ status: null,
  /** @type {Occurrence[]} */ events: [],
  /** @type {SessionHistory} */ history: { nodes: [], hour: [], day: [] },
  /** Time of the last response, in milliseconds since 1970. */
  at: 0,
  /** @type {{since: number, why: string} | null} */ away: null,
  /** @type {Map<string, number>} When an alarm that may pass was first seen. */ passing: new Map(),
  /** @type {keyof typeof SPANS} */ span: 'hour',
  /** @type {number | null} Time under the pointer in the chart. */ moment: null,
  areAllEvents: false,
  /** @type {string | null} */ account: null,
  said: '',
  /** Whether an action was refused because it needs a token. */ wantsToken: false,
};

/** @template {HTMLElement} T @param {string} id @param {new () => T} kind @returns {T} */
function get(id, kind) {
  const found = document.getElementById(id);
  if (!(found instanceof kind)) throw new Error(`no ${id}`);
  return found;
}
/** @param {string} id */
const at = (id) => get(id, HTMLElement);

/** @param {Element} element @param {Record<string, string | number | null | undefined>} attributes @param {Child[]} children */
function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== null && value !== undefined) element.setAttribute(name, String(value));
  }
  for (const child of children) {
    if (child === null || child === undefined || child === false) continue;
    element.append(child instanceof Node ? child : String(child));
  }
  return element;
}
/** @param {string} name @param {Record<string, string | number | null | undefined>} [attributes] @param {...Child} children */
const h = (name, attributes = {}, ...children) => fill(document.createElement(name), attributes, children);
/** @param {string} name @param {Record<string, string | number | null | undefined>} [attributes] @param {...Child} children */
const s = (name, attributes = {}, ...children) =>
  fill(document.createElementNS('http://www.w3.org/2000/svg', name), attributes, children);

/** Changes only what differs, so that focus and selection stay. @param {ChildNode} old @param {ChildNode} fresh */
function morph(old, fresh) {
  if (old.nodeName !== fresh.nodeName) return old.replaceWith(fresh);
  if (!(old instanceof Element && fresh instanceof Element)) {
    if (old.nodeValue !== fresh.nodeValue) old.nodeValue = fresh.nodeValue;
    return;
  }
  for (const { name } of [...old.attributes]) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of [...fresh.attributes]) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  show(old, ...fresh.childNodes);
}
/** @param {Element} parent @param {...(ChildNode | null)} children */
function show(parent, ...children) {
  const fresh = children.filter((child) => child !== null);
  const old = [...parent.childNodes];
  fresh.forEach((child, index) => {
    const before = old[index];
    if (before) morph(before, child);
    else parent.append(child);
  });
  for (const surplus of old.slice(fresh.length)) surplus.remove();
}

const numbers = new Intl.NumberFormat('en');
/** @param {number | null | undefined} value */
const number = (value) => (value === null || value === undefined ? '–' : numbers.format(value));
/** A rate per second, with a decimal below 1. @param {number | undefined} value */
const rate = (value) => number(value && (value < 1 ? Math.round(value * 10) / 10 : Math.round(value)));
/** @param {Activity} activity */
const rateIn = (activity) => (activity.stanzas_in_per_minute ?? activity.stanzas_in * 60) / 60;
/** @param {Activity} activity */
const rateOut = (activity) => (activity.stanzas_out_per_minute ?? activity.stanzas_out * 60) / 60;
/** @param {number} count @param {string} what */
const counted = (count, what) => `${number(count)} ${what}${count === 1 ? '' : 's'}`;
const clock = new Intl.DateTimeFormat('en-GB', { timeStyle: 'medium' });
const minutes = new Intl.DateTimeFormat('en-GB', { timeStyle: 'short' });
const dated = new Intl.DateTimeFormat('en-GB', { day: 'numeric', month: 'short', hour: '2-digit', minute: '2-digit' });
/** The time of day, with the date if it was another day. @param {number} time */
function when(time) {
  const is_today = new Date(time).toDateString() === new Date().toDateString();
  return h('time', { datetime: new Date(time).toISOString() }, (is_today ? clock : dated).format(time));
}
/** @param {number} millis */
function lasting(millis) {
  const seconds = Math.max(0, Math.round(millis / 1000));
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 86400) return `${Math.floor(seconds / 3600)} h ${Math.floor((seconds % 3600) / 60)} min`;
  return `${Math.floor(seconds / 86400)} d ${Math.floor((seconds % 86400) / 3600)} h`;
}
/** Shows text between backticks as commands. @param {string} text @returns {Child[]} */
const worded = (text) =>
  // a backtick in a quoted word belongs to a name, and does not end the command
  text.split(/`((?:'[^']*'|\\.|[^`'\\])*)`/).map((part, index) => (index % 2 ? h('code', {}, part) : part));
/** @param {string} text */
const sentence = (text) => text.charAt(0).toUpperCase() + text.slice(1);
/** The text of an alarm as a sentence. If it begins with `name`, its first letter is not changed. @param {Alarm} alarm @param {string} [name] */
const headline = ({ node, words }, name = node) => (name && words.startsWith(name) ? words : sentence(words));

/** @param {string} method @param {string} path @returns {Promise<any>} */
async function call(method, path) {
  const token = sessionStorage.getItem(TOKEN);
  /** @type {Record<string, string>} */
  const headers = { 'X-Jabiru-Page': '1' };
  if (token) headers.Authorization = `Bearer ${token}`;
  const response = await fetch(`page/${path}`, {
    method,
    headers,
    credentials: 'omit',
    signal: AbortSignal.timeout(ANSWER_TIME_MAX),
  });
  const answer = response.ok && response.status !== 204 ? await response.json() : await response.json().catch(() => null);
  if (response.status === 401 && token) {
    // the token is unknown or has expired; a browser on the server itself may need no token
    if (sessionStorage.getItem(TOKEN) === token) sessionStorage.removeItem(TOKEN);
    say(sentence(answer?.detail ?? 'the token is refused'));
    return call(method, path);
  }
  if (!response.ok) throw new Refusal(response.status, answer?.detail ?? `the answer has the status ${response.status}`);
  return answer;
}

/** @param {unknown} error */
const reason = (error) => {
  if (error instanceof Refusal) return error.message;
  return error instanceof DOMException && error.name === 'TimeoutError' ? 'no answer in time' : 'no connection';
};

/** @param {unknown} error */
function askForToken(error) {
  at('sign-in').hidden = false;
  show(at('sign-in-why'), h('span', {}, ...worded(sentence(`${reason(error)}.`))));
  at('plain').hidden = location.protocol === 'https:' || ['localhost', '127.0.0.1', '[::1]'].includes(location.hostname);
  for (const id of ['verdict', 'nodes', 'sessions', 'events', 'found']) at(id).hidden = true;
  at('search').hidden = true;
  at('source').textContent = '';
  mark('Token needed – Jabiru', '59626d');
}

/** Shows the form for a token if `error` means that an action needs one. The rest of the page stays visible. @param {unknown} error @returns {boolean} whether the action needs a token */
function offerToken(error) {
  if (!(error instanceof Refusal && error.status === 401)) return false;
  if (state.wantsToken) return true;
  state.wantsToken = true;
  at('sign-in').hidden = false;
  show(at('sign-in-why'), h('span', {}, ...worded(sentence(`${reason(error)}.`))));
  at('sign-in').scrollIntoView({ block: 'nearest' });
  return true;
}

/** Sets the title and the icon of the tab, which show the state while the tab is in the background. @param {string} title @param {string} colour */
function mark(title, colour) {
  document.title = title;
  const icon = `data:image/svg+xml,%3Csvg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 16 16'%3E%3Ccircle cx='8' cy='8' r='7' fill='%23${colour}'/%3E%3C/svg%3E`;
  if (at('icon').getAttribute('href') !== icon) at('icon').setAttribute('href', icon);
}

async function refresh() {
  try {
    const [status, events] = await Promise.all([call('GET', 'cluster'), call('GET', 'events?limit=100')]);
    state.status = status;
    state.events = events.events.reverse();
    state.at = Date.now();
    state.away = null;
    const passing = state.status?.alarms.filter((alarm) => alarm.may_pass) ?? [];
    state.passing = new Map(passing.map(({ words }) => [words, state.passing.get(words) ?? state.at]));
    at('sign-in').hidden = !state.wantsToken;
    for (const id of ['verdict', 'nodes', 'sessions', 'events', 'search']) at(id).hidden = false;
  } catch (error) {
    if (error instanceof Refusal && [401, 403].includes(error.status)) return askForToken(error);
    state.away = { since: state.away?.since ?? Date.now(), why: reason(error) };
  }
  draw();
}

async function refreshSlowly() {
  try {
    state.history = await call('GET', 'counts/history');
    drawSessions();
    if (state.account) await openAccount(state.account);
  } catch {
    // `refresh` reports that the node does not answer
  }
}

/** The alarms to show, without those that may still pass by themselves. @returns {Alarm[]} */
function alarms() {
  const now = Date.now();
  /** @type {Alarm[]} */
  const all = [];
  if (state.away) {
    const node = state.status?.from ?? 'This node';
    const cure = state.status
      ? 'this page goes on by itself when the node is back; meanwhile, the page or `jabiru status` of another node shows whether the cluster serves'
      : 'this page goes on by itself when the node answers';
    all.push({ is_critical: true, may_pass: false, node, words: `${node} does not answer: ${state.away.why}`, cure, since: state.away.since });
  }
  for (const alarm of state.status?.alarms ?? []) {
    const first = state.passing.get(alarm.words);
    if (!alarm.may_pass) all.push(alarm);
    else if (first !== undefined && now - first >= PASSING_TIME) all.push({ ...alarm, since: first });
  }
  return all;
}

function draw() {
  const { status, away } = state;
  const now = Date.now();
  document.body.classList.toggle('stale', away !== null);
  at('source').textContent = status ? `as ${status.from} sees it, ${clock.format(state.at)}` : '';
  const all = alarms();
  const lines = all.map((alarm) =>
    h('div', { class: `alarm ${alarm.is_critical ? 'critical' : 'warning'}` },
      h('strong', {}, ...worded(headline(alarm))),
      h('p', {},
        ...(alarm.since ? [`For ${lasting(now - alarm.since)}, since `, when(alarm.since), '. '] : []),
        ...(alarm.cure ? worded(`${sentence(alarm.cure)}.`) : []))));
  if (status && !all.length) lines.push(h('div', { class: 'alarm well' }, h('strong', {}, 'All is well')));
  const others = (status?.notes ?? []).filter((note) => !all.some((alarm) => alarm.words === note));
  const notes = others.map((note) => h('p', { class: 'alarm' }, ...worded(sentence(note))));
  show(at('alarms'), ...lines, ...notes);
  const worst = all[0];
  announce(worst ? all.map((alarm) => alarm.words).join('. ') : 'All is well');
  mark(worst ? `${headline(worst)} – Jabiru` : 'Jabiru', worst ? (worst.is_critical ? 'b3201b' : 'e09a1a') : '2b9a57');
  if (!status) return;
  drawNumbers(status);
  drawMap(status);
  drawTable(status);
  drawSessions();
  drawEvents();
}

/** Tells screen readers what has changed, without numbers that change all the time. @param {string} text */
function announce(text) {
  const plain = text.replace(/\d+/g, '');
  if (plain !== state.said) at('news').textContent = text;
  state.said = plain;
}

/** @param {Status} status */
function drawNumbers(status) {
  /** @param {(activity: Activity) => number} of */
  const sum = (of) => status.nodes.reduce((all, node) => all + (node.activity ? of(node.activity) : 0), 0);
  const failed = sum((activity) => activity.logins_failed);
  const pairs = [
    ['Sessions', number(status.nodes.reduce((all, node) => all + (node.sessions ?? 0), 0))],
    ['Stanzas in', `${rate(sum(rateIn))}/s`],
    ['Stanzas out', `${rate(sum(rateOut))}/s`],
    ['Logins', `${number(sum((activity) => activity.logins))}/min`],
    ['Failed logins', `${number(failed)}/min`],
    ['In queues', number(sum((activity) => queued(activity)))],
  ];
  show(at('numbers'), ...pairs.map(([name, value]) => h('div', {}, h('dt', {}, name), h('dd', {}, value))));
}
/** @param {Activity} activity */
const queued = (activity) => Object.values(activity.waiting).reduce((all, count) => all + count, 0);

/** All nodes by name, with those that are gone. @param {Status} status @returns {NodeLine[]} */
function nodesOf(status) {
  const gone = status.gone.map((node) => ({ ...node, state: 'gone' }));
  return [...status.nodes, ...gone].sort((one, other) => (one.node < other.node ? -1 : 1));
}
/** @param {string} word */
const kind = (word) => ({ serving: '', gone: 'lost', silent: 'lost' })[word] ?? 'busy';

/** @param {Status} status */
function drawMap(status) {
  const nodes = nodesOf(status);
  if (nodes.length > DRAWN_MAX) {
    const faults = status.links.slice(0, DRAWN_MAX).map(({ from, to, by }) =>
      h('li', {}, by ? `${from} reaches ${to} through ${by}` : `${from} does not reach ${to}`));
    const whole = nodes.some((node) => kind(node.state) === 'lost') ? 'The nodes that answer reach each other.' : 'All nodes reach each other.';
    return show(at('map'), faults.length ? h('ul', {}, ...faults) : h('p', { class: 'quiet' }, whole));
  }
  const radius = { 1: 0, 2: 80, 3: 92 }[nodes.length] ?? 110;
  const points = nodes.map((_, index) => {
    const angle = (2 * Math.PI * index) / nodes.length - (nodes.length > 2 ? Math.PI / 2 : Math.PI);
    return { x: Math.cos(angle) * radius, y: Math.sin(angle) * radius };
  });
  const [first, last] = [Math.min(...points.map(({ y }) => y)), Math.max(...points.map(({ y }) => y))];
  const [width, height] = [320, last - first + 120];
  // the name of a node in the upper half is above the node, because the links are below
  const places = nodes.map((node, index) => {
    const { x = 0, y = 0 } = points[index] ?? {};
    return { node, x: width / 2 + x, y: y - first + 60, label: y < -1 ? -34 : 42 };
  });
  const links = places.flatMap((one, index) => places.slice(index + 1).map((other) => {
    const names = [one.node.node, other.node.node];
    const fault = status.links.find(({ from, to }) => names.includes(from) && names.includes(to));
    const is_lost = kind(one.node.state) === 'lost' || kind(other.node.state) === 'lost';
    const how = is_lost || (fault && !fault.by) ? ' broken' : fault ? ' detour' : '';
    return s('line', { class: `link${how}`, x1: one.x, y1: one.y, x2: other.x, y2: other.y });
  }));
  const drawn = places.map(({ node, x, y, label }) =>
    s('g', { class: `node ${kind(node.state)}`, 'text-anchor': 'middle' },
      s('circle', { cx: x, cy: y, r: 25 }),
      s('text', { class: 'count', x, y: y + 5 }, node.sessions === undefined || node.sessions === null ? '×' : compact(node.sessions)),
      s('text', { x, y: y + label }, node.state === 'serving' ? shortened(node.node) : `${shortened(node.node)}: ${node.state}`)));
  const faulty = nodes.filter((node) => kind(node.state) === 'lost').map((node) => `${node.node} is ${node.state}`);
  const label = `${counted(nodes.length, 'node')} and the links between them. ${faulty.join(', ')}`;
  show(at('map'), s('svg', { viewBox: `0 0 ${width} ${height}`, role: 'img', 'aria-label': label }, ...links, ...drawn));
}
/** @param {string} name */
const shortened = (name) => (name.length > 16 ? `${name.slice(0, 15)}…` : name);
const compacts = new Intl.NumberFormat('en', { notation: 'compact' });
/** @param {number} value */
const compact = (value) => (value < 10000 ? number(value) : compacts.format(value));

/** @param {Status} status */
function drawTable(status) {
  const versions = new Set(status.nodes.map((node) => node.version).filter(Boolean));
  /** @param {string} label @param {Child} value @param {string} [style] */
  const cell = (label, value, style) => h('td', { 'data-label': label, class: style }, value);
  const rows = nodesOf(status).map((node) => {
    const { activity } = node;
    const machine = activity?.machine;
    const free = machine?.disk_bytes ? Math.floor((100 * machine.disk_free_bytes) / machine.disk_bytes) : null;
    const act = { serving: ['drain', 'Drain'], draining: ['undrain', 'End the drain'] }[node.state];
    return h('tr', {},
      h('th', { scope: 'row' }, node.node, versions.size > 1 && node.version ? h('span', { class: 'quiet' }, ` ${node.version}`) : null),
      h('td', { class: 'text' }, h('span', { class: `state ${kind(node.state)}` }, node.state)),
      ...(node.state === 'gone' ? [h('td', { class: 'text', colspan: 6 }, h('span', { class: 'quiet' }, `was at ${node.address}`)), h('td', { class: 'act' })] : [
        cell('Sessions', number(node.sessions)),
        cell('In/s', rate(activity ? rateIn(activity) : undefined)),
        cell('Out/s', rate(activity ? rateOut(activity) : undefined)),
        cell('Queue', activity ? number(queued(activity)) : '–'),
        cell('Disk free', free === null ? '–' : `${free} %`, free !== null && free < 10 ? 'over' : undefined),
        cell('Up', node.uptime === null || node.uptime === undefined ? '–' : lasting(node.uptime * 1000)),
        h('td', { class: 'act' }, act && h('button', { type: 'button', 'data-do': act[0], 'data-node': node.node, 'aria-label': `${act[1]}: ${node.node}` }, act[1])),
      ]));
  });
  const heads = ['Sessions', 'In/s', 'Out/s', 'Queue', 'Disk free', 'Up'];
  show(at('table'), h('table', {},
    h('thead', {}, h('tr', {}, h('th', { scope: 'col' }, 'Node'), h('th', { scope: 'col', class: 'text' }, 'State'), ...heads.map((head) => h('th', { scope: 'col' }, head)), h('td', {}))),
    h('tbody', {}, ...rows)));
}

function drawEvents() {
  const shown = state.events.slice(0, state.areAllEvents ? undefined : EVENTS_SHOWN);
  const items = shown.map((event) =>
    h('li', event.is_loss ? { class: 'lost' } : {}, when(event.at),
      h('div', {}, h('span', {}, event.words),
        event.words.startsWith(`${event.nodes[0]}:`) ? null : h('small', { class: 'quiet' }, ` seen by ${event.nodes.join(', ')}`))));
  const rest = state.events.length - shown.length;
  show(at('list'), h('ol', {}, ...items),
    rest > 0 ? h('button', { type: 'button', 'data-do': 'all-events' }, `Show ${number(rest)} older`) : null);
}

/** The next round number that is at least `value`. @param {number} value */
function round(value) {
  const unit = 10 ** Math.floor(Math.log10(Math.max(value, 4)));
  const steps = [1, 1.5, 2, 3, 4, 5, 6, 8, 10].map((step) => step * unit);
  return steps.find((step) => step >= value && step % 1 === 0) ?? 10 * unit;
}

/** The position of the plot in the chart, and the time span that it shows. The span is shorter than the chosen one if there are fewer samples. */
function frame() {
  const { hour, day } = state.history;
  // during the first hour after the start of the cluster, the samples of the hour cover the whole history
  const span = hour[0] && hour[0].at <= (day[0]?.at ?? 0) ? 'hour' : state.span;
  const { range: longest, step } = SPANS[span];
  const known = state.history[span];
  const [first, last] = [known[0], known[known.length - 1]];
  // a single sample is drawn as a line
  const samples = first && first === last ? [{ ...first, at: first.at - step }, first] : known;
  const end = last?.at ?? Date.now();
  // the clock of the node may have been set back
  const range = samples[0] ? Math.min(Math.max(end - samples[0].at, step), longest) : longest;
  const width = Math.max(at('plot').clientWidth, 200);
  return { samples, range, step, end, begin: end - range, left: 46, right: width - 6, top: 20, bottom: 190, width, height: 214 };
}

function drawSessions() {
  const { samples, range, step, end, begin, left, right, top, bottom, width, height } = frame();
  const { nodes } = state.history;
  /** @param {Sample} sample */
  const total = (sample) => sample.sessions.reduce((all, count) => all + count, 0);
  const most = round(samples.reduce((all, sample) => Math.max(all, total(sample)), 0));
  /** @param {number} time */
  const x = (time) => left + ((right - left) * (time - begin)) / range;
  /** @param {number} count */
  const y = (count) => bottom - ((bottom - top) * count) / most;
  const inside = samples.filter((sample) => sample.at >= begin);
  // samples are missing while this node did not run
  /** @type {Sample[][]} */
  const pieces = [];
  inside.forEach((sample, index) => {
    const before = inside[index - 1];
    if (!before || sample.at - before.at > 3 * step) pieces.push([]);
    pieces[pieces.length - 1]?.push(sample);
  });
  const areas = nodes.flatMap((_, node) => pieces.map((piece) => {
    /** @param {Sample} sample @param {number} count */
    const below = (sample, count) => sample.sessions.slice(0, count).reduce((all, one) => all + one, 0);
    const upper = piece.map((sample) => `${x(sample.at).toFixed(1)},${y(below(sample, node + 1)).toFixed(1)}`);
    const lower = piece.map((sample) => `${x(sample.at).toFixed(1)},${y(below(sample, node)).toFixed(1)}`).reverse();
    return s('polygon', { class: `area n${node % 8}`, points: [...upper, ...lower].join(' ') });
  }));
  const levels = [0, most / 2, most].filter((level) => level % 1 === 0).map((level) => s('g', {},
    s('line', { class: 'grid', x1: left, x2: right, y1: y(level), y2: y(level) }),
    s('text', { class: 'quiet', x: left - 8, y: y(level) + 4, 'text-anchor': 'end' }, compact(level))));
  const parts = width < 500 ? 2 : 4;
  const label = range / parts < 300e3 ? clock : minutes;
  const times = Array.from({ length: parts + 1 }, (_, part) => {
    const time = begin + (range * part) / parts;
    const anchor = part === 0 ? 'start' : part === parts ? 'end' : 'middle';
    return s('text', { class: 'quiet', x: x(time), y: height - 4, 'text-anchor': anchor }, label.format(time));
  });
  const losses = state.events.filter((event) => event.is_loss && event.at >= begin && event.at <= end + step).map((event) => {
    const place = Math.min(x(event.at), right);
    const anchor = place > (left + right) / 2 ? 'end' : 'start';
    const name = event.words.startsWith('split:') ? 'network split' : `${shortened(event.words.split(' ')[0] ?? '')} lost`;
    return s('g', {}, s('line', { class: 'loss', x1: place, x2: place, y1: top, y2: bottom }),
      s('text', { class: 'loss-label', x: place, y: top - 7, 'text-anchor': anchor }, name));
  });
  const chosen = sampleAt(state.moment ?? end);
  const cursor = state.moment !== null && chosen
    ? s('line', { class: 'cursor', x1: x(chosen.at), x2: x(chosen.at), y1: top, y2: bottom }) : null;
  show(at('plot'), s('svg', { viewBox: `0 0 ${width} ${height}`, 'aria-hidden': 'true' }, ...levels, ...areas, ...times, ...losses, cursor));
  const slots = Math.round(range / step);
  const slider = get('moment', HTMLInputElement);
  slider.max = String(slots);
  slider.value = String(state.moment === null ? slots : Math.round((state.moment - begin) / step));
  const text = chosen ? `${clock.format(chosen.at)}: ${counted(total(chosen), 'session')}` : 'no data for this time';
  slider.setAttribute('aria-valuetext', text);
  show(at('readout'), h('span', {}, h('strong', {}, text)), ...nodes.map((node, index) =>
    h('span', {}, s('svg', { viewBox: '0 0 12 12', 'aria-hidden': 'true' }, s('rect', { class: `n${index % 8}`, width: 12, height: 12 })),
      `${node} ${number(chosen?.sessions[index] ?? 0)}`)));
}

/** The sample nearest to a time. @param {number} time @returns {Sample | undefined} */
function sampleAt(time) {
  const { samples, step } = frame();
  const near = samples.filter((sample) => Math.abs(sample.at - time) <= 1.5 * step);
  return near.sort((one, other) => Math.abs(one.at - time) - Math.abs(other.at - time))[0];
}

/** Number of the last search. Responses to earlier searches are ignored. */
let search = 0;

/** @param {string} typed */
async function find(typed) {
  const own = ++search;
  const text = typed.trim().toLowerCase();
  at('found').hidden = text === '';
  state.account = null;
  if (text === '') return;
  try {
    const page = await call('GET', `accounts?limit=${MATCHES_MAX}&from=${encodeURIComponent(text)}`);
    if (own !== search) return;
    /** @type {string[]} */
    const found = page.accounts.filter((/** @type {string} */ account) => account.startsWith(text));
    const is_whole = found.includes(text) || found.length === 1;
    const open = is_whole ? found[0] : text.includes('@') && !found.length ? text : undefined;
    const none = h('p', {}, `No account begins with “${text}”.`);
    const more = found.length === MATCHES_MAX ? h('p', { class: 'quiet' }, 'There may be more: type more letters.') : null;
    const list = h('ul', {}, ...found.map((account) => h('li', {},
      h('button', { type: 'button', class: 'plain', 'data-do': 'open', 'data-account': account }, account))));
    show(at('matches'), ...(found.length === 0 ? [none] : found.length === 1 ? [] : [list, more]));
    show(at('details'));
    if (open) await openAccount(open);
  } catch (error) {
    const lacksToken = offerToken(error);
    if (own !== search) return;
    // the form that asks for a token shows the reason
    at('found').hidden = lacksToken;
    show(at('matches'), h('p', {}, sentence(reason(error))));
  }
}

/** @param {string} account */
async function openAccount(account) {
  const own = search;
  state.account = account;
  const name = encodeURIComponent(account);
  try {
    /** @type {[LoginReport, {sessions: Session[]}, {last: string | null} | null]} */
    const [report, { sessions }, about] = await Promise.all([
      call('GET', `accounts/${name}/login`),
      call('GET', `sessions?account=${name}`),
      call('GET', `accounts/${name}`).catch(() => null),
    ]);
    if (own === search && state.account === account) drawAccount(report, sessions, about?.last ?? null);
  } catch (error) {
    offerToken(error);
    if (own === search && state.account === account) show(at('details'), h('p', {}, sentence(reason(error))));
  }
}

/** @param {LoginReport} report @param {Session[]} sessions @param {string | null} last */
function drawAccount(report, sessions, last) {
  const { account, obstacles, failed } = report;
  for (const button of at('matches').querySelectorAll('button')) {
    if (button.dataset.account === account) button.setAttribute('aria-current', 'true');
    else button.removeAttribute('aria-current');
  }
  const verdict = obstacles.length ? h('p', { class: 'ill' }, 'Cannot log in') : h('p', { class: 'well' }, 'Can log in');
  const causes = obstacles.map((one) => h('li', {}, ...worded(`${headline(one, account)}.`),
    ...(one.since ? [' Since ', when(one.since), '.'] : []), ' ', ...worded(one.cure && `${sentence(one.cure)}.`)));
  const failures = failed.map((one) => h('li', {},
    when(one.last), `, from ${one.address} at ${one.node}: ${one.words}`,
    one.count > 1 ? h('span', {}, `, ${number(one.count)} times since `, when(one.first)) : null, '. ', ...worded(`${sentence(one.cure)}.`)));
  const rows = sessions.map(({ jid, node, address, bound, is_away }) => {
    const resource = jid.slice(jid.indexOf('/') + 1);
    return h('tr', {},
      h('th', { scope: 'row' }, resource),
      h('td', { class: 'text', 'data-label': 'at' }, node),
      h('td', { class: 'text', 'data-label': 'from' }, is_away ? 'connection lost, may return' : address ?? 'unknown'),
      h('td', { class: 'text', 'data-label': 'since' }, when(bound)),
      h('td', { class: 'act' }, h('button', { type: 'button', 'data-do': 'end', 'data-account': account, 'data-resource': resource, 'aria-label': `End the session ${resource}` }, 'End')));
  });
  const heads = ['Session', 'Node', 'Address', 'Since'].map((head) => h('th', { scope: 'col', class: 'text' }, head));
  const online = sessions.length ? counted(sessions.length, 'session') : 'Not connected';
  const seen = !sessions.length && last ? h('span', {}, ', last seen ', when(Date.parse(last))) : null;
  show(at('details'),
    h('div', {}, h('h3', {}, account), verdict, causes.length ? h('ul', {}, ...causes) : null),
    failures.length ? h('div', {}, h('h3', {}, 'Failed logins'), h('ul', {}, ...failures)) : null,
    report.exists || rows.length ? h('div', {},
      h('div', { class: 'row' }, h('h3', {}, online, seen),
        sessions.length > 1 ? h('button', { type: 'button', 'data-do': 'end', 'data-account': account }, 'End all') : null),
      rows.length ? h('table', {}, h('thead', {}, h('tr', {}, ...heads, h('td', {}))), h('tbody', {}, ...rows)) : null) : null);
}

/** Asks the user to confirm an action. @param {{title: string, text: string, yes: string, withTime?: boolean}} question @returns {Promise<string | null>} the chosen time; null if the user does not confirm */
function confirmed({ title, text, yes, withTime = false }) {
  const dialog = get('ask', HTMLDialogElement);
  at('ask-title').textContent = title;
  at('ask-text').textContent = text;
  at('ask-yes').textContent = yes;
  at('ask-when').hidden = !withTime;
  dialog.querySelector('form')?.reset();
  dialog.returnValue = 'no';
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.addEventListener('close', () => {
      const chosen = dialog.querySelector('input:checked');
      resolve(dialog.returnValue === 'yes' && chosen instanceof HTMLInputElement ? chosen.value : null);
    }, { once: true });
  });
}

let silence = 0;
/** Shows the result of an action for 12 seconds. @param {string} text */
function say(text) {
  at('said').textContent = text;
  clearTimeout(silence);
  silence = setTimeout(() => { at('said').textContent = ''; }, 12000);
}

/** @type {Record<string, (data: DOMStringMap) => Promise<void> | void>} */
const actions = {
  async drain({ node = '' }) {
    const others = state.status?.nodes.some((one) => one.node !== node && one.state === 'serving');
    const text = others ? 'New clients go to the other nodes.' : 'No other node serves: clients stay here until one does.';
    const time = await confirmed({ title: `Drain ${node}?`, text, yes: `Drain ${node}`, withTime: true });
    if (time === null) return;
    const deadline = time === '' ? '' : `?deadline_seconds=${time}`;
    say((await call('PUT', `nodes/${encodeURIComponent(node)}/drain${deadline}`)).detail);
    await refresh();
  },
  async undrain({ node = '' }) {
    say((await call('DELETE', `nodes/${encodeURIComponent(node)}/drain`)).detail);
    await refresh();
  },
  async end({ account = '', resource }) {
    const title = resource === undefined ? `End all sessions of ${account}?` : `End the session “${resource}” of ${account}?`;
    const text = 'Most clients connect again by themselves.';
    if (await confirmed({ title, text, yes: 'End' }) === null) return;
    const query = resource === undefined ? '' : `?resource=${encodeURIComponent(resource)}`;
    const { ended } = await call('DELETE', `accounts/${encodeURIComponent(account)}/sessions${query}`);
    say(`${counted(ended, 'session')} of ${account} ended`);
    await openAccount(account);
  },
  open: ({ account = '' }) => openAccount(account),
  'all-events'() {
    state.areAllEvents = true;
    drawEvents();
  },
};

document.addEventListener('click', async (event) => {
  const button = event.target instanceof Element ? event.target.closest('[data-do]') : null;
  if (!(button instanceof HTMLElement)) return;
  try {
    await actions[button.dataset.do ?? '']?.(button.dataset);
  } catch (error) {
    offerToken(error);
    say(`Not done: ${reason(error)}`);
  }
});

const account = get('account', HTMLInputElement);
let typing = 0;
account.addEventListener('input', () => {
  clearTimeout(typing);
  typing = setTimeout(() => find(account.value), 250);
});
at('search').addEventListener('submit', (event) => {
  event.preventDefault();
  clearTimeout(typing);
  find(account.value);
});
at('token-form').addEventListener('submit', (event) => {
  event.preventDefault();
  const token = get('token', HTMLInputElement);
  sessionStorage.setItem(TOKEN, token.value.trim());
  token.value = '';
  state.wantsToken = false;
  refresh().then(refreshSlowly).then(() => find(account.value));
});
at('span').addEventListener('change', (event) => {
  if (event.target instanceof HTMLInputElement) state.span = event.target.value === 'day' ? 'day' : 'hour';
  state.moment = null;
  drawSessions();
});

const slider = get('moment', HTMLInputElement);
slider.addEventListener('input', () => {
  const { begin, step } = frame();
  state.moment = begin + Number(slider.value) * step;
  drawSessions();
});
slider.addEventListener('pointermove', (event) => {
  const { begin, range, left, right } = frame();
  const part = (event.offsetX - left) / (right - left);
  state.moment = begin + range * Math.min(Math.max(part, 0), 1);
  drawSessions();
});
for (const name of ['pointerleave', 'blur']) {
  slider.addEventListener(name, () => {
    state.moment = null;
    drawSessions();
  });
}
new ResizeObserver(() => drawSessions()).observe(at('plot'));

/** Repeats `work` after each pause, and at once when the page is shown again. @param {() => Promise<void>} work @param {number} pause */
async function repeat(work, pause) {
  for (;;) {
    // an error must not end the refresh: the page would show an old state as the present one
    await work().catch((error) => console.error(error));
    await new Promise((resolve) => {
      const go = () => {
        clearTimeout(timer);
        document.removeEventListener('visibilitychange', go);
        resolve(undefined);
      };
      const timer = setTimeout(go, document.hidden ? HIDDEN_PAUSE : pause);
      document.addEventListener('visibilitychange', go);
    });
  }
}
repeat(refresh, PAUSE);
repeat(refreshSlowly, SLOW_PAUSE);
