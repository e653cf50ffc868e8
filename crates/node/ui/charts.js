// Bars, lines over time, and the row of figures at the top of a view.

import { card, h, link, note, place } from './dom.js';
import { counted, memory, number, percent, time } from './format.js';

const MOST_NAMED = 5;
const WAYS = /** @type {const} */ (['local', 'leased', 'resumed', 'cold']);

/** @type {(whole: number, parts: Numbers) => Child} */
export const bar = (whole, parts) =>
  h('div.bar', {}, Object.entries(parts).map(([kind, part]) => h(`i.${kind}`, { '--share': Math.max(part, 0) / (whole || 1) })));

/** @type {(whole: number, load: Load) => Child} */
export const memoryBar = (whole, load) => bar(whole, { real: load.used_mb, charged: load.charged_mb - load.used_mb });

/** An engine that can't measure reports nothing, which is not the same as no use.
 * @type {(load: Load) => string} */
export const used = ({ used_mb, charged_mb }) => memory(used_mb || !charged_mb ? used_mb : null);

/** @type {(kind: string, text: string) => Child} */
export const legend = (kind, text) => h('span.legend', {}, h(`i.${kind}`), text);

/** @type {(mesh: Overview, lines: Record<string, (point: Load) => number | null>, words: (value: number) => string) => Child} */
function chart({ series, scope }, lines, words) {
  const top = Math.max(0, ...Object.values(lines).flatMap((value) => series.map((point) => value(point) ?? 0)));
  // A line that is always zero would only hide the others, or look like failures.
  const paths = Object.entries(lines).filter(([, value]) => series.some(value)).map(([kind, value]) => {
    const steps = series.map(value).map((y, x, all) => {
      const dash = all[x - 1] == null && all[x + 1] == null ? 'm-.01 0h.02' : '';
      return y === null ? '' : `${all[x - 1] == null ? 'M' : 'L'}${x / (all.length - 1)} ${1 - y / (top || 1)}${dash}`;
    });
    return h(`path.${kind}`, { d: steps.join('') });
  });
  const label = `${Object.keys(lines).join(' and ')} over time`;
  return [
    h('svg.chart', { viewBox: '0 0 1 1', preserveAspectRatio: 'none', role: 'img', 'aria-label': label }, paths),
    h('div.axis', {}, [`−${scope.minutes} min`, top ? `peak ${words(top)}` : '', 'now'].map((text) => h('span', {}, text))),
  ];
}

/** It stands above all else, so that no screen is too small and no page of the list too short to show a failure.
 * @type {(mesh: Overview) => Child} */
export const failing = (mesh) => [downServices(mesh), mesh.failing_count > (mesh.down?.length ?? 0) && failingActions(mesh)];

/** @type {(mesh: Overview) => Child} */
export function downServices({ down = [] }) {
  const named = down.slice(0, MOST_NAMED).map(({ namespace, service, found, mend }) =>
    h('div', {}, h('b', {}, link({ namespace, action: service }, found)), '. To mend it, ',
      mend.split('`').map((part, n) => (n % 2 ? h('code', {}, part) : part)), '.'));
  const others = down.slice(MOST_NAMED).map(({ namespace, service }, n) =>
    [n ? ', ' : 'Down as well: ', link({ namespace, action: service }, `${namespace}/${service}`)]);
  return down.length > 0 && h('div.alarm', { 'data-key': 'down' }, named, others);
}

/** @type {(mesh: Overview) => Child} */
function failingActions({ failing, failing_count: count, functions }) {
  const isService = functions.some(({ namespace, name, is_service }) => is_service && failing.includes(`${namespace}/${name}`));
  const noun = isService ? (count === 1 ? 'service' : 'action') : 'function';
  const links = failing.slice(0, MOST_NAMED).map((path, n) => {
    const [namespace, ...name] = path.split('/');
    return [n > 0 && ', ', link({ namespace, action: name.join('/') }, path)];
  });
  return h('p.alarm', { 'data-key': 'failing' },
    h('b', {}, `${counted(count, noun)} ${count === 1 ? 'is' : 'are'} failing: `), links,
    count > MOST_NAMED && [' and ', link({ ...place(), sort: 'failed', skip: '' }, `${number(count - MOST_NAMED)} more`)]);
}

/** @type {(mesh: Overview) => Child} */
export function figures(mesh) {
  const { total, total: { calls } } = mesh;
  const served = WAYS.reduce((sum, way) => sum + calls[way], 0);
  const capacity = mesh.nodes.reduce((sum, node) => sum + node.memory_mb, 0);
  const seconds = (mesh.scope.minutes * 60) / mesh.series.length;
  /** @type {(text: string, what: string) => Child} */
  const big = (text, what) => h('span', {}, h('span.dim', {}, `${what} `), h('strong.big', {}, text));
  return h('div.figures', { 'data-key': 'figures' },
    card('Calls', big(`${number(total.per_second)}/s`, 'mean'),
      chart(mesh, { refused: (p) => p.calls.refused, failed: (p) => p.calls.failed, ok: (p) => p.calls.ended - p.calls.failed },
        (count) => `${number(count / seconds)}/s`),
      legend('ok', `${number(calls.ended - calls.failed)} ok`),
      legend('failed', `${number(calls.failed)} failed`),
      legend('refused', `${number(calls.refused)} refused`)),
    card('Latency', big(time(total.p50_us), 'median'),
      chart(mesh, { p99: (point) => point.p99_us, p50: (point) => point.p50_us }, time),
      legend('p50', `p50 ${time(total.p50_us)}`),
      legend('p99', `p99 ${time(total.p99_us)}`)),
    card('Calls without a start', big(served ? percent(served - calls.cold, served) : '–', ''),
      bar(served, Object.fromEntries(WAYS.map((way) => [way, calls[way]]))),
      WAYS.map((way) => legend(way, `${percent(calls[way], served)} ${way}`)),
      mesh.starts_saved > 0 && note(`Sharing saved about ${counted(mesh.starts_saved, 'start')}.`)),
    card('Memory', big(used(total), 'in use'),
      memoryBar(capacity || total.charged_mb, total),
      legend('real', `${used(total)} in use`),
      legend('charged', `${memory(total.charged_mb)} charged${capacity ? ` of ${memory(capacity)}` : ''}`),
      note(counted(total.containers, 'container'), '. A running one is charged headroom too.'),
      total.swap_mb + calls.wakes > 0 &&
        note(`${counted(total.sleepers, 'sleeper')}, ${memory(total.swap_mb)} in swap, ${counted(calls.wakes, 'wake')}.`)));
}
