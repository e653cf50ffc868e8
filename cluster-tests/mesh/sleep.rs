//! Containers in real swap, with both engines, and each way in which a swap fails.

use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::docker::engine::{DockerMesh, Image, born};
use crate::support::swap::{SWEEPS, Swap, Zswap, put_to_sleep, sleepers};
use crate::support::user::User;
use crate::support::{Agent, Browser, Mesh, Place, Plan, Settings, Start as _, expect_words, until};

const APPS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// n1 has memory for three apps. Other nodes have none.
fn with_budget(budget: &'static str) -> impl Fn(Settings) -> Settings {
    move |node| {
        let memory = if node.id == "n1" { "400MiB" } else { "128MiB" }.to_owned();
        Settings { memory, ..node }
            .set("EMBERMESH_ENGINE_SWAP", budget)
            .set("EMBERMESH_ENGINE_CELL_MEMORY", "0")
            .set("EMBERMESH_PROTOCOL_PAUSE_GRACE", "3s")
            .set("EMBERMESH_PROTOCOL_CONCURRENT_GRACE", "3s")
    }
}

fn create(at: &Agent, load_ms: u64) {
    let init = |key: &str, value: u64| json!({"key": key, "value": value.to_string(), "init": true});
    for name in APPS {
        let parameters = [init("load_ms", load_ms), init("hold_mb", 100)];
        let exec = json!({"kind": "builtin:1", "main": "echo"});
        at.create(name, &json!({"exec": exec, "limits": {"memory": 160}, "parameters": parameters}));
    }
}

/// Calls each app, and returns when its process was born.
fn round(at: &Agent) -> [u64; 6] {
    APPS.map(|name| born(&at.run(name, &json!({}))))
}

fn problems(at: &Agent) -> String {
    at.status()["sleep"]["problems"].to_string()
}

/// The first node sleeps, and the last one calls.
fn expect_all_kept(mesh: &Mesh) -> [u64; 6] {
    let caller = &mesh[mesh.agents.len()];
    create(caller, 2_000);
    let first = round(caller);
    put_to_sleep(&mesh[1], &APPS);
    let is_small = |c: &Value| c["state"] == "paused" && c["charged_mb"].as_u64() < c["swap_mb"].as_u64();
    assert!(sleepers(&mesh[1]).iter().all(is_small), "{:?}", mesh[1].containers());
    assert_eq!([0; 2].map(|_| caller.run("a", &json!({})).annotation("woken")), [json!(true), Value::Null]);
    assert_eq!(round(caller), first);
    put_to_sleep(&mesh[1], &APPS);
    first
}

fn expect_sleepers_gone_without_swap(at: &Agent, swap: &Swap) {
    until("one sleeps", || !sleepers(at).is_empty());
    swap.turn_off();
    until("the sleepers are gone", || sleepers(at).is_empty());
    until("the node knows why", || problems(at).contains("this host has no swap"));
    round(at);
}

/// Each call of these functions reads all of their 100 MB, and takes `mb` more.
fn create_readers_asleep(at: &Agent, names: &[&str], timeout_ms: u64) {
    let code = "import os, time, zlib\ntime.sleep(2)\nheld = os.urandom(100 << 20)\nsum = zlib.crc32(held)\n\
                def main(args):\n  more = b'x' * (args['mb'] << 20)\n  time.sleep(30 if more else 0)\n  \
                return {'whole': zlib.crc32(held) == sum}\n";
    for name in names {
        at.create(
            name,
            &json!({"exec": {"kind": "python:3", "code": code}, "limits": {"memory": 160, "timeout": timeout_ms}}),
        );
        at.run(name, &json!({"mb": 0}));
    }
    put_to_sleep(at, names);
}

#[test]
#[ignore = "needs root, Chromium, and a host without swap"]
fn a_peer_wakes_apps_that_memory_cannot_hold_and_a_swapoff_costs_only_their_warmth() {
    let swap = Swap::of(2048);
    let mesh = Plan::nodes(2).each(with_budget("2GiB")).start();
    expect_all_kept(&mesh);
    let user = User::of(&mesh);
    expect_words(
        &user.types(0, "embermesh containers; embermesh status; embermesh top"),
        &["asleep", "wakes", "sleepers: "],
    );
    let mut page = Browser::start(Command::new("sh"));
    page.open(&format!("http://{}/ui", mesh[2].settings.api));
    page.until("document.querySelector('.blocks .asleep') !== null");
    page.until(r"/sleepers, .+ in swap, [1-9]\d* wake/.test(document.body.innerText)");
    drop(page);
    expect_sleepers_gone_without_swap(&mesh[1], &swap);
}

#[test]
#[ignore = "needs Docker, root, and a host without swap"]
fn dockers_containers_sleep_are_adopted_asleep_and_go_when_the_swap_does() {
    let swap = Swap::of(2048);
    let mut mesh = DockerMesh::with(1, with_budget("2GiB"));
    let first = expect_all_kept(&mesh);
    until("all are paused", || mesh[1].containers().iter().all(|container| container["state"] == "paused"));
    mesh.agent(1).halt();
    mesh.agent(1).restart();
    until("they are adopted", || sleepers(&mesh[1]).len() >= 3);
    assert_eq!(round(&mesh[1]), first);
    expect_sleepers_gone_without_swap(&mesh[1], &swap);
}

#[test]
#[ignore = "needs Docker, root, Python, and a host without swap"]
fn the_containers_of_docker_and_of_processes_stay_within_one_nodes_memory_together() {
    let program = "import os\nheld = os.urandom(100 << 20)\n".to_owned() + crate::services::SERVER;
    let python = Image::of_python_alone("halves");
    let image = python.running(&program, &[]);
    let _swap = Swap::of(2048);
    let mesh = DockerMesh::of_both_engines(1, with_budget("2GiB"));
    for name in ["x", "y", "z"] {
        User::of(&mesh).types(0, &format!("embermesh deploy {name} --no-upload --image {} --memory 160", image.0));
    }
    create(&mesh[1], 0);
    APPS[..3].iter().for_each(|name| drop(mesh[1].run(name, &json!({}))));
    let sum_mb = |field| mesh[1].containers().iter().filter_map(|it| it[field].as_u64()).sum::<u64>();
    // Each engine's containers alone would fit. The figures include the supervisors and wardens.
    until("the rest is in swap", || sum_mb("swap_mb") >= 200 && sum_mb("memory_used_mb") <= 480);
    assert_eq!(mesh[1].containers().len(), 6);
}

#[test]
#[ignore = "needs root, and a host without swap"]
fn nothing_is_paged_out_while_all_fits_and_then_the_containers_stay_within_the_nodes_memory() {
    let _swap = Swap::of(2048);
    let mesh = Plan::nodes(1).each(with_budget("2GiB")).start();
    let sum_mb = |field| mesh[1].containers().iter().filter_map(|it| it[field].as_u64()).sum::<u64>();
    create(&mesh[1], 0);
    APPS[..3].iter().for_each(|name| drop(mesh[1].run(name, &json!({}))));
    until("all are paused", || mesh[1].containers().iter().all(|container| container["state"] == "paused"));
    assert_eq!(sum_mb("swap_mb"), 0);
    round(&mesh[1]);
    // The figures are rounded up, and include each container's supervisor.
    until("the rest is in swap", || sum_mb("swap_mb") >= 200 && sum_mb("memory_used_mb") <= 460);
}

#[test]
#[ignore = "needs root, Python, and a host without swap"]
fn a_woken_container_has_its_memory_whole_and_meets_its_limit_with_what_is_still_in_swap() {
    let _swap = Swap::of(2048);
    let mesh = Plan::nodes(1).each(with_budget("2GiB")).start();
    create_readers_asleep(&mesh[1], &["reads", "grows"], 60_000);
    let read = mesh[1].run("reads", &json!({"mb": 0}));
    assert!(read.annotation("woken") == true && read.record.to_string().contains(r#""whole":true"#), "{read:?}");
    expect_words(mesh[1].invoke("grows", &json!({"mb": 100})).error(), &["out of memory", "160 MB"]);
}

#[test]
#[ignore = "needs Docker, root, Python, and a host without swap"]
fn a_docker_image_that_serves_sleeps_through_a_restart_wakes_whole_and_meets_its_limit_with_what_is_still_in_swap() {
    let program = "import http.server, os, socketserver, time
time.sleep(4)
held = os.urandom(200 << 20)
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        more = b'x' * (int(self.path[1:] or 0) << 20)
        self.wfile.write(b'HTTP/1.0 200 OK\\r\\n\\r\\n' + held[::1 << 20].hex().encode())
socketserver.TCPServer(('', 8123), Handler).serve_forever()";
    let python = Image::of_python_alone("sleeper");
    let image = python.running(program, &["--expose=8123"]);
    let _swap = Swap::of(2048);
    let mesh = DockerMesh::with(1, |node| with_budget("2GiB")(node).arg("--ingress=127.0.0.1:0"));
    let user = User::of(&mesh);
    let take = |mb| format!("curl -sf -m 60 -H 'Host: web.guest.localhost' {}/{mb}", mesh[1].status()["ingress_addr"]);
    user.types(0, &format!("embermesh deploy web --no-upload --image {} --memory 320 --timeout 5m", image.0));
    let first = user.types(0, &take(0));
    put_to_sleep(&mesh[1], &["web"]);
    mesh[1].restart_in_place();
    until("it is adopted asleep", || sleepers(&mesh[1]).iter().any(|container| container["action"] == "web"));
    assert_eq!(user.types(0, &take(0)), first, "{}", mesh[1].log());
    user.types(0, &format!("! {}", take(200)));
    until("its end is explained", || mesh[1].log().contains("out of memory: over the limit of 320 MB"));
}

#[test]
#[ignore = "needs root, Python, and a host without swap"]
fn under_pressure_an_idle_app_gives_up_what_only_its_start_touched_and_keeps_what_its_calls_need() {
    let _swap = Swap::of(2048);
    let mesh = Plan::nodes(1).each(with_budget("2GiB")).start();
    let code = "import os\nloaded = os.urandom(90 << 20)\n".to_owned() + &SWEEPS.replace("MB", "20");
    let waits = |name: &str| {
        let path = format!("/api/v1/namespaces/_/actions/{name}?blocking=true&result=true");
        mesh[1].post(&path, &json!({})).expect(200)["waits"].as_u64().unwrap()
    };
    for (started, name) in (1..).zip(APPS) {
        mesh[1].create(name, &json!({"exec": {"kind": "python:3", "code": code}, "limits": {"memory": 160}}));
        waits(name);
        let cold = || mesh[1].containers().iter().filter(|it| it["swap_mb"].as_u64() >= Some(80)).count();
        until("what the starts have left is in swap", || started < 4 || cold() == started);
    }
    let waited = Vec::from_iter(APPS[4..].iter().map(|name| waits(name)));
    assert!(waited.iter().all(|pages| *pages < 200), "{waited:?}");
}

/// Its start fills so many `MB`, which compress well. A call writes to each page of the first `mb`, and tells how
/// much it has read from a disk for that.
const LOADS: &str = "import os, resource, zlib
loaded = bytearray(MB << 20)
for at in range(0, len(loaded), 4096):
    loaded[at:at + 256] = os.urandom(256)
def main(args):
    read_mb = lambda: resource.getrusage(resource.RUSAGE_SELF).ru_inblock >> 11
    before_mb = read_mb()
    loaded[:args['mb'] << 20:4096] = b'x' * (args['mb'] << 8)
    return {'sum': zlib.crc32(memoryview(loaded)[:args['mb'] << 20]), 'read_mb': read_mb() - before_mb}
";

#[test]
#[ignore = "needs root, Python, zswap, and a host without swap"]
fn starts_stay_compressed_until_more_apps_come_and_then_what_a_call_has_written_does_not_go_to_the_disk() {
    let swap = Swap::of(4096);
    let _zswap = Zswap::before(&swap);
    let mesh = Plan::nodes(1).each(with_budget("4GiB")).start();
    let node = &mesh[1];
    let call = |name: &str, mb: u64| {
        let result = node.run(name, &json!({"mb": mb})).result;
        ["sum", "read_mb"].map(|key| result[key].as_u64().unwrap())
    };
    let add = |name: &str, mb: u64| {
        let exec = json!({"kind": "python:3", "code": LOADS.replace("MB", &mb.to_string())});
        node.create(name, &json!({"exec": exec, "limits": {"memory": mb + 48}}));
        call(name, 1);
    };
    (0..9).for_each(|number| add(&format!("app{number}"), 80));
    until("all starts are compressed", || compressed_starts(node) == 9);
    let [sum, _] = call("app0", 60);
    assert!(swap.read_and_written_mb().iter().all(|mb| *mb < 50), "{:?}", swap.read_and_written_mb());

    node.restart_in_place();
    add("large", 350);
    (0..9).rev().for_each(|left| until("another start has left zswap", || compressed_starts(node) <= left));
    until("the starts are on the disk", || swap.read_and_written_mb()[1] > 600);
    let [later_sum, read_mb] = call("app0", 60);
    assert_eq!(later_sum, sum);
    assert!(read_mb < 10, "{read_mb} MB were read");
    let [_, unvisited_mb] = call("app4", 60);
    assert!(unvisited_mb > 0, "an app without such a call has read nothing either");
}

fn compressed_starts(node: &Agent) -> usize {
    let files = std::fs::read_dir(node.data_dir().join("containers")).unwrap().flatten();
    files.filter(|file| file.path().extension().is_some_and(|ending| ending == "compressed")).count()
}

#[test]
#[ignore = "needs root, and a host without swap"]
fn a_new_mesh_uses_its_hosts_swap_unasked_and_says_that_it_is_not_encrypted() {
    let _swap = Swap::of(2048);
    let mesh = Plan::nodes(1).each(with_budget("")).start();
    create(&mesh[1], 0);
    assert_eq!(round(&mesh[1]), round(&mesh[1]));
    expect_words(
        &User::of(&mesh).types(0, "embermesh doctor || true"),
        &["of 2047 MB of swap are taken", "not encrypted: /dev/loop", "embermesh swap on"],
    );
}

#[test]
#[ignore = "needs root, and a host without swap"]
fn a_node_whose_data_folder_is_encrypted_uses_no_plain_swap_unasked() {
    let _swap = Swap::of(256);
    let place = Place::new();
    // The agent's own view of /sys says that the disk of its data folder is one of dm-crypt.
    let enter = r#"mount -t tmpfs none /sys/dev/block; disk=/sys/dev/block/$(stat -c %Hd:%Ld "$0")
        mkdir -p $disk/dm; echo CRYPT-LUKS2 > $disk/dm/uuid; exec "$@""#;
    let folder = place.file(".");
    let encrypted = ["unshare", "--mount", "sh", "-ec", enter, folder.to_str().unwrap()].map(str::to_owned);
    let swaps = |wrapper: &[String], budget| {
        let settings = Settings { wrapper: wrapper.to_vec(), ..Settings::new(&place, "n1") };
        let mut node = with_budget(budget)(settings).start();
        let budget_mb = node.status()["sleep"]["budget_mb"].as_u64().unwrap();
        node.stop();
        budget_mb > 0
    };
    assert_eq!([swaps(&[], ""), swaps(&encrypted, ""), swaps(&encrypted, "128MiB")], [true, false, true]);
}

#[test]
#[ignore = "needs root, and a host without swap"]
fn a_node_that_used_no_swap_before_its_upgrade_uses_none_afterwards_and_says_why() {
    let _swap = Swap::of(2048);
    let mut mesh = Plan::nodes(1).each(with_budget("")).start();
    mesh.agent(1).stop();
    std::fs::remove_file(mesh[1].data_dir().join("swapping-mesh")).unwrap();
    mesh.agent(1).restart();
    assert_eq!(mesh[1].status()["sleep"]["budget_mb"], 0);
    expect_words(&mesh[1].log(), &["containers use no swap", "before its upgrade", "engine.swap"]);
}

#[test]
#[ignore = "needs root, Python, and a host without swap"]
fn a_team_that_sweeps_through_more_than_the_memory_does_not_page_out_anothers_busy_app() {
    let _swap = Swap::of(2048);
    let mesh = Plan::nodes(1).each(with_budget("2GiB")).set("EMBERMESH_PROTOCOL_PAUSE_GRACE", "1m").start();
    let call_with = |name: &str, args: Value| {
        let (namespace, name) = name.split_once('/').unwrap();
        let path = format!("/api/v1/namespaces/{namespace}/actions/{name}?blocking=true&result=true");
        mesh[1].post(&path, &args).expect(200)["waits"].as_u64().unwrap()
    };
    let call = |name| call_with(name, json!({}));
    for (path, mb) in [("quiet/actions/app", 80), ("loud/actions/a", 220), ("loud/actions/b", 220)] {
        let exec = json!({"kind": "python:3", "code": SWEEPS.replace("MB", &mb.to_string())});
        mesh[1]
            .put(&format!("/api/v1/namespaces/{path}"), &json!({"exec": exec, "limits": {"memory": 256}}))
            .expect(200);
    }
    // However long the disk takes for a sweep, the quiet app stays busy, without touching its memory.
    let sweep = || {
        thread::scope(|scope| {
            let loud = scope.spawn(|| ["loud/a", "loud/b", "loud/a", "loud/b"].map(call).iter().sum::<u64>());
            while !loud.is_finished() {
                call_with("quiet/app", json!({"rest_s": 0.5}));
            }
            loud.join().unwrap()
        })
    };
    // The node looks at its teams once a second.
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(3) {
        call("quiet/app");
        sweep();
    }
    call("quiet/app");
    let (loud, quiet) = (sweep(), call("quiet/app"));
    assert!(loud > 5_000 && quiet < 500, "the loud team waited for {loud} pages, and the quiet one for {quiet}");
}

#[test]
fn without_a_budget_doctor_says_what_evictions_have_cost() {
    let mesh = Plan::nodes(1).each(with_budget("0")).start();
    create(&mesh[1], 2_000);
    let began = Instant::now();
    while problems(&mesh[1]) == "null" && began.elapsed() < Duration::from_secs(120) {
        round(&mesh[1]);
    }
    assert_eq!(mesh[1].status()["sleep"]["sleeps"], 0);
    expect_words(
        &User::of(&mesh).types(0, "embermesh doctor || true"),
        &["that sleep would have saved", "set engine.swap"],
    );
}

mod deep {
    use super::*;

    #[test]
    #[ignore = "needs root, and a host without swap"]
    fn a_swap_that_is_full_costs_warmth_and_no_call() {
        let _swap = Swap::of(130);
        let mesh = Plan::nodes(1).each(with_budget("2GiB")).start();
        create(&mesh[1], 1_000);
        assert_ne!(round(&mesh[1]), round(&mesh[1]));
        expect_words(
            &User::of(&mesh).types(0, "embermesh doctor || true"),
            &["engine.swap is 2048 MB, but this host has only 129 MB"],
        );
    }

    #[test]
    #[ignore = "needs root, cgroup v1, and a host without swap"]
    fn a_swap_that_is_slow_costs_neither_warmth_nor_a_call() {
        let swap = Swap::of(2048);
        let mesh = Plan::nodes(1).each(with_budget("2GiB")).start();
        swap.throttle("write", 16 << 20).unwrap();
        create(&mesh[1], 1_000);
        assert_eq!(round(&mesh[1]), round(&mesh[1]));
    }

    #[test]
    #[ignore = "needs root, Python, cgroup v1, and a host without swap"]
    fn a_swap_that_slows_down_or_stalls_does_not_use_up_a_calls_timeout() {
        let swap = Swap::of(2048);
        let mesh = Plan::nodes(1).each(with_budget("2GiB")).start();
        create_readers_asleep(&mesh[1], &["stalls", "reads"], 4_000);
        // At least 50 MB are in swap.
        swap.throttle("read", 11 << 20).unwrap();
        let began = Instant::now();
        assert_eq!(mesh[1].run("reads", &json!({"mb": 0})).annotation("woken"), true);
        assert!(began.elapsed() > Duration::from_secs(4), "the call did not outlast its timeout");
        swap.throttle("read", 0).unwrap();
        // The kernel's readahead may have brought some of the other's pages back.
        put_to_sleep(&mesh[1], &["stalls"]);
        let stalled = swap.with_stall(Duration::from_secs(2), || mesh[1].run("stalls", &json!({"mb": 0})));
        assert_eq!(stalled.annotation("woken"), true, "{}", mesh[1].log());
    }
}
