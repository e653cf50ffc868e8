//! A volume has a copy at a peer, and moves there with its service.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

use embermesh_host::clock::wall_ms;

use super::{HOST, SERVER, Site};
use crate::support::disk::Disk;
use crate::support::{Place, Plan, Settings, expect_words, until};

/// Moves one unit after the other from the first page of a mapped file to its last, so only a frozen copy has their sum.
const TRANSFERS: &str = "import mmap, os, threading, time
def transfer():
    with open(os.environ['EMBERMESH_VOLUME'] + '/ledger', 'w+b') as file:
        file.write(os.urandom(8 << 20)); file.flush()
        cells = memoryview(mmap.mmap(file.fileno(), 0)).cast('q')
    cells[0] = cells[-1] = 0
    ready.set()
    while True:
        cells[0] -= 1; cells[-1] += 1; time.sleep(0.0005)
ready = threading.Event(); threading.Thread(target=transfer, daemon=True).start(); ready.wait()
";

impl Site {
    /// Pauses the service, and waits for the copy that this causes.
    pub(crate) fn await_copy(&self) {
        let now_ms = wall_ms();
        self.user.types(0, &format!("embermesh pause --force {}", self.mesh[1].containers()[0]["container_id"]));
        until("a peer has a copy", || self.volume()["copy"]["as_of_ms"].as_u64() >= Some(now_ms));
    }

    fn types_at(&self, node: usize, command: &str) -> String {
        self.user.types(0, &format!("{command} --api {}", self.mesh[node].settings.api))
    }

    /// Runs the command while these nodes get one write after another, none of which may fail or be lost.
    fn under_writes(&self, nodes: &[usize], command: &str) -> String {
        let count = |node: usize| self.about(node, "/count").as_u64().unwrap();
        let (first, is_over) = (count(nodes[0]), AtomicBool::new(false));
        let write = |node| (0..).take_while(|_| !is_over.load(Ordering::Relaxed) && count(node) > first).count() as u64;
        std::thread::scope(|scope| {
            let writers = Vec::from_iter(nodes.iter().map(|node| scope.spawn(|| write(*node))));
            let said = scope.spawn(|| self.user.types(0, command)).join();
            is_over.store(true, Ordering::Relaxed);
            let writes: u64 = writers.into_iter().map(|writer| writer.join().unwrap()).sum();
            assert_eq!(count(nodes[0]), first + writes + 1);
            said.unwrap()
        })
    }
}

#[test]
#[ignore = "needs Python"]
fn each_drain_moves_the_volume_while_no_write_at_any_node_fails_or_is_lost() {
    let site = Site::with_volume(Plan::nodes(3));
    for _ in 0..2 {
        let node = site.volume()["node"].clone();
        let said = site.under_writes(&[1, 2, 3], &format!("embermesh drain --node {node}"));
        expect_words(&said, &["the volume of guest/web has moved to"]);
        assert_eq!(site.volume()["copy"]["node"], node);
    }
    expect_words(&site.deploy("--env GREETING=new"), &["version 0.0.2"]);
}

#[test]
#[ignore = "needs root and Python"]
fn a_leave_moves_the_volume_to_the_same_path_on_a_node_that_runs_it_as_another_user() {
    let confine =
        |node: Settings| if node.id == "n2" { node.set("EMBERMESH_ENGINE_CONFINEMENT", "required") } else { node };
    let mut site = Site::with_volume(Plan::nodes(2).each(confine));
    let path = site.curl(1, 0, "/volume");
    site.user.types(0, "embermesh leave");
    site.mesh.agent(1).expect_clean_end();
    assert_eq!(site.curl(2, 0, "/volume"), path);
    assert!(fs::symlink_metadata(path).is_err());
    assert_eq!(site.about(2, "/count"), 2);
}

#[test]
#[ignore = "needs Python"]
fn a_recovered_copy_serves_and_the_returning_node_keeps_its_later_writes_aside() {
    let mut site = Site::with_volume(Plan::nodes(2));
    site.await_copy();
    until("doctor shows it", || site.user.types(0, "embermesh doctor || true").contains("/guest/web has a copy on n2"));
    expect_words(&site.types_at(2, "! embermesh volume recover web --yes"), &["node n1 has the volume"]);
    let count = site.count_file();
    site.mesh.agent(1).kill();
    fs::write(count, "later").unwrap();
    until("the dead node is named", || site.curl(2, 0, "/").contains("volume is on node n1"));
    expect_words(&site.types_at(2, "! embermesh volume recover web"), &["is on n2, ", "s old", "--yes"]);
    site.types_at(2, "embermesh volume recover web --yes");
    assert_eq!(site.about(2, "/count"), 2);

    site.rejoin_first();
    assert_eq!(site.about(1, "/count"), 3);
    until("its files are set aside", || {
        site.user.types(0, "embermesh volume list || true").contains("web (superseded)")
    });
    let save =
        "embermesh volume save $(embermesh volume list 2> warnings | awk '/superseded/ {print $NF}') - | tar -xO count";
    assert_eq!(site.user.types(0, save), "later");
}

#[test]
#[ignore = "needs Python"]
fn the_copy_of_a_program_that_never_rests_is_of_one_moment() {
    let site = Site::start(Plan::nodes(2));
    site.user.saves("web/server.py", &(TRANSFERS.to_owned() + SERVER));
    site.deploy("--volume");
    until("a peer has a copy", || site.volume()["copy"].is_object());
    let copy = site.mesh[2].data_dir().join("volumes").join(site.volume()["id"].as_str().unwrap());
    let ledger = fs::read(copy.join("data/ledger")).unwrap();
    let [given, got] = [ledger.first_chunk(), ledger.last_chunk()].map(|cell| i64::from_ne_bytes(*cell.unwrap()));
    assert!(got > 0 && matches!(given + got, -1 | 0), "{given} and {got}");
    assert_eq!(site.about(1, "/count"), 1);
}

#[test]
#[ignore = "needs root and Python"]
fn an_heir_with_a_full_disk_vetoes_a_drain_and_a_leave() {
    let place = Place::new();
    let disk = Disk::in_memory(&place, "1m");
    let site = Site::start(Plan::nodes(2));
    std::os::unix::fs::symlink(disk.path(), site.mesh[2].data_dir().join("volumes")).unwrap();
    site.deploy("--volume");
    site.about(1, "/count?bytes=2000000");
    let mut events = site.mesh[1].events();
    expect_words(&site.under_writes(&[1, 2], "! embermesh drain"), &["has not begun", "node n2 refuses", "too full"]);
    assert!(events.any(|event| event["kind"] == "volume_vetoed"));
    site.user.types(0, "embermesh leave");
    until("the leave is given up", || {
        site.mesh[1].status()["leave_failed"].as_str().is_some_and(|why| why.contains("too full"))
    });
    disk.remount("size=9m");
    site.under_writes(&[1, 2], "embermesh drain");
    assert_eq!(site.volume()["node"], "n2");
}

#[test]
#[ignore = "needs Python"]
fn a_volume_comes_back_from_an_heir_on_which_its_service_does_not_start() {
    let site = Site::start(Plan::nodes(2));
    let only_here = format!(
        "import os\nassert os.path.realpath(os.environ['EMBERMESH_VOLUME']).startswith({:?})\n",
        site.mesh[1].data_dir()
    );
    site.user.saves("web/server.py", &(only_here + SERVER));
    site.deploy("--volume");
    assert_eq!(site.about(1, "/count"), 1);
    expect_words(&site.user.types(0, "! embermesh drain"), &["does not start on node n2"]);
    assert_eq!(site.about(2, "/count"), 2);
}

#[test]
#[ignore = "needs Python"]
fn a_disk_that_is_restored_from_an_old_snapshot_neither_serves_nor_overwrites_the_copy() {
    let mut site = Site::with_volume(Plan::nodes(2));
    let folder = site.mesh[1].data_dir().join("volumes");
    site.await_copy();
    until("the snapshot is made", || {
        site.user.shell(&format!("cp -aT {folder:?} snapshot")).status().unwrap().success()
    });
    assert_eq!(site.about(1, "/count"), 2);
    site.await_copy();
    site.mesh.agent(1).stop();
    site.user.types(0, &format!("rm -r {folder:?} && cp -a snapshot {folder:?}"));
    site.rejoin_first();
    expect_words(&site.curl(1, 0, "/count -i"), &[" 503 "]);
    until("the copy is on offer", || site.user.types(0, "embermesh volume list || true").contains("n1 (away)"));
    site.user.types(0, "embermesh volume recover web --yes");
    assert_eq!(site.about(1, "/count"), 3);
}

#[test]
#[ignore = "needs root and Python"]
fn a_volume_can_leave_a_full_disk() {
    let place = Place::new();
    let disk = Disk::in_memory(&place, "1m");
    let site = Site::start(Plan::nodes(2));
    std::os::unix::fs::symlink(disk.path(), site.mesh[1].data_dir().join("volumes")).unwrap();
    site.deploy("--volume");
    assert_eq!(site.about(1, "/count"), 1);
    disk.fill();
    expect_words(&site.user.types(0, "embermesh volume move web"), &["is on n2"]);
    assert_eq!(site.about(1, "/count"), 2);
}

#[test]
#[ignore = "needs Python"]
fn a_drain_whose_move_outlasts_its_deadline_begins_only_by_force() {
    let site = Site::with_volume(Plan::nodes(2));
    let _open = site.send(1, &format!("GET /held HTTP/1.1\r\nHost: {HOST}\r\n\r\n"));
    until("the request keeps the program from stopping", || site.mesh[1].containers()[0]["busy"] == 1);
    expect_words(&site.user.types(0, "! embermesh drain --deadline 1s"), &["has not begun", "reached its --deadline"]);
    assert_eq!(site.mesh[1].status()["draining"], false);
    expect_words(&site.user.types(0, "embermesh drain --deadline 1s --force || true"), &["guest/web did not move"]);
    assert_eq!(site.mesh[1].status()["draining"], true);
    site.user.types(0, "embermesh undrain");
    assert_eq!(site.about(1, "/count"), 2);
}

#[test]
#[ignore = "needs Python"]
fn the_node_of_a_copy_hands_it_on_before_it_leaves_and_stays_with_the_last() {
    let mut site = Site::with_volume(Plan::nodes(4));
    site.await_copy();
    let holder = |site: &Site| site.volume()["copy"]["node"].as_str().unwrap()[1..].parse::<usize>().unwrap();
    let first = holder(&site);
    site.types_at(first, "embermesh leave");
    site.mesh.agent(first).expect_clean_end();
    let last = holder(&site);
    assert_ne!(first, last);
    site.mesh.agent(1).kill();
    until("its node is away", || site.mesh.sees(last, "n1", "dead"));
    expect_words(&site.types_at(last, "! embermesh leave"), &["has the copy of guest/web", "volume recover"]);
    site.types_at(last, "embermesh volume recover web --yes");
    assert_eq!(site.about(last, "/count"), 2);
}

#[test]
#[ignore = "needs Python"]
fn a_leave_asks_before_it_gives_up_a_copy() {
    let mut site = Site::with_volume(Plan::nodes(2));
    site.await_copy();
    let said = site.types("! echo n | script -qec 'embermesh leave --node n2' /dev/null");
    expect_words(&said, &["no node can have a copy of the volumes of guest/web", "Go on?", "nothing was changed"]);
    expect_words(&site.types("embermesh leave --node n2 --force"), &["loses what n2 has: the copy of guest/web"]);
    site.mesh.agent(2).expect_clean_end();
}

#[test]
#[ignore = "needs Python"]
fn one_command_recovers_the_volumes_of_a_lost_node_in_all_namespaces() {
    let mut site = Site::with_volume(Plan::nodes(2));
    site.await_copy();
    site.deploy("--name /team/web --volume --prefer node=n1");
    until("both have a copy", || site.mesh[2].status()["volume_copies"].as_array().is_some_and(|all| all.len() == 2));
    site.mesh.agent(1).kill();
    until("its node is away", || site.mesh.sees(2, "n1", "dead"));
    expect_words(
        &site.types_at(2, "! embermesh volume recover --node n3 --yes"),
        &["no volume is away on a node `n3`"],
    );
    expect_words(&site.types_at(2, "! embermesh volume recover --node n1"), &["newest copy of web", "--yes"]);
    let said = site.types_at(2, "embermesh volume recover --node n1 --yes");
    expect_words(&said, &["/guest/web is on n2", "/team/web is on n2"]);
    assert_eq!(site.about(2, "/count"), 2);
}

#[test]
#[ignore = "needs Python"]
fn a_copy_is_recovered_if_the_node_has_lost_only_the_files() {
    let site = Site::with_volume(Plan::nodes(2));
    site.await_copy();
    fs::remove_dir_all(site.count_file().parent().unwrap()).unwrap();
    // The former node's volume gets another id, and may then be listed first.
    let id = site.volume()["id"].take();
    site.types("embermesh volume recover web --yes");
    assert_eq!(site.snapshots_of(&id).last().unwrap()["cause"], "recovery");
    assert_eq!(site.about(1, "/count"), 2);
}

#[test]
#[ignore = "needs Python"]
fn a_copy_that_has_lost_its_files_gets_them_again() {
    let site = Site::with_volume(Plan::nodes(2));
    site.await_copy();
    let copy = site.mesh[2].data_dir().join("volumes").join(site.volume()["id"].as_str().unwrap()).join("data");
    fs::remove_dir_all(&copy).unwrap();
    assert_eq!(site.about(1, "/count"), 2);
    site.await_copy();
    assert_eq!(fs::read(copy.join("count")).unwrap(), b"xx");
}
