// Calls the node that served this page, or the proxy of `embermesh ui`. The page never sees an API key.

import { place } from './dom.js';

const READ_MS = 12_000;
const COMMAND_MS = 70_000;

export class Refusal extends Error {
  /** @param {number} status @param {Partial<Texts>} body */
  constructor(status, body) {
    super([body.error ?? body.reason ?? `The answer was ${status}.`, body.detail].join(' '));
    this.status = status;
    this.body = body;
  }
}

/** Escapes each value in a path.
 * @type {(parts: TemplateStringsArray, ...values: string[]) => string} */
export const path = (parts, ...values) => String.raw(parts, ...values.map(encodeURIComponent));

/** A request with a body is a POST.
 * @type {<T>(route: string, body?: string, headers?: Texts) => Promise<T>} */
export async function call(route, body = undefined, headers = {}) {
  const [token, abort] = [sessionStorage.getItem('token'), new AbortController()];
  setTimeout(() => abort.abort(), body === undefined ? READ_MS : COMMAND_MS);
  const response = await fetch(`../${route}`, {
    method: body === undefined ? 'GET' : 'POST',
    headers: { 'content-type': 'application/json', ...headers, ...(token && { authorization: `Bearer ${token}` }) },
    signal: abort.signal,
    body,
  });
  if (!response.ok) throw new Refusal(response.status, await response.json().catch(() => ({})));
  return response.status === 204 ? null : response.json();
}

/** Trades the code in the address for a token. With a used code, the next request says what to do.
 * @type {() => Promise<void>} */
export async function signIn() {
  const { code } = place();
  if (!code) return;
  history.replaceState(null, '', '#');
  const token = await call('session', code).catch(() => null);
  if (token) sessionStorage.setItem('token', String(token));
}
