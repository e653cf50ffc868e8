mod projects;

use std::path::PathBuf;

use serde_json::json;

use crate::support::{Container, eventually, id, interpreter, is_alive};

fn node() -> PathBuf {
    interpreter("node", &["-p", "process.execPath"])
}

fn ready(concurrency: u32, code: &str) -> Container {
    Container::ready("nodejs", concurrency, Some(&node()), code)
}

#[test]
#[ignore = "needs Node.js"]
fn a_function_is_called_with_its_parameters_and_its_lines_are_attributed() {
    let code = "
const { execSync } = require('child_process');
console.log('loading');
function main(params) {
  console.log('hello', params.n);
  console.error('oops');
  process.stdout.write('part');
  execSync('echo from a child', { stdio: 'inherit' });
  const inherited = execSync('echo $__OW_ACTIVATION_ID').toString().trim();
  return { n: params.n, id: process.env.__OW_ACTIVATION_ID, colour: process.env.colour, inherited };
}
// a comment at the end";
    let path = node();
    let container = Container::start_with("nodejs", 1, Some(&path));
    assert_eq!(container.init(json!({"code": code, "env": {"colour": "red"}})).status, 200);
    for n in 1..=3 {
        let reply = container.run(&id(n), json!({ "n": n }));
        assert_eq!((reply.status, reply.log_lines), (200, Some(4)), "{}", reply.json());
        assert_eq!(reply.json(), json!({"n": n, "id": id(n), "colour": "red", "inherited": id(n)}));
        assert_eq!(container.stdout.of(&id(n)), [&format!("hello {n}"), "from a child", "part"]);
        assert_eq!(container.stderr.of(&id(n)), ["oops"]);
    }
    container.stdout.await_unattributed("loading");
    assert_eq!(container.init(json!({ "code": code })).status, 403);
}

#[test]
#[ignore = "needs Node.js"]
fn fifty_calls_at_once_each_have_their_own_id_and_lines() {
    let code = "
const { execFile } = require('child_process');
async function main({ n }) {
  const say = (what) => console.log(what, n, process.env.__OW_ACTIVATION_ID);
  say('start');
  const before = process.env.__OW_ACTIVATION_ID;
  await new Promise((resolve) => setTimeout(() => { say('timer'); resolve(); }, 300));
  process.nextTick(() => say('tick'));
  await Promise.resolve();
  await new Promise((resolve) => setImmediate(resolve));
  console.error('err', n);
  return { n, before, after: { ...process.env }.__OW_ACTIVATION_ID };
}";
    let container = ready(50, code);
    let before = std::time::Instant::now();
    let replies = container.run_all(50, |n| json!({ "n": n }));
    let took = before.elapsed();
    for (n, reply) in replies.iter().enumerate() {
        let own = id(n);
        assert_eq!((reply.status, reply.json()), (200, json!({"n": n, "before": own, "after": own})));
        assert_eq!(container.stdout.of(&own), ["start", "timer", "tick"].map(|what| format!("{what} {n} {own}")));
        assert_eq!(container.stderr.of(&own), [format!("err {n}")]);
        assert_eq!(reply.log_lines, Some(4));
    }
    // One after the other they would wait 50 times 0.3 s.
    assert!(took.as_secs() < 10, "they ran at once: {took:?}");
}

#[test]
#[ignore = "needs Node.js"]
fn failures_are_told_and_the_interpreter_goes_on() {
    let code = "
exports.main = (params) => {
  switch (params.how) {
    case 'throw': throw new Error('no luck');
    case 'number': return 7;
    case 'null': return null;
    case 'bare': throw Object.create(null);
    case 'odd': throw Object.assign(new Error(), { message: Symbol('odd') });
    case 'symbol': return Promise.reject(Symbol('why'));
    case 'circular': { const a = {}; a.a = a; return a; }
    case 'date': return new Date(0);
    case 'huge': return { x: 'y'.repeat(5000000) };
    case 'error': return { error: 'mine' };
    case 'reject-value': return Promise.reject({ code: 7 });
    case 'array': return [1, 2];
  }
};";
    let container = ready(1, code);
    for (n, (how, expected)) in [
        ("throw", "Error: no luck"),
        ("number", "did not return a dictionary or array, but number"),
        ("null", "did not return a dictionary or array, but null"),
        ("bare", "Object: null prototype"),
        ("odd", "can not be shown"),
        ("circular", "cannot be written as JSON"),
        ("date", "did not return a dictionary or array"),
        ("huge", "return less"),
    ]
    .into_iter()
    .enumerate()
    {
        let reply = container.run(&id(n), json!({ "how": how }));
        assert_eq!(reply.status, if how == "huge" { 507 } else { 502 }, "{how}");
        assert!(reply.error().contains(expected), "{how}: {}", reply.error());
    }
    assert!(container.stderr.of(&id(0)).iter().any(|line| line.contains("no luck")), "the stack is logged");
    assert_eq!(container.run(&id(90), json!({"how": "array"})).json(), json!([1, 2]));
    assert_eq!(container.run(&id(91), json!({"how": "nothing"})).json(), json!({}));
    for (n, how, expected) in [
        (92, "error", json!({"error": "mine"})),
        (93, "reject-value", json!({"error": {"code": 7}})),
        (94, "symbol", json!({"error": "Symbol(why)"})),
    ] {
        let own = container.run(&id(n), json!({ "how": how }));
        assert_eq!((own.status, own.json()), (200, expected));
    }
}

#[test]
#[ignore = "needs Node.js"]
fn the_function_may_be_local_exported_or_in_an_ecmascript_module() {
    let path = node();
    for (code, main) in [
        ("const handler = () => ({ ok: 1 });", "handler"),
        ("module.exports = { api: { call: async () => ({ ok: 1 }) } };", "api.call"),
        ("module.exports = () => ({ ok: 1 });", "main"),
        ("import fs from 'node:fs';\nexport function main() { return { ok: fs ? 1 : 0 }; }", "main"),
        ("export default async () => ({ ok: 1 });", "main"),
        ("var o={ok:1};async function r(){return o}export{r as main};", "main"),
        ("/*! a banner */ export const main = () => ({ ok: 1 });", "main"),
        ("#!/usr/bin/env node\r\nexport const main = () => ({ ok: 1 });\r\n", "main"),
        ("\u{feff}'use strict';\nfunction main() { return { ok: 1 }; }", "main"),
        ("exports.__esModule = true; exports.default = () => ({ ok: 1 });", "main"),
        ("exports.default = { default: { main: () => ({ ok: 1 }) } };", "main"),
        ("export default { ok: 1, call() { return { ok: this.ok }; } };", "call"),
    ] {
        let container = Container::start_with("nodejs", 1, Some(&path));
        let init = container.init(json!({"code": code, "main": main}));
        assert_eq!(init.status, 200, "{code}: {}", String::from_utf8_lossy(&init.bytes));
        assert_eq!(container.run(&id(1), json!({})).json(), json!({"ok": 1}), "{code}");
    }
}

#[test]
#[ignore = "needs Node.js"]
fn the_environment_and_the_outputs_are_used_as_in_any_program() {
    let code = "
const { pipeline } = require('node:stream/promises');
const { Readable } = require('node:stream');
const env = process.env;
exports.main = async ({ how }) => {
  if (how === 'env') {
    process.env.TZ = 'UTC';
    process.env.HOME = '/tmp';
    return { tz: process.env.TZ, home: env.HOME, id: env.__OW_ACTIVATION_ID };
  }
  if (how === 'pipeline') await pipeline(Readable.from(['piped\\n']), process.stdout);
  if (how === 'end') await new Promise((done) => process.stdout.end('ended\\n', done));
  if (how === 'exit') {
    process.stdout.write('last words');
    process.exit(3);
  }
  return {};
};";
    for concurrency in [1, 4] {
        let container = ready(concurrency, code);
        for n in [1, 2] {
            let said = container.run(&id(n), json!({"how": "env"})).json();
            assert_eq!(said, json!({"tz": "UTC", "home": "/tmp", "id": id(n)}));
        }
        for (n, how, line) in [(3, "pipeline", "piped"), (4, "end", "ended"), (5, "pipeline", "piped")] {
            assert_eq!(container.run(&id(n), json!({ "how": how })).status, 200);
            assert_eq!(container.stdout.of(&id(n)), [line]);
        }
        assert_eq!(container.run(&id(6), json!({"how": "exit"})).status, 502);
        assert_eq!(container.stdout.of(&id(6)), ["last words"]);
    }
}

#[test]
#[ignore = "needs Node.js"]
fn calls_leave_nothing_behind_on_the_outputs_and_what_outlives_them_sees_the_next_environment() {
    let code = "
const { pipeline } = require('node:stream/promises');
const { Readable } = require('node:stream');
let seen;
exports.main = async ({ first }) => {
  if (first) setInterval(() => { seen = process.env.__OW_ACTIVATION_ID; }, 1);
  await pipeline(Readable.from(['piped\\n']), process.stdout);
  await new Promise((done) => setTimeout(done, 50));
  const listeners = process.stdout.eventNames().reduce((all, name) => all + process.stdout.listenerCount(name), 0);
  return { seen, listeners };
};";
    let container = ready(1, code);
    let after: Vec<_> = (1..=3).map(|n| container.run(&id(n), json!({"first": n == 1})).json()).collect();
    for (n, after) in (1..).zip(&after) {
        assert_eq!(after["seen"], json!(id(n)), "{after}");
    }
    assert_eq!(after[0]["listeners"], after[2]["listeners"]);
}

#[test]
#[ignore = "needs Node.js"]
fn a_call_that_ends_its_output_cuts_off_no_other() {
    let code = "
const { pipeline } = require('node:stream/promises');
const { Readable } = require('node:stream');
const out = process.stdout;
let ended;
const end = new Promise((done) => { ended = done; });
async function* lines() {
  yield 'before\\n';
  await end;
  yield 'after\\n';
}
exports.main = async ({ ends }) => {
  if (!ends) return void (await pipeline(Readable.from(lines()), out)) ?? {};
  await new Promise((done) => process.stdout.end('ended\\n', done));
  ended();
  return {};
};";
    let container = ready(2, code);
    std::thread::scope(|scope| {
        let first = scope.spawn(|| container.run(&id(1), json!({})).status);
        container.stdout.await_started(&id(1));
        assert_eq!(container.run(&id(2), json!({"ends": true})).status, 200);
        assert_eq!(first.join().unwrap(), 200);
    });
    assert_eq!(container.stdout.of(&id(1)), ["before", "after"]);
}

#[test]
#[ignore = "needs Node.js"]
fn code_may_replace_how_its_output_is_written() {
    let code = "
const write = process.stdout.write.bind(process.stdout);
process.stdout.write = (chunk, ...rest) => write(String(chunk).replace('secret', '***'), ...rest);
exports.main = () => {
  console.log('a secret');
  const before = process.stdout.write;
  let caught = '';
  process.stdout.write = (chunk) => { caught += chunk; return true; };
  console.log('caught');
  process.stdout.write = before;
  return { caught };
};";
    let container = ready(1, code);
    for n in [1, 2] {
        assert_eq!(container.run(&id(n), json!({})).json(), json!({"caught": "caught\n"}));
        assert_eq!(container.stdout.of(&id(n)), ["a ***"]);
    }
}

#[test]
#[ignore = "needs Node.js"]
fn code_that_does_not_load_fails_init_with_the_reason() {
    let path = node();
    for (code, expected) in [
        ("function main() {", "main__.js:1"),
        ("require('no-such-module-at-all')", "no-such-module-at-all"),
        ("function other() {}", "no function main"),
        ("exports.handler = () => {};", "exports handler: name one with --main"),
        ("// no import\nconst x = ;", "main__.js:2"),
        ("await 1;\nexport const x = ;", "main__.js:2"),
        ("export const x = 1;\nx.y.z;", "main__.js:2"),
        ("require('fs').writeSync(2, 'last words\\n'); process.exit(5)", "exit code 5; its last words: last words"),
    ] {
        let container = Container::start_with("nodejs", 1, Some(&path));
        let reply = container.init(json!({ "code": code }));
        assert_eq!(reply.status, 502);
        assert!(reply.error().contains(expected), "{code:?}: {}", reply.error());
        assert_eq!(container.run(&id(1), json!({})).status, 502);
    }
}

#[test]
#[ignore = "needs Node.js"]
fn the_interpreters_death_answers_every_run_and_ends_the_proxy() {
    let code = "
let inside = 0;
setInterval(() => { if (inside === 3) throw new Error('thrown outside any call'); }, 1);
function main() {
  inside += 1;
  return new Promise(() => {});
}";
    let mut container = ready(3, code);
    let replies = container.run_all(3, |_| json!({}));
    for reply in &replies {
        assert_eq!(reply.status, 502);
        assert!(reply.error().contains("the action's process ended: exit code 1"), "{}", reply.error());
    }
    assert_eq!(container.await_exit().code(), Some(1));
}

#[test]
#[ignore = "needs Node.js"]
fn what_a_call_leaves_behind_fails_no_other() {
    let code = "
let release;
const next = new Promise((done) => { release = done; });
const leftovers = {
  rejection: () => Promise.reject(new Error('left over')),
  exception: () => process.nextTick(() => { throw new Error('left over'); }),
  exit: () => process.nextTick(() => process.exit(1)),
};
exports.main = async ({ leaves, waits, fails }) => {
  if (fails) throw new Error('broken');
  if (leaves) next.then(leftovers[leaves]);
  else await new Promise((done) => release(setImmediate(done)));
  if (waits) await new Promise(() => console.log('waiting'));
  return [];
};";
    for (leaves, waits) in
        [("rejection", false), ("exception", false), ("exit", false), ("rejection", true), ("exception", true)]
    {
        let container = ready(2, code);
        std::thread::scope(|scope| {
            let first = scope.spawn(|| container.run(&id(1), json!({"leaves": leaves, "waits": waits})));
            eventually("the first call", || first.is_finished() || !container.stdout.has_none_of(&id(1)));
            assert_eq!(container.run(&id(2), json!({})).json(), json!([]), "{leaves}");
            let first = first.join().unwrap();
            assert!(if waits { first.error().contains("left over") } else { first.status == 200 }, "{leaves}");
        });
        // After an exception, a failure may be its consequence.
        let replaced = container.run(&id(3), json!({"fails": true})).json().to_string().contains("process ended");
        assert_eq!(replaced, leaves != "rejection");
    }
}

#[test]
#[ignore = "needs Node.js"]
fn after_a_rejection_of_the_module_a_calls_own_error_is_answered_and_an_exception_replaces_the_container() {
    let code = "
let db;
Promise.reject(new Error('down')).then((connection) => { db = connection; });
exports.main = ({ missing }) => (missing ? { error: 404 } : db.query());";
    let container = ready(1, code);
    assert_eq!(container.run(&id(1), json!({"missing": true})).json(), json!({"error": 404}));
    assert!(container.run(&id(2), json!({})).error().contains("process ended"));
}

#[test]
#[ignore = "needs Node.js"]
fn a_long_line_continues_in_the_next_and_a_long_error_tells_what_it_leaves_out() {
    let container = ready(1, "function main() { console.log('x' + 'ü'.repeat(70000)); throw 'e'.repeat(70000); }");
    assert!(container.run(&id(1), json!({})).error().contains("characters are left out"));
    assert!(container.stdout.of(&id(1)).concat() == format!("x{}", "ü".repeat(70000)));
}

#[test]
#[ignore = "needs Node.js"]
fn what_is_printed_behind_a_runs_end_belongs_to_nobody() {
    let code =
        "function main() { console.log('own line'); setTimeout(() => console.log('late line'), 100); return {}; }";
    let container = ready(1, code);
    assert_eq!(container.run(&id(1), json!({})).log_lines, Some(1));
    container.stdout.await_nobodys("late line");
    assert_eq!(container.stdout.of(&id(1)), ["own line"]);
}

#[test]
#[ignore = "needs Node.js"]
fn stdin_eof_ends_the_interpreter_too() {
    let code = "const main = () => ({ pid: process.pid });";
    let mut container = ready(2, code);
    let pid = container.run(&id(1), json!({})).json()["pid"].as_u64().unwrap();
    container.close_stdin();
    assert!(container.await_exit().success());
    eventually("the interpreter's end", || !is_alive(pid));
}

#[test]
#[ignore = "needs Node.js"]
fn a_worker_and_a_child_have_the_variables_of_the_only_call() {
    let code = r#"
import { execSync } from 'node:child_process';
import { once } from 'node:events';
import { Worker } from 'node:worker_threads';
const tell = "require('worker_threads').parentPort.postMessage(process.env.__OW_ACTIVATION_ID)";
export const main = async () =>
  [`${execSync('echo $__OW_ACTIVATION_ID')}`.trim(), ...await once(new Worker(tell, { eval: true, execArgv: [] }), 'message')];
"#;
    let container = ready(1, code);
    (1..=2).for_each(|n| assert_eq!(container.run(&id(n), json!({})).json(), json!([id(n), id(n)])));
}
