//! A volume outlives the containers of its service, and nothing takes its place.

use std::fs;

use serde_json::{Value, json};

use super::requests::owner_and_holder;
use super::{DEPLOY, Site};
use crate::support::{Place, Plan, Settings, expect_words, until};

impl Site {
    /// Its count stands at 1.
    pub(crate) fn with_volume(plan: Plan) -> Self {
        let site = Self::start(plan);
        site.deploy("--volume");
        assert_eq!(site.about(1, "/count"), 1);
        site
    }

    pub(super) fn volume(&self) -> Value {
        self.mesh[1].get("/mesh/v1/namespaces/guest/volumes").expect(200)["volumes"][0].take()
    }

    /// The file in the first node's volume to which `/count` adds.
    pub(super) fn count_file(&self) -> std::path::PathBuf {
        self.mesh[1].data_dir().join("volumes").join(self.volume()["id"].as_str().unwrap()).join("data/count")
    }

    /// Starts the first node again, which then has other addresses.
    pub(super) fn rejoin_first(&mut self) {
        self.mesh.rejoin(1);
        self.user.variables.extend([("EMBERMESH_API".into(), self.mesh[1].settings.api.to_string())]);
    }
}

#[test]
#[ignore = "needs Python"]
fn a_volume_outlives_deployments_a_rollback_to_a_version_without_it_and_its_service() {
    let site = Site::start(Plan::nodes(3));
    site.deploy("");
    let deployments = [
        format!("{DEPLOY} --volume"),
        "embermesh action rollback web 0.0.1".to_owned(),
        format!("{DEPLOY} --env GREETING=new --api {}", site.mesh[3].settings.api),
        "embermesh action restart web".to_owned(),
        "embermesh action update web web".to_owned(),
        format!("embermesh action delete web && {DEPLOY} --volume --api {}", site.mesh[2].settings.api),
    ];
    for (nth, command) in deployments.iter().enumerate() {
        site.user.types(0, command);
        site.mesh.await_action("web");
        assert_eq!(site.about(nth % 3 + 1, "/count"), nth + 1, "{command}");
    }
}

#[test]
#[ignore = "needs Python"]
fn an_evicted_service_gets_its_signal_and_finds_its_data_again() {
    let site = Site::start(Plan::nodes(1).memory_of(1, "256MiB").set("EMBERMESH_ENGINE_CHARGE", "limit"));
    let prelude = "import os, signal
signal.signal(15, lambda *_: (open(os.environ['EMBERMESH_VOLUME'] + '/count', 'ab', 0).write(b'x'), os._exit(0)))
";
    site.user.saves("web/server.py", &(prelude.to_owned() + super::SERVER));
    site.deploy("--volume --memory 256");
    site.user.types(0, "embermesh action create other builtin:echo --memory 256 && embermesh invoke other");
    site.await_line("has ended: it was evicted");
    assert_eq!(site.about(1, "/count"), 2);
}

#[test]
#[ignore = "needs Python"]
fn while_its_node_is_away_no_other_starts_the_service() {
    let mut site = Site::with_volume(Plan::nodes(2));
    site.deploy("--require node=n1");
    assert_eq!(site.volume()["node"], "n1");
    let is_refused = |site: &Site| site.curl(2, 0, "/").contains("volume is on node n1");
    expect_words(&site.user.types(0, "! embermesh leave"), &["no peer can run its service"]);
    expect_words(&site.user.types(0, "embermesh drain"), &["the volume of guest/web stays"]);
    until("the drained node is named", || is_refused(&site));
    site.mesh.agent(1).kill();
    site.rejoin_first();
    until("it serves again", || site.status(2, "/") == "200");
    assert_eq!(site.about(2, "/count"), 2);
    site.await_copy();
    site.mesh.agent(1).kill();
    until("the dead node is named", || is_refused(&site));
    let api = &site.mesh[2].settings.api;
    let anew = format!("embermesh action delete web --api {api} && ! {DEPLOY} --volume --api {api}");
    expect_words(&site.user.types(0, &anew), &["its volume stays", "belongs to node n1, which is away"]);
    assert!(site.mesh[2].containers().is_empty());
}

#[test]
#[ignore = "needs Python"]
fn a_service_whose_folder_is_missing_starts_only_when_that_is_back() {
    let site = Site::with_volume(Plan::nodes(1));
    let folder = site.mesh[1].settings.data_dir.join("volumes");
    fs::rename(&folder, folder.with_extension("away")).unwrap();
    expect_words(
        &site.user.types(0, &format!("! {DEPLOY} --volume --env GREETING=new")),
        &["can't be used", "restore volumes/"],
    );
    expect_words(&site.curl(1, 0, "/count -i"), &[" 503 "]);
    fs::rename(folder.with_extension("away"), &folder).unwrap();
    assert_eq!(site.about(1, "/count"), 2);
}

#[test]
#[ignore = "needs Python"]
fn a_volume_that_outgrows_its_size_stops_its_service_and_loses_nothing() {
    let site = Site::with_volume(Plan::nodes(1));
    site.deploy("--volume-size 1MiB");
    site.about(1, "/count?bytes=2000000");
    site.await_line("has ended: its volume holds 2 MiB, more than its 1 MiB");
    expect_words(&site.curl(1, 0, "/count -i"), &[" 503 "]);
    site.deploy("--volume-size 5MiB");
    assert_eq!(site.about(1, "/count"), 2_000_002);
    assert_eq!([&site.volume()["used_mb"], &site.volume()["size_mb"]], [2, 5]);
}

#[test]
#[ignore = "needs Python"]
fn doctor_and_a_metric_warn_of_a_nearly_full_volume_whose_size_is_raised_without_its_source() {
    let site = Site::start(Plan::nodes(1));
    site.deploy("--volume --volume-size 10MiB --env GREETING=kept");
    let is_counted = || String::from_utf8(site.mesh[1].get("/metrics").body).unwrap().contains("volumes_nearly_full 1");
    assert!(!is_counted());
    site.about(1, "/count?bytes=9000000");
    until("the metric counts it", is_counted);
    let said = site.types("rm -r web; embermesh doctor || true");
    expect_words(&site.types("! embermesh volume resize web 5MiB"), &["holds 9 M"]);
    site.types(said.split('`').find(|mend| mend.contains("volume resize")).unwrap());
    assert!(!is_counted() && site.about(1, "/")["greeting"] == "kept" && site.about(1, "/count") == 9_000_001);
}

#[test]
#[ignore = "needs strace and Python"]
fn the_agent_opens_nothing_in_the_volume_of_a_paused_service() {
    let place = Place::new();
    let trace = place.file("trace");
    let wrapper = ["strace", "-Dfqy", "-bexecve", "-etrace=openat", "-o", trace.to_str().unwrap()].map(str::to_owned);
    let site = Site::with_volume(Plan::nodes(1).each(|node| Settings { wrapper: wrapper.to_vec(), ..node }));
    let paused = site.volume()["id"].as_str().unwrap().to_owned();
    site.types(&format!("embermesh pause --force {}", site.mesh[1].containers()[0]["container_id"]));
    let writer = "while head -c 1M /dev/zero >> $EMBERMESH_VOLUME/log; do sleep 1; done & exec python3 server.py";
    site.types(&format!("embermesh deploy web --name awake --volume --run '{writer}'"));
    // Each measurement opens the folder of the other service.
    until("one measurement follows another with no look at the paused volume", || {
        let trace = fs::read_to_string(&trace).unwrap();
        let since = trace.rsplit(&paused).next().unwrap();
        since.lines().filter(|line| line.contains("/data\", O_RDONLY|O_NONBLOCK")).count() >= 3
    });
}

#[test]
#[ignore = "needs Python"]
fn a_container_that_ends_without_its_agent_leaves_no_link_behind() {
    let mut site = Site::with_volume(Plan::nodes(1).set("EMBERMESH_ENGINE_MAX_ABSENCE", "0s"));
    let path = std::path::PathBuf::from(site.curl(1, 0, "/volume"));
    site.mesh.agent(1).kill();
    until("the link has gone", || path.ancestors().nth(2).is_some_and(|folder| !folder.exists()));
}

#[test]
#[ignore = "needs Python"]
fn only_a_confirmed_command_deletes_a_volume_and_only_after_its_service() {
    let site = Site::with_volume(owner_and_holder());
    expect_words(&site.user.types(0, "! embermesh action update web builtin:echo"), &["has a volume"]);
    expect_words(&site.user.types(0, "embermesh export backup"), &["lacks the files in the volume"]);
    expect_words(&site.user.types(0, "! embermesh volume delete web --yes"), &["action delete web"]);
    site.user.types(0, "embermesh action delete web");
    expect_words(&site.deploy(""), &["has left a volume", "--volume"]);
    site.user.types(0, "embermesh action delete web");
    expect_words(&site.user.types(0, "! embermesh volume delete web"), &["volume of web on node n1", "--yes"]);
    site.user.types(0, &format!("embermesh volume delete web --yes --api {}", site.mesh[2].settings.api));
    site.deploy("--volume");
    assert_eq!(site.about(2, "/count"), 1);
}

#[test]
#[ignore = "needs Python"]
fn a_namespace_that_knows_the_id_of_anothers_volume_can_not_use_it() {
    let site = Site::with_volume(Plan::nodes(1));
    let api = &site.mesh[1].settings.api;
    let action: Value =
        serde_json::from_str(&site.user.types(0, &format!("curl -s {api}/api/v1/namespaces/guest/actions/web")))
            .unwrap();
    site.user.saves("copy.json", &json!({"exec": action["exec"]}).to_string());
    let deploy = format!("curl -s -X PUT --json @copy.json {api}/mesh/v1/namespaces/other/deploy/web");
    expect_words(&site.user.types(0, &deploy), &["can't be used (No such file"]);
    let delete = format!("curl -s -X DELETE {api}/mesh/v1/namespaces/other/volumes/{}", site.volume()["id"]);
    expect_words(&site.user.types(0, &delete), &["no live node has that volume"]);
}

#[test]
#[ignore = "needs root and Python"]
fn a_confined_program_writes_its_volume_and_can_say_that_it_is_busy() {
    let site = Site::with_volume(Plan::nodes(1).set("EMBERMESH_ENGINE_CONFINEMENT", "required"));
    site.about(1, "/job");
    site.deploy("--env GREETING=new");
    site.await_line("the job ends with 20 s left");
    assert_eq!(site.about(1, "/count"), 2);
}

#[test]
#[ignore = "needs Python"]
fn a_tar_that_was_saved_through_a_peer_brings_the_files_of_that_moment_back() {
    let site = Site::with_volume(owner_and_holder());
    let api = &site.mesh[2].settings.api;
    site.about(1, "/count?bytes=5000000");
    site.user.types(
        0,
        &format!("embermesh volume save web web.tgz --api {api} && tar -xzf web.tgz && [ $(wc -c < count) = 5000001 ]"),
    );
    expect_words(&site.user.types(0, "! embermesh volume save web web.tgz"), &["web.tgz exists"]);
    expect_words(&site.user.types(0, "! embermesh volume fill web web.tgz"), &["replaces all files", "--yes"]);
    expect_words(&site.user.types(0, "! embermesh volume fill web count --yes"), &["is no tar"]);
    assert_eq!(site.about(1, "/count"), 5_000_002);
    site.under_load(2, &format!("embermesh volume fill web web.tgz --yes --api {api}"));
    assert_eq!(site.about(2, "/count"), 5_000_002);
}

#[test]
#[ignore = "needs Python"]
fn a_variable_names_the_volume_wherever_it_is_typed() {
    let site = Site::start(Plan::nodes(1));
    site.user.saves("vars", "GREETING=${EMBERMESH_VOLUME}/b");
    site.deploy("--volume");
    let volume = site.curl(1, 0, "/volume");
    for (options, name) in [
        ("--env 'GREETING=$EMBERMESH_VOLUME/a'", "a"),
        ("--env-file vars", "b"),
        ("--set-env 'GREETING=$EMBERMESH_VOLUME/c'", "c"),
    ] {
        site.deploy("--annotation expand-volume false");
        assert!(!site.deploy(options).contains("plain text"));
        assert_eq!(site.about(1, "/")["greeting"], format!("{volume}/{name}"));
    }
}

#[test]
#[ignore = "needs Python"]
fn a_reference_that_stays_plain_text_is_pointed_out() {
    let site = Site::start(Plan::nodes(1));
    let said = site.deploy("--force --env 'GREETING=$EMBERMESH_VOLUME' --env 'BIND=:$PORT' --env 'WORD=pa$$word'");
    expect_words(&said, &["GREETING gets `$EMBERMESH_VOLUME`", "with --volume", "BIND gets `$PORT`"]);
    assert!(!said.contains("WORD gets"), "{said}");
    // An earlier release has stored its values without the annotation.
    expect_words(&site.deploy("--volume --annotation expand-volume false"), &["Set it again"]);
    assert_eq!(site.about(1, "/")["greeting"], "$EMBERMESH_VOLUME");
    expect_words(&site.user.types(0, "echo '$EMBERMESH_VOLUME' | embermesh secret set A"), &["as plain text"]);
    expect_words(&site.user.types(0, "embermesh package create p --env 'A=$EMBERMESH_VOLUME'"), &["as plain text"]);
}
