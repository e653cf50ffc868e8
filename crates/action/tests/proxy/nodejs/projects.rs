//! Code that was not written for Embermesh.

use std::net::TcpListener;

use serde_json::json;

use super::{node, ready};
use crate::support::{Container, id};

fn start() -> Container {
    Container::start_with("nodejs", 2, Some(&node()))
}

#[test]
#[ignore = "needs Node.js"]
fn variables_that_are_read_at_the_start_take_effect_with_and_without_a_stem_cell() {
    let code = "exports.main = () => {
  console.log('own');
  const heap = require('v8').getHeapStatistics().heap_size_limit >> 20;
  return [new Date(0).getHours(), (0.5).toLocaleString(), globalThis.early, heap < 128];
};";
    let files = [("index.js", code), ("early.js", "console.log(globalThis.early = process.env.WORD);")];
    let options = "--require ./early.js --max_old_space_size=64";
    let env = json!({"TZ": "Asia/Tokyo", "LC_ALL": "de_DE.UTF-8", "NODE_OPTIONS": options, "WORD": "yes"});
    for container in [start(), start().prepared()] {
        assert_eq!(container.init_folder(&files, json!({ "env": env })).json(), json!({"ok": true}));
        assert_eq!(container.run(&id(1), json!({})).json(), json!([9, "0,5", "yes", true]));
        assert_eq!(container.stdout.of(&id(1)), ["own"]);
    }
}

#[test]
#[ignore = "needs Node.js"]
fn a_web_app_is_refused_with_the_line_that_runs_it() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let listens = |port| format!("require('http').createServer().listen({port}, '127.0.0.1');");
    for code in [
        "module.exports = Object.assign((req, res, next) => {}, { handle() {}, use() {} });",
        "exports.main = (req, res) => res.send(1);",
        "exports.app = new (require('http').Server)();",
        &listens(0),
        &listens(taken.local_addr().unwrap().port()),
    ] {
        let error = start().init_folder(&[("index.js", code)], json!({})).error();
        assert!(error.contains("--run 'node index.js'"), "{code}: {error}");
    }
    let beside = ready(1, &format!("{}\nexports.main = (event, context) => event;", listens(0)));
    assert_eq!(beside.run(&id(1), json!({"n": 1})).json(), json!({"n": 1}));
}

#[test]
#[ignore = "needs Node.js"]
fn a_handler_of_lambdas_is_refused_with_two_lines_that_make_it_work() {
    for code in [
        "exports.handler = async (event, context) => [event.n, context.awsRequestId];",
        "export const hello = async (event, context) => [event.n, context.awsRequestId];",
        "module.exports = { handler(e, c, done) { setImmediate(done, null, [e.n, c.awsRequestId]); } };",
    ] {
        let error = start().init(json!({ "code": code })).error();
        let lines = error.split_once("\n\n").unwrap().1;
        assert_eq!(lines.lines().count(), 2, "{error}");
        assert_eq!(ready(1, &format!("{code}\n{lines}")).run(&id(1), json!({"n": 7})).json(), json!([7, id(1)]));
    }
}

#[test]
#[ignore = "needs Node.js"]
fn a_function_with_more_arguments_is_refused_only_if_every_call_needs_them() {
    for body in ["console.log('if?'); return [context.name];", "done(null, event);"] {
        let code = format!("exports.handler = (event, context, done) => {{ {body} }};");
        let error = start().init(json!({"code": code, "main": "handler"})).error();
        assert!(error.contains("module.exports.main = "), "{error}");
    }
    let with = |body| ready(1, &format!("function main(event, context) {{ {body}; return event; }}"));
    for body in [
        "context?.name",
        "'context.name' // context.name\n",
        "context = {}; context.name",
        "const { n = context.name } = event",
        "const later = () => context.name",
        "try { context.name } catch {}",
    ] {
        assert_eq!(with(body).run(&id(1), json!({"n": 1})).json(), json!({"n": 1}), "{body}");
    }
    let error = with("if (!event.n) context.name").run(&id(1), json!({})).error();
    assert!(error.contains("A call passes one argument"), "{error}");
}
