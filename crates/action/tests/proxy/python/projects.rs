//! Code that was not written for Embermesh.

use serde_json::json;

use super::{python, ready};
use crate::support::{Container, id};

fn start() -> Container {
    Container::start_with("python", 1, Some(&python()))
}

fn refusal(code: &str, main: &str) -> String {
    let reply = start().init_folder(&[("main.py", code)], json!({ "main": main }));
    assert_eq!(reply.status, 502, "{code}");
    reply.error()
}

#[test]
#[ignore = "needs Python"]
fn variables_that_are_read_at_the_start_take_effect_with_and_without_a_stem_cell() {
    let code = "import locale, os, sys, time, inner
def main(args):
    loaded = 'libresolv' in open('/proc/self/maps').read()
    return [time.tzname[0], sys.flags.hash_randomization, locale.setlocale(locale.LC_CTYPE), loaded, len(os.environb[b'LONG'])]";
    let env = json!({"TZ": "JST-9", "PYTHONHASHSEED": "0", "PYTHONPATH": "src", "PYTHONSAFEPATH": "1", "LC_ALL": "C",
        "PYTHONUTF8": "0", "PYTHONWARNINGS": "error", "LD_PRELOAD": "libresolv.so.2", "LONG": "ü".repeat(100_000)});
    for container in [start(), start().prepared()] {
        let reply = container.init_folder(&[("main.py", code), ("src/inner.py", "")], json!({ "env": env }));
        assert_eq!(reply.status, 200, "{}", reply.json());
        assert_eq!(container.run(&id(1), json!({})).json(), json!(["JST", 0, "C", true, 200_000]));
    }
}

#[test]
#[ignore = "needs Python"]
fn main_py_runs_once_and_finds_what_pth_files_name_but_weights_are_no_such_file() {
    let code = "import multiprocessing, os, local
os.environ['RUNS'] += 'main'
def main(args):
    import main
    with multiprocessing.get_context('spawn').Pool(1) as pool:
        return [os.environ['RUNS'], os.path.basename(__file__), pool.apply(far)]
def far(): return local.N";
    let files = [
        ("main.py", code),
        ("local.pth", "# a note\r\nsrc\r\nimport os; os.environ['RUNS'] = 'pth '\r\n"),
        ("model.pth", "PK\0\nimport os; os._exit(1)\n"),
        ("src/local.py", "N = 7"),
    ];
    let container = start();
    assert_eq!(container.init_folder(&files, json!({})).json(), json!({"ok": true}));
    assert_eq!(container.run(&id(1), json!({})).json(), json!(["pth main", "main.py", 7]));
}

#[test]
#[ignore = "needs Python"]
fn a_web_app_is_refused_with_the_line_that_runs_it() {
    let asgi = "class App:\n async def __call__(self, scope, receive, send): pass\napi = App()";
    let server = "import socket\ndef main():\n socket.create_server(('127.0.0.1', 0)).accept()\nmain()";
    for (code, main, line) in [
        ("def app(environ, start_response): pass", "main", "--run 'gunicorn --bind :$PORT main:app'"),
        (asgi, "api", "--run 'uvicorn --port $PORT main:api'"),
        (server, "main", "--run 'python3 main.py'"),
        ("if __name__ == '__main__': server.serve_forever()", "main", "--run 'python3 main.py'"),
        ("def main(): pass", "main", "`def main(args):`"),
    ] {
        let error = refusal(code, main);
        assert!(error.ends_with(line), "{error}");
    }
}

#[test]
#[ignore = "needs Python"]
fn a_handler_of_lambdas_is_refused_with_two_lines_that_make_it_work() {
    for (name, main) in [("lambda_handler", "main"), ("handler", "handler"), ("main", "main")] {
        let code = format!("def {name}(event, context): return event\n");
        let error = refusal(&code, main);
        let lines = error.split_once("\n\n").unwrap().1;
        assert_eq!(lines.lines().count(), 2, "{error}");
        assert_eq!(ready(1, &(code + lines)).run(&id(1), json!({"n": 1})).json(), json!({"n": 1}));
    }
}

#[test]
#[ignore = "needs Python"]
fn whatever_takes_one_argument_is_an_entry_point_even_beside_a_server() {
    let listens = "import socket\nserver = socket.create_server(('127.0.0.1', 0))";
    for code in [
        "def main(event, context=None, *, more=1): return event",
        "import functools\ndef two(a, b): return a\nmain = functools.wraps(two)(lambda *args: two(*args, 0))",
        "class Main:\n def __call__(self, args): return args\nmain = Main()",
        "main = dict",
        &format!("def main(a, b): return a\n{listens}\nmain = lambda args, two=main: two(args, 0)"),
        &format!("def define():\n global main\n main = dict\n{listens}\ndefine()"),
    ] {
        assert_eq!(ready(1, code).run(&id(1), json!({"n": 1})).json(), json!({"n": 1}), "{code}");
    }
}

#[test]
#[ignore = "needs Python"]
fn concurrent_plain_calls_find_an_event_loop_of_their_own_or_share_that_of_the_import() {
    let own = "import threading
all = threading.Barrier(3)
async def meet(args):
    all.wait(20)
    return args
def main(args):
    import asyncio
    loop = asyncio.get_event_loop()
    try: return loop.run_until_complete(meet(args))
    finally: loop.close()";
    let shared = "import asyncio
loop = asyncio.new_event_loop()
def main(args): return loop.run_until_complete(asyncio.gather(asyncio.sleep(0.05, args)))[0]";
    for code in [own, shared] {
        let container = ready(3, code);
        for (n, reply) in (0..2).flat_map(|_| container.run_all(3, |n| json!({ "n": n })).into_iter().enumerate()) {
            assert_eq!(reply.json(), json!({ "n": n }));
        }
    }
}
