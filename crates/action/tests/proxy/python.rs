mod projects;

use std::path::PathBuf;

use serde_json::json;

use crate::support::{Container, id, interpreter};

fn python() -> PathBuf {
    interpreter("python3", &["-c", "import os, sys; print(os.path.realpath(sys.executable))"])
}

fn ready(concurrency: u32, code: &str) -> Container {
    Container::ready("python", concurrency, Some(&python()), code)
}

#[test]
#[ignore = "needs Python"]
fn a_function_is_called_with_its_parameters_and_its_lines_are_attributed() {
    let code = "import os, sys\nprint('loading')\ndef main(args):\n    print('hello', args['n'])\n    print('oops', file=sys.stderr)\n    sys.stdout.write('part')\n    os.system('echo from a child')\n    os.write(1, b'from below the interpreter\\n')\n    return {'n': args['n'], 'id': os.environ['__OW_ACTIVATION_ID'], 'colour': os.environ['colour'], 'c': os.popen('echo $__OW_ACTIVATION_ID').read().strip()}\n";
    let path = python();
    let container = Container::start_with("python", 1, Some(&path));
    assert_eq!(container.init(json!({"code": code, "env": {"colour": "red"}})).status, 200);
    for n in 1..=3 {
        let reply = container.run(&id(n), json!({"n": n}));
        assert_eq!((reply.status, reply.log_lines), (200, Some(5)), "{}", reply.json());
        assert_eq!(reply.json(), json!({"n": n, "id": id(n), "colour": "red", "c": id(n)}));
        let printed = [&format!("hello {n}"), "from a child", "from below the interpreter", "part"];
        assert_eq!(container.stdout.of(&id(n)), printed);
        assert_eq!(container.stderr.of(&id(n)), ["oops"]);
    }
    container.stdout.await_unattributed("loading");
    assert_eq!(container.init(json!({ "code": code })).status, 403);
}

/// What 50 calls of `code` at once must give: each its own id, from wherever it is read and printed.
fn fifty_at_once(code: &str) {
    let container = ready(50, code);
    let before = std::time::Instant::now();
    let replies = container.run_all(50, |n| json!({ "n": n }));
    let took = before.elapsed();
    for (n, reply) in replies.iter().enumerate() {
        let own = id(n);
        assert_eq!((reply.status, reply.json()), (200, json!({"n": n, "before": own, "after": own})));
        let expected = ["start", "thread", "executor", "end"].map(|what| format!("{what} {n} {own}"));
        assert_eq!(container.stdout.of(&own), expected);
        assert_eq!(container.stderr.of(&own), [format!("err {n}")]);
        assert_eq!(reply.log_lines, Some(5));
    }
    // One after the other they would sleep 50 times 0.3 s.
    assert!(took.as_secs() < 10, "they ran at once: {took:?}");
}

const BOTH: &str = "
import asyncio, concurrent.futures, os, sys, threading, time
executor = concurrent.futures.ThreadPoolExecutor(4)
def say(what, n):
    print(what, n, os.environ['__OW_ACTIVATION_ID'])
def begin(n):
    say('start', n)
    thread = threading.Thread(target=say, args=('thread', n))
    thread.start()
    thread.join()
    return os.environ['__OW_ACTIVATION_ID']
def end(n, before):
    say('end', n)
    print('err', n, file=sys.stderr)
    return {'n': n, 'before': before, 'after': os.getenv('__OW_ACTIVATION_ID')}
";

#[test]
#[ignore = "needs Python"]
fn fifty_synchronous_calls_at_once_each_have_their_own_id_and_lines() {
    fifty_at_once(&format!(
        "{BOTH}
def main(args):
    n = args['n']
    before = begin(n)
    executor.submit(say, 'executor', n).result()
    time.sleep(0.3)
    return end(n, before)
"
    ));
}

#[test]
#[ignore = "needs Python"]
fn fifty_asynchronous_calls_at_once_each_have_their_own_id_and_lines() {
    fifty_at_once(&format!(
        "{BOTH}
async def main(args):
    n = args['n']
    before = begin(n)
    await asyncio.get_running_loop().run_in_executor(executor, say, 'executor', n)
    await asyncio.sleep(0.3)
    return end(n, before)
"
    ));
}

#[test]
#[ignore = "needs Python"]
fn failures_are_told_and_the_interpreter_goes_on() {
    let code = "
import asyncio, os, sys
def main(args):
    how = args['how']
    if how == 'raise': raise ValueError('no luck')
    if how == 'exit': sys.exit(3)
    if how == 'memory': return b'x' * (1 << 60)
    if how == 'number': return 7
    if how == 'set': return {'s': {1, 2}}
    if how == 'nan': return {'x': float('nan')}
    if how == 'huge': return {'x': 'y' * 5000000}
    if how == 'awaitable': return later()
    if how == 'exits later': return leaves()
    if how == 'waits for an exit': return waits()
    if how == 'other letters': return {'x': 'ж' * 900000}
    if how == 'half a character': return {'x': chr(0xd800)}
    if how == 'error': return {'error': 'mine'}
    return [1, 2]
async def later():
    await asyncio.sleep(0)
    return {'later': True}
async def leaves():
    sys.exit(4)
async def waits():
    await asyncio.wait_for(leaves(), 5)
";
    for concurrency in [1, 4] {
        let container = ready(concurrency, code);
        for (n, (how, expected)) in [
            ("raise", "no luck"),
            ("exit", "SystemExit: 3"),
            ("exits later", "SystemExit: 4"),
            ("waits for an exit", "SystemExit: 4"),
            ("memory", "MemoryError with "),
            ("number", "did not return a dictionary or array, but int"),
            ("set", "not JSON serializable"),
            ("nan", "not JSON compliant"),
            ("huge", "return less"),
        ]
        .into_iter()
        .enumerate()
        {
            let reply = container.run(&id(n), json!({ "how": how }));
            let status = match how {
                "raise" => 200,
                "huge" => 507,
                _ => 502,
            };
            assert_eq!(reply.status, status, "{how}");
            assert!(reply.error().contains(expected), "{how}: {}", reply.error());
        }
        assert!(
            container.stderr.of(&id(0)).iter().any(|line| line.contains("ValueError: no luck")),
            "the traceback is logged"
        );
        assert!(!container.stderr.of(&id(0)).iter().any(|line| line.contains("launcher")), "without our frames");
        assert_eq!(container.run(&id(90), json!({"how": "array"})).json(), json!([1, 2]));
        assert_eq!(container.run(&id(91), json!({"how": "awaitable"})).json(), json!({"later": true}));
        assert_eq!(container.run(&id(93), json!({"how": "other letters"})).status, 200);
        assert_eq!(container.run(&id(94), json!({"how": "half a character"})).status, 200);
        let own = container.run(&id(92), json!({"how": "error"}));
        assert_eq!((own.status, own.json()), (200, json!({"error": "mine"})));
    }
}

#[test]
#[ignore = "needs Python"]
fn an_executor_serves_each_call_in_its_context_though_the_launcher_does_not_import_it() {
    let code = "
from concurrent.futures import ThreadPoolExecutor
submit = ThreadPoolExecutor(1).submit
def main(args):
    submit(print, args['n']).result()
    return {}
";
    let container = ready(1, code);
    for n in 1..=2 {
        container.run(&id(n), json!({ "n": n }));
        assert_eq!(container.stdout.of(&id(n)), [n.to_string()]);
    }
}

#[test]
#[ignore = "needs Python"]
fn what_outlives_its_call_sees_the_environment_of_the_next() {
    let code = "
import os, queue, threading
asked, told = queue.Queue(), queue.Queue()
def work():
    while asked.get(): told.put(os.environ['__OW_ACTIVATION_ID'])
def main(args):
    if args['first']: threading.Thread(target=work, daemon=True).start()
    asked.put(True)
    return {'id': told.get(timeout=5)}
";
    // With more at once there is no next one: it has none.
    for (concurrency, second) in [(1, id(2)), (4, String::new())] {
        let container = ready(concurrency, code);
        for (n, seen) in [(1, id(1)), (2, second)] {
            assert_eq!(container.run(&id(n), json!({"first": n == 1})).json(), json!({ "id": seen }));
        }
    }
}

#[test]
#[ignore = "needs Python"]
fn code_that_is_unkind_to_its_surroundings_is_answered_and_logged_all_the_same() {
    let code = "
import io, multiprocessing, os, sys
sys.stdout = io.TextIOWrapper(sys.stdout.buffer, encoding='utf-8')
class Mute(Exception):
    def __str__(self): return self.args[0]
class Circular:
    def __getattr__(self, name): return self.missing
def child(to): to.put(os.getpid())
def main(args):
    how = args['how']
    if how == 'mute': raise Mute(404)
    if how == 'closed':
        sys.stderr = open(os.devnull, 'w')
        sys.stderr.close()
        raise ValueError('no luck')
    if how == 'recursion': return {'x': Circular().x}
    if how == 'spawn':
        context = multiprocessing.get_context('spawn')
        queue = context.SimpleQueue()
        process = context.Process(target=child, args=(queue,))
        process.start()
        process.join(20)
        return {'code': process.exitcode, 'other': queue.get() != os.getpid()}
    print('through a buffer')
    return {}
";
    for concurrency in [1, 4] {
        let container = ready(concurrency, code);
        let fails = |n, how| {
            let reply = container.run(&id(n), json!({ "how": how }));
            assert_eq!(reply.status, 200, "{how}");
            reply.error()
        };
        assert_eq!(fails(1, "mute"), "Mute");
        assert!(fails(2, "recursion").contains("maximum recursion depth"));
        assert_eq!(fails(3, "closed"), "no luck");
        assert!(container.stderr.of(&id(3)).iter().any(|line| line.contains("no luck")));
        assert_eq!(container.run(&id(4), json!({"how": "spawn"})).json(), json!({"code": 0, "other": true}));
        assert_eq!(container.run(&id(5), json!({"how": "print"})).log_lines, Some(1));
        assert_eq!(container.stdout.of(&id(5)), ["through a buffer"]);
    }
}

#[test]
#[ignore = "needs Python"]
fn a_long_line_continues_in_the_next_and_a_long_error_tells_what_it_leaves_out() {
    let code = "
import os
def main(args):
    print('x' + 'ü' * 70000)
    os.write(1, b'c' * 70000 + b'\\n')
    raise ValueError('e' * 70000)
";
    let container = ready(1, code);
    assert!(container.run(&id(1), json!({})).error().contains("(60000 characters are left out)"));
    assert!(container.stdout.of(&id(1)).concat() == format!("x{}{}", "ü".repeat(70000), "c".repeat(70000)));
    assert!(container.stderr.of(&id(1)).concat().ends_with(&"e".repeat(70000)));
}

#[test]
#[ignore = "needs Python"]
fn the_file_is_the_main_module_for_pickles_and_is_loaded_once_in_each_process() {
    let code = r"
import builtins, multiprocessing, pickle
builtins.loads = getattr(builtins, 'loads', 0) + 1
class Call: pass
PICKLE = b'c__main__\nCall\n.'
assert pickle.loads(PICKLE) is Call
def work(call): return [builtins.loads, type(call) is pickle.loads(PICKLE)], call
def main(args):
    with multiprocessing.get_context(args['how']).Pool(1) as pool:
        seen, call = pool.apply_async(work, [Call()]).get(20)
    return seen + [type(call) is Call]
assert __name__ != '__main__'
";
    let container = ready(1, code);
    for (n, how) in ["fork", "spawn", "forkserver"].into_iter().enumerate() {
        assert_eq!(container.run(&id(n), json!({ "how": how })).json(), json!([1, true, true]), "{how}");
    }
}

#[test]
#[ignore = "needs Python"]
fn a_connection_of_the_import_is_used_on_its_event_loop() {
    let code = "
import asyncio, socket
ours, theirs = socket.socketpair()
async def connect(): return await asyncio.open_connection(sock=ours)
loop = asyncio.new_event_loop()
reader, writer = loop.run_until_complete(connect())
async def read(args):
    asyncio.get_running_loop().call_soon(theirs.send, b'pong')
    return [(await asyncio.wait_for(reader.read(4), 5)).decode()]
";
    for end in ["main = read", "main = lambda args: read(args)", "main = read; asyncio.set_event_loop(loop); del loop"]
    {
        for concurrency in [1, 4] {
            assert_eq!(
                ready(concurrency, &format!("{code}{end}")).run(&id(1), json!({})).json(),
                json!(["pong"]),
                "{end}"
            );
        }
    }
}

#[test]
#[ignore = "needs Python"]
fn what_a_call_leaves_closed_or_set_does_not_fail_the_next() {
    for body in [
        "loop = asyncio.get_event_loop(); loop.run_until_complete(asyncio.sleep(0)); loop.close()",
        "asyncio.get_event_loop(); asyncio.run(asyncio.sleep(0))",
        "assert signal.alarm(600) == 0",
        "sys.stdout = io.TextIOWrapper(sys.stdout.buffer); print()",
        "sys.stdout = io.TextIOWrapper(sys.stdout.detach()); print()",
        "print()\n    with open('log', 'w') as sys.stdout: print()",
    ] {
        let container =
            ready(1, &format!("import asyncio, io, signal, sys\ndef main(args):\n    {body}\n    return []"));
        for n in 1..=3 {
            assert_eq!(container.run(&id(n), json!({})).json(), json!([]), "{body}");
        }
    }
}

#[test]
#[ignore = "needs Python"]
fn code_that_does_not_load_fails_init_with_the_reason() {
    let path = python();
    for (code, main, expected) in [
        ("def main(args:\n  pass", "main", "SyntaxError"),
        ("import no_such_module_at_all", "main", "no_such_module_at_all"),
        ("def other(args):\n  return {}", "main", "no function main in the code: it defines other"),
        ("import os\nos.write(2, b'last words\\n')\nos._exit(5)", "main", "exit code 5; its last words: last words"),
    ] {
        let container = Container::start_with("python", 1, Some(&path));
        let reply = container.init(json!({"code": code, "main": main}));
        assert_eq!(reply.status, 502);
        assert!(reply.error().contains(expected), "{code:?}: {}", reply.error());
        assert_eq!(container.run(&id(1), json!({})).status, 502);
    }
}

#[test]
#[ignore = "needs Python"]
fn the_interpreters_death_answers_every_run_and_ends_the_proxy() {
    let code = "
import os, threading, time
all_inside = threading.Barrier(3)
def main(args):
    if all_inside.wait() == 0:
        os.write(2, b'I am dying\\n')
        os._exit(9)
    time.sleep(30)
";
    let mut container = ready(3, code);
    let replies = container.run_all(3, |_| json!({}));
    for reply in replies {
        assert_eq!(reply.status, 502);
        assert!(reply.error().contains("the action's process ended: exit code 9"), "{}", reply.error());
        assert!(!reply.error().contains("I am dying"), "which may be another's secret");
    }
    assert_eq!(container.await_exit().code(), Some(1));
}

#[test]
#[ignore = "needs Python"]
fn what_is_printed_behind_a_runs_end_belongs_to_nobody_and_in_a_forked_child_to_its_run() {
    let code = "
import multiprocessing, threading, time
context = multiprocessing.get_context('fork')
def late():
    time.sleep(1)
    print('late line')
def child():
    print('forked line')
def main(args):
    print('own line')
    process = context.Process(target=child)
    process.start()
    process.join()
    threading.Thread(target=late).start()
    return {}
";
    let container = ready(1, code);
    assert_eq!(container.run(&id(1), json!({})).log_lines, Some(2));
    container.stdout.await_nobodys("late line");
    assert_eq!(container.stdout.of(&id(1)), ["own line", "forked line"]);
}

#[test]
#[ignore = "needs Python"]
fn stdin_eof_ends_the_interpreter_too() {
    let code = "import os\ndef main(args):\n    return {'pid': os.getpid()}\n";
    let mut container = ready(2, code);
    let pid = container.run(&id(1), json!({})).json()["pid"].as_u64().unwrap();
    container.close_stdin();
    assert!(container.await_exit().success());
    crate::support::eventually("the interpreter's end", || !crate::support::is_alive(pid));
}

#[test]
#[ignore = "needs Python"]
fn parameters_that_python_cannot_read_are_refused_and_the_interpreter_goes_on() {
    let code = "def main(args):\n    print('fine')\n    return {'fine': True}\n";
    for concurrency in [1, 2] {
        let container = ready(concurrency, code);
        let deep = format!("{}{}", "[".repeat(100_000), "]".repeat(100_000));
        let body = format!(r#"{{"activation_id":"{}","value":{{"x":{deep}}}}}"#, id(1));
        let reply = crate::support::post(&container.socket(), "/run", &body).unwrap();
        assert_eq!((reply.status, reply.log_lines), (400, Some(0)));
        assert!(reply.error().contains("RecursionError"), "{}", reply.error());
        assert_eq!(container.run(&id(2), json!({})).json(), json!({"fine": true}));
        assert_eq!((container.stdout.of(&id(2)).len(), container.stderr.of(&id(2)).len()), (1, 0));
        assert!(container.stdout.has_none_of(&id(1)) && container.stderr.has_none_of(&id(1)));
    }
}

#[test]
#[ignore = "needs Python"]
fn a_child_has_the_calls_variables_after_many_calls_too() {
    let container =
        ready(1, "import os\ndef main(a): return [a and os.popen('echo $__OW_ACTIVATION_ID').read().strip()]");
    (0..1010).for_each(|n| assert_eq!(container.run(&id(n), json!({})).status, 200));
    assert_eq!(container.run(&id(7), json!({"ask": 1})).json(), json!([id(7)]));
}

#[test]
#[ignore = "needs Python"]
fn quick_calls_are_answered_while_those_that_came_with_them_block() {
    let code = "
import threading
go = threading.Semaphore(0)
def main(args):
    if args['how'] == 'frees': go.release()
    return [args['how'] != 'blocks' or go.acquire(timeout=20)]
";
    let container = &ready(32, code);
    std::thread::scope(|scope| {
        for hows in [&["quick", "frees"][..], &["blocks"]].repeat(16) {
            let run = |how| assert_eq!(container.run(&id(1), json!({ "how": how })).json(), json!([true]));
            scope.spawn(move || hows.repeat(10).into_iter().for_each(run));
        }
    });
}
