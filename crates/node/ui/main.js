// Keeps the page up to date, and says when it is not.

import { call, Refusal, signIn } from './api.js';
import { h, link, option, place, query, show } from './dom.js';
import { clock, counted } from './format.js';
import { PAGE } from './tables.js';
import { view } from './views.js';

const RETRY_MS = 2000;
/** A survey waits 2 s for a silent peer. */
const SLOW_MS = 4000;

/** Only the latest refresh may change the page. */
let latest = 0;
let shown = { subject: '', at: Date.now(), node: 'its node' };

/** @type {(mesh: Overview | undefined) => Child} */
function header(mesh) {
  const { namespace, action } = place();
  return [
    h('nav', {}, link({}, h('img', { src: 'icon.svg', alt: '' }), h('b', {}, 'Embermesh')),
      namespace && link({ namespace }, namespace), action && link({ namespace, action }, action)),
    mesh && h('span.dim', {}, `${mesh.cluster}, seen from ${mesh.node_id}`),
    h('div', {}, option('minutes', '', 'last 2 min'), option('minutes', '10', '10 min')),
  ];
}

/** @type {(why: string) => void} */
function lost(why) {
  show('#trouble', `This page has lost ${shown.node}, and keeps trying. What it shows is from ${clock(shown.at)}. ${why}`);
  document.body.classList.add('stale');
}

/** @type {(mesh: Overview) => Child} */
const missing = ({ unreachable: ids }) => ids.length > 0 &&
  `No answer from ${ids.length > 8 ? counted(ids.length, 'node') : ids.join(', ')}: the calls and containers there are missing here.`;

/** @type {() => Promise<void>} */
async function refresh() {
  const turn = ++latest;
  if (document.hidden) return;
  const { namespace, action, node, container, activation, minutes, sort, filter, skip } = place();
  const subject = String(query({ namespace, action, node, container, activation }));
  const slow = setTimeout(() => turn === latest && lost(''), SLOW_MS);
  let pause = RETRY_MS;
  try {
    /** @type {Overview} */
    const mesh = await call(`mesh/v1/overview?${query({ namespace, action, node, minutes, sort, filter, skip, limit: String(PAGE) })}`);
    if (turn !== latest) return;
    const content = await view(mesh);
    if (turn !== latest) return;
    show('header', header(mesh));
    show('#trouble', missing(mesh));
    show('main', h('div.stack', { 'data-key': subject }, content));
    document.body.classList.remove('stale');
    if (subject !== shown.subject) {
      show('#outcome', null);
      document.querySelector('main')?.focus();
      scrollTo(0, 0);
    }
    shown = { subject, at: Date.now(), node: mesh.node_id };
    pause = mesh.refresh_ms;
  } catch (error) {
    if (turn !== latest) return;
    if (error instanceof Refusal && error.status < 500) {
      const advice = ['You are not signed in. Run ', h('code', {}, 'embermesh ui'), ' to open this page with your key.'];
      show('header', header(undefined));
      show('#trouble', error.status === 401 ? advice : error.message);
      show('main', null);
      if (error.status === 401 || error.status === 403) return;
    } else {
      lost(error instanceof Refusal ? error.message : '');
    }
  } finally {
    clearTimeout(slow);
  }
  setTimeout(() => turn === latest && refresh(), pause);
}

addEventListener('hashchange', () => signIn().then(refresh));
document.addEventListener('visibilitychange', refresh);
document.querySelector('#outcome')?.addEventListener('click', () => show('#outcome', null));
addEventListener('keydown', (event) => {
  if (event.key === 'Escape') show('#outcome', null);
  if (event.key !== '/' || document.activeElement?.matches('input, textarea')) return;
  event.preventDefault();
  document.querySelector('input')?.focus();
});
signIn().then(refresh);
