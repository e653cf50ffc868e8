//! The keeper enforces the lease of a single service through Docker.

use nix::sys::signal::Signal;

use super::engine::{DockerMesh, Image};
use crate::support::user::User;
use crate::support::{soon, until};

#[test]
#[ignore = "needs Docker and Python"]
fn a_single_worker_under_a_stopped_agent_is_paused_before_another_starts_and_is_never_thawed() {
    let python = Image::of_python_alone("single");
    let image = python.running("import time\ntime.sleep(1000)", &[]);
    let mesh = DockerMesh::of(3);
    User::of(&mesh)
        .types(0, &format!("embermesh deploy jobs --no-upload --image {} --worker --prefer node=n1", image.0));
    let worker_at = |node: usize| Some(mesh[node].containers().first()?["container_id"].as_str()?.to_owned());
    let first = soon("it runs on the first node", || worker_at(1));
    until("Docker runs it", || mesh.docker.state(&first).as_deref() == Some("running"));

    mesh[1].signal(Signal::SIGSTOP);
    let second = soon("another node starts it", || worker_at(2).or_else(|| worker_at(3)));
    assert_eq!(mesh.docker.state(&first).as_deref(), Some("paused"));
    mesh[1].signal(Signal::SIGCONT);
    until("the paused one has gone", || mesh.docker.state(&first).is_none());
    until("the other one runs", || mesh.docker.state(&second).as_deref() == Some("running"));
}
