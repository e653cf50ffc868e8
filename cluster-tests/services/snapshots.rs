//! Snapshots undo a deployment, a fill and a restore.

mod refusals;
mod undo;

use std::fs;

use serde_json::{Value, json};

use super::{DEPLOY, SERVER, Site};
use crate::support::disk::Disk;
use crate::support::{Place, Plan, expect_words, until};

/// A migration that spoils the count, and fails.
const FAILS: &str = "embermesh deploy web --run 'cd $EMBERMESH_VOLUME; seq 99 > count; touch half; exit 1'";

impl Site {
    /// The oldest first.
    pub(crate) fn snapshots(&self) -> Vec<Value> {
        self.snapshots_of(&self.volume()["id"])
    }

    pub(crate) fn snapshots_of(&self, volume: &Value) -> Vec<Value> {
        let path = format!("/mesh/v1/namespaces/guest/volumes/{}/snapshots", volume.as_str().unwrap());
        self.mesh[1].get(&path).expect(200)["snapshots"].as_array().unwrap().clone()
    }

    pub(crate) fn types(&self, line: &str) -> String {
        self.user.types(0, line)
    }

    /// Has the program's start wait until the test makes the file `go`, after it has spoilt the count.
    fn begin_migration(&self) -> std::process::Child {
        let go = self.user.home.join("go").display().to_string();
        let run = format!(
            "[ -e {go} ] || seq 99 > $EMBERMESH_VOLUME/count; until [ -e {go} ]; do echo working; sleep 0.1; done; exec python3 server.py"
        );
        let deploy = self.user.shell(&format!("exec embermesh deploy web --run '{run}' > said 2>&1")).spawn().unwrap();
        until("the migration has begun", || fs::read(self.count_file()).is_ok_and(|count| count.len() > 100));
        deploy
    }

    fn on_small_disk(disk: &Disk, plan: Plan) -> Self {
        let site = Self::start(plan);
        std::os::unix::fs::symlink(disk.path(), site.mesh[1].data_dir().join("volumes")).unwrap();
        site.deploy("--volume --prefer node=n1");
        assert_eq!(site.about(1, "/count"), 1);
        site
    }
}

#[test]
#[ignore = "needs Python"]
fn a_failed_deployment_gives_the_old_version_its_files_back_while_requests_wait() {
    let site = Site::with_volume(Plan::nodes(2));
    let said = site.under_load(2, &format!("! {FAILS} --api {}", site.mesh[2].settings.api));
    expect_words(&said, &["not deployed, and its volume is as it was"]);
    assert!(!site.count_file().with_file_name("half").exists());
    assert_eq!(site.about(2, "/count"), 2);
}

#[test]
#[ignore = "needs Python"]
fn a_snapshot_builds_on_no_piece_that_the_disk_has_damaged() {
    let site = Site::with_volume(Plan::nodes(1));
    let file = site.count_file().with_file_name("cold").display().to_string();
    site.types(&format!("head -c 100000 /dev/urandom | tee cold > {file}"));
    site.deploy("--env A=1");
    let volumes = site.mesh[1].data_dir().join("volumes").display().to_string();
    let pack = site.types(&format!("find {volumes} -path '*/snapshots/packs/*' -size +90k"));
    site.types(&format!("echo damage | dd of={} bs=1 seek=70000 conv=notrunc", pack.trim()));
    let said = site.types("! embermesh deploy web --run 'rm $EMBERMESH_VOLUME/cold; exit 1'");
    expect_words(&said, &["its volume is as it was"]);
    site.types(&format!("cmp cold {file}"));
}

#[test]
#[ignore = "needs Python"]
fn a_deployment_that_a_crash_of_the_agent_cuts_off_is_undone() {
    let mut site = Site::with_volume(Plan::nodes(1));
    let mut deploy = site.begin_migration();
    site.mesh.agent(1).kill_and_restart();
    deploy.wait().unwrap();
    assert_eq!(site.about(1, "/count"), 2);
}

#[test]
#[ignore = "needs Python"]
fn a_deployment_that_another_change_overtakes_is_undone() {
    let site = Site::with_volume(Plan::nodes(1));
    let mut deploy = site.begin_migration();
    site.types("embermesh action update web --annotation note later");
    assert!(!deploy.wait().unwrap().success());
    expect_words(&site.types("cat said"), &["is not deployed", "its volume is as it was"]);
    assert_eq!(site.about(1, "/count"), 2);
}

#[test]
#[ignore = "needs Python"]
fn a_version_that_has_served_keeps_its_writes_through_a_crash() {
    let mut site = Site::with_volume(Plan::nodes(1).set("EMBERMESH_ENGINE_MAX_ABSENCE", "0s"));
    let mut deploy = site.begin_migration();
    site.user.saves("go", "");
    assert!(deploy.wait().unwrap().success());
    let count = site.about(1, "/count").as_u64().unwrap();
    site.mesh.agent(1).kill_and_restart();
    assert!(count > 100 && site.about(1, "/count") == count + 1);
}

#[test]
#[ignore = "needs Python"]
fn a_restore_at_the_heir_goes_back_to_the_former_nodes_snapshot_and_can_be_undone() {
    let site = Site::with_volume(Plan::nodes(2));
    site.deploy("--env GREETING=new");
    assert_eq!(site.about(1, "/count?bytes=2000000"), 2_000_001);
    site.types("embermesh volume move web");
    let before = site.snapshots().pop().unwrap();
    assert_eq!([&before["cause"], &before["version"], &before["node"]], ["deployment", "0.0.1", "n1"]);
    expect_words(&site.types("embermesh volume snapshots web"), &["before a deployment", "together they take"]);
    let restore = format!("embermesh volume restore web {}", before["id"]);
    expect_words(&site.types(&format!("! {restore}")), &["replaces all files", "rollback web 0.0.1", "--yes"]);
    expect_words(&site.types("! embermesh volume restore web 7 --yes"), &["has no snapshot 7"]);
    let said = site.under_load(2, &format!("{restore} --yes"));
    assert_eq!(site.about(1, "/count"), 2);
    site.types(&format!("{} --yes", said.rsplit('`').nth(1).unwrap()));
    assert_eq!(site.about(1, "/count"), 2_000_002);
}

#[test]
#[ignore = "needs Python"]
fn a_version_without_a_trial_gets_a_snapshot_and_a_restart_gets_none() {
    let mut site = Site::with_volume(Plan::nodes(1).set("EMBERMESH_ENGINE_MAX_ABSENCE", "0s"));
    site.types("embermesh action restart web");
    assert_eq!(site.snapshots().len(), 1);
    site.mesh.agent(1).kill_and_restart();
    site.types(&format!("embermesh action update web --env GREETING=new --api {}", site.mesh[1].settings.api));
    assert_eq!(site.about(1, "/count"), 2);
    assert_eq!(site.snapshots()[1]["bytes"], 1);
}

#[test]
#[ignore = "needs Python"]
fn a_version_that_first_starts_after_a_move_gets_its_snapshot_at_the_heir() {
    let site = Site::with_volume(Plan::nodes(2));
    site.types("embermesh action update web --env GREETING=new; embermesh volume move web");
    assert_eq!(site.about(1, "/count"), 2);
    let last = site.snapshots().pop().unwrap();
    assert_eq!((&last["version"], &last["bytes"]), (&json!("0.0.1"), &json!(1)));
}

#[test]
#[ignore = "needs Python"]
fn a_snapshot_brings_back_the_files_that_a_single_node_has_lost() {
    let site = Site::with_volume(Plan::nodes(1));
    site.deploy("--env GREETING=new");
    fs::remove_dir_all(site.count_file().parent().unwrap()).unwrap();
    expect_words(&site.types("! embermesh volume recover web --yes"), &["volume snapshots"]);
    site.types(&format!("embermesh volume restore web {} --yes", site.snapshots()[1]["id"]));
    assert_eq!(site.about(1, "/count"), 2);
}

#[test]
#[ignore = "needs Python"]
fn a_daily_snapshot_is_made_once_the_last_is_a_day_old_and_only_ten_others_stay() {
    let mut site = Site::with_volume(Plan::nodes(1));
    let folder = site.count_file().parent().unwrap().with_file_name("snapshots");
    let first = fs::read(folder.join(format!("{}.json", site.snapshots()[0]["id"]))).unwrap();
    site.mesh.agent(1).stop();
    for at_ms in 1..=11 {
        let mut old: Value = serde_json::from_slice(&first).unwrap();
        old["at_ms"] = json!(at_ms);
        fs::write(folder.join(format!("{at_ms}.json")), old.to_string()).unwrap();
    }
    site.mesh.agent(1).restart();
    until("there is a daily one", || site.snapshots().last().unwrap()["cause"] == "daily");
    let all = site.snapshots();
    assert_eq!((all.len(), &all[0]["id"], &all[10]["bytes"]), (11, &json!(3), &json!(1)));
}

#[test]
#[ignore = "needs root and Python"]
fn a_migration_that_fills_the_disk_is_undone() {
    let place = Place::new();
    let disk = Disk::in_memory(&place, "8m");
    let site = Site::on_small_disk(&disk, Plan::nodes(1));
    let album = site.count_file().with_file_name("album");
    site.types(&format!("head -c 100000 /dev/urandom > {album:?}"));
    site.types("! embermesh deploy web --run 'cd $EMBERMESH_VOLUME; rm album; cat /dev/zero > count'");
    assert_eq!((site.about(1, "/count"), album.metadata().unwrap().len()), (json!(2), 100_000));
}

#[test]
#[ignore = "needs root and Python"]
fn snapshots_give_way_on_a_full_disk() {
    let place = Place::new();
    let disk = Disk::in_memory(&place, "8m");
    let site = Site::on_small_disk(&disk, Plan::nodes(1));
    site.types(&format!("head -c 2000000 /dev/urandom > {:?}", site.count_file().with_file_name("photos")));
    site.deploy("--env GREETING=new");
    until("their room is shown", || site.volume()["snapshots_mb"] == 2);
    disk.fill();
    until("they have gone", || site.volume()["snapshots_mb"].is_null());
    assert_eq!(site.about(1, "/count?bytes=1000000"), 1_000_001);
}

#[test]
#[ignore = "needs root and Python"]
fn a_volume_that_changes_all_the_time_is_saved_and_moved_from_a_full_disk() {
    let place = Place::new();
    let disk = Disk::in_memory(&place, "64m");
    let site = Site::on_small_disk(&disk, Plan::nodes(2));
    // More than a frozen pass keeps in memory.
    let rewrites = "import os, threading, time
def rewrite():
    while True:
        os.pwrite(file, os.urandom(40 << 20), 0); time.sleep(0.001)
file = os.open(os.environ['EMBERMESH_VOLUME'] + '/state', os.O_WRONLY | os.O_CREAT); os.pwrite(file, bytes(40 << 20), 0)
threading.Thread(target=rewrite, daemon=True).start()
";
    site.user.saves("web/server.py", &(rewrites.to_owned() + SERVER));
    site.deploy("--memory 400");
    disk.fill();
    assert_eq!(site.types("embermesh volume save web - | tar -xO count"), "x");
    expect_words(&site.types("embermesh volume move web"), &["is on n2"]);
    assert_eq!(site.about(1, "/count"), 2);
}

#[test]
#[ignore = "needs Python"]
fn a_fill_on_whose_files_the_service_does_not_start_fails_and_is_undone() {
    let site = Site::start(Plan::nodes(1));
    let refuses =
        "import os\nassert not os.path.exists(os.environ['EMBERMESH_VOLUME'] + '/unreadable'), 'wrong files'\n";
    site.user.saves("web/server.py", &(refuses.to_owned() + SERVER));
    site.types(&format!("{DEPLOY} --volume"));
    assert_eq!(site.about(1, "/count"), 1);
    let said = site.types("touch unreadable; ! tar -c unreadable | embermesh volume fill web - --yes");
    expect_words(&said, &["does not start on these files", "has its earlier ones again"]);
    until("it serves", || site.status(1, "/") == "200");
    assert_eq!(site.about(1, "/count"), 2);
    let said = site.types("mkdir app; printf xxxx > app/count; tar -c app | embermesh volume fill web - --yes");
    assert_eq!(site.about(1, "/count"), 5);
    site.types(&format!("{} --yes", said.rsplit('`').nth(1).unwrap()));
    assert_eq!(site.about(1, "/count"), 3);
}
