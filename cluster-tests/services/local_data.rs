//! A database file outside a volume is neither split over several containers, nor dropped unasked.

use std::collections::BTreeSet;

use serde_json::json;

use super::{DEPLOY, Site};
use crate::support::faults::{faults, heal};
use crate::support::{Plan, at_once, expect_words, until};

/// Serves one request at a time. `/add` adds a row, `/name` tells the host's name, and all else counts the rows. The file has no
/// telling name, and is made by the first row, unless `$EARLY` is set.
const ROWS: &str = "import os, socket, sqlite3, time
from http.server import *
if os.environ.get('BROKEN'): raise SystemExit('broken')
file = os.path.join(os.environ.get('EMBERMESH_VOLUME', '.'), 'rows')
def run(sql):
    with sqlite3.connect(file) as db:
        db.execute('create table if not exists rows (at)')
        return db.execute(sql).fetchone()
if os.environ.get('EARLY'): run('select 1')
class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == '/add':
            run('insert into rows values (1)')
            time.sleep(0.1)
        body = b'%d' % run('select count(*) from rows') if os.path.exists(file) else b'0'
        if self.path == '/name': body = f'{socket.gethostname()} {socket.gethostbyname(socket.gethostname())}'.encode()
        self.send_response(200); self.send_header('Content-Length', len(body)); self.end_headers(); self.wfile.write(body)
HTTPServer(('127.0.0.1', int(os.environ['PORT'])), Handler).serve_forever()
";

impl Site {
    fn of_rows(plan: Plan) -> Self {
        let site = Self::start(plan);
        site.user.saves("web/server.py", ROWS);
        site
    }

    /// Its database has one row.
    fn with_row(plan: Plan, options: &str) -> Self {
        let site = Self::of_rows(plan);
        site.deploy(options);
        assert_eq!(site.about(1, "/add"), 1);
        site
    }

    fn expect_no_row_lost_in_a_rush(&self, rows_before: u64) {
        let nodes = self.mesh.agents.len();
        at_once(6, |visitor| (0..5).for_each(|_| drop(self.about(visitor % nodes + 1, "/add"))));
        let seen = at_once(12, |visitor| self.about(visitor % nodes + 1, "/").as_u64());
        assert_eq!(BTreeSet::from_iter(seen), [Some(rows_before + 30)].into());
    }
}

#[test]
#[ignore = "needs Python"]
fn a_rush_at_several_nodes_gets_no_second_container_just_after_the_first_write() {
    Site::with_row(Plan::nodes(3), "--concurrency 1").expect_no_row_lost_in_a_rush(1);
}

#[test]
#[ignore = "needs Python"]
fn a_database_that_is_made_at_the_start_leaves_one_of_the_warm_containers() {
    for two in ["--min-warm 2", "--always-on --instances 2"] {
        let site = Site::of_rows(Plan::nodes(2));
        let said = site.deploy(&format!("--env EARLY=1 {two}"));
        assert!(said.contains("has written `rows` outside a volume"), "{said}");
        assert_eq!(site.about(1, "/"), 0);
        until("one container is left", || site.containers_of("web").len() == 1);
        site.expect_no_row_lost_in_a_rush(0);
    }
}

#[test]
#[ignore = "needs Python"]
fn of_two_servers_that_are_always_on_only_the_one_that_writes_a_database_stays() {
    let site = Site::of_rows(Plan::nodes(2));
    site.deploy("--always-on --instances 2");
    until("both serve", || site.containers_of("web").iter().filter(|it| it["state"] == "warm").count() == 2);
    assert_eq!(site.about(1, "/add"), 1);
    until("one container is left", || site.containers_of("web").len() == 1);
    site.expect_no_row_lost_in_a_rush(1);
}

#[test]
#[ignore = "needs Python"]
fn idleness_removes_a_disposable_service_and_not_one_with_a_database() {
    let soon = ["EMBERMESH_PROTOCOL_CONCURRENT_GRACE", "EMBERMESH_PROTOCOL_IDLE_TIMEOUT"];
    let site = Site::with_row(soon.into_iter().fold(Plan::nodes(1), |plan, key| plan.set(key, "1s")), "");
    site.user.types(0, &format!("{DEPLOY} --name spare --disposable --env EARLY=1"));
    until("the later service is removed", || site.containers_of("spare").is_empty());
    assert_eq!(site.about(1, "/"), 1);
    expect_words(&site.user.types(0, "embermesh doctor || true"), &["guest/web has written `rows` outside a volume"]);
}

#[test]
#[ignore = "needs Python"]
fn no_command_at_any_node_drops_the_database_unless_it_is_forced() {
    let site = Site::of_rows(Plan::nodes(2));
    site.user.types(0, "echo 1 | embermesh secret set KEY");
    site.deploy("--require node=n1");
    site.deploy("--secret KEY");
    assert_eq!(site.about(1, "/add"), 1);
    for command in [
        &format!("{DEPLOY} --env A=1"),
        "embermesh action update web --set-env A=1",
        "embermesh action rollback web",
        "embermesh action restart web",
        "embermesh secret set KEY < web/server.py",
        "embermesh drain --node n1",
        "embermesh leave --node n1",
    ] {
        expect_words(&site.user.types(0, &format!("! {command} --api $n2")), &["`rows`", "outside a volume"]);
        assert_eq!(site.about(2, "/"), 1, "{command}");
    }
    expect_words(&site.deploy(""), &["unchanged"]);
    for command in
        [&format!("{DEPLOY} --env A=1"), "embermesh action restart web", "embermesh secret set KEY < web/server.py"]
    {
        site.user.types(0, &format!("{command} --force"));
        until("it has a new container", || site.about(1, "/") == 0);
        assert_eq!(site.about(1, "/add"), 1);
    }
}

#[test]
#[ignore = "needs Python"]
fn a_backup_is_incomplete_until_the_database_is_in_a_volume() {
    let site = Site::with_row(Plan::nodes(1), "");
    let backup = "embermesh backup saved --password-file password";
    let check = "embermesh restore saved --password-file password --check";
    expect_words(&site.user.types(5, backup), &["the backup lacks a database", "`rows`"]);
    expect_words(&site.user.types(0, &format!("! {check}")), &["is incomplete"]);
    site.deploy("--volume");
    site.user.types(0, &format!("{backup} && {check}"));
}

#[test]
#[ignore = "needs Python"]
fn a_database_on_a_node_that_no_call_reaches_is_missed_by_a_backup_and_not_dropped() {
    let site = Site::of_rows(Plan::nodes(2).arg("--enable-fault-injection"));
    site.deploy("--env EARLY=1 --require node=n2");
    assert_eq!(site.about(1, "/add"), 1);
    // Gossip still passes, so the advert arrives.
    faults(&site.mesh[1], &json!({"links": [{"peer": "n2", "send": {"closed": true}}]}));
    until("a backup misses the database", || {
        let said = site.user.types(0, "embermesh backup saved --password-file password || echo exit code $?");
        said.contains("outside a volume on n2, which does not answer") && said.contains("exit code 5")
    });
    expect_words(&site.user.types(0, "! embermesh action restart web"), &["a container on n2", "does not answer"]);
    heal(&site.mesh);
}

#[test]
#[ignore = "needs Python"]
fn a_volume_that_is_added_to_a_command_begins_with_its_database() {
    let site = Site::with_row(Plan::nodes(2), "");
    expect_words(&site.deploy("--volume --api $n2"), &["look for `rows` in $EMBERMESH_VOLUME"]);
    assert_eq!(site.about(1, "/add"), 2);
}

#[test]
#[ignore = "needs Python"]
fn the_database_waits_in_the_volume_if_the_version_that_adds_it_fails() {
    let site = Site::with_row(Plan::nodes(1), "");
    expect_words(&site.user.types(0, &format!("! {DEPLOY} --volume --env BROKEN=1")), &["published all the same"]);
    // The old version would take this row into an empty database.
    assert_ne!(site.status(1, "/add"), "200");
    site.deploy("--unset-env BROKEN");
    until("it serves again", || site.status(1, "/") == "200");
    assert_eq!(site.about(1, "/"), 1);
}

#[test]
#[ignore = "needs Python and root"]
fn a_command_with_a_volume_has_the_name_of_its_service_on_every_node() {
    let site = Site::with_row(Plan::nodes(2), "--volume --prefer node=n1");
    assert_eq!(site.curl(1, 0, "/name"), "web 127.0.0.1");
    site.await_copy();
    site.user.types(0, "embermesh volume move web --to n2");
    assert_eq!(site.curl(2, 0, "/name"), "web 127.0.0.1");
}
