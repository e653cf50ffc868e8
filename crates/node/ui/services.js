// A service: what became of its requests, what it has printed, and what is deployed.

import { call, path } from './api.js';
import { downServices, figures } from './charts.js';
import { card, command, facts, h, heading, note, option, place, query } from './dom.js';
import { clock, number, time } from './format.js';
import { containers, health, table } from './tables.js';

const MOST_REQUESTS = 10;
const MOST_LINES = 200;
/** @type {Texts} */
const ANSWERERS = { server: 'from the server', mesh: 'from the mesh', nobody: 'whose caller left first' };

/** What has been read of the service on display.
 * @type {{subject?: string, next: string, lines: Line[], version?: string, revisions: Revision[]}} */
let known = { next: '', lines: [], revisions: [] };

/** @type {(mesh: Overview, scaling: Child) => Promise<Child>} */
export async function ofService(mesh, scaling) {
  const { namespace, action } = mesh.scope;
  const subject = `${namespace}/${action}`;
  if (known.subject !== subject) known = { subject, next: '', lines: [], revisions: [] };
  /** A key may lack the right to read a card.
   * @type {(title: string, read: (namespace: string, service: string) => Promise<Child>) => Promise<Child>} */
  const attempt = (title, read) => read(namespace, action).catch((error) => card(title, null, note(error.message)));
  const restart = command('Restart', `Replace all containers of ${action}? That ends the sessions which they keep.`,
    () => call(route`mesh/v1/namespaces/${namespace}/restart/${action}`, '').then(() => 'its successors serve.'));
  return [
    heading(subject, h('span.dim', {}, 'service'), health(mesh.total), restart),
    downServices(mesh),
    await attempt('Requests', requests),
    await attempt('Output', output),
    figures(mesh),
    h('div.pair', {}, h('div.stack', {}, statuses(mesh.total.calls), scaling), h('div.stack', {}, await attempt('Deployment', deployment))),
    mesh.administers && containers(mesh),
  ];
}

/** Like `path`, for a route that ends in a name which may have a package.
 * @type {typeof path} */
const route = (parts, ...values) => path(parts, ...values).replace('%2F', '/');

/** @type {(namespace: string, service: string) => Promise<Child>} */
async function requests(namespace, service) {
  const failed = place().requests !== 'all';
  /** @type {{requests: ServiceRequest[], errors: string[]}} */
  const { requests: list, errors } =
    await call(path`mesh/v1/namespaces/${namespace}/requests?` + query({ service, failed: String(failed), limit: String(MOST_REQUESTS) }));
  const rows = list.map(({ id, time_us, method, path: target, status, why, waited_us, waited_for, took_us, container }) => [
    `${id} ${time_us}`, `${method} ${target}`, h(!why && status < 500 ? 'span' : 'b.bad', {}, status), clock(time_us / 1e3),
    time(waited_us) + (waited_for ? ` for a ${waited_for}` : ''), time(took_us),
    [why ?? 'The server gave this status.', h('div.dim', {}, `request ${id}`, container && `, container ${container}`)],
  ]);
  return card('Requests', h('div', {}, option('requests', '', 'failed'), option('requests', 'all', 'all')),
    table('prose', ['request', 'status', 'arrived', 'waited', 'took', 'why'], rows, failed ? 'No recent request has failed.' : 'None.'),
    errors.map((error) => note(`Requests may be missing: ${error}`)));
}

/** @type {(namespace: string, service: string) => Promise<Child>} */
async function output(namespace, service) {
  const read = known;
  const after = read.next;
  /** @type {{lines: Line[], next: string}} */
  const { lines, next } = await call(path`mesh/v1/namespaces/${namespace}/logs?` + query({ service, after }));
  // Another refresh may have added these lines.
  if (read.next === after) Object.assign(read, { next, lines: [...read.lines, ...lines].slice(-MOST_LINES) });
  const shown = read.lines.map(({ time_us, container, text }) =>
    h('div', {}, h('span.dim', {}, `${clock(time_us / 1e3)} ${container} `), h(text.startsWith('embermesh: ') ? 'b' : 'span', {}, text)));
  return card('Output', null, shown.length ? h('pre.tail', {}, h('div', {}, shown)) : note('It has printed nothing.'));
}

/** @type {(calls: Calls) => Child} */
function statuses({ statuses: counts = [] }) {
  const rows = counts.map(({ answered_by, class: first, requests: count }) =>
    h('li', {}, h('b', {}, number(count)), answered_by === 'nobody' ? ' ' : ` × ${first}xx `, ANSWERERS[answered_by]));
  return card('Statuses', null, rows.length ? h('ul', {}, rows) : note('It had no request in this time.'));
}

/** @type {(namespace: string, service: string) => Promise<Child>} */
async function deployment(namespace, service) {
  const read = known;
  /** @type {{version: string, urls?: string[], limits: {instances?: number}, exec: {image?: string, service?: Settings}}} */
  const { version, urls = [], limits, exec } = await call(route`api/v1/namespaces/${namespace}/actions/${service}?code=false&urls=true`);
  if (read.version !== version) {
    /** @type {{revisions: Revision[]}} */
    const { revisions } = await call(route`mesh/v1/namespaces/${namespace}/history/${service}`);
    Object.assign(read, { version, revisions });
  }
  const { tcp, port, worker, always_on, release, release_timeout_ms = 300e3, stack } = exec.service ?? {};
  const published = exec.service?.ports?.filter((one) => one.published) ?? [];
  const rows = read.revisions.map((one) => [one.revision, one.version, clock(one.updated_ms), one.changes.join(', ') || '–']);
  return [
    card('Deployment', null, facts({
      URLs: urls.length > 0 && urls.map((url) => h('div', {}, h('a', { href: url, rel: 'noreferrer' }, url))),
      'TCP address': tcp && h('code', {}, `${service.split('/').reverse().join('.')}.internal:${port}`),
      [worker ? 'worker' : 'always on']: (worker || always_on) && `${limits.instances ?? 1} kept running`,
      command: exec.service?.run && h('code', {}, exec.service.run),
      'release command': release && [h('code', {}, release), ` within ${time(release_timeout_ms * 1e3)}`],
      image: exec.image,
      members: stack && Object.entries(stack.members).map(([name, { image }]) => h('div', {}, h('b', {}, name), ` ${image}`)),
      'published ports': published.length > 0 && published.map((one) => h('div', {}, `${one.published} → ${one.at}`)),
      [tcp ? 'ready after' : 'ready at']: exec.service?.ready,
      volume: exec.service?.volume && await volume(namespace, exec.service.volume),
      version,
    })),
    card('History', null, table('prose', ['version', 'deployed', 'changes'], rows)),
  ];
}

/** @typedef {Partial<Texts<'run' | 'ready' | 'release'> & Record<'tcp' | 'worker' | 'always_on', boolean>
 * & Record<'port' | 'release_timeout_ms', number> & {volume: Volume, stack: Stack, ports: {at: string, published?: number}[]}>} Settings */
/** @typedef {{members: Record<string, {image: string}>}} Stack */
/** @typedef {{size_mb: number, place?: Texts<'id' | 'node'>}} Volume */

/** @type {(namespace: string, wanted: Volume) => Promise<string>} */
async function volume(namespace, { size_mb, place }) {
  if (!place) return 'not made yet';
  /** @type {{volumes: {id: string, state: string, used_mb?: number, problem?: string, copy?: {node: string, as_of_ms?: number}}[]}} */
  const { volumes } = await call(path`mesh/v1/namespaces/${namespace}/volumes`);
  const found = volumes.find(({ id }) => id === place.id);
  const { state, used_mb = '?', copy, problem } = found ?? {};
  const where = state === 'present' ? `${used_mb} of ${size_mb} MiB on ${place.node}` : `missing: ${place.node} is away, or has lost it`;
  const minutes = copy?.as_of_ms ? Math.max(0, Math.round((Date.now() - copy.as_of_ms) / 60_000)) : '?';
  return [where, copy ? `its copy on ${copy.node} is ${minutes} min old` : 'no copy', problem].filter(Boolean).join('; ');
}
