//! How a service's command is started, checked and stopped, and where its output goes.

use std::fs;

use super::{SERVER, Site};
use crate::support::{Plan, Settings, expect_words, until};

#[test]
#[ignore = "needs Python"]
fn a_command_finds_the_scripts_and_modules_that_were_installed_on_another_machine() {
    let site = Site::start(Plan::nodes(1));
    site.user.saves("web/bin/serve", "#!/elsewhere/bin/python3.9\nimport server\n");
    site.user.types(0, "embermesh deploy web --env PORT=1 --run 'GREETING=$GUNICORN_CMD_ARGS serve'");
    assert_eq!(site.about(1, "/")["greeting"], "--timeout=0");
    site.user.types(0, "embermesh deploy web --env GUNICORN_CMD_ARGS=own");
    assert_eq!(site.about(1, "/")["greeting"], "own");
}

#[test]
#[ignore = "needs Python"]
fn a_failed_trial_shows_the_output_and_what_kept_the_program_from_being_ready() {
    let site = Site::start(Plan::nodes(1));
    let fails = |options: &str| site.user.types(0, &format!("! embermesh deploy web {options}"));
    expect_words(&fails("--run 'echo no database; exit 3'"), &["no database", "exit code 3"]);
    for (options, words) in [
        ("--run 'PORT=0 python3 server.py'", "it listens on 127.0.0.1:"),
        ("--run 'python3 server.py' --ready /moved", "GET /moved answers 302"),
    ] {
        // On a busy host, Python may need longer to listen at all.
        let mut tries = [2, 8, 30].into_iter().map(|seconds| fails(&format!("{options} --start-timeout {seconds}s")));
        assert!(tries.any(|said| said.contains(words)), "{options}");
    }
}

#[test]
#[ignore = "needs Python"]
fn a_trial_soon_tells_of_another_port_and_still_waits_for_the_right_one() {
    let site = Site::start(Plan::nodes(1));
    let line = "exec embermesh deploy web --run 'PORT=0 python3 server.py' --start-timeout 5m 2> said";
    let mut deploy = site.user.shell(line).spawn().unwrap();
    let said = || fs::read_to_string(site.user.home.join("said")).unwrap_or_default();
    until("it tells where the server listens", || said().contains("so far, it listens on 127.0.0.1:"));
    expect_words(&site.user.types(0, "embermesh action logs web"), &["not ready yet", "have it use $PORT"]);
    site.user.types(0, "! embermesh action logs other");
    assert!(deploy.try_wait().unwrap().is_none());
    deploy.kill().and_then(|()| deploy.wait()).unwrap();
}

#[test]
#[ignore = "needs Python"]
fn a_paused_program_gets_sigterm_and_time_to_end_and_any_node_shows_its_last_words() {
    let site = Site::start(Plan::nodes(2).memory_of(2, "128MiB").set("EMBERMESH_PROTOCOL_CONCURRENT_GRACE", "200ms"));
    let handler = "import signal\nsignal.signal(15, lambda *_: (time.sleep(0.5), print('saved'), os._exit(0)))\n";
    site.user.saves("web/server.py", &format!("{handler}{SERVER}"));
    site.user.types(0, "embermesh deploy web --run 'echo begun; python3 server.py; true'");
    site.mesh.await_action("web");
    let mut follower = site.user.shell("exec embermesh action logs web --follow --api $n2 > lines").spawn().unwrap();
    let lines = || fs::read_to_string(site.user.home.join("lines")).unwrap_or_default();
    until("it is paused", || site.mesh[1].containers()[0]["state"] == "paused" && lines().contains("begun"));
    site.deploy("");
    until("it has saved its work", || lines().contains("saved"));
    follower.kill().and_then(|()| follower.wait()).unwrap();
    assert_eq!(lines().matches("begun").count(), 1);
    let of_function = "embermesh action create f builtin:echo && ! embermesh action logs f";
    expect_words(&site.user.types(0, of_function), &["is no service"]);
}

#[test]
#[ignore = "needs Python"]
fn a_program_that_ignores_sigterm_is_killed() {
    let site = Site::start(Plan::nodes(1));
    site.user.types(0, "embermesh deploy web --run 'trap \"\" TERM; python3 server.py' && embermesh action delete web");
    until("its container is gone", || site.mesh[1].containers().is_empty());
}

#[test]
#[ignore = "needs Python"]
fn the_readiness_check_names_the_host_and_the_scheme_of_a_visitor() {
    let site = Site::start(Plan::nodes(1));
    let noted = "seen.append(self.path)";
    let of_visitor = "seen.append(self.headers['X-Forwarded-Proto'] + '://' + self.headers['Host'] + self.path)";
    site.user.saves("web/server.py", &SERVER.replace(noted, of_visitor));
    for (option, url) in [("", "http://web.guest.localhost/up"), ("--host shop.example", "https://shop.example/up")] {
        site.deploy(&format!("--ready /up {option}"));
        assert_eq!(site.about(1, "/")["seen"][0], url);
    }
}

#[test]
#[ignore = "needs root and Python"]
fn a_confined_program_reads_its_memory_limit_where_it_would_in_docker_and_cannot_raise_it() {
    let site = Site::start(Plan::nodes(1).set("EMBERMESH_ENGINE_CONFINEMENT", "required"));
    let script = "cd /sys/fs/cgroup; file=$(ls memory.max memory/memory.limit_in_bytes); echo 1G > $file; echo limit $(cat $file)";
    let said = site.user.types(1, &format!("embermesh deploy web --memory 200 --run '{script}'"));
    expect_words(&said, &[&format!("limit {}", 200 << 20), "Read-only"]);
}

#[test]
#[ignore = "needs Python"]
fn a_service_may_open_as_many_files_as_its_agent() {
    let wrapper = || ["prlimit", "--nofile=1024:5000"].map(Into::into).into();
    let site = Site::start(Plan::nodes(1).each(|node| Settings { wrapper: wrapper(), ..node }));
    site.deploy("");
    assert_eq!(site.user.types(0, "embermesh exec web -- sh -c 'ulimit -Sn; ulimit -Hn'"), "5000\n5000\n");
}
