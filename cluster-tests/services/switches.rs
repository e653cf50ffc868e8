//! A service with one instance is updated by stopping its old container first.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

use tempfile::NamedTempFile;

use super::{DEPLOY, HOST, SERVER, Site, read_until};
use crate::support::{Plan, expect_words, until};

/// The server exits if another holds its lock. It notes each start in the locked file.
fn with_lock(plan: Plan) -> (Site, NamedTempFile) {
    let (site, file) = (Site::start(plan), NamedTempFile::new().unwrap());
    let prelude = format!(
        "import fcntl, os, time
lock = open({:?}, 'a')
print(os.environ['GREETING'], file=lock, flush=True)
fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
time.sleep(1)
assert os.environ['GREETING'] != 'broken'
",
        file.path()
    );
    site.user.saves("web/server.py", &(prelude + SERVER));
    site.deploy("--instances 1 --env GREETING=first");
    (site, file)
}

impl Site {
    /// Runs the command while each node gets one request after another, none of which may fail.
    pub(super) fn under_load(&self, nodes: usize, command: &str) -> String {
        let is_over = &AtomicBool::new(false);
        std::thread::scope(|scope| {
            for node in 1..=nodes {
                scope.spawn(move || {
                    while !is_over.load(Ordering::Relaxed) {
                        self.about(node, "/?sleep=0.05");
                    }
                });
            }
            let said = scope.spawn(|| self.user.types(0, command)).join();
            is_over.store(true, Ordering::Relaxed);
            said.unwrap()
        })
    }
}

#[test]
#[ignore = "needs Python"]
fn each_version_starts_once_and_alone_while_the_requests_of_all_nodes_wait() {
    let (site, starts) = with_lock(Plan::nodes(3));
    for (node, greeting) in [(2, "second"), (3, "third"), (1, "fourth")] {
        site.under_load(3, &format!("{DEPLOY} --env GREETING={greeting} --api {}", site.mesh[node].settings.api));
        assert_eq!(site.about(node, "/")["greeting"], greeting);
    }
    assert_eq!(fs::read_to_string(starts).unwrap(), "first\nsecond\nthird\nfourth\n");
}

#[test]
#[ignore = "needs Python"]
fn a_failed_start_brings_the_old_version_back_for_the_requests_that_wait() {
    let (site, starts) = with_lock(Plan::nodes(2));
    expect_words(&site.under_load(2, &format!("! {DEPLOY} --env GREETING=broken")), &["AssertionError"]);
    assert_eq!(site.about(2, "/")["greeting"], "first");
    assert_eq!(fs::read_to_string(starts).unwrap(), "first\nbroken\nfirst\n");
}

#[test]
#[ignore = "needs Python"]
fn an_open_stream_gets_no_grace_in_a_switch() {
    let (site, _starts) = with_lock(Plan::nodes(2).set("EMBERMESH_PROTOCOL_STREAM_GRACE", "1h"));
    let mut stream = site.send(2, &format!("GET /events HTTP/1.1\r\nHost: {HOST}\r\n\r\n"));
    read_until(&mut stream, "data: 1");
    site.deploy("--env GREETING=second");
    assert_eq!(site.about(2, "/")["greeting"], "second");
}

#[test]
#[ignore = "needs Python"]
fn a_switch_fits_a_limit_of_one_container() {
    let (site, starts) = with_lock(Plan::nodes(2));
    site.user.types(0, "embermesh limits set guest --containers 1");
    site.under_load(2, &format!("{DEPLOY} --env GREETING=second"));
    assert_eq!(fs::read_to_string(starts).unwrap(), "first\nsecond\n");
}

/// Deploys a server that answers 500 until the shell's command beside it has made the file `migrated`.
fn update_that_fails_during(command: &str, exit_code: i32) -> String {
    let site = Site::start(Plan::nodes(1));
    site.deploy("--instances 1");
    let failing = SERVER.replace("self.head(200,", "self.head(200 if os.path.exists('migrated') else 500,");
    site.user.saves("web/server.py", &failing);
    let said =
        site.user.types(exit_code, &format!("embermesh deploy web --run '({command}) & exec python3 server.py'"));
    expect_words(&site.curl(1, 0, "/ -i"), &[" 200 "]);
    said
}

#[test]
#[ignore = "needs Python"]
fn a_new_version_that_only_answers_500_is_given_up_before_its_start_timeout() {
    expect_words(
        &update_that_fails_during("true", 1),
        &["does nothing to get ready", "answers 500", "more lines like"],
    );
}

#[test]
#[ignore = "needs Python"]
fn a_new_version_that_answers_500_while_it_migrates_keeps_its_time() {
    update_that_fails_during("for step in $(seq 13); do echo migrating; sleep 1; done; touch migrated", 0);
}

#[test]
#[ignore = "needs Python"]
fn a_new_version_on_the_wrong_port_is_given_up_before_its_start_timeout() {
    let site = Site::start(Plan::nodes(1));
    site.deploy("--instances 1");
    let said = site.user.types(1, "embermesh deploy web --run 'PORT=0 python3 server.py'");
    expect_words(&said, &["does nothing to get ready", "instead of port"]);
}

#[test]
#[ignore = "needs Python"]
fn a_first_version_that_names_a_database_which_does_not_exist_soon_fails_with_that_reason() {
    let site = Site::start(Plan::nodes(1));
    let failing = SERVER.replace("self.head(200,", "self.head(500,");
    site.user.saves("web/server.py", &format!("print('no database')\n{failing}"));
    let said = site.user.types(1, &format!("{DEPLOY} --env DB_HOST=bd.internal:5432"));
    expect_words(
        &said,
        &["it has printed: no database", "does nothing to get ready", "and says \"{", "DB_HOST names `bd.internal`"],
    );
}

#[test]
#[ignore = "needs Python"]
fn a_deployment_takes_the_place_of_one_whose_server_hangs_and_gets_the_volume_as_it_was() {
    let site = Site::start(Plan::nodes(1));
    site.deploy("--volume");
    assert_eq!(site.about(1, "/count"), 1);
    let hangs = "echo spoiled >> $EMBERMESH_VOLUME/count; echo it hangs; sleep 999";
    let mut earlier =
        site.user.shell(&format!("exec embermesh deploy web --run '{hangs}' > said 2>&1")).spawn().unwrap();
    until("its start hangs", || site.user.types(0, "embermesh action logs web").contains("it hangs"));
    site.deploy("--env GREETING=mended");
    assert!(!earlier.wait().unwrap().success());
    expect_words(&site.user.types(0, "cat said"), &["another change"]);
    assert_eq!(site.about(1, "/count"), 2);
}
