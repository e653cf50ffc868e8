//! `embermesh exec`. The Docker engine's tests share the functions that take a user, so these need only Python in a container.

use std::fs;
use std::io::Write as _;
use std::process::{Child, ChildStdin, Stdio};

use nix::sys::signal::Signal;

use super::{HOST, SERVER, Site, read_until};
use crate::support::user::User;
use crate::support::{Hosts, Plan, expect_words, until};

/// Leaves processes that ignore SIGHUP: one as a daemon does, and one without variables. It never reads its input.
const STUBBORN: &str = "import os, signal, sys, time
signal.signal(1, signal.SIG_IGN)
if not os.fork(): os.setsid()
elif not os.fork(): os.execve(sys.executable, [sys.executable, \"-c\", \"import time; time.sleep(600)\", sys.argv[1]], {})
time.sleep(600)";

fn python(exec: &str, program: &str) -> String {
    format!("{exec} -- python3 -c '{program}'")
}

/// `exec` is a command line up to its program.
pub(crate) fn expect_pipes_and_statuses_to_pass(user: &User, exec: &str) {
    let copy = "import shutil, sys; shutil.copyfileobj(sys.stdin.buffer, sys.stdout.buffer); sys.stderr.write(\"done\"); sys.exit(42)";
    user.types(0, "head -c 20000000 /dev/urandom > sent");
    assert_eq!(user.types(42, &format!("{} < sent > received", python(exec, copy))), "done");
    user.types(0, "cmp sent received");
    user.types(128 + 9, &python(exec, "import os; os.kill(os.getpid(), 9)"));
    assert_eq!(user.types(0, &format!("yes | {}", python(exec, "print(input())"))), "y\n");
    assert_eq!(user.types(0, &format!("{} | head -1", python(exec, "while True: print(1)"))), "1\n");
    expect_words(&user.types(0, &format!("! {exec} -- no-such-program > received")), &["no-such-program"]);
    user.types(0, "test ! -s received");
}

pub(crate) fn expect_a_terminal_to_work(user: &User, exec: &str) {
    user.saves("terminal.py", include_str!("terminal.py"));
    user.types(0, &format!("python3 terminal.py {exec} -- python3"));
}

pub(crate) fn expect_no_process_after_a_killed_caller(user: &User, exec: &str) {
    let (mut caller, count) = begin_stubborn(user, exec);
    caller.kill().and(caller.wait()).unwrap();
    until("no process is left", || count() == 0);
}

/// `web` has a volume, and its server is up.
pub(crate) fn expect_a_fresh_container_to_have_the_volume_alone(user: &User, count: impl Fn() -> String + Sync) {
    assert_eq!(count(), "1");
    let write = "import os; print(flush=True); input(); open(os.environ[\"EMBERMESH_VOLUME\"] + \"/count\", \"a\").write(10 * \"x\")";
    let line = format!("{} > begun", python("embermesh exec web --fresh", write));
    let mut caller = user.shell(&line).stdin(Stdio::piped()).spawn().unwrap();
    until("the command runs", || fs::read(user.home.join("begun")).is_ok_and(|it| !it.is_empty()));
    std::thread::scope(|scope| {
        let visitor = scope.spawn(&count);
        until("the request waits", || {
            let queued = r#"for n in $n1 $n2; do curl -s $n/metrics; done | grep '^embermesh_queued_activations 1$'"#;
            user.shell(queued).output().unwrap().status.success()
        });
        caller.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
        assert!(caller.wait().unwrap().success());
        assert_eq!(visitor.join().unwrap(), "12");
    });
}

/// `web` has a volume, and its server has counted to 12.
pub(crate) fn expect_a_fresh_command_to_get_time_after_a_hang_up(user: &User, count: impl Fn() -> String) {
    let save = "import os, signal, time
signal.pthread_sigmask(signal.SIG_BLOCK, [1])
print(flush=True)
signal.sigwait([1])
time.sleep(0.3)
open(os.environ[\"EMBERMESH_VOLUME\"] + \"/count\", \"a\").write(10 * \"x\")";
    let mut caller =
        user.shell(&format!("exec {} > waits", python("embermesh exec web --fresh", save))).spawn().unwrap();
    until("the command runs", || fs::read(user.home.join("waits")).is_ok_and(|it| !it.is_empty()));
    caller.kill().and(caller.wait()).unwrap();
    assert_eq!(count(), "23");
}

/// Returns the caller, whose input is backed up, and what counts the command's processes.
pub(crate) fn begin_stubborn(user: &User, exec: &str) -> (Child, impl Fn() -> usize + use<>) {
    let mark = uuid::Uuid::new_v4().to_string();
    let caller = user.shell(&format!("exec {} {mark} < /dev/zero", python(exec, STUBBORN))).spawn().unwrap();
    let count = move || pythons_with(&mark);
    until("its processes run", || count() == 3);
    (caller, count)
}

fn pythons_with(mark: &str) -> usize {
    let lines = fs::read_dir("/proc").unwrap().flatten().filter_map(|it| fs::read(it.path().join("cmdline")).ok());
    let is_own = |line: &str| line.contains(mark) && line.split('\0').next().is_some_and(|it| it.contains("python"));
    lines.filter(|line| is_own(&String::from_utf8_lossy(line))).count()
}

/// A command that has read half of its input. It outlasts a SIGHUP, and commits to the volume of `web` at the end of its input.
pub(crate) struct Import {
    caller: Child,
    _input: ChildStdin,
    mark: String,
}

impl Import {
    pub(crate) fn begin(user: &User, exec: &str) -> Self {
        let mark = uuid::Uuid::new_v4().to_string();
        let commit = format!(
            "import os, signal; signal.signal(1, signal.SIG_IGN); os.write(1, os.read(0, 9)); os.read(0, 9) or os.mkdir({})",
            in_volume(&mark)
        );
        let mut caller =
            user.shell(&format!("exec {} > {mark}", python(exec, &commit))).stdin(Stdio::piped()).spawn().unwrap();
        let mut input = caller.stdin.take().unwrap();
        input.write_all(b"half").unwrap();
        until("the program reads", || fs::read(user.home.join(&mark)).is_ok_and(|it| it == b"half"));
        Self { caller, _input: input, mark }
    }

    pub(crate) fn kill_caller(mut self) -> Self {
        self.caller.kill().unwrap();
        self
    }

    #[track_caller]
    pub(crate) fn expect_no_commit(mut self, user: &User) {
        assert!(!self.caller.wait().unwrap().success());
        let look = format!("import os; print(os.path.exists({}))", in_volume(&self.mark));
        let has_committed = python("embermesh exec web", &look);
        until("the service is back", || user.shell(&has_committed).output().unwrap().status.success());
        until("the program has ended", || pythons_with(&self.mark) == 0);
        assert_eq!(user.types(0, &has_committed), "False\n");
    }
}

/// A path, in Python.
fn in_volume(name: &str) -> String {
    format!("os.environ[\"EMBERMESH_VOLUME\"] + \"/{name}\"")
}

#[test]
#[ignore = "needs Python"]
fn a_program_sees_no_end_of_its_input_when_its_caller_a_node_or_its_container_goes() {
    let mut site = Site::at_first_of_two("--volume");
    let Site { mesh, user, .. } = &mut site;
    for exec in ["embermesh exec web", "embermesh exec web --fresh"] {
        Import::begin(user, exec).kill_caller().expect_no_commit(user);
    }
    let import = Import::begin(user, "embermesh exec web");
    mesh[1].restart_in_place();
    import.expect_no_commit(user);
    let import = Import::begin(user, "embermesh exec web");
    user.types(0, "embermesh action restart web");
    import.expect_no_commit(user);
    let import = Import::begin(user, "embermesh exec web --api $n2");
    mesh.agent(2).kill();
    import.expect_no_commit(user);
}

#[test]
#[ignore = "needs Python"]
fn non_blocking_streams_pass_whole_and_an_unreadable_input_is_an_error() {
    let site = Site::start(Plan::nodes(1));
    site.deploy("");
    // The second line waits for the first one's echo, so the input has a gap.
    let caller = r#"import os, subprocess
(stdin, to_it), (from_it, stdout) = os.pipe(), os.pipe()
os.set_blocking(stdin, False)
os.set_blocking(stdout, False)
script = "head -n 1; head -n 1; head -c 5000000 /dev/zero"
caller = subprocess.Popen(["embermesh", "exec", "web", "--", "sh", "-c", script], stdin=stdin, stdout=stdout)
os.close(stdout)
output = os.fdopen(from_it, "rb")
for line in [b"first\n", b"second\n"]:
    os.write(to_it, line)
    assert output.readline() == line
print(len(output.read()), caller.wait())"#;
    site.user.saves("caller.py", caller);
    assert_eq!(site.user.types(0, "python3 caller.py"), "5000000 0\n");
    expect_words(&site.user.types(1, "embermesh exec web -- cat < /"), &["standard input can't be read"]);
}

#[test]
#[ignore = "needs Python"]
fn pipes_and_the_exit_status_pass_at_the_owner_and_over_a_lease() {
    let site = Site::at_first_of_two("--instances 1");
    for exec in ["embermesh exec web", "embermesh exec web --api $n2"] {
        expect_pipes_and_statuses_to_pass(&site.user, exec);
    }
}

#[test]
#[ignore = "needs Python"]
fn a_terminal_passes_its_size_and_every_key_and_is_left_as_it_was() {
    let site = Site::at_first_of_two("--instances 1");
    expect_a_terminal_to_work(&site.user, "embermesh exec web --api $n2");
}

#[test]
#[ignore = "needs Python"]
fn a_caller_that_is_killed_leaves_no_process_and_the_server_as_it_was() {
    let site = Site::at_first_of_two("--instances 1");
    let server = site.about(1, "/")["instance"].take();
    expect_no_process_after_a_killed_caller(&site.user, "embermesh exec web --api $n2");
    assert_eq!(site.about(1, "/")["instance"], server);
}

#[test]
#[ignore = "needs Python"]
fn a_command_wakes_its_container_and_has_its_folder_variables_volume_and_network() {
    let site = Site::start(Plan::nodes(1));
    site.deploy("--volume --env GREETING=hello");
    site.about(1, "/count");
    site.user.types(0, &format!("embermesh pause {} --force", site.mesh[1].containers()[0]["container_id"]));
    let script = "ls; echo $GREETING; cat $EMBERMESH_VOLUME/count; curl -s localhost:$PORT/count";
    assert_eq!(site.user.types(0, &format!("echo '{script}' | embermesh exec web")), "server.py\nhello\nx2");
    site.await_line("key host runs a shell");
}

#[test]
#[ignore = "needs Python"]
fn a_command_gets_into_a_container_whose_slots_are_all_taken_and_ends_with_it() {
    let site = Site::at_first_of_two("--instances 1 --concurrency 1");
    let mut stream = site.send(1, &format!("GET /events HTTP/1.1\r\nHost: {HOST}\r\n\r\n"));
    read_until(&mut stream, "\r\n\r\n");
    let id = site.mesh[1].containers()[0]["container_id"].take();
    for options in ["", "--api $n2", &format!("--api $n2 --container {id}")] {
        assert_eq!(site.user.types(0, &format!("timeout 30 embermesh exec web {options} -- echo in")), "in\n");
    }
    let (mut caller, count) = begin_stubborn(&site.user, "embermesh exec web --api $n2");
    assert_eq!(site.mesh[1].containers()[0]["busy"], 1);
    site.user.types(0, "embermesh action restart web");
    assert_eq!(caller.wait().unwrap().code(), Some(5));
    until("no process is left", || count() == 0);
}

#[test]
#[ignore = "needs Python"]
fn a_command_keeps_its_container_awake() {
    let graces = [("EMBERMESH_PROTOCOL_PAUSE_GRACE", "100ms"), ("EMBERMESH_PROTOCOL_CONCURRENT_GRACE", "100ms")];
    let site = Site::start(graces.into_iter().fold(Plan::nodes(1), |plan, (name, value)| plan.set(name, value)));
    site.deploy("");
    until("it is paused", || site.mesh[1].containers()[0]["state"] == "paused");
    assert_eq!(site.user.types(0, "timeout 60 embermesh exec web -- sh -c 'sleep 3; echo awake'"), "awake\n");
    until("it is paused again", || site.mesh[1].containers()[0]["state"] == "paused");
}

#[test]
#[ignore = "needs Python"]
fn a_command_ends_although_it_leaves_a_process_with_its_output() {
    let site = Site::start(Plan::nodes(1));
    site.deploy("");
    assert_eq!(site.user.types(0, "timeout 60 embermesh exec web -- sh -c 'sleep 600 & echo over'"), "over\n");
}

#[test]
#[ignore = "needs Python"]
fn a_restart_of_the_agent_cuts_a_command_off_and_leaves_none_of_its_processes() {
    let site = Site::start(Plan::nodes(1));
    site.deploy("");
    let (mut caller, count) = begin_stubborn(&site.user, "embermesh exec web");
    site.mesh[1].signal(Signal::SIGUSR2);
    assert_eq!(caller.wait().unwrap().code(), Some(5));
    until("no process is left", || count() == 0);
}

#[test]
#[ignore = "needs Python"]
fn a_command_runs_in_the_container_that_it_names() {
    let site = Site::start(Plan::nodes(2));
    site.deploy("--min-warm 2");
    site.await_two_containers();
    for node in [1, 2] {
        let id = site.mesh[node].containers()[0]["container_id"].take();
        let said =
            site.user.types(0, &format!("embermesh exec web --container {id} -- printenv __EMBERMESH_CONTAINER"));
        assert_eq!(said.trim(), id);
    }
}

#[test]
#[ignore = "needs Python"]
fn a_fresh_container_has_the_volume_alone_until_its_command_has_ended() {
    let mut site = Site::at_first_of_two("--volume");
    site.user.variables.push(("EMBERMESH_API".to_owned(), site.mesh[2].settings.api.to_string()));
    expect_a_fresh_container_to_have_the_volume_alone(&site.user, || site.curl(2, 0, "/count"));
    expect_a_fresh_command_to_get_time_after_a_hang_up(&site.user, || site.curl(2, 0, "/count"));
}

#[test]
#[ignore = "needs Python"]
fn a_fresh_container_leaves_a_server_without_a_volume_alone_and_goes_with_its_caller() {
    let site = Site::start(Plan::nodes(1));
    site.deploy("--instances 1");
    let server = site.about(1, "/")["instance"].take();
    expect_no_process_after_a_killed_caller(&site.user, "embermesh exec web --fresh");
    until("its container has gone", || site.mesh[1].container_folders().len() == 1);
    assert_eq!(site.about(1, "/")["instance"], server);
}

#[test]
#[ignore = "needs Python"]
fn a_fresh_container_ends_with_its_service() {
    let site = Site::start(Plan::nodes(1).set("EMBERMESH_PROTOCOL_STREAM_GRACE", "1s"));
    site.deploy("");
    let (mut caller, count) = begin_stubborn(&site.user, "embermesh exec web --fresh");
    site.user.types(0, "embermesh action delete web");
    assert_eq!(caller.wait().unwrap().code(), Some(5));
    until("no process is left", || count() == 0);
}

#[test]
#[ignore = "needs Python"]
fn a_fresh_container_repairs_a_service_that_can_not_start() {
    let site = Site::start(Plan::nodes(1));
    let check = "import os\nassert not os.path.exists(os.environ['EMBERMESH_VOLUME'] + '/broken')\n";
    site.user.saves("web/server.py", &(check.to_owned() + SERVER));
    site.deploy("--volume");
    site.user.types(0, "embermesh exec web --fresh -- sh -c 'touch $EMBERMESH_VOLUME/broken'");
    expect_words(&site.user.types(5, "embermesh exec web -- true"), &["did not start", "--fresh"]);
    site.user.types(0, "embermesh exec web --fresh -- sh -c 'rm $EMBERMESH_VOLUME/broken'");
    assert_eq!(site.about(1, "/count"), 1);
}

#[test]
#[ignore = "needs Python"]
fn mistakes_are_named() {
    let site = Site::start(Plan::nodes(1));
    site.deploy("");
    site.user.types(0, "embermesh action create echo builtin:echo");
    for (code, arguments, words) in [
        (3, "shop", "shop"),
        (1, "echo", "only services run commands"),
        (3, "web --container n9-1-1", "no container n9-1-1"),
        (127, "web -- pyton", "`pyton` is not on the container's PATH"),
        (127, "web -- 'ls -l'", "leave the quotes out"),
        (127, "web -- server.py", "write `./server.py`"),
        (126, "web -- ./server.py", "is not executable"),
    ] {
        expect_words(&site.user.types(code, &format!("embermesh exec {arguments}")), &[words]);
    }
}

#[test]
#[ignore = "needs root"]
fn in_a_secured_mesh_a_command_is_confined_needs_the_right_to_write_and_ends_with_its_key() {
    let hosts = Hosts::new(1);
    let node = hosts.host(1);
    node.sh("mkdir web; embermesh init");
    fs::write(node.home.join("web/server.py"), SERVER).unwrap();
    let [own, other, reader] = ["shop", "other", "shop --rights invoke"]
        .map(|options| node.sh(&format!("embermesh key create {options}")).trim().to_owned());
    node.sh(&format!("{} --auth {own}", super::DEPLOY));
    for key in [other, reader] {
        assert_eq!(node.sh(&format!("embermesh exec /shop/web --auth {key} -- true || echo $?")).trim(), "6");
    }
    let home = node.home.display();
    node.sh(&format!("embermesh exec web --auth {own} -- sh -c 'test $(id -u) != 0 && ! test -e {home}/web'"));
    fs::write(node.home.join("terminal.py"), include_str!("terminal.py")).unwrap();
    node.sh(&format!("python3 terminal.py embermesh exec web --auth {own} -- python3"));
    let id = own.split(':').next().unwrap();
    expect_words(&node.sh("embermesh action logs /shop/web"), &[&format!("key {id} runs \"sh\"")]);
    let endless = format!("embermesh exec web --auth {own} -- sh -c 'echo; sleep 600' || echo $? > status");
    node.sh(&format!("({endless}) | (read line; embermesh key revoke {id}; cat); test $(cat status) = 5"));
}
