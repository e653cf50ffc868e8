//! A server gets the time that it needs to stop, and its log tells of a kill.

use super::{SERVER, Site};
use crate::support::{Plan, expect_words, until};

/// At SIGTERM the server ends at once. A daemon beside it then needs `SECONDS` to add a byte to the count.
pub(super) const SAVES: &str = "import os, signal, time
def save(*_):
    time.sleep(SECONDS)
    open(os.environ['EMBERMESH_VOLUME'] + '/count', 'ab', 0).write(b'x')
    os._exit(0)
signal.signal(signal.SIGTERM, save)
if os.fork() == 0:
    os.setsid()
    time.sleep(3600)
signal.signal(signal.SIGTERM, signal.SIG_DFL)
";

impl Site {
    pub(super) fn saving_in(plan: Plan, seconds: u32, options: &str) -> Self {
        let site = Self::start(plan);
        site.user.saves("web/server.py", &(SAVES.replace("SECONDS", &seconds.to_string()) + SERVER));
        site.deploy(&format!("--volume {options}"));
        site
    }
}

#[test]
#[ignore = "needs Python"]
fn all_processes_of_a_paused_server_get_its_stop_timeout() {
    let site = Site::saving_in(Plan::nodes(1), 12, "--stop-timeout 1m");
    let container = site.mesh[1].containers()[0]["container_id"].clone();
    site.user.types(0, &format!("embermesh pause {container} --force"));
    site.user.saves("web/server.py", SERVER);
    site.deploy("");
    assert_eq!(site.about(1, "/count"), 2);
    assert!(!site.user.types(0, "embermesh action logs web").contains("killed"));
}

#[test]
#[ignore = "needs Python"]
fn the_log_tells_of_a_server_that_is_killed_at_its_stop_timeout() {
    let site = Site::saving_in(Plan::nodes(1), 600, "--stop-timeout 1s");
    site.user.types(0, "embermesh action restart web");
    site.await_line("killed, since it has not ended within 1s of its SIGTERM; --stop-timeout allows more");
    assert_eq!(site.about(1, "/count"), 1);
    expect_words(&site.user.types(1, "embermesh deploy web --stop-timeout 1h"), &["stop-timeout", "1s to 10m"]);
}

#[test]
#[ignore = "needs Python"]
fn an_agent_that_stops_waits_for_a_server_beyond_its_drain() {
    let mut site = Site::saving_in(Plan::nodes(1), 12, "--stop-timeout 1m");
    let count = site.count_file();
    site.mesh.agent(1).stop();
    assert_eq!(std::fs::read(count).unwrap(), b"x");
}

/// At SIGTERM the server waits for its child, which has no handler and adds a byte to the count once the server has the signal.
const POOL: &str = "import os, signal, time
stopping, stop = os.pipe()
child = os.fork()
if child == 0:
    os.read(stopping, 1)
    time.sleep(0.5)
    open(os.environ['EMBERMESH_VOLUME'] + '/count', 'ab', 0).write(b'x')
    os._exit(0)
signal.signal(signal.SIGTERM, lambda *_: (os.write(stop, b'x'), os.waitpid(child, 0), os._exit(0)))
";

#[test]
#[ignore = "needs Python"]
fn a_program_gets_the_signal_also_behind_shells_and_its_child_finishes_its_job() {
    let site = Site::start(Plan::nodes(1));
    site.user.saves("web/server.py", &(POOL.to_owned() + SERVER));
    for (name, run) in
        [("web", "exec python3 server.py"), ("behind", "trap true TERM; sh -c \"python3 server.py; true\"; true")]
    {
        site.user.types(0, &format!("embermesh deploy web --name {name} --volume --run '{run}'"));
        site.user.types(0, &format!("embermesh action restart {name}"));
        let count = format!("embermesh exec {name} -- sh -c 'cat $EMBERMESH_VOLUME/count'");
        assert_eq!(site.user.types(0, &count), "x", "{run}");
    }
}

#[test]
#[ignore = "needs Python"]
fn a_start_with_a_wrong_secret_gets_its_sigterm_as_soon_as_that_is_corrected() {
    let site = Site::start(Plan::nodes(1));
    let hangs = "if os.environ['GREETING'] == 'wrong':\n    print('it hangs')\n    time.sleep(3600)\n";
    site.user.saves("web/server.py", &(SAVES.replace("SECONDS", "0.2") + hangs + SERVER));
    let set = |value: &str| site.user.types(0, &format!("printf {value} | embermesh secret set GREETING"));
    set("first");
    site.deploy("--volume --min-warm 1 --secret GREETING");
    set("wrong");
    until("the start hangs", || site.user.types(0, "embermesh action logs web").contains("it hangs"));
    set("right");
    // Each of the two earlier containers has added a byte at its end.
    assert_eq!(site.about(1, "/count"), 3);
    let log = site.user.types(0, "embermesh action logs web");
    assert_eq!(log.matches("one of its secrets has changed").count(), 2, "{log}");
}
