//! `init` and `join`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use serde_json::Value;

use super::capture::Capture;
use super::load::{ACTION, CREATE, Caller, PAYLOAD, under_load};
use super::{Host, Hosts, all_live, join, trust_of, until};
use crate::support::expect_words;

#[test]
#[ignore = "needs root"]
fn two_lines_make_a_mesh_and_a_host_that_was_not_invited_can_do_nothing() {
    let hosts = Hosts::new(3);
    let [first, second, stranger] = hosts.all() else { unreachable!() };
    let printed = first.ok(&["init"]);
    fs::write(first.home.join("hello.py"), "import socket\ndef main(args): return {'at': socket.gethostname()}")
        .unwrap();
    first.ok(&["action", "create", "hello", "hello.py"]);
    second.sh(printed.lines().find(|line| line.contains("embermesh join 10.9.0.1 EMBER1-")).unwrap());
    // At once, before gossip has introduced the two.
    assert!(second.ok(&["invoke", "hello"]).contains("host2"));

    stranger.start_with("embermesh agent --insecure --mesh 10.9.0.3:7411 --join 10.9.0.1");
    let mut node = Caller::on(first);
    until("the stranger is refused", || node.refusals("plaintext") > 0 && node.refusals("datagram_unsealed") > 0);
    stranger.fails(3, &["invoke", "hello"]);
    let pin = trust_of(first)["ca_pin"].as_str().unwrap().to_owned();
    stranger.fails(6, &["invoke", "hello", "--api", "https://10.9.0.1:3233", "--ca", &pin]);
    assert_eq!((first.member_state("host3"), stranger.member_state("host1")), (None, None));
    let mode = first.data_dir().join("trust/credentials.json").metadata().unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}

#[test]
#[ignore = "needs root"]
fn containers_run_the_same_line_at_each_start_in_any_order() {
    let hosts = Hosts::new(3);
    let [first, second, third] = hosts.all() else { unreachable!() };
    let init = "embermesh init --foreground --uses 2 --token-file ../token";
    let by_file = "embermesh join 10.9.0.1 --foreground --token-file ../token --wait 1m";
    let by_variable = "EMBERMESH_TOKEN=$(cat ../token) embermesh join 10.9.0.1 --foreground";
    std::thread::scope(|scope| {
        scope.spawn(|| second.start_with(by_file));
        until("the joiner waits", || second.log().contains("waiting"));
        first.start_with(init);
    });
    let token = fs::read_to_string(hosts.place.file("token")).unwrap();
    assert!(third.fails(2, &["join", "10.9.0.1"]).contains("EMBERMESH_TOKEN"));
    assert!(third.fails(2, &["join", "10.9.0.1", &token[..100]]).contains(&format!("{} characters", token.len())));
    assert!(third.fails(5, &["join", "10.9.0.1:7", &token]).contains("TCP port 7"));
    let namesake = ["join", "10.9.0.1", &token, "--node-id", "host2", "--data-dir", "other"];
    assert!(third.fails(6, &namesake).contains("has a member `host2`"));
    third.start_with(by_variable);
    let before = trust_of(first);
    hosts.all().iter().for_each(|host| host.stop());
    for (host, line) in [(third, by_variable), (second, by_file), (first, init)] {
        host.start_with(line);
    }
    all_live(hosts.all());
    assert_eq!(trust_of(first), before);
    assert!(!first.log().contains(&token));
}

#[test]
#[ignore = "needs root and tcpdump"]
fn an_open_mesh_is_secured_node_by_node_while_it_serves() {
    let hosts = Hosts::new(3);
    let [first, second, third] = hosts.all() else { unreachable!() };
    let capture = Capture::start(&hosts);
    start_open(hosts.all());
    first.ok(&CREATE);
    Caller::on(first).lease_from(third);
    let open = capture.finish(&hosts);
    assert!(open.shows(PAYLOAD) && open.shows("host2"), "a capture shows what is not encrypted");
    let record = first.json(&["invoke", ACTION]);
    assert!(first.fails(1, &["init"]).contains("stop that agent first"));

    under_load([second, third], || {
        first.stop();
        first.ok(&["init"]);
        all_live(hosts.all());
    });
    for (moving, other) in [(second, third), (third, second)] {
        assert_eq!(trust_of(first)["open"], true);
        under_load([first, other], || {
            moving.stop();
            join(first, moving);
            all_live(hosts.all());
        });
    }
    until("the mesh seals itself", || hosts.all().iter().all(|host| trust_of(host)["open"] == false));
    let capture = Capture::start(&hosts);
    under_load(hosts.all(), || drop(second.ok(&["activation", "get", record["activationId"].as_str().unwrap()])));
    let sealed = capture.finish(&hosts);
    assert!(!sealed.shows(PAYLOAD) && !sealed.shows("host2"));
}

#[test]
#[ignore = "needs root"]
fn sealing_a_mesh_keeps_the_actions_of_a_straggler_and_shuts_out_its_later_ones_until_it_joins() {
    let hosts = Hosts::new(3);
    let [first, straggler, newcomer] = hosts.all() else { unreachable!() };
    start_open(&hosts.all()[..2]);
    first.stop();
    first.ok(&["init"]);
    all_live(&hosts.all()[..2]);
    assert!(String::from_utf8_lossy(&first.run(&["doctor"]).stdout).contains("plaintext from 10.9.0.2:7411 until"));
    expect_words(&first.sh("! echo later | embermesh secret set KEY 2>&1"), &["host2", "trust seal"]);
    assert!(first.fails(4, &["eject", "host2"]).contains("trust seal"));
    assert!(straggler.fails(4, &["token"]).contains("open mesh"));
    straggler.ok(&CREATE);
    first.ok(&["trust", "seal"]);
    straggler.ok(&["action", "create", "late", "builtin:echo"]);
    first.wait_for_member("host2", "dead");
    first.ok(&["action", "get", ACTION]);
    first.fails(3, &["action", "get", "late"]);

    let all_listed = || until("unsigned entries are listed", || trust_of(first)["unlisted"] == serde_json::json!([]));
    all_listed();
    join(first, newcomer);
    newcomer.ok(&["action", "get", ACTION]);
    // A member offers an unsigned entry in another node's name.
    straggler.stop();
    newcomer.stop();
    newcomer.sh("cp ../host2/embermesh/store.redb embermesh");
    newcomer.start();
    until("the entry is refused", || Caller::on(first).refusals("wrong_sender") > 0);
    first.fails(3, &["action", "get", "late"]);

    join(first, straggler);
    all_listed();
    first.ok(&["action", "get", "late"]);
}

#[test]
#[ignore = "needs root"]
fn while_a_host_of_the_open_mesh_is_gone_no_member_takes_plaintext_from_another_and_a_secret_shuts_it_out() {
    let hosts = Hosts::new(4);
    let [first, gone, newcomer, stranger] = hosts.all() else { unreachable!() };
    init_without_the_second(&hosts);
    join(first, newcomer);
    first.wait_for_member("host3", "live");
    start_agent(stranger, "10.9.0.1,10.9.0.3");
    for member in [first, newcomer] {
        let mut caller = Caller::on(member);
        until("it refuses the stranger", || {
            caller.refusals("plaintext") > 0 && caller.refusals("datagram_unsealed") > 0
        });
        assert_eq!(member.member_state("host4"), None);
    }

    newcomer.sh("echo later | embermesh secret set PASSWORD");
    assert_eq!([first, newcomer].map(|member| trust_of(member)["open"].clone()), [false, false]);
    stranger.stop();
    let refused = Caller::on(first).refusals("datagram_unsealed");
    start_agent(gone, "10.9.0.1");
    until("the late node is refused", || Caller::on(first).refusals("datagram_unsealed") > refused);
    assert!(!gone.ok(&["secret", "list"]).contains("PASSWORD"));
}

#[test]
#[ignore = "needs root and faketime"]
fn plaintext_ends_at_a_time_that_no_restart_and_no_upgrade_renews() {
    for has_window in [true, false] {
        let hosts = Hosts::new(2);
        let first = hosts.host(1);
        init_without_the_second(&hosts);
        let until_ms = trust_of(first)["plaintext_until_ms"].as_u64().unwrap();
        let restart = |later: &str| {
            first.stop();
            if !has_window {
                // Credentials that were stored without a window.
                let file = first.data_dir().join("trust/credentials.json");
                let mut credentials: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
                credentials["state"].as_object_mut().unwrap().remove("plaintext").unwrap();
                fs::write(file, credentials.to_string()).unwrap();
            }
            let library = first.sh("faketime -m -f +0 printenv LD_PRELOAD");
            let clock = format!("LD_PRELOAD='{}' FAKETIME={later} FAKETIME_DONT_FAKE_MONOTONIC=1", library.trim());
            first.start_with(&format!("{clock} embermesh agent"));
        };
        restart("+30m");
        assert_eq!(trust_of(first)["plaintext_until_ms"], until_ms);
        restart("+61m");
        assert_eq!(trust_of(first)["open"], false);
        until("the mesh is sealed", || first.log().contains("now refuses plaintext"));
    }
}

/// The first two hosts have been an open mesh.
fn init_without_the_second(hosts: &Hosts) {
    let (first, gone) = (hosts.host(1), hosts.host(2));
    start_open(&hosts.all()[..2]);
    gone.signal("KILL");
    first.stop();
    first.ok(&["init"]);
    assert_eq!(trust_of(first)["plaintext_peers"], serde_json::json!([gone.mesh_addr()]));
}

fn start_open(hosts: &[Host]) {
    for host in hosts {
        start_agent(host, "10.9.0.1");
    }
    all_live(hosts);
    until("the first node has saved its peers", || {
        fs::read_to_string(hosts[0].data_dir().join("peers"))
            .is_ok_and(|peers| peers.lines().count() == hosts.len() - 1)
    });
}

fn start_agent(host: &Host, seeds: &str) {
    let (mesh, api) = (host.mesh_addr(), host.api_addr());
    host.start_with(&format!("embermesh agent --insecure --mesh {mesh} --api {api} --join {seeds}"));
}
