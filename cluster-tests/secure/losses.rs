//! A member whose files are lost or damaged is never less strict than before.

use super::{all_live, join, members, trust_of};
use crate::support::{Host, Hosts, expect_words, until};

/// Runs an agent that must end with this code, and returns what it said.
#[track_caller]
fn refusal(host: &Host, code: i32, line: &str) -> String {
    let ran = host.command("sh").args(["-c", &format!("timeout 20 env {line}")]).output().unwrap();
    assert_eq!(ran.status.code(), Some(code), "`{line}`: {ran:?}");
    String::from_utf8(ran.stderr).unwrap()
}

/// Makes a stopped member, and keeps a copy of its folder in `whole`.
fn stopped_member(host: &Host) {
    host.ok(&["init", "--insecure"]);
    host.stop();
    host.sh("cp -a embermesh whole");
}

fn damage(host: &Host, script: &str) {
    host.sh(&format!("rm -rf embermesh; cp -a whole embermesh; cd embermesh; {script}"));
}

/// Gives the host an `/etc` and a `/var/lib` of its own, and a stand-in for `systemctl`.
fn own_system_folders(host: &Host) {
    host.sh("mkdir /run/upper /run/work; mount -n -t overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work none /etc
             mkdir -p /etc/systemd/system /etc/embermesh bin; ln -s /bin/true bin/systemctl
             for place in /etc/systemd/system /etc/embermesh /var/lib; do mount -n -t tmpfs none $place; done");
}

#[test]
#[ignore = "needs root"]
fn a_member_without_usable_credentials_does_not_start_and_says_how_to_join_again() {
    let hosts = Hosts::new(1);
    let host = hosts.host(1);
    stopped_member(host);
    let folder = host.data_dir().display().to_string();
    let expect_refusal = |script: &str| {
        damage(host, script);
        let said = refusal(host, 2, "embermesh agent --insecure");
        expect_words(&said, &[&folder, "mount", "eject", "embermesh join", "restore", "on purpose"]);
    };
    ["rm -r *", "rm -r ../embermesh"].into_iter().for_each(expect_refusal);
    expect_words(&host.sh("! embermesh doctor"), &["FAILED", "was a member", "embermesh join"]);
    refusal(host, 2, "embermesh agent --data-dir ./embermesh/");

    // Each trace in the folder is enough: a folder may have moved, or be from a version that made no marks.
    host.sh("rm -r embermesh-members");
    for script in [
        "rm -r trust agent.toml",
        "rm -r *; cp ../whole/agent.toml .",
        "rm member agent.toml trust/credentials.json",
        "rm member agent.toml trust/*",
        "rm -r member agent.toml trust; ln -s nowhere trust",
        "rm member agent.toml; ln -sf nowhere trust/credentials.json",
        "rm member agent.toml; ln -sf credentials.json trust/credentials.json",
        "rm member agent.toml; : > trust/credentials.json",
        "sed -i s/revoked/rev0ked/ trust/credentials.json",
    ] {
        expect_refusal(script);
    }
    damage(host, "rm node.toml epoch");
    expect_words(&refusal(host, 2, "embermesh agent"), &["another data folder", "join again"]);
}

#[test]
#[ignore = "needs root"]
fn a_member_without_its_settings_starts_only_once_they_are_given_again() {
    let hosts = Hosts::new(1);
    let host = hosts.host(1);
    stopped_member(host);
    for script in ["rm agent.toml", "ln -sf nowhere agent.toml", "sed -i 1q agent.toml", ": > agent.toml"] {
        damage(host, script);
        expect_words(&refusal(host, 2, "embermesh agent"), &["agent.toml", "repeat `embermesh init`"]);
    }
    host.start_with("embermesh agent --config whole/agent.toml");
    host.stop();
    expect_words(&host.sh("embermesh init 2>&1"), &["already a member", "agent.toml is missing or empty"]);
    assert_eq!(host.json(&["status"])["mesh_addr"], "10.9.0.1:7411");
}

#[test]
#[ignore = "needs root"]
fn a_damaged_host_key_stops_the_start_and_a_lost_key_or_store_revives_no_revoked_key() {
    let hosts = Hosts::new(1);
    let host = hosts.host(1);
    let key = host.json(&["init"])["api_key"].as_str().unwrap().to_owned();
    host.ok(&["key", "revoke", key.split_once(':').unwrap().0]);
    host.stop();
    let host_key = host.sh("cat embermesh/trust/host.key; : > embermesh/trust/host.key");
    expect_words(&refusal(host, 1, "embermesh agent"), &["host.key", "damaged"]);
    host.sh("rm embermesh/trust/host.key embermesh/store.redb");
    host.start();
    host.ok(&["members"]);
    for key in [&key, host_key.trim()] {
        host.fails(6, &["members", "--auth", key]);
    }
}

#[test]
#[ignore = "needs root"]
fn join_and_init_mend_a_member_without_credentials_and_open_no_mesh_port() {
    let hosts = Hosts::new(2);
    let [first, second] = members(&hosts);
    second.stop();
    second.sh("rm -r embermesh/trust");
    first.ok(&["eject", "host2"]);
    join(first, second);
    all_live(hosts.all());

    // A folder with a store and peers, but no credentials, looks like one of an open mesh that is to be secured.
    until("the peer is saved", || first.data_dir().join("peers").exists());
    first.stop();
    first.sh("cd embermesh; rm -r trust agent.toml member");
    first.start_with("embermesh init --foreground");
    assert_eq!(trust_of(first)["open"], false);
    expect_words(&first.log(), &["NEW mesh"]);
}

#[test]
#[ignore = "needs root"]
fn the_unit_the_boot_line_and_the_hosts_mark_each_outlast_the_data_folder() {
    let hosts = Hosts::new(1);
    let host = hosts.host(1);
    own_system_folders(host);
    let root = "env -u XDG_STATE_HOME PATH=$HOME/bin:$PATH embermesh";
    let boot_line = host.sh(&format!("{root} init --data-dir embermesh")).lines().last().unwrap().to_owned();
    host.stop();
    assert_eq!(host.sh("rm -r embermesh; ls -A /etc/embermesh"), "", "a temporary folder leaves no mark");
    expect_words(&refusal(host, 2, &boot_line), &["embermesh join", "leave out --secured"]);

    // A member from a version that made no marks.
    host.sh(&format!("mkdir -p /run/systemd/system; {root} init; rm -r /etc/embermesh/* /var/lib/embermesh/member"));
    host.sh("mv /var/lib/embermesh /var/lib/whole");
    expect_words(&refusal(host, 2, &format!("{root} agent")), &["/etc/systemd/system/embermesh.service"]);
    host.sh("rm /etc/systemd/system/embermesh.service; mv /var/lib/whole /var/lib/embermesh");
    host.sh(&format!("{root} agent --until-stdin-closes; rm -r /var/lib/embermesh"));
    let said = refusal(host, 2, &format!("{root} agent"));

    let mark = said.rsplit_once("on purpose, remove ").unwrap().1.trim();
    assert!(mark.starts_with("/etc/embermesh/members/"), "{said}");
    host.sh(&format!("rm {mark}; {root} agent --until-stdin-closes"));
}

#[test]
#[ignore = "needs root"]
fn an_open_node_still_starts_with_settings_of_its_own_and_after_a_refused_join() {
    let hosts = Hosts::new(2);
    let ([first], open) = (members(&hosts), hosts.host(2));
    open.fails(6, &["join", "10.9.0.1", &first.ok(&["token", "-q", "--ttl", "1ms"])]);
    open.sh("echo 'node.threads = 1' > embermesh/agent.toml");
    open.start();
    open.ok(&["members"]);
}
