// Builds elements, and updates the page in place, so that focus, scrolling and typed text survive a refresh.

const SVG = new Set(['svg', 'g', 'path', 'circle', 'text', 'title']);

/** A string always becomes text. Names that begin with `on` or `--` set handlers and CSS variables.
 * @type {(tagAndClasses: string, attributes?: Record<string, unknown>, ...children: Child[]) => HTMLElement | SVGElement} */
export function h(tagAndClasses, attributes = {}, ...children) {
  const [tag, ...classes] = tagAndClasses.split('.');
  const isSvg = SVG.has(tag) || classes.includes('drawn');
  const element = isSvg ? document.createElementNS('http://www.w3.org/2000/svg', tag) : document.createElement(tag);
  if (classes.length) element.setAttribute('class', classes.join(' '));
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith('on')) Reflect.set(element, name, value);
    else if (name.startsWith('--')) element.style.setProperty(name, String(value));
    else if (value !== false && value != null) element.setAttribute(name, String(value));
  }
  element.append(...nodes(children));
  return element;
}

/** @type {(child: Child) => Node[]} */
function nodes(child) {
  if (Array.isArray(child)) return child.flatMap(nodes);
  return child === false || child == null ? [] : [child instanceof Node ? child : new Text(String(child))];
}

/** @type {(selector: string, content: Child) => void} */
export function show(selector, content) {
  const focused = document.activeElement;
  update(/** @type {Element} */ (document.querySelector(selector)), nodes(content));
  // A row that has moved has lost the focus.
  if (focused !== document.activeElement && focused instanceof HTMLElement) focused.focus({ preventScroll: true });
}

/** Elements with a `data-key` keep their identity when others come, go or move.
 * @type {(parent: Node, wanted: Node[]) => void} */
function update(parent, wanted) {
  /** @type {(node: Node) => string} */
  const key = (node) => node.nodeName + (node instanceof Element ? node.getAttribute('data-key') : '');
  /** @type {Map<string, ChildNode[]>} */
  const spare = new Map();
  for (const node of parent.childNodes) spare.get(key(node))?.push(node) ?? spare.set(key(node), [node]);
  const kept = wanted.map((node) => adapt(spare.get(key(node))?.shift(), node));
  for (const node of [...spare.values()].flat()) node.remove();
  let next = parent.firstChild;
  for (const node of kept) {
    if (node === next) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/** @type {(old: Node | undefined, wanted: Node) => Node} */
function adapt(old, wanted) {
  if (old && old.nodeValue !== wanted.nodeValue) old.nodeValue = wanted.nodeValue;
  if (!(old instanceof HTMLElement || old instanceof SVGElement)) return old ?? wanted;
  const model = /** @type {HTMLElement} */ (wanted);
  for (const name of old.getAttributeNames()) if (!model.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of model.attributes) {
    if (name === 'style') old.style.cssText = value;
    else if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  [old.onclick, old.oninput] = [model.onclick, model.oninput];
  update(old, [...model.childNodes]);
  return old;
}

/** The page's whole state is in its address.
 * @type {() => Partial<Texts>} */
export const place = () => Object.fromEntries(new URLSearchParams(location.hash.slice(1)));

/** @type {(values: Partial<Texts>) => URLSearchParams} */
export const query = (values) =>
  new URLSearchParams(Object.entries(values).flatMap(([name, value]) => (value ? [[name, value]] : [])));

/** @type {(to: Partial<Texts>) => string} */
export const href = (to) => `#${query({ minutes: place().minutes, ...to })}`;

/** @type {(to: Partial<Texts>, ...text: Child[]) => Child} */
export const link = (to, ...text) => h('a', { href: href(to) }, text);

/** A link that changes one option of this view.
 * @type {(name: string, value: string, text: string) => Child} */
export const option = (name, value, text) =>
  h('a.option', { href: href({ ...place(), skip: '', [name]: value }), 'aria-current': (place()[name] ?? '') === value }, text);

/** @type {(title: string, beside: Child, ...content: Child[]) => Child} */
export const card = (title, beside, ...content) =>
  h('section', { 'data-key': title }, h('div.head', {}, h('h2', {}, title), beside), content);

/** @type {(...text: Child[]) => Child} */
export const note = (...text) => h('p.dim', {}, text);

/** @type {(text: string, ...buttons: Child[]) => Child} */
export const heading = (text, ...buttons) => h('div.head', { 'data-key': 'heading' }, h('h1', {}, text), buttons);

/** @type {(rows: Record<string, Child>) => Child} */
export const facts = (rows) => h('dl', {}, Object.entries(rows).map(([name, value]) => !!value && [h('dt', {}, name), h('dd', {}, value)]));

/** A button that asks first. `act` returns its outcome in words.
 * @type {(label: string, question: string, act: () => Promise<string>) => Child} */
export function command(label, question, act) {
  const dialog = /** @type {HTMLDialogElement} */ (document.querySelector('dialog'));
  const confirmed = async () => {
    dialog.close();
    show('#outcome', `${label}: waiting for the answer …`);
    show('#outcome', `${label}: ${await act().catch((error) => error.message)}`);
  };
  const ask = () => {
    const back = h('button', { onclick: () => dialog.close() }, 'Go back');
    show('dialog', [h('p', { id: 'question' }, question), back, h('button.main', { onclick: confirmed }, label)]);
    dialog.showModal();
  };
  return h('button', { onclick: ask }, `${label} …`);
}

/** Links to the neighbours of a list's page, whose first row is the option of that name.
 * @type {(name: string, size: number, count: number) => Child} */
export function pager(name, size, count) {
  const skip = Number(place()[name] ?? 0);
  return (count > size || skip > 0) && note(`${skip + 1} to ${Math.min(skip + size, count)} of ${count} `,
    skip > 0 && option(name, String(Math.max(0, skip - size)), 'previous'),
    skip + size < count && option(name, String(skip + size), 'next'));
}
