// What each address shows: the mesh or a namespace, a node, a function or a service, a container, an activation.

import { call, path, Refusal } from './api.js';
import { bar, failing, figures } from './charts.js';
import { card, command, facts, h, heading, href, link, note, place, query, show } from './dom.js';
import { clock, counted, memory, number, time } from './format.js';
import { intents, leases, nodes, stateOf } from './mesh.js';
import { ofService } from './services.js';
import { activations, annotation, containers, functions, health, namespaces, schedules, table, triggers } from './tables.js';

const MOST_CHARS = 200_000;
/** @type {Texts} */
const COLD = {
  no_copy: 'no node had a container',
  all_busy: 'all containers were busy',
  evicted: 'its last container had made room for another',
  stale_advert: 'a peer no longer had the container that it advertised',
  denied: 'an owner did not grant a lease',
};
/** Any other reason is the name of a limit.
 * @type {Texts} */
const REFUSED = {
  memory: 'running calls held all the memory',
  too_large: 'no node has as much memory as it needs',
  all_busy: 'its containers stayed busy, with no room for another',
  engine: 'the engine brought no container up',
  permit: 'no permit came in time',
  placement: 'no node has its labels',
  minority: 'the node saw no majority',
  draining: 'the node was draining',
  other: 'it was deleted, the caller left, or the journal failed',
};

/** What has been read of the activation on display.
 * @type {{id?: string, lines: string[], record?: Activation}} */
let followed = { lines: [] };

/** @type {(mesh: Overview) => Child | Promise<Child>} */
export function view(mesh) {
  const { activation, container } = place();
  if (activation) return ofActivation(mesh.scope.namespace, activation);
  if (container) return ofContainer(mesh, container);
  if (mesh.scope.action) return ofFunction(mesh);
  if (mesh.scope.node) return ofNode(mesh);
  const map = mesh.administers && h('div.map', {}, leases(mesh), nodes(mesh), intents(mesh));
  // On a phone, the diagrams would fill the first screens.
  const isNarrow = matchMedia('(max-width: 760px)').matches;
  const first = isNarrow ? [functions(mesh), figures(mesh), map] : [figures(mesh), map, functions(mesh)];
  return [failing(mesh), ...first, schedules(mesh), triggers(mesh), namespaces(mesh)];
}

/** @type {(mesh: Overview) => Child} */
function ofNode(mesh) {
  const { node } = mesh.scope;
  if (!mesh.nodes.length) return note(`The mesh has no node ${node}.`);
  /** @type {(error: Error) => Promise<string>} */
  const unfinished = async (error) => (error instanceof Refusal && 'left' in error.body ? 'work is left, and it drains on.' : error.message);
  const button = mesh.nodes[0].state === 'draining'
    ? command('Undrain', `Put ${node} back into service?`, () => call(path`mesh/v1/nodes/${node}/undrain`, '').then(() => 'it serves again.'))
    : command('Drain', `Drain ${node}? It refuses new calls, finishes its work and removes all its containers.`,
      () => call(path`mesh/v1/nodes/${node}/drain`, '').then(() => 'the node is empty.', unfinished));
  return [heading(`Node ${node}`, button), failing(mesh), figures(mesh), h('div.pair', {}, nodes(mesh), intents(mesh)),
    functions(mesh), containers(mesh)];
}

/** @type {(mesh: Overview) => Promise<Child>} */
async function ofFunction(mesh) {
  const [{ namespace, action }, { calls }] = [mesh.scope, mesh.total];
  if (!mesh.function_count) return note(`There is no function ${namespace}/${action}.`);
  if (mesh.functions[0]?.is_service) return ofService(mesh, scaling(mesh));
  const wanted = query({ name: action, limit: '12', unfinished: 'true', failed: place().failed });
  const list = await call(path`api/v1/namespaces/${namespace}/activations?` + wanted).then(
    (lines) => activations(/** @type {Activation[]} */ (lines), { namespace, action }),
    (error) => card('Activations', null, note(error.message)));
  /** @type {(what: string, counts: Numbers, words: Texts) => Child[]} */
  const reasons = (what, counts, words) => Object.entries(counts).map(([reason, count]) =>
    h('li', {}, h('b', {}, `${number(count)} ${what}: `), words[reason] ?? `the limit ${reason} was reached`));
  const why = [...reasons('cold', calls.cold_reasons, COLD), ...reasons('refused', calls.refusal_reasons, REFUSED)];
  return [
    heading(`${namespace}/${action}`, health(mesh.total),
      cancel('Cancel backlog', `Cancel all waiting calls of ${action}?`, namespace, { action })),
    figures(mesh),
    h('div.pair', {}, list, h('div.stack', {},
      scaling(mesh),
      card('Why calls were cold or refused', null, why.length ? h('ul', {}, why) : note('No reason was recorded in this time.')),
      card('Invoke', null, h('textarea', { 'aria-label': 'Parameters as JSON', rows: 4, spellcheck: 'false' }, '{}'),
        h('button.main', { onclick: () => invoke(namespace, action) }, 'Invoke')))),
    mesh.administers && containers(mesh),
  ];
}

/** @type {(mesh: Overview) => Child} */
function scaling({ functions: [first], total: { bottleneck }, nodes }) {
  const capacity = first?.price?.capacity;
  const saturated = nodes.filter((node) => node.saturated && node.load.containers).map((node) => node.node_id);
  const findings = [
    capacity && `A container works on ${counted(capacity, 'call')} at once. Further calls go to another, or wait for one.`,
    saturated.length && `The processors of ${saturated.join(', ')} are saturated.`,
    bottleneck === 'processors' && 'No more containers start on saturated hosts, since they would add no throughput.',
    bottleneck === 'shared' && 'No more containers start: the last ones added no throughput. Look for something that they share, such as a database.',
  ].filter(Boolean);
  return findings.length > 0 && card('Scaling', null, h('ul', {}, findings.map((finding) => h('li', {}, finding))));
}

/** @type {(namespace: string, action: string) => Promise<void>} */
async function invoke(namespace, action) {
  const id = [...crypto.getRandomValues(new Uint8Array(16))].map((byte) => byte.toString(16).padStart(2, '0')).join('');
  const route = path`api/v1/namespaces/${namespace}/actions/${action}`.replace('%2F', '/');
  try {
    /** @type {Activation} */
    const accepted = await call(route, document.querySelector('textarea')?.value, { traceparent: `00-${id}-${id.slice(16)}-01` });
    location.assign(href({ namespace, action, activation: accepted.activationId }));
  } catch (error) {
    show('#outcome', /** @type {Error} */ (error).message);
  }
}

/** @type {(label: string, question: string, namespace: string, calls: Texts) => Child} */
const cancel = (label, question, namespace, calls) => command(label, question, async () => {
  /** @type {Numbers<'waiting' | 'running'> & {errors: string[]}} */
  const { waiting, running, errors } = await call(path`mesh/v1/namespaces/${namespace}/cancel`, JSON.stringify(calls));
  return [`${counted(waiting + running, 'call')} ended`, ...errors].join('; ');
});

/** @type {(mesh: Overview, id: string) => Child} */
function ofContainer(mesh, id) {
  const c = mesh.containers.find((container) => container.container_id === id);
  if (!c) return [heading(`Container ${id}`), note(mesh.unreachable.length ? 'Its node does not answer.' : 'It is gone.'), intents(mesh)];
  const route = path`mesh/v1/nodes/${c.node_id}/containers/${id}`;
  return [
    heading(`Container ${id}`,
      c.state === 'warm' && command('Pause', `Propose to pause ${id}? Peers may veto.`, () => call(`${route}/pause`, '').then(() => 'nobody objected.')),
      command('Veto', `Veto the open intent on ${id}, or the next one within 30 s?`, () => call(`${route}/veto`, '').then(() => 'it was counted.'))),
    h('div.pair', {}, card('Why it is still here', null, h('p.why', {}, c.why), facts({
      function: link({ namespace: c.namespace, action: c.action }, `${c.namespace}/${c.action}`),
      node: link({ node: c.node_id }, c.node_id),
      state: stateOf(c),
      slots: `${c.slots}: ${c.busy} busy, ${c.leased} leased`,
      memory: `${memory(c.memory_used_mb)} in use, ${memory(c.charged_mb)} charged, ${memory(c.memory_mb)} at most`,
      runs: number(c.runs),
      revision: c.revision,
    })), intents(mesh)),
  ];
}

/** @type {(namespace: string, id: string) => Promise<Child>} */
async function ofActivation(namespace, id) {
  const read = followed.id === id ? { ...followed } : { id, lines: [] };
  let state = 'It has not ended.';
  if (!read.record) {
    /** @type {{logs: string[], ended: boolean, runs_at: string | null}} */
    const tail = await call(path`mesh/v1/namespaces/${namespace}/logs/${id}?skip=` + read.lines.length);
    read.lines = read.lines.concat(tail.logs);
    if (tail.runs_at) state = `It runs at ${tail.runs_at}.`;
    if (tail.ended) read.record = await call(path`api/v1/namespaces/${namespace}/activations/${id}`);
    followed = read;
  }
  const text = read.lines.join('\n');
  return [
    heading(`Activation ${id}`, !read.record && cancel('Cancel call', 'End this call? If it runs, its container is removed.', namespace, { activation: id })),
    read.record ? ofRecord(read.record) : note(state),
    card('Log', text.length > MOST_CHARS && note('only its end'), text ? h('pre', {}, text.slice(-MOST_CHARS)) : note('It has written nothing.')),
  ];
}

/** @type {(record: Activation) => Child} */
function ofRecord(record) {
  const [{ response }, result] = [record, JSON.stringify(record.response?.result ?? null, null, 2)];
  const trace = /** @type {{id: string, spans: (Texts<'name' | 'node'> & Numbers<'from_us' | 'to_us'>)[]}=} */ (annotation(record, 'trace'));
  const [served, node, cold] = ['served', 'node', 'coldStartDetail'].map((key) => String(annotation(record, key) ?? ''));
  return [
    h('div.pair', {},
      card('Outcome', h(response?.success ? 'b' : 'b.bad', {}, response?.status), facts({
        began: clock(record.start),
        waited: time(1e3 * Number(annotation(record, 'waitTime') ?? 0)),
        'ran for': time(1e3 * (record.duration ?? 0)),
        served, node, 'why cold': cold,
      })),
      card('Result', result.length > MOST_CHARS && note('only its beginning'), h('pre', {}, result.slice(0, MOST_CHARS)))),
    trace && card('Trace', note(trace.id), table('prose', ['span', 'node', 'took', 'when'], trace.spans.map(({ name, node, from_us, to_us }) =>
      [name, name, node, time(to_us - from_us), bar(trace.spans[0].to_us, { gap: from_us, leased: to_us - from_us })]))),
  ];
}
