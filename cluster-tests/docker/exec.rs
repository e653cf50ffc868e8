//! `embermesh exec` in images.

use super::engine::{DockerMesh, Image};
use crate::services::exec::{
    Import, expect_a_fresh_command_to_get_time_after_a_hang_up, expect_a_fresh_container_to_have_the_volume_alone,
    expect_a_terminal_to_work, expect_no_process_after_a_killed_caller, expect_pipes_and_statuses_to_pass,
};
use crate::support::user::User;

#[test]
#[ignore = "needs Docker and Python"]
fn a_command_works_beside_the_server_and_in_a_fresh_container() {
    let python = Image::of_python_alone("exec");
    let image = python.running(include_str!("../services/server.py"), &["--user=101:101"]);
    let mesh = DockerMesh::with(1, |node| node);
    let user = User::of(&mesh);
    user.types(0, &format!("embermesh deploy web --no-upload --image {} --env GREETING=hello", image.0));
    for exec in ["embermesh exec web", "embermesh exec web --fresh"] {
        let about = "import os; print(os.getuid(), os.environ[\"GREETING\"])";
        assert_eq!(user.types(0, &format!("{exec} -- python3 -c '{about}'")), "101 hello\n");
        expect_pipes_and_statuses_to_pass(&user, exec);
        expect_a_terminal_to_work(&user, exec);
        expect_no_process_after_a_killed_caller(&user, exec);
    }
}

#[test]
#[ignore = "needs Docker and Python"]
fn a_fresh_container_of_an_image_has_the_volume_alone() {
    let python = Image::of_python_alone("fresh");
    let image = python.running(include_str!("../services/server.py"), &[]);
    let mesh = DockerMesh::with(1, |node| node.arg("--ingress=127.0.0.1:0"));
    let user = User::of(&mesh);
    user.types(0, &format!("embermesh deploy web --no-upload --image {} --volume /data", image.0));
    let count = format!("curl -s -m 60 -H 'Host: web.guest.localhost' {}/count", mesh[1].status()["ingress_addr"]);
    expect_a_fresh_container_to_have_the_volume_alone(&user, || user.types(0, &count));
    expect_a_fresh_command_to_get_time_after_a_hang_up(&user, || user.types(0, &count));
    user.types(0, "embermesh action delete web && embermesh volume delete web --yes");
}

#[test]
#[ignore = "needs Docker and Python"]
fn a_program_in_an_image_sees_no_end_of_its_input_when_its_caller_or_its_agent_goes() {
    let python = Image::of_python_alone("cut");
    let image = python.running(include_str!("../services/server.py"), &[]);
    let mut mesh = DockerMesh::with(1, |node| node);
    User::of(&mesh).types(0, &format!("embermesh deploy web --no-upload --image {} --volume /data", image.0));
    for exec in ["embermesh exec web", "embermesh exec web --fresh"] {
        let user = User::of(&mesh);
        Import::begin(&user, exec).kill_caller().expect_no_commit(&user);
        let import = Import::begin(&user, exec);
        mesh.agent(1).kill_and_restart();
        import.expect_no_commit(&User::of(&mesh));
    }
    let user = User::of(&mesh);
    let import = Import::begin(&user, "embermesh exec web");
    mesh[1].restart_in_place();
    import.expect_no_commit(&user);
    user.types(0, "embermesh action delete web && embermesh volume delete web --yes");
}
