// Functions, schedules, triggers, namespaces, containers and activations as tables.

import { bar, used } from './charts.js';
import { card, h, href, link, note, option, pager, place } from './dom.js';
import { clock, counted, memory, number, percent, time } from './format.js';
import { containerPlace, stateOf } from './mesh.js';

export const PAGE = 20;
const MOST_ROWS = 200;
const HEALTH = {
  idle: 'It had no call in this time.',
  ok: 'No call failed or was refused in this time.',
  recovered: 'Earlier calls failed or were refused, but none of the latest.',
  flaky: 'Under 5 % of the latest calls failed or were refused.',
  failing: 'At least 5 % of the latest calls failed or were refused.',
};
const STATUSES = ['success', 'application error', 'action developer error', 'whisk internal error'];

/** A row begins with its key.
 * @type {(kind: string, heads: Child[], rows: Child[][], empty?: Child) => Child} */
export function table(kind, heads, rows, empty = 'None.') {
  if (!rows.length) return note(empty);
  // A narrow page has no columns, and names each cell instead.
  const names = heads.map((head) => (head instanceof Node ? head.textContent : head));
  const body = rows.slice(0, MOST_ROWS).map(([key, ...cells]) =>
    h('tr', { 'data-key': key }, cells.map((cell, n) => h(cell === '–' ? 'td.none' : 'td', { 'data-head': names[n] }, cell))));
  return [
    h('div.scroll', {}, h(`table.${kind}`, {}, h('thead', {}, h('tr', {}, heads.map((head) => h('th', {}, head)))), h('tbody', {}, body))),
    rows.length > MOST_ROWS && note(`The ${MOST_ROWS} with the most memory.`),
  ];
}

/** @type {(count: number, text?: string) => Child} */
const alarming = (count, text = number(count)) => (count ? h('b.bad', {}, text) : '–');

/** @type {(load: Load) => Child} */
export function health({ health: word, crashes, is_down }) {
  if (is_down) return h('span.dot.health.failing', { title: 'It needs a node that is away.' }, 'down');
  if (crashes) return h('span.dot.health.failing', { title: `It has crashed ${crashes} times lately.` }, 'crash loop');
  return h(`span.dot.health.${word ?? 'idle'}`, { title: HEALTH[word ?? 'idle'] }, word ?? 'idle');
}

/** Failures that are over are no alarm.
 * @type {(load: Load, count: number, text?: string) => Child} */
const failures = (load, count, text = number(count)) => (count ? h(`span.health.${load.health}`, {}, text) : '–');

/** @type {(mesh: Overview) => Child} */
export function functions({ functions, function_count: count }) {
  const { filter, skip } = place();
  const columns = { failed: 'failed', refused: 'refused', '': 'calls/s', p50: 'p50', p99: 'p99', cold: 'cold', memory: 'charged' };
  const heads = [option('sort', 'name', 'function'), 'health', ...Object.entries(columns).map(([sort, text]) => option('sort', sort, text)),
    'in use', 'containers', 'start', 'resume', 'holds'];
  const rows = functions.map(({ namespace, name, price, is_service, load, load: { calls } }) => [
    `${namespace}/${name}`,
    link({ namespace, action: name }, h('span.dim', {}, `${namespace}/`), name, is_service && h('span.dim', {}, ' (service)')),
    health(load),
    failures(load, calls.failed, `${number(calls.failed)} (${percent(calls.failed, calls.ended)})`), failures(load, calls.refused),
    number(load.per_second), time(load.p50_us), time(load.p99_us),
    number(calls.cold), memory(load.charged_mb), used(load), load.containers,
    ...[price?.start_ms, price?.resume_ms].map((ms) => time(ms ? ms * 1e3 : null)), memory(price?.held_mb ?? null),
  ]);
  /** @type {(event: {target: HTMLInputElement}) => void} */
  const oninput = ({ target }) => location.replace(href({ ...place(), skip: '', filter: target.value }));
  const first = ['No function yet. Make one with ', h('code', {}, 'embermesh action create hello hello.py')];
  return card(functions.some((one) => one.is_service) ? 'Functions and services' : 'Functions', h('input', { type: 'search', placeholder: 'Filter (/)', 'aria-label': 'Filter functions', value: filter, oninput }),
    table('numbers', heads, rows, filter || skip || place().node ? 'No function matches.' : first),
    pager('skip', PAGE, count));
}

/** @type {(shown: unknown[], count: number) => Child} */
const firstOf = (shown, count) => count > shown.length && note(`the first ${shown.length} of ${number(count)}`);

/** @type {(mesh: Overview) => Child} */
export function schedules({ schedules, schedule_count: count }) {
  const rows = schedules.map(({ namespace, name, target, when, state, problem, next, last, counts, node }) => {
    const misses = Object.entries(counts).filter(([fate]) => fate !== 'success').map(([fate, ticks]) => `${number(ticks)} ${fate}`);
    const outcome = last && [`${last.at} `, last.fate === 'success' ? last.fate : alarming(1, last.fate)];
    return [`${namespace}/${name}`, `${namespace}/${name}`, target, when, problem ? alarming(1, `stopped: ${problem}`) : (next[0] ?? state),
      last && last.fate !== 'refused' ? link({ namespace, activation: last.activation_id }, outcome) : (outcome ?? '–'),
      last?.fate === 'success' ? misses.join(', ') || '–' : alarming(misses.length, misses.join(', ')), node ?? '–'];
  });
  return count > 0 && card('Schedules', firstOf(rows, count), table('prose', ['schedule', 'target', 'when', 'next', 'last', 'misses', 'node'], rows));
}

/** @type {(mesh: Overview) => Child} */
export function triggers({ triggers, trigger_count: count }) {
  const rows = triggers.map(({ namespace, name, feed, rules }) => [`${namespace}/${name}`, `${namespace}/${name}`, feed ?? '–',
    rules.map((rule) => h('div', {}, `${rule.name} → ${rule.action}`, !rule.active && h('span.dim', {}, ' (inactive)')))]);
  return count > 0 && card('Triggers', firstOf(rows, count), table('prose', ['trigger', 'feed', 'rules'], rows));
}

/** @type {(mesh: Overview) => Child} */
export function namespaces({ namespaces }) {
  const all = Object.entries(namespaces).sort(([, a], [, b]) => b.load.charged_mb - a.load.charged_mb);
  const rows = all.map(([namespace, { load, limits, used: use }]) => {
    const meters = Object.entries(limits).map(([limit, most]) =>
      h('div.meter', {}, `${limit.replaceAll('_', ' ')}: `, limit in use && `${number(use[limit])} of `, number(most),
        limit in use && bar(most, { [use[limit] < 0.9 * most ? 'local' : 'failed']: use[limit] })));
    const { failed, refused } = load.calls;
    return [namespace, link({ namespace }, namespace), number(load.per_second), failures(load, failed), failures(load, refused),
      memory(load.charged_mb), meters.length ? meters : note('none')];
  });
  return card('Namespaces', null, table('prose', ['namespace', 'calls/s', 'failed', 'refused', 'charged', 'limits'], rows));
}

/** @type {(mesh: Overview) => Child} */
export function containers({ containers, total, scope }) {
  const rows = [...containers].sort((a, b) => b.charged_mb - a.charged_mb).map((c) => [
    c.container_id, link(containerPlace(c, c.node_id), scope.action ? c.container_id : `${c.namespace}/${c.action}`),
    stateOf(c), memory(c.charged_mb), memory(c.memory_used_mb), c.why,
  ]);
  return card('Containers', note(counted(total.containers, 'container')),
    table('prose', ['container', 'state', 'charged', 'in use', 'why it is still here'], rows));
}

/** @type {(activation: Activation, key: string) => unknown} */
export const annotation = ({ annotations }, key) => annotations.find((one) => one.key === key)?.value;

/** @type {(list: Activation[], of: Texts) => Child} */
export function activations(list, of) {
  const rows = list.map((one) => {
    const { activationId: id, statusCode = 0, unfinished } = one;
    return [id, link({ ...of, activation: id }, clock(one.start)),
      statusCode ? alarming(1, STATUSES[statusCode]) : (unfinished?.state ?? STATUSES[0]),
      time(1e3 * (one.duration ?? unfinished?.age ?? 0)),
      String(annotation(one, 'served') ?? '–'), String(unfinished?.node ?? annotation(one, 'node') ?? '–')];
  });
  return card('Activations', h('div', {}, option('failed', '', 'all'), option('failed', 'true', 'only failed')),
    table('plain', ['began', 'status', 'ran for', 'served', 'node'], rows));
}
