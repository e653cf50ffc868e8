//! A service and its volume. The server is that of the chaos runs, which needs no interpreter.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use embermesh_chaos::counter::{self, Acknowledgement};

use crate::support::agent::BINARY;
use crate::support::api::text;
use crate::support::user::User;
use crate::support::{Agent, Mesh, Plan, SOON};

#[test]
fn a_service_answers_at_a_node_that_does_not_run_it() {
    let (mesh, _) = deployed("--require node=n1");
    get(&mesh[2], "/");
    assert_eq!((mesh[1].containers().len(), mesh[2].containers().len()), (1, 0));
}

#[test]
fn a_volume_keeps_its_files_through_a_restart_of_its_service_and_a_move() {
    let (mesh, user) = deployed("--volume --prefer node=n1");
    let count = || Acknowledgement::parse(&get(&mesh[1], counter::PATH)).unwrap().count;
    assert_eq!(count(), 1);
    user.types(0, "embermesh action restart web");
    assert_eq!((count(), mesh[2].containers().len()), (2, 0));
    user.types(0, "embermesh volume move web --to n2");
    assert_eq!((count(), mesh[2].containers().len()), (3, 1));
}

fn deployed(options: &str) -> (Mesh, User) {
    let mesh = Plan::nodes(2).arg("--ingress=127.0.0.1:0").start();
    let user = User::of(&mesh);
    user.saves("web/run.sh", &format!("exec '{BINARY}' __scenario http"));
    user.types(0, &format!("embermesh deploy web --run 'exec sh run.sh' {options}"));
    mesh.await_action("web");
    (mesh, user)
}

/// Returns the body of a 200.
#[track_caller]
fn get(at: &Agent, path: &str) -> String {
    let mut stream = TcpStream::connect(text(&at.status(), "ingress_addr")).unwrap();
    stream.set_read_timeout(Some(SOON)).unwrap();
    write!(stream, "GET {path} HTTP/1.0\r\nHost: web.guest.localhost\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert_eq!(response.split(' ').nth(1), Some("200"), "{response}");
    response.split_once("\r\n\r\n").unwrap().1.to_owned()
}
