//! What an image writes outside the volume that it was given.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::{fs, thread};

use serde_json::Value;

use super::engine::{DockerMesh, Image, relay_at};
use crate::support::user::User;
use crate::support::{expect_words, until};

/// `/count` adds to the file `count` in this folder, which belongs to another user than root. So does SIGTERM, if `$SAVES` is set.
fn counter(folder: &str) -> String {
    let prelude = format!(
        "import os, signal, socket
assert not os.environ.get('BROKEN')
if not os.path.exists('{folder}/count'):
    os.makedirs('{folder}', exist_ok=True); os.chown('{folder}', 101, 101); os.chmod('{folder}', 0o700)
os.setuid(101)
os.environ.update(EMBERMESH_VOLUME='{folder}', GREETING=socket.gethostname())
signal.signal(15, lambda *_: (os.environ.get('SAVES') and open('{folder}/count', 'ab', 0).write(b'x'), os._exit(0)))
"
    );
    prelude + include_str!("../services/server.py")
}

fn mesh_of(nodes: usize) -> (DockerMesh, User) {
    let mesh = DockerMesh::with(nodes, |node| node.arg("--ingress=127.0.0.1:0"));
    let user = User::of(&mesh);
    (mesh, user)
}

fn get(mesh: &DockerMesh, path: &str) -> Value {
    let call = format!("curl -sS -m 60 -H 'Host: web.guest.localhost' {}{path}", mesh[1].status()["ingress_addr"]);
    let said = User::of(mesh).types(0, &call);
    serde_json::from_str(&said).expect(&said)
}

/// Imitates an engine that answers each call with an error of its own.
fn fail_all_calls_at(socket: &Path) {
    let listener = UnixListener::bind(socket).unwrap();
    thread::spawn(move || {
        for mut client in listener.incoming().map_while(Result::ok) {
            let answer = b"HTTP/1.1 500 Internal Server Error\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
            client.read(&mut [0; 4096]).and_then(|_| client.write_all(answer)).ok();
        }
    });
}

#[test]
#[ignore = "needs Docker and Python"]
fn the_paths_that_an_image_declares_are_kept_unless_it_is_disposable() {
    let python = Image::of_python_alone("declared");
    let image = python.running(&counter("/var/db"), &["--volume=/var/db", "--volume=/tmp"]);
    let (mesh, user) = mesh_of(2);
    let deploy = format!("embermesh deploy web --no-upload --image {}", image.0);
    expect_words(&user.types(0, &format!("! {deploy} --instances 2")), &["`/var/db` as a VOLUME", "--disposable"]);

    user.types(0, &format!("{deploy} --disposable"));
    assert_eq!(get(&mesh, "/count"), 1);
    assert_eq!(mesh[1].get("/mesh/v1/namespaces/guest/volumes").expect(200)["volumes"], Value::Array(Vec::new()));

    // The other node has to inspect the image, and the second deployment names only the path that its user knows of.
    let host_name = get(&mesh, "/")["greeting"].take();
    let keeping = format!("{deploy} --disposable=no --volume /data --api $n2");
    expect_words(&user.types(0, &keeping), &["the image declares `/var/db` as a VOLUME"]);
    assert_eq!(get(&mesh, "/count"), 2);
    user.types(0, &format!("{keeping} --env A=1"));
    assert_eq!(get(&mesh, "/count"), 3);
    assert_eq!(get(&mesh, "/")["greeting"], host_name);

    let later = image.running(&counter("/var/db"), &["--volume=/etc/more"]);
    let refused = user.types(0, &format!("! embermesh deploy web --no-upload --image {}", later.0));
    expect_words(&refused, &["`/etc/more` as a VOLUME, which its volume lacks"]);

    user.types(0, "embermesh action delete web && embermesh volume delete web --yes");
    user.types(0, &deploy);
    assert_eq!(get(&mesh, "/count"), 1);
    user.types(0, "embermesh action restart web");
    assert_eq!(get(&mesh, "/count"), 2);
    assert_eq!(get(&mesh, "/")["greeting"], "web");
    user.types(0, "embermesh action delete web && embermesh volume delete web --yes");
}

#[test]
#[ignore = "needs Docker and Python"]
fn an_added_volume_begins_with_what_the_container_has_saved_even_if_the_new_version_fails() {
    let python = Image::of_python_alone("seeded");
    let image = python.running(&counter("/data/db"), &[]);
    let (mesh, user) = mesh_of(1);
    user.types(0, &format!("embermesh deploy web --no-upload --image {} --env SAVES=1", image.0));
    assert_eq!(get(&mesh, "/count"), 1);
    let failed = user.types(0, "! embermesh deploy web --volume /data --volume /new --env BROKEN=1");
    expect_words(&failed, &["The version before has the new volume now"]);
    assert_eq!(get(&mesh, "/count"), 3);
    user.types(0, "embermesh action delete web && embermesh volume delete web --yes");
}

#[test]
#[ignore = "needs Docker and Python"]
fn a_database_in_an_images_own_files_stops_a_deployment_that_would_not_keep_it() {
    let python = Image::of_python_alone("layer");
    let shipping = python.after("open('/shipped.db', 'w').write('read only')");
    let prelude = "import os\nos.makedirs('/app', exist_ok=True)\nopen('/shipped.db', 'r+').read()\nopen('/app/site.db', 'a').write('x')\n";
    let image = shipping.running(&(prelude.to_owned() + &counter("/data")), &[]);
    let (_mesh, user) = mesh_of(1);
    user.types(0, &format!("embermesh deploy web --no-upload --image {}", image.0));
    for options in ["--env A=1", "--volume /data"] {
        expect_words(
            &user.types(0, &format!("! embermesh deploy web {options}")),
            &["would drop `/app/site.db`, which"],
        );
    }
    user.types(0, "embermesh deploy web --volume /app");
    let size = "embermesh exec web -- /usr/bin/python3 -c \"print(len(open('/app/site.db').read()))\"";
    assert_eq!(user.types(0, size).trim(), "2");
    user.types(0, "embermesh action delete web && embermesh volume delete web --yes");
}

#[test]
#[ignore = "needs Docker and Python"]
fn a_container_that_a_hung_or_failing_engine_keeps_from_being_searched_is_not_dropped() {
    let python = Image::of_python_alone("unsearched");
    let image = python.running(&counter("/data/db"), &[]);
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("docker.sock");
    let relay = relay_at(&socket);
    let mesh = DockerMesh::with(1, |node| {
        node.arg("--ingress=127.0.0.1:0").set("EMBERMESH_DOCKER_SOCKET", socket.to_str().unwrap())
    });
    let user = User::of(&mesh);
    user.types(0, &format!("embermesh deploy web --no-upload --image {}", image.0));
    assert_eq!(get(&mesh, "/count"), 1);
    let expect_refusals = || {
        for command in ["action restart web", "drain"] {
            expect_words(&user.types(0, &format!("! embermesh {command}")), &["could not be searched", "--force"]);
        }
    };
    relay.stall();
    expect_refusals();
    relay.resume();
    assert_eq!(get(&mesh, "/count"), 2);

    fail_all_calls_at(&relay.stop());
    expect_refusals();
    fs::remove_file(&socket).unwrap();
    let _relay = relay_at(&socket);
    until("the node is ready again", || mesh[1].get("/readyz").status == 200);
    assert_eq!(get(&mesh, "/count"), 3);
    // The mesh needs the engine to shut down.
    drop(mesh);
}
