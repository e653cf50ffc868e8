// The nodes: their leases as lines, their containers as blocks, and their intents.

import { legend, memoryBar, used } from './charts.js';
import { card, h, href, link, note, pager, place } from './dom.js';
import { clock, counted, memory, number } from './format.js';

/** More nodes get no names in the ring, and small tiles. */
const FEW_NODES = 16;
const TILES = 30;
const MOST_LINES = 200;
const MOST_ROUNDS = 7;
const MOST_OPEN = 4;
/** @type {Texts} */
const STATES = { dead: 'dead or cut off', silent: 'silent' };
/** By the kind of an intent.
 * @type {Texts} */
const VERBS = { pause: 'pause', sleep: 'page out', remove: 'remove' };

/** @type {(of: Texts<'namespace' | 'action' | 'container_id'>, node: string) => Texts} */
export const containerPlace = (of, node) => ({ namespace: of.namespace, action: of.action, node, container: of.container_id });

/** @type {(container: Container) => string} */
export const stateOf = ({ state, busy, asleep }) => (asleep ? 'asleep' : state === 'warm' && busy ? 'busy' : state);

/** @type {(node: Member) => string} */
export const troubleOf = (node) => STATES[node.state] ?? [...new Set([...node.not_ready, ...node.ailments])].join('; ');

/** @type {(mesh: Overview) => Child} */
export function leases({ nodes, leases }) {
  const [isFew, size] = [nodes.length <= FEW_NODES, Math.max(1.2, Math.min(17, 150 / nodes.length))];
  const spots = new Map(nodes.map((node, n) => {
    const [angle, radius] = [(2 * Math.PI * n) / nodes.length, nodes.length > 1 ? 95 - size : 0];
    return [node.node_id, [radius * Math.sin(angle), -radius * Math.cos(angle)]];
  }));
  const lines = [...leases].sort((a, b) => b.leases - a.leases).slice(0, MOST_LINES).map(({ holder, owner, leases }) => {
    const [from, to] = [spots.get(holder), spots.get(owner)];
    if (!from || !to) return null;
    // The two directions between a pair bend apart.
    const [dx, dy] = [to[0] - from[0], to[1] - from[1]];
    const bend = [(from[0] + to[0]) * 0.4 + dy / 7, (from[1] + to[1]) * 0.4 - dx / 7];
    const middle = bend.map((at, n) => (from[n] + 2 * at + to[n]) / 4);
    return h('g.lease', {}, h('title', {}, `${holder} holds ${counted(leases, 'lease')} at ${owner}`),
      h('path', { d: `M${from}Q${bend} ${to}`, fill: 'none', 'stroke-width': Math.min(leases, 4) * (isFew ? 1 : 0.15) }),
      isFew && h('path', { d: 'M-4-4 4 0-4 4z', transform: `translate(${middle}) rotate(${(Math.atan2(dy, dx) * 180) / Math.PI})` }));
  });
  const dots = nodes.map(({ node_id, state }) =>
    h(`a.drawn.${state}`, { href: href({ node: node_id }), tabindex: -1, transform: `translate(${spots.get(node_id)})` },
      h('title', {}, node_id), h('circle', { r: size }), isFew && h('text', {}, node_id.slice(-10))));
  const count = counted(leases.reduce((sum, line) => sum + line.leases, 0), 'lease');
  return card('Leases', note('from holder to owner'),
    h('svg.ring', { viewBox: '-110 -100 220 200', role: 'img', 'aria-label': count }, lines, dots),
    leases.length > MOST_LINES && note(`The ${MOST_LINES} busiest pairs of nodes.`));
}

/** @type {(mesh: Overview) => Child} */
export function nodes(mesh) {
  const isFew = mesh.nodes.length <= FEW_NODES;
  const failing = new Set(mesh.failing);
  /** @type {(node: Member) => Child} */
  const tile = (node) => {
    const { node_id, load, memory_mb, queued } = node;
    const own = mesh.containers.filter((container) => container.node_id === node_id);
    own.sort((a, b) => (a.action + a.container_id).localeCompare(b.action + b.container_id));
    const use = memory_mb ? `${used(load)} in use · ${memory(load.charged_mb)} charged of ${memory(memory_mb)}` : 'front door';
    return h(`div.node.${node.state}`, { 'data-key': node_id },
      h('div.head', {}, link({ node: node_id }, node_id), h('span.bad', {}, troubleOf(node)),
        isFew && !STATES[node.state] && note(`${number(load.per_second)}/s · `, queued > 0 && `${queued} waiting · `, use)),
      memoryBar(memory_mb, load),
      h('div.blocks', {}, own.map((container) => block(container, isFew && own.length <= 24, failing)),
        load.containers > own.length && note(`+${load.containers - own.length}`)));
  };
  const troubledFirst = [...mesh.nodes].sort((a, b) => (isFew ? 0 : +!troubleOf(a) - +!troubleOf(b)));
  const states = ['busy', 'warm', 'paused', 'asleep', 'starting', 'intent', 'failing'].map((state) => legend(`block.${state}`, state));
  const tiles = troubledFirst.slice(Number(place().tiles ?? 0)).slice(0, TILES).map(tile);
  return card('Nodes', h('div', {}, states), h(isFew ? 'div.nodes' : 'div.nodes.many', {}, tiles), pager('tiles', TILES, mesh.nodes.length));
}

/** Only a failing function has a colour of its own. The keyboard reaches a small block by its node's table.
 * @type {(container: Container, isNamed: boolean, failing: Set<string>) => Child} */
function block(container, isNamed, failing) {
  const { namespace, action, intent, why } = container;
  const fails = failing.has(`${namespace}/${action}`);
  return h(`a.block.${stateOf(container)}${intent ? '.intent' : ''}${fails ? '.failing' : ''}`, {
    'data-key': container.container_id,
    href: href(containerPlace(container, container.node_id)),
    title: `${namespace}/${action}${fails ? ' (failing)' : ''}, ${stateOf(container)}, ${memory(container.charged_mb)} charged. ${why}`,
    tabindex: !isNamed && -1,
  }, isNamed && action);
}

/** @type {(mesh: Overview) => Child} */
export function intents({ intents, events }) {
  const open = [...intents].sort((a, b) => b.vetoes.length - a.vetoes.length).slice(0, MOST_OPEN).map((intent) => {
    const { owner, vetoes, closes_in_ms: left } = intent;
    const running = { 'data-key': left, '--share': left / (intent.window_ms || 1), '--left': `${left}ms` };
    return h('li', { 'data-key': intent.intent_id },
      `${owner} intends to ${VERBS[intent.kind] ?? intent.kind} `, link(containerPlace(intent, owner), intent.action), ' ',
      vetoes.length > 0 && h('b.veto', {}, `vetoed by ${vetoes.map((veto) => veto.peer).join(', ')}`),
      h('div.bar', {}, h('i.window', running)));
  });
  // A container that dies also fails.
  const once = events.filter(({ kind, container_id: id }) =>
    kind !== 'container_died' || !events.some((other) => other.kind === 'container_failed' && other.container_id === id));
  const past = once.map((event) => h('li.dim', {}, `${clock(event.at_ms)} ${event.node_id} ${happened(event)}`));
  const rows = [...open, ...past].slice(0, MOST_ROUNDS);
  return card('Intents and vetoes', note(`${intents.length} open`),
    rows.length ? h('ul', {}, rows) : note('An owner asks its peers before it pauses or removes a container.'));
}

/** A vetoed round's detail is like `ID to pause: n1 vetoed for 5 ms`.
 * @type {(event: Overview['events'][number]) => string} */
function happened({ kind, action, detail = '' }) {
  const container = action ? `a container of ${action}` : 'a container';
  if (kind === 'container_evicted') return `evicted ${action} ${detail}`;
  if (kind === 'container_replaced') return `replaced ${container}, which failed its checks`;
  if (kind === 'program_overruled') return `interrupted ${container}, whose program was ${detail}`;
  if (kind !== 'intent_vetoed') return `lost ${container}`;
  const [, intent = '', vetoes = ''] = / to (\w+): (.*)/.exec(detail) ?? [];
  return `did not ${VERBS[intent] ?? intent} ${action ?? container}: ${vetoes.replace(/ vetoed for \d+ ms/g, '')} vetoed`;
}
