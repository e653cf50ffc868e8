//! Agents that are not root.

use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use serde_json::json;

use super::engine::{Docker, relay_at, settings};
use super::services::{BEHIND_SHELLS, interrupted_image};
use crate::support::api::Api;
use crate::support::{Place, SOON, Settings, Start as _, expect_words, program, soon, until, within};

const NOBODY: u32 = 65534;

/// Starts the agent as the user `nobody`, who can read neither the build folder nor root's files.
fn spawn(place: &Place, agent: &Settings, env: &[(&str, &str)]) -> Child {
    chown(place.path(), Some(NOBODY), Some(NOBODY)).unwrap();
    let binary = place.file("embermesh");
    program::copy_to(&binary);
    let mut command = Command::new(&binary);
    command.args(agent.command().get_args()).arg("--until-stdin-closes");
    command.env_clear().envs(env.iter().copied()).uid(NOBODY).gid(NOBODY);
    command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

#[test]
#[ignore = "needs Docker and root"]
fn an_agent_without_the_right_to_use_the_engine_says_what_to_do() {
    let place = Place::new();
    let output = spawn(&place, &settings(Settings::new(&place, "n1")), &[]).wait_with_output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{said}");
    expect_words(&said, &["/var/run/docker.sock", "ermission denied", "group `docker`"]);
    assert!(Docker::of(&place).containers().is_empty());
}

#[test]
#[ignore = "needs Docker, Python and root"]
fn an_agent_that_may_use_the_engine_and_is_not_root_runs_containers_as_itself() {
    let place = Place::new();
    let socket = place.file("docker.sock");
    let _relay = relay_at(&socket);
    chown(&socket, Some(NOBODY), Some(NOBODY)).unwrap();
    let agent = settings(Settings::new(&place, "n1"));
    let mut child = spawn(&place, &agent, &[("EMBERMESH_DOCKER_SOCKET", socket.to_str().unwrap())]);
    let api = Api(agent.api);
    soon("it serves", || api.try_call("GET", "/readyz", b"").ok().filter(|answer| answer.status == 200));
    api.create_builtin("own", "echo", 1);
    let ran = api.run("own", &json!({}));
    let docker = Docker::of(&place);
    let user = super::engine::docker(&["inspect", "-f", "{{.Config.User}}", &docker.name(ran.container())]);
    assert_eq!(user, format!("{NOBODY}:{NOBODY}"));
    assert_eq!(api.containers()[0]["charged_mb"], 128);
    let doctor =
        Command::new(&agent.program).args(["doctor", "--api", &format!("http://{}", agent.api)]).output().unwrap();
    expect_words(&String::from_utf8_lossy(&doctor.stdout), &["charged their whole limits: only root"]);

    // It may not signal an image's processes itself.
    let images = interrupted_image("unprivileged");
    let embermesh = |args: &[&str]| {
        let mut command = Command::new(&agent.program);
        let output = command.args(args).env("EMBERMESH_API", agent.api.to_string()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    embermesh(&["deploy", "web", "--no-upload", "--image", &images[0].0, "--run", BEHIND_SHELLS]);
    embermesh(&["action", "restart", "web"]);
    until("the program behind the shells has saved", || embermesh(&["action", "logs", "web"]).contains("has saved"));

    api.post("/mesh/v1/leave", &json!({})).expect(202);
    let status = within(SOON, "it ends", || child.try_wait().unwrap());
    let left = docker.sweep();
    assert!(status.success() && left.is_empty(), "{status}, left: {left:?}");
}
