// Runs a Node.js action for the Embermesh proxy, which talks to it over the socket on fd 3.
//
// An AsyncLocalStorage holds the current call. It attributes log lines, and selects the call's __OW_ values in
// process.env.

'use strict';

// The heap keeps its size. While V8's flags differ from their defaults, it rejects the precompiled built-in modules.
require('node:v8').setFlagsFromString('--max-old-space-size=0 --max-semi-space-size=0');

const { AsyncLocalStorage } = require('node:async_hooks');
const fs = require('node:fs');
const Module = require('node:module');
const net = require('node:net');
const path = require('node:path');
const { pathToFileURL } = require('node:url');
const { Writable } = require('node:stream');
const { inspect } = require('node:util');
const vm = require('node:vm');
const workers = require('node:worker_threads');

const CHANNEL_FD = 3;
const CHUNK_BYTES = 65536;
const QUICK_MS = 1;
// A line has at most 64 KB, including its prefix. A longer one continues in the next.
const MAX_LINE_BYTES = 65536 - 34;
const RESULT_TOO_LARGE = 507;
const MAX_ERROR_LENGTH = 10000;
const FULL_PIPE_PAUSE_MS = 1;
const FULL_PIPE_RETRIES = 5000;
const NEWLINE = 10;
const MAX_ERROR_DEPTH = 8;
// Added to the name of an ECMAScript module that Node.js would take for CommonJS.
const ESM_SUFFIX = '.embermesh.mjs';
/** @type {Record<number, string>} */
const MACHINES = { 3: 'ia32', 40: 'arm', 62: 'x64', 183: 'arm64' };
// Where npm and Debian install modules for all users. Node.js itself does not look there.
const GLOBAL_MODULES = [
  path.resolve(process.execPath, '../../lib/node_modules'),
  '/usr/local/lib/node_modules',
  '/usr/lib/node_modules',
  '/usr/share/nodejs',
];
// Calls that start a server, and the names that Lambda's handlers usually have.
const SERVING = /\b(listen|createServer|serve)\(/;
const LAMBDA_NAME = /^(lambda_?)?handler$/i;
// The parts of the module loader that its published types leave out.
const loader = /** @type {any} */ (Module);

/**
 * @typedef {{ prefix: Buffer, parts: Record<number, Buffer | null> }} Writer A log prefix and each fd's unfinished line.
 * @typedef {(...args: any[]) => void} Listener
 * @typedef {(params: unknown) => unknown} Main
 * @typedef {Record<string, string>} Env
 * @typedef {{ home: string, source: string, compile_cache: string | null }} Places
 * @typedef {Places & { main: string, env: Env, concurrency: number, max_result_bytes: number }} InitRequest
 * @typedef {Record<string, unknown>} RunRequest
 * @typedef {{ status: number, body: string, threw?: boolean }} Reply
 */

/** @type {Writer} */
const NOBODY = { prefix: Buffer.alloc(0), parts: { 1: null, 2: null } };

/** @type {AsyncLocalStorage<Call>} */
const calls = new AsyncLocalStorage();
/** @type {Set<Call>} */
const openCalls = new Set();
const input = Buffer.allocUnsafe(CHUNK_BYTES);
// With `onread`, input bypasses the stream and its buffers.
const socket = { fd: CHANNEL_FD, readable: true, writable: true, onread: { buffer: input, callback: onInput } };
const channel = new net.Socket(socket);
const pause = new Int32Array(new SharedArrayBuffer(4));
const { now } = Date;
const realEnv = process.env;
const realExit = process.exit.bind(process);

/** @type {Main} */
let main;
let concurrency = 1;
let maxResultBytes = 0;
// Whether the process has outlived an uncaught exception, which may have broken what the calls share.
let damaged = false;
// The folder above the code.
let home = '';
let entry = { file: '', source: '', isEsModule: false };
// The start of a message whose end has not arrived.
/** @type {Buffer[]} */
let inputParts = [];
let inputAt = 0;
let answers = '';
// With a concurrency of 1, the values of the last call are those of the whole process.
/** @type {Call | null} */
let lastCall = null;
let hasNativeCode = false;

// One activation. Most print nothing and read no variable, so nothing is computed ahead.
class Call {
  /** @param {number} number @param {RunRequest} request */
  constructor(number, request) {
    this.number = number;
    this.request = request;
    /** @type {Env | null} */
    this.variables = null;
    this.closed = false;
    /** @type {Writer['parts']} */
    this.parts = { 1: null, 2: null };
    // The call's listeners on process.stdout and process.stderr. They are removed when it ends the stream.
    /** @type {Record<number, [string | symbol, Listener][]>} */
    this.listeners = { 1: [], 2: [] };
    openCalls.add(this);
  }

  get prefix() {
    return Buffer.from(`\x1e${this.number}\x1f`);
  }

  /** @returns {Env} */
  get env() {
    if (this.variables) return this.variables;
    const env = Object.create(null);
    for (const [key, value] of Object.entries(this.request)) if (value != null) env[`__OW_${key.toUpperCase()}`] = String(value);
    this.variables = env;
    return env;
  }

  /** @param {Reply} reply */
  answer({ status, body, threw }) {
    if (this.closed) return;
    if (damaged && openCalls.size === 1 && (status !== 200 || threw)) {
      put(2, Buffer.from(`${body}\nThe container is replaced, since it has had an uncaught exception.\n`));
      realExit(1);
    }
    endLines(this);
    // Also end unattributed lines, so that they don't continue in the next call.
    endLines(NOBODY);
    this.closed = true;
    openCalls.delete(this);
    send(this.number, status, body);
  }
}

// Writes lines that have no newline yet.
/** @type {(writer: Writer) => void} */
function endLines(writer) {
  for (let fd = 1; fd <= 2; fd += 1) {
    const open = writer.parts[fd];
    if (open) emit(fd, writer.prefix, open);
    writer.parts[fd] = null;
  }
}

/** @type {() => Call | null} */
function currentCall() {
  const call = calls.getStore();
  return call && !call.closed ? call : null;
}

/** @type {(fd: number, prefix: Buffer, text: Buffer) => void} */
function emit(fd, prefix, text) {
  const data = Buffer.concat([prefix, text, Buffer.of(NEWLINE)]);
  let written = 0;
  for (let tries = 0; written < data.length && tries < FULL_PIPE_RETRIES; ) {
    try {
      written += fs.writeSync(fd, data, written);
    } catch (error) {
      if (codeOf(error) !== 'EAGAIN') return;
      tries += 1;
      Atomics.wait(pause, 0, 0, FULL_PIPE_PAUSE_MS);
    }
  }
}

// Writes pieces of a long line, split between characters, and returns the last one.
/** @type {(fd: number, prefix: Buffer, line: Buffer) => Buffer} */
function emitExcess(fd, prefix, line) {
  while (line.length > MAX_LINE_BYTES) {
    let end = MAX_LINE_BYTES;
    while (end > MAX_LINE_BYTES - 3 && (line[end] & 0xc0) === 0x80) end -= 1;
    emit(fd, prefix, line.subarray(0, end));
    line = line.subarray(end);
  }
  return line;
}

// Writes complete lines of output, and buffers the rest until its newline.
/** @type {(fd: number, chunk: Buffer) => void} */
function put(fd, chunk) {
  // Late output keeps its finished call's prefix, so the proxy never attributes it to another call.
  const { prefix, parts } = calls.getStore() ?? NOBODY;
  const open = parts[fd];
  let data = open ? Buffer.concat([open, chunk]) : chunk;
  for (let at = data.indexOf(NEWLINE); at >= 0; at = data.indexOf(NEWLINE)) {
    emit(fd, prefix, emitExcess(fd, prefix, data.subarray(0, at)));
    data = data.subarray(at + 1);
  }
  // Copy the data, because the caller may reuse its buffer.
  parts[fd] = data.length ? Buffer.from(emitExcess(fd, prefix, data)) : null;
}

// Replaces process.stdout and process.stderr. Opening the real streams would make the pipes non-blocking for every
// process that shares them.
class Output extends Writable {
  /** @param {number} fd */
  constructor(fd) {
    super({ decodeStrings: true, autoDestroy: false, emitClose: false });
    this.fd = fd;
    this._type = 'pipe';
    this.setMaxListeners(0);
    this.waiting = new WeakMap();
    super.on('newListener', (event, listener) => currentCall()?.listeners[fd].push([event, listener]));
    super.on('removeListener', (event, listener) => {
      const own = currentCall()?.listeners[fd] ?? [];
      let at = own.length - 1;
      while (at >= 0 && (own[at][0] !== event || own[at][1] !== listener)) at -= 1;
      if (at >= 0) own.splice(at, 1);
    });
  }

  /** @param {string | symbol} event @param {Listener} listener */
  on(event, listener) {
    if (event === 'finish') this.waiting.set(listener, currentCall());
    return super.on(event, listener);
  }

  /** @param {Buffer} chunk @param {string} _encoding @param {() => void} done */
  _write(chunk, _encoding, done) {
    put(this.fd, chunk);
    done();
  }

  // Notifies only the current call's `finish` listeners. The stream stays open, like the real stdout and stderr.
  /** @param {any[]} args */
  end(...args) {
    const last = args[args.length - 1];
    if (args.length && typeof args[0] !== 'function') this.write(args[0]);
    const call = currentCall();
    process.nextTick(() => {
      for (const listener of this.rawListeners('finish')) if (this.waiting.get(listener) === call) listener.call(this);
      if (typeof last === 'function') last();
      if (call) for (const [event, listener] of call.listeners[this.fd].splice(0)) this.removeListener(event, listener);
    });
    return this;
  }

  destroy() {
    return this;
  }

  destroySoon() {
    return this;
  }
}

function replaceOutputs() {
  for (const [name, fd] of Object.entries({ stdout: 1, stderr: 2 })) {
    const output = new Output(fd);
    Object.defineProperty(process, name, { configurable: true, enumerable: true, get: () => output });
    // A module that NODE_OPTIONS has loaded may have bound the console to the real stream.
    Reflect.set(console, `_${name}`, output);
  }
  process.on('exit', () => [NOBODY, ...openCalls].forEach(endLines));
}

// What a call's timers, callbacks and forgotten promises throw fails only that call, or none if it has ended.
function containFailures() {
  process.on('uncaughtException', (error, /** @type {unknown} */ origin = '') => {
    // The action has its own handler.
    if (process.listenerCount('uncaughtException') > 1) return;
    const call = calls.getStore();
    const reply = failed(error);
    const isRejection = origin === 'unhandledRejection';
    if (!main && Object(error).syscall === 'listen') put(2, Buffer.from(`${asService()}\n`));
    if (!call && !isRejection) realExit(1);
    // A rejection outside any call may be that of a connection which the module opens.
    damaged ||= !call || !isRejection;
    call?.answer(reply);
  });
  process.exit = (code) => {
    if (!calls.getStore()?.closed || openCalls.size === 0) return realExit(code ?? process.exitCode);
    throw new Error('process.exit() of a call that has ended is ignored while others run');
  };
}

// Makes the current call's values override the process's in process.env.
function replaceEnv() {
  process.env = new Proxy(realEnv, {
    // Without this trap, an assignment becomes a property definition, which process.env refuses.
    set(target, key, value) {
      return Reflect.set(target, key, value);
    },
    get(target, key) {
      const own = variablesNow();
      return typeof key === 'string' && key in own ? own[key] : Reflect.get(target, key);
    },
    getOwnPropertyDescriptor(target, key) {
      return Reflect.getOwnPropertyDescriptor(variablesNow(), key) ?? Reflect.getOwnPropertyDescriptor(target, key);
    },
    has: (target, key) => key in variablesNow() || key in target,
    ownKeys: (target) => [...new Set([...Reflect.ownKeys(target), ...Object.keys(variablesNow())])],
  });
  // Only workers and native code read the real environment. It is slow to set, and keeps each value for ever.
  /** @type {ProxyHandler<any>} */
  const exporting = {
    construct(target, args, subclass) {
      exportVariables();
      return Reflect.construct(target, args, subclass);
    },
    apply(target, self, args) {
      hasNativeCode = true;
      exportVariables();
      return Reflect.apply(target, self, args);
    },
  };
  workers.Worker = new Proxy(workers.Worker, exporting);
  Reflect.set(process, 'dlopen', new Proxy(Reflect.get(process, 'dlopen'), exporting));
}

/** @type {() => Env} */
function variablesNow() {
  return (currentCall() ?? lastCall)?.env ?? Object.create(null);
}

function exportVariables() {
  delete realEnv.__OW_TRACEPARENT;
  Object.assign(realEnv, lastCall?.env);
}

/** @type {(request: InitRequest) => Promise<Main>} */
async function load({ source, main: name, env }) {
  Object.assign(realEnv, env);
  for (const key of ['NAMESPACE', 'ACTION_NAME', 'ACTION_VERSION', 'ACTIVATION_ID', 'TRANSACTION_ID', 'DEADLINE']) {
    // Defaults for code that outlives its call.
    realEnv[`__OW_${key}`] ??= '';
  }
  realEnv.NODE_PATH = [realEnv.NODE_PATH, ...GLOBAL_MODULES].filter(Boolean).join(path.delimiter);
  loader._initPaths();
  const [file, exported] = fs.statSync(source).isDirectory() ? enterArchive(source, name) : [source, name];
  process.argv = [process.argv[0], file];
  // Workers refuse the heap flags, and forked processes should not each plan for the whole limit.
  process.execArgv = [];
  return evaluate(file, fs.readFileSync(file, 'utf8').replace(/^\uFEFF/, ''), exported);
}

// The file and the function that `name` means in an unpacked archive: `file.export`, or an export of its main module.
/** @type {(folder: string, name: string) => [string, string]} */
function enterArchive(folder, name) {
  process.chdir(folder);
  // The file's name may have dots too.
  for (let at = name.lastIndexOf('.'); at > 0; at = name.lastIndexOf('.', at - 1)) {
    const named = findModule(path.join(folder, name.slice(0, at)));
    if (named) return [named, name.slice(at + 1)];
  }
  const file = findModule(`${folder}/`) ?? findModule(path.join(folder, 'index'));
  if (file) return [file, name];
  throw new Error(`there is no module for ${name}: name one as main in package.json, or with --main FILE.FUNCTION`);
}

/** @type {(stem: string) => string | undefined} */
function findModule(stem) {
  const { realpathSync } = fs;
  try {
    // The loader would remember that the file is no link, and asEsModule may make it one.
    Reflect.set(fs, 'realpathSync', String);
    return realpathSync(require.resolve(stem));
  } catch (error) {
    if (codeOf(error) !== 'MODULE_NOT_FOUND') throw error;
    return [`${stem}.mjs`, `${stem}.cjs`].find((file) => fs.existsSync(file));
  } finally {
    Reflect.set(fs, 'realpathSync', realpathSync);
  }
}

// `import` ignores NODE_PATH, so installed modules are linked into the folder above the code. The first match wins.
function linkInstalledModules() {
  const links = path.join(home, 'node_modules');
  fs.mkdirSync(links, { recursive: true });
  for (const folder of loader.globalPaths) {
    try {
      for (const name of fs.readdirSync(folder)) {
        const link = path.join(links, name);
        if (!fs.lstatSync(link, { throwIfNoEntry: false })) fs.symlinkSync(path.resolve(folder, name), link);
      }
    } catch {
      // Most hosts have only some of these folders.
    }
  }
}

// Makes Node.js load the file as an ECMAScript module, and only once if other modules import it too.
/** @type {(file: string) => string} */
function asEsModule(file) {
  let folder = path.dirname(file);
  while (folder.length > home.length && !fs.existsSync(`${folder}/package.json`)) folder = path.dirname(folder);
  if (!file.endsWith('.js') || (folder.length > home.length && require(`${folder}/package.json`).type === 'module')) return file;
  fs.renameSync(file, file + ESM_SUFFIX);
  fs.symlinkSync(file + ESM_SUFFIX, file);
  return file + ESM_SUFFIX;
}

/** @type {(file: string, source: string, name: string) => Promise<Main>} */
async function evaluate(file, source, name) {
  if (!/^[\p{ID_Start}$_][\p{ID_Continue}$.]*$/u.test(name)) throw new Error(`${inspect(name)} is no function's name`);
  const why = /\b(import|export)\b/.test(source) && notCommonJs(file, source);
  entry = { file, source, isEsModule: Boolean(why) };
  if (why) {
    linkInstalledModules();
    const exported = await import(pathToFileURL(asEsModule(file)).href).catch((error) => {
      // The source is invalid in both module formats, and nothing before the slip makes it an ECMAScript module.
      throw error instanceof SyntaxError && !/import|export|await/.test(why.message) ? why : error;
    });
    return pick(exported, Reflect.get(globalThis, name), name);
  }
  const module = new loader(file, null);
  module.filename = file;
  module.paths = loader._nodeModulePaths(path.dirname(file));
  // Sibling modules may require the main module.
  require.cache[file] = module;
  // `require.main` tells where the action is. It is not the module itself, whose part for a command line must not run.
  process.mainModule = Object.create(module);
  try {
    // The function may be local to the module, so it is looked up from within.
    module._compile(`${source}\n;module.embermeshMain = () => { try { return ${name}; } catch { return undefined; } };`, file);
  } catch (error) {
    // An unclosed bracket would be reported in the added line.
    throw (error instanceof SyntaxError && notCommonJs(file, source)) || error;
  }
  module.loaded = true;
  return pick(module.exports, module.embermeshMain(), name);
}

// Finds the entry point: a named export, a local function or, for `main`, the default export. Compilers turn `export
// default` into `exports.default`, and an import may wrap that in another `default`.
/** @type {(exported: any, local: any, name: string) => Main} */
function pick(exported, local, name) {
  const holders = [exported, exported?.default, exported?.default?.default];
  const keys = name.split('.');
  const last = keys.pop() ?? '';
  const owners = holders.map((holder) => keys.reduce((value, key) => value?.[key], holder));
  const owner = owners.find((owner) => typeof owner?.[last] === 'function');
  const found = [owner?.[last], local, local?.default, ...(name === 'main' ? holders : [])].find((value) => typeof value === 'function');
  if (isWebApp(found)) throw new Unusable(`${name} takes HTTP requests, and a call passes only its parameters. ${asService()}`);
  const needed = found && neededArgument(found);
  if (needed) {
    const [rename, handler] = name === 'main' ? ['Export it as `handler` instead. ', 'handler'] : ['', name];
    const advice = /^(res|response|reply)$/.test(needed) ? asService() : rename + fromLambda(handler, found);
    throw new Unusable(`a call passes one argument, its parameters, and ${name} needs \`${needed}\` too. ${advice}`);
  }
  if (found) return owner ? found.bind(owner) : found;
  const members = holders.flatMap((holder) => Object.entries(Object(holder)));
  const others = new Map(members.filter(([, member]) => typeof member === 'function'));
  const exports = others.size ? `the code exports ${[...others.keys()].slice(0, 20).join(', ')}: name one with --main` : 'define it at the top or export it';
  const missing = `there is no function ${name} in the code: ${exports}`;
  const handler = [...others].find(([key, member]) => !isWebApp(member) && (LAMBDA_NAME.test(key) || takesContext(member)));
  if (handler) throw new Unusable(`${missing}. ${fromLambda(...handler)}`);
  const hasApp = [...holders, ...members.map(([, member]) => member)].some((value) => typeof value?.listen === 'function');
  if (hasApp || SERVING.test(entry.source) || listens()) throw new Unusable(`there is no function ${name} in the code. ${asService()}`);
  throw new Unusable(missing);
}

// The code has loaded, and has no entry point that a call could use.
class Unusable extends Error {}

// The apps and routers of Express and Connect are functions of a request and a response.
/** @type {(value: any) => boolean} */
function isWebApp(value) {
  return value?.length === 3 && typeof value.handle === 'function' && typeof value.use === 'function';
}

// A further argument without which every call throws, because it is used before anything that could branch.
/** @type {(main: Main) => string | undefined} */
function neededArgument(main) {
  const head = main.length > 1 && /^[\w\s]*\(\s*\w+((?:\s*,\s*\w+)+)\s*\)\s*(?:=>\s*)?\{?(.*)/s.exec(String(main));
  if (!head) return undefined;
  const body = head[2].replace(/'[^'\\\n]*'|"[^"\\\n]*"|\/\/.*/g, '');
  const use = new RegExp(`(?<![\\w$.#])(${head[1].match(/\w+/g)?.join('|')})\\b(\\.|\\((?![^()]*\\)\\s*\\{))?`).exec(body);
  const mayBranch = /[?&|/`'"]|=>|\)\s*\{|[{[,][\w\s:]*=|\breturn\b.*;|\b(if|try|switch|for|while|do|class|arguments)\b/s;
  return use?.[2] && !mayBranch.test(body.slice(0, use.index)) ? use[1] : undefined;
}

/** @type {(handler: unknown) => boolean} */
function takesContext(handler) {
  return /^[^(]*\([^()]*,\s*_?(context|ctx)\b/.test(String(handler));
}

/** @type {() => boolean} */
function listens() {
  return Reflect.get(process, '_getActiveHandles')?.().some((/** @type {unknown} */ handle) => handle instanceof net.Server);
}

/** @type {() => string} */
function asService() {
  const install = fs.existsSync('package.json') ? ' --install' : '';
  const command = `embermesh deploy FOLDER${install} --run 'node ${path.relative('.', entry.file)}'`;
  return `This is a web app. Have it listen on process.env.PORT, and deploy it as a service:\n\n${command}`;
}

/** @type {(name: string, handler: any) => string} */
function fromLambda(name, handler) {
  const [target, own] = entry.isEsModule ? ['export const main', name] : ['module.exports.main', `module.exports.${name}`];
  const call = (callback = '') => `${own}(args, lambdaContext()${callback})`;
  const result = handler.length < 3 ? call() : `new Promise((ok, fail) => ${call(', (e, value) => (e ? fail(e) : ok(value))')}?.then?.(ok, fail))`;
  return (
    `To give ${name} what AWS Lambda would, add these lines, and deploy it with \`--main main\`:\n\n` +
    'const lambdaContext = () => ({ awsRequestId: process.env.__OW_ACTIVATION_ID, getRemainingTimeInMillis: () => process.env.__OW_DEADLINE - Date.now() });\n' +
    `${target} = (args) => ${result};`
  );
}

// The error of compiling the source as CommonJS, if any.
/** @type {(filename: string, source: string) => Error | null} */
function notCommonJs(filename, source) {
  try {
    vm.compileFunction(source, ['exports', 'require', 'module', '__filename', '__dirname'], { filename });
    return null;
  } catch (error) {
    return /** @type {Error} */ (error);
  }
}

/** @type {(id: number, status: number, body: string) => void} */
function send(id, status, body) {
  const isFirst = !answers;
  answers += `{"id":${id},"status":${status},"body":${body}}\n`;
  // Quick calls that came together share a write. One that computes would hold up the answers before it.
  if (openCalls.size === 0 || answers.length > CHUNK_BYTES || now() - inputAt > QUICK_MS) flush();
  else if (isFirst) process.nextTick(flush);
}

function flush() {
  if (answers) channel.write(answers);
  answers = '';
}

// Node.js has such a cache since 22.10. Only a portable one, since 24.12, is found again below another path.
/** @type {(directory: string) => void} */
function enableCompileCache(directory) {
  try {
    loader.enableCompileCache({ directory, portable: true });
  } catch {
    loader.enableCompileCache(directory);
  }
}

/** @type {(id: number, request: InitRequest) => Promise<void>} */
async function onInit(id, request) {
  ({ home, concurrency, max_result_bytes: maxResultBytes } = request);
  // Replace process.env first, because the action may keep a reference to it.
  replaceEnv();
  try {
    if (request.compile_cache && loader.flushCompileCache) enableCompileCache(request.compile_cache);
    main = await load(request);
    loader.flushCompileCache?.();
  } catch (error) {
    if (error instanceof Unusable) return send(id, 502, JSON.stringify({ error: error.message }));
    const text = adviceFor(error) + shown(error, 'stack');
    put(2, Buffer.from(`${text}\n`));
    endLines(NOBODY);
    return send(id, 502, JSON.stringify({ error: `the code cannot be loaded: ${shortened(text)}` }));
  }
  send(id, 200, '{"ok":true}');
}

/** @type {(id: number, request: RunRequest) => void} */
function onRun(id, request) {
  const [call, params] = [new Call(id, request), request.value ?? {}];
  request.value = null;
  if (concurrency === 1) {
    lastCall = call;
    if (hasNativeCode) exportVariables();
  }
  calls.run(call, run, call, params);
}

/** @type {(call: Call, params: unknown) => Promise<void>} */
async function run(call, params) {
  let pending;
  try {
    pending = main(params);
  } catch (error) {
    return call.answer(failed(error));
  }
  let result;
  try {
    result = await pending;
  } catch (error) {
    // As in OpenWhisk, a rejected promise is an application error.
    if (error instanceof Error) logError(error);
    try {
      result = { error: error ? serialized(error, []) : {} };
    } catch {
      result = { error: shown(error) };
    }
    return call.answer({ ...encoded(result), threw: error instanceof Error });
  }
  call.answer(encoded(result));
}

// A rejection as a value for JSON. An Error has its name, message and stack beside its own properties.
/** @type {(value: any, parents: object[]) => unknown} */
function serialized(value, parents) {
  if (['symbol', 'function', 'bigint'].includes(typeof value)) return shown(value);
  if (value === null || typeof value !== 'object' || typeof value.toJSON === 'function') return value;
  if (parents.includes(value)) return '[Circular]';
  // Errors of HTTP clients refer to their sockets, and through them to much of the process.
  if (typeof value.pipe === 'function') return '[object Stream]';
  if (parents.length > MAX_ERROR_DEPTH && parents[0] instanceof Error) return '[Object]';
  const inside = [...parents, value];
  if (Array.isArray(value)) return value.map((item) => serialized(item, inside));
  const members = Object.entries(value).filter(([, member]) => typeof member !== 'function');
  const plain = Object.fromEntries(members.map(([key, member]) => [key, serialized(member, inside)]));
  if (!(value instanceof Error)) return plain;
  return { ...plain, name: value.name, message: adviceFor(value) + value.message, stack: shown(value, 'stack') };
}

/** @type {(result: unknown) => Reply} */
function encoded(result) {
  // A function without a return statement.
  if (result === undefined) result = {};
  if (result === null || typeof result !== 'object') {
    return refused(`The action did not return a dictionary or array, but ${result === null ? 'null' : typeof result}`);
  }
  let body;
  try {
    body = JSON.stringify(result);
  } catch (error) {
    return refused(`the action's result cannot be written as JSON: ${error}`);
  }
  if (body === undefined || (body[0] !== '{' && body[0] !== '[')) {
    return refused('The action did not return a dictionary or array, but what becomes neither as JSON');
  }
  const bytes = Buffer.byteLength(body);
  if (bytes > maxResultBytes) {
    const error = `the action's result has ${bytes} bytes, more than the ${maxResultBytes} that are passed on: return less`;
    return { ...refused(error), status: RESULT_TOO_LARGE };
  }
  return { status: 200, body };
}

/** @type {(error: unknown) => Reply} */
function failed(error) {
  logError(error);
  const text = `An error has occurred: ${adviceFor(error)}${typeof error === 'string' ? error : shown(error)}`;
  return { status: 502, body: JSON.stringify({ error: shortened(text) }) };
}

// An error's start and end. The log has all of it.
/** @type {(text: string) => string} */
function shortened(text) {
  const [half, excess] = [MAX_ERROR_LENGTH / 2, text.length - MAX_ERROR_LENGTH];
  return excess <= 0 ? text : `${text.slice(0, half)} (${excess} characters are left out) ${text.slice(-half)}`;
}

/** @type {(error: unknown) => void} */
function logError(error) {
  const cause = error instanceof Error && Reflect.get(error, 'cause');
  put(2, Buffer.from(`${shown(error, 'stack')}\n${cause ? `Caused by ${shown(cause, 'stack')}\n` : ''}`));
}

// Returns advice to put before an error caused by the action's setup.
/** @type {(error: unknown) => string} */
function adviceFor(error) {
  const platform = `Node.js ${process.versions.node} on ${process.platform} ${process.arch}`;
  const addon = /\/[^:'\n]*\.node\b/.exec(shown(error))?.[0];
  const target = addon && foreignTarget(addon);
  if (target) return `${path.basename(addon)} is built for ${target}, and this is ${platform}: run npm install on such a system. `;
  if (codeOf(error) === 'MODULE_NOT_FOUND' || codeOf(error) === 'ERR_MODULE_NOT_FOUND') {
    const name = /'(.*?)'/.exec(shown(error))?.[1] ?? '';
    if (/^[./]/.test(name) && !name.endsWith('.node')) return 'A file is missing: pack it with the action, and mind upper and lower case. ';
    if (/linux|\.node$/.test(name)) return `A native module for ${platform} is missing: run npm install on such a system. `;
    return (
      'A module is missing: run npm install and pack node_modules with the action, ' +
      "or install it on the node's host or in its image (npm install -g). "
    );
  }
  if (shown(error).includes('Array buffer allocation failed')) return `Out of memory with ${Math.ceil(process.memoryUsage.rss() / 2 ** 20)} MB resident. `;
  // Often only a call shows whether a function needs the further arguments that it declares.
  if (main?.length > 1 && error instanceof TypeError && /undefined|not a function/.test(error.message)) {
    return "A call passes one argument, and the function declares more: wrap a handler of Lambda's, and deploy a web app with --run. ";
  }
  const lacksKey = !realEnv.__OW_API_KEY && shown(error).includes('Missing api_key parameter');
  return lacksKey ? 'The action has no API key: give it the annotation provide-api-key=true. ' : '';
}

// What a native module is built for, unless it is this system. Node.js itself explains a module of another version.
/** @type {(file: string) => string | null} */
function foreignTarget(file) {
  try {
    const head = fs.readFileSync(file);
    if (head.toString('latin1', 1, 4) !== 'ELF') return head.toString('latin1', 0, 2) === 'MZ' ? 'Windows' : 'macOS or another system';
    const machine = MACHINES[head.readUInt16LE(18)];
    return machine && machine !== process.arch ? `another processor (${machine})` : null;
  } catch {
    return null;
  }
}

/** @type {(error: unknown) => unknown} */
function codeOf(error) {
  return error instanceof Error ? Reflect.get(error, 'code') : undefined;
}

// Formats any thrown value as text.
/** @param {unknown} error @param {'stack'} [part] @returns {string} */
function shown(error, part) {
  try {
    if (!(error instanceof Error)) return inspect(error);
    if (!part) return `${error.name}: ${error.message}`;
    const lines = stackOf(error).replaceAll(ESM_SUFFIX, '').split('\n');
    return lines.filter((line) => !/^\s+at /.test(line) || !(line.includes(__filename) || /[ (]node:/.test(line))).join('\n');
  } catch {
    return 'an error that can not be shown as text';
  }
}

// Node.js keeps the place of a syntax error in an ECMAScript module to itself, until the error leaves a script.
/** @type {(error: Error) => string} */
function stackOf(error) {
  const { stack } = error;
  if (error instanceof SyntaxError && `${stack}`.startsWith('SyntaxError')) {
    try {
      vm.runInNewContext('throw error', { error }, { filename: __filename });
    } catch {
      if (`${error.stack}`.startsWith(__filename)) error.stack = stack;
    }
  }
  return `${error.stack}`;
}

/** @type {(error: string) => Reply} */
function refused(error) {
  put(2, Buffer.from(`${error}\n`));
  return { status: 502, body: JSON.stringify({ error }) };
}

// Parses a message. On failure, answers 400 and returns null.
/** @type {(line: string) => { id: number, init?: InitRequest, run?: RunRequest } | null} */
function read(line) {
  try {
    return JSON.parse(line);
  } catch (error) {
    const id = /^{"id":(\d+),/.exec(line)?.[1];
    send(Number(id), 400, JSON.stringify({ error: `the parameters cannot be read: ${error}` }));
    return null;
  }
}

/** @type {(bytes: number) => void} */
function onInput(bytes) {
  inputAt = now();
  const end = input[bytes - 1] === NEWLINE ? bytes - 1 : input.lastIndexOf(NEWLINE, bytes - 1);
  if (end >= 0) {
    const text = inputParts.length ? Buffer.concat([...inputParts, input.subarray(0, end)]).toString() : input.toString('utf8', 0, end);
    inputParts = [];
    for (const line of text.split('\n')) {
      const message = read(line);
      if (message?.run) onRun(message.id, message.run);
      else if (message?.init) onInit(message.id, message.init);
      else if (message) send(message.id, 200, '{}');
    }
  }
  if (end + 1 < bytes) inputParts.push(Buffer.from(input.subarray(end + 1, bytes)));
}

function listen() {
  process.on('exit', flush);
  const leave = () => realExit(0);
  channel.on('error', leave);
  channel.on('close', leave);
  channel.on('end', leave);
}

replaceOutputs();
containFailures();
listen();
