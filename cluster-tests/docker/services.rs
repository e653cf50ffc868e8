//! Images that are ordinary HTTP servers.

use std::fs;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::engine::{DockerMesh, Image, docker, try_docker};
use crate::support::user::User;
use crate::support::{expect_words, soon, until};

/// Begins as nginx does, tries its database, and has last words.
const PRELUDE: &str = "import os, signal, socket
os.mkdir('/cache'); os.chown('/cache', 101, 101); os.setgid(101); os.setuid(101)
ip, port = os.environ['DATABASE'].split(':')
os.environ['GREETING'] = f\"{os.environ['PORT']} {socket.socket().connect_ex((ip, int(port))) == 0}\"
signal.signal(15, lambda *_: (print('saved'), os._exit(0)))
";

fn server_image(python: &Image) -> Image {
    let program = PRELUDE.to_owned() + &include_str!("../services/server.py").replace("127.0.0.1", "0.0.0.0");
    python.running(&program, &["--expose=8123"])
}

#[test]
#[ignore = "needs Docker and Python"]
fn an_image_serves_only_through_the_node_reaches_the_host_only_if_allowed_and_starts_anew_after_a_crash_of_the_agent() {
    let python = Image::of_python_alone("service");
    let image = server_image(&python);
    let mut mesh = DockerMesh::with(1, |node| {
        node.arg("--ingress=127.0.0.1:0").set("EMBERMESH_PROTOCOL_CONCURRENT_GRACE", "200ms")
    });
    let (user, deploy) = (User::of(&mesh), format!("embermesh deploy web --no-upload --image {}", image.0));
    let greeting = |mesh: &DockerMesh| {
        let call = format!("curl -s -m 60 -H 'Host: web.guest.localhost' {} || true", mesh[1].status()["ingress_addr"]);
        soon("it answers", || serde_json::from_str::<Value>(&user.types(0, &call)).ok()?.get("greeting").cloned())
    };
    expect_words(&user.types(0, &format!("! {deploy}")), &["exit status 1"]);
    until("the failed container is gone", || mesh.docker.containers().is_empty());

    let bridge = mesh.place.cluster.clone();
    let of_bridge = |format| docker(&["network", "inspect", "-f", format, &bridge]).trim().to_owned();
    let host = of_bridge("{{(index .IPAM.Config 0).Gateway}}");
    let database = TcpListener::bind((host.as_str(), 0)).unwrap();
    user.types(0, &format!("{deploy} --env DATABASE={}", database.local_addr().unwrap()));
    until("it is paused", || mesh[1].containers().iter().any(|container| container["state"] == "paused"));
    assert_eq!(greeting(&mesh), "8123 False");

    mesh.agent(1).settings = mesh[1].settings.clone().set("EMBERMESH_SERVICES_REACH", &format!("{host}/32"));
    mesh.agent(1).kill_and_restart();
    until("its containers are gone", || mesh.docker.containers().is_empty());
    assert_eq!(greeting(&mesh), "8123 True");
    let own = of_bridge("{{range .Containers}}{{.IPv4Address}}{{end}}");
    let own = SocketAddr::new(own.split('/').next().unwrap().parse().unwrap(), 8123);
    assert!(TcpStream::connect_timeout(&own, Duration::from_secs(1)).is_err());

    // A slow Docker may use up the grace, or lose the last line.
    let mut ports = 9000..;
    until("a replaced program has saved its work", || {
        let port = ports.next().unwrap();
        User::of(&mesh).types(0, &format!("{deploy} --port {port}"));
        assert_eq!(greeting(&mesh), format!("{port} True"));
        until("the old one is gone", || mesh.docker.containers().len() == 2);
        User::of(&mesh).types(0, "embermesh action logs web").contains("saved")
    });
}

#[test]
#[ignore = "needs Docker and Python"]
fn an_image_starts_as_with_docker_run_and_is_stopped_with_its_own_signal() {
    let python = Image::of_python_alone("stopsignal");
    // It has Docker's capabilities without NET_RAW and MKNOD. sshd changes its root, and Redis empties its bounding set.
    let prelude = "import ctypes, os, signal, sys
assert os.getpid() == 1
assert 'CapEff:\\t00000000a00405fb' in open('/proc/self/status').read()
os.chroot('/')
assert ctypes.CDLL(None).prctl(24, 0, 0, 0, 0) == 0
sys.stdin.read()
signal.signal(3, lambda *_: (print('quit'), os._exit(0)))
";
    let program = prelude.to_owned() + include_str!("../services/server.py");
    let image = python.running(&program, &["--stop-signal=SIGQUIT"]);
    // Its base image's signal means nothing to this one.
    let program = program
        .replace("signal.signal(3, lambda *_: (print('quit')", "signal.signal(15, lambda *_: (print('terminated')");
    let derived = image.running(&program, &[]);
    let mesh = DockerMesh::with(1, |node| node);
    let user = User::of(&mesh);
    user.types(0, &format!("embermesh deploy web --no-upload --image {}", image.0));
    user.types(0, "embermesh action restart web");
    until("it has had the signal", || user.types(0, "embermesh action logs web").contains(" quit"));

    user.types(0, &format!("embermesh deploy web --no-upload --image {}", derived.0));
    user.types(0, "embermesh action restart web");
    until("it has had SIGTERM", || user.types(0, "embermesh action logs web").contains(" terminated"));
}

#[test]
#[ignore = "needs Docker and Python"]
fn an_image_that_runs_as_any_user_can_say_that_it_is_busy() {
    let python = Image::of_python_alone("busy");
    let image = python.running(include_str!("../services/server.py"), &["--user=101:101"]);
    let mesh = DockerMesh::with(1, |node| node.arg("--ingress=127.0.0.1:0"));
    let user = User::of(&mesh);
    user.types(0, &format!("embermesh deploy web --no-upload --image {}", image.0));
    user.types(0, &format!("curl -fsS -m 60 -H 'Host: web.guest.localhost' {}/job", mesh[1].status()["ingress_addr"]));
    user.types(0, "embermesh action restart web");
    until("it has finished", || user.types(0, "embermesh action logs web").contains("the job ends with 3600 s left"));
}

#[test]
#[ignore = "needs Docker and Python"]
fn a_volume_begins_with_the_images_files_and_outlives_a_crash_and_a_drain() {
    let python = Image::of_python_alone("volume");
    let image = python.running(include_str!("../services/server.py"), &[]);
    let mut mesh = DockerMesh::with(2, |node| node.arg("--ingress=127.0.0.1:0"));
    let on_file = format!("! embermesh deploy web --no-upload --image {} --volume /usr/bin/python3", image.0);
    expect_words(&User::of(&mesh).types(0, &on_file), &["/usr/bin/python3 is no folder"]);
    User::of(&mesh).types(0, "embermesh volume delete web --yes");
    // The program itself is in that folder.
    let deploy = format!("embermesh deploy web --no-upload --image {} --volume /data --volume /usr/bin", image.0);
    User::of(&mesh).types(0, &deploy);
    let count = |mesh: &DockerMesh| {
        let call = format!("curl -s -m 60 -H 'Host: web.guest.localhost' {}/count", mesh[1].status()["ingress_addr"]);
        User::of(mesh).types(0, &call)
    };
    assert_eq!(count(&mesh), "1");
    User::of(&mesh).types(0, "embermesh action restart web");
    assert_eq!(count(&mesh), "2");
    mesh.agent(1).kill_and_restart();
    assert_eq!(count(&mesh), "3");
    mesh.await_all_live();
    expect_words(&User::of(&mesh).types(0, "embermesh drain"), &["has moved to n2"]);
    assert_eq!(count(&mesh), "4");
    expect_words(
        &User::of(&mesh).types(0, &format!("! {deploy} --volume /more")),
        &["paths of its volume can't change"],
    );
    User::of(&mesh).types(0, "embermesh action delete web && embermesh volume delete web --yes");
}

#[test]
#[ignore = "needs Docker and Python"]
fn a_function_without_a_network_calls_an_image_of_its_namespace_until_that_has_written_too_much() {
    let python = Image::build("python.sh", "siblings", &[]);
    let program =
        "import os\nos.environ['EMBERMESH_VOLUME'] = '/tmp'\n".to_owned() + include_str!("../services/server.py");
    let image = python.running(&program, &[]);
    let images = format!("{{python = \"{}\"}}", python.0);
    let mesh =
        DockerMesh::with(1, |node| node.set("EMBERMESH_DOCKER_IMAGES", &images).set("EMBERMESH_ENGINE_FILES", "8MiB"));
    let user = User::of(&mesh);
    user.saves("ask.py", crate::services::siblings::ASKS);
    user.types(0, &format!("embermesh deploy web --no-upload --image {} && embermesh deploy ask.py", image.0));
    expect_words(&user.types(0, "embermesh invoke --result ask -p path=/web"), &["169.254.77.3"]);
    user.types(0, "embermesh invoke ask -p 'path=/web/count?bytes=20000000'");
    until("the image has been ended", || user.types(0, "embermesh action logs web").contains("(engine.files)"));
}

#[test]
#[ignore = "needs Docker and Python"]
fn files_below_a_volume_are_kept_when_a_later_image_declares_volumes_there() {
    let python = Image::of_python_alone("declares");
    let prelude = "import os\nos.makedirs('/data/db', exist_ok=True)\nos.environ['EMBERMESH_VOLUME'] = '/data/db'\n";
    let program = prelude.to_owned() + include_str!("../services/server.py");
    let plain = python.running(&program, &[]);
    let declaring = plain.running(&program, &["--volume=/data/db", "--volume=/data/new/logs"]);
    let with_link = plain.after("import os; os.makedirs('/data/db'); os.symlink('data', '/link')");
    let linking = with_link.running(&program, &["--volume=/link/db"]);
    let mesh = DockerMesh::with(1, |node| node.arg("--ingress=127.0.0.1:0"));
    let user = User::of(&mesh);
    let count = format!("curl -s -m 60 -H 'Host: web.guest.localhost' {}/count", mesh[1].status()["ingress_addr"]);
    for (image, expected) in [(&plain, "1"), (&declaring, "2"), (&linking, "3"), (&plain, "4")] {
        user.types(0, &format!("embermesh deploy web --no-upload --image {} --volume /data", image.0));
        assert_eq!(user.types(0, &count), expected);
    }
    user.types(0, "embermesh action delete web && embermesh volume delete web --yes");
}

#[test]
#[ignore = "needs Docker and Python"]
fn an_images_server_outlives_a_child_that_the_kernel_kills_and_its_log_tells_of_that() {
    let python = Image::of_python_alone("greedy");
    let greedy = "import os\nif not os.fork(): b'x' * (300 << 20); os._exit(0)\nassert os.wait()[1] == 9\n";
    let image = python.running(&(greedy.to_owned() + include_str!("../services/server.py")), &[]);
    let mesh = DockerMesh::with(1, |node| node);
    let user = User::of(&mesh);
    user.types(0, &format!("embermesh deploy web --no-upload --memory 128 --image {}", image.0));
    until("the log tells of it", || user.types(0, "embermesh action logs web").contains("has killed a process"));
}

/// An image with a volume, whose server prints the numbers, and at SIGTERM takes a second to count itself in the volume.
fn saving_mesh(name: &str, max_absence: &str) -> (DockerMesh, [Image; 2]) {
    let prelude = "import itertools, os, signal, threading, time
def save(*_):
    time.sleep(1)
    open('/data/count', 'ab', buffering=0).write(b'x')
    os._exit(0)
signal.signal(15, save)
threading.Thread(target=lambda: [(print('number', n), time.sleep(0.05)) for n in itertools.count()]).start()
";
    let python = Image::of_python_alone(name);
    let image = python.running(&(prelude.to_owned() + include_str!("../services/server.py")), &[]);
    let mesh =
        DockerMesh::with(1, |node| node.arg("--ingress=127.0.0.1:0").set("EMBERMESH_ENGINE_MAX_ABSENCE", max_absence));
    User::of(&mesh)
        .types(0, &format!("embermesh deploy web --no-upload --no-pause --image {} --volume /data", image.0));
    (mesh, [image, python])
}

fn get(mesh: &DockerMesh, path: &str) -> Value {
    let call = format!("curl -sS -m 60 -H 'Host: web.guest.localhost' {}{path}", mesh[1].status()["ingress_addr"]);
    let said = User::of(mesh).types(0, &call);
    serde_json::from_str(&said).expect(&said)
}

fn is_paused(mesh: &DockerMesh) -> bool {
    let label = format!("label=embermesh.cluster={}", mesh.place.cluster);
    !docker(&["ps", "--quiet", "--filter=status=paused", "--filter", &label]).trim().is_empty()
}

#[test]
#[ignore = "needs Docker and Python"]
fn a_server_outlives_restarts_and_a_crash_with_its_output_and_its_sockets_but_not_a_stop() {
    let (mut mesh, _images) = saving_mesh("outlives", "5m");
    let server = get(&mesh, "/")["instance"].take();
    (0..2).for_each(|_| mesh[1].restart_in_place());
    assert_eq!(get(&mesh, "/")["instance"], server);

    let numbers = |mesh: &DockerMesh| -> Vec<u64> {
        let log = User::of(mesh).types(0, "embermesh action logs web");
        log.lines().filter_map(|line| line.split_once("number ")?.1.parse().ok()).collect()
    };
    let (mut caller, processes) = crate::services::exec::begin_stubborn(&User::of(&mesh), "embermesh exec web");
    let last_seen = soon("it prints", || numbers(&mesh).pop());
    mesh.agent(1).kill();
    caller.wait().unwrap();
    until("it is paused", || is_paused(&mesh));
    mesh.agent(1).restart();
    assert_eq!(get(&mesh, "/")["instance"], server);
    let seen = soon("it prints on", || Some(numbers(&mesh)).filter(|seen| seen.last() > Some(&(last_seen + 60))));
    assert!(seen[0] <= last_seen + 20 && seen.is_sorted_by(|a, b| a + 1 == *b), "after {last_seen}: {seen:?}");
    until("no process of the command is left", || processes() == 0);
    let ask = "import os, socket, urllib.request
socket.socket(socket.AF_UNIX).connect(os.environ[\"EMBERMESH_BUSY\"])
urllib.request.urlopen(os.environ[\"EMBERMESH_SERVICES\"] + \"/web\")";
    User::of(&mesh).types(0, &format!("embermesh exec web -- python3 -c '{ask}'"));

    mesh.agent(1).halt();
    assert!(mesh.docker.containers().is_empty());
    mesh.agent(1).restart();
    assert_eq!(get(&mesh, "/count"), 2);
    User::of(&mesh).types(0, "embermesh action delete web && embermesh volume delete web --yes");
}

#[test]
#[ignore = "needs Docker and Python"]
fn a_server_ends_in_good_order_if_its_agent_stays_away_or_returns_with_other_rules() {
    let (mut mesh, _images) = saving_mesh("absent", "1s");
    mesh.agent(1).kill();
    until("its containers are gone", || mesh.docker.containers().is_empty());
    mesh.agent(1).settings = mesh[1].settings.clone().set("EMBERMESH_ENGINE_MAX_ABSENCE", "5m");
    mesh.agent(1).restart();
    assert_eq!(get(&mesh, "/count"), 2);

    mesh.agent(1).settings = mesh[1].settings.clone().set("EMBERMESH_SERVICES_REACH", "192.0.2.1/32");
    mesh.agent(1).kill_and_restart();
    assert_eq!(get(&mesh, "/count"), 4);
    User::of(&mesh).types(0, "embermesh action delete web && embermesh volume delete web --yes");
}

#[test]
#[ignore = "needs Docker and Python"]
fn a_server_that_was_started_without_the_guards_is_replaced_unless_it_has_a_database() {
    let python = Image::of_python_alone("unguarded");
    let prelude = "import os\nos.makedirs('/app', exist_ok=True)\nopen('/app/' + os.environ['FILE'], 'w').write('x')\n";
    let image = python.running(&(prelude.to_owned() + include_str!("../services/server.py")), &[]);
    for (file, is_kept, finding) in [("note.txt", false, "ran without"), ("site.db", true, "still runs without")] {
        let mut mesh = DockerMesh::with(1, |node| node.arg("--ingress=127.0.0.1:0"));
        let deploy = format!("embermesh deploy web --no-upload --no-pause --image {} --env FILE={file}", image.0);
        User::of(&mesh).types(0, &deploy);
        let server = get(&mesh, "/")["instance"].take();
        mesh.agent(1).kill();
        until("it is paused", || is_paused(&mesh));
        let containers = mesh[1].data_dir().join("containers");
        let mut records = mesh[1].container_folders().into_iter().map(|name| containers.join(name).join("record"));
        let record = records.find(|record| record.exists()).unwrap();
        let unguarded = fs::read_to_string(&record).unwrap().replace(r#"\"tasks\":1024"#, r#"\"tasks\":null"#);
        fs::write(record, unguarded).unwrap();

        mesh.agent(1).restart();
        assert_eq!(get(&mesh, "/")["instance"] == server, is_kept, "{}", mesh[1].log());
        until("doctor names the app", || {
            User::of(&mesh).types(0, "embermesh doctor || true").contains(&format!("guest/web {finding}"))
        });
        User::of(&mesh).types(0, "embermesh action delete web");
    }
}

#[test]
#[ignore = "needs Docker and Python"]
fn a_paused_image_gets_its_stop_timeout_and_its_log_tells_of_a_kill() {
    let prelude = "import os, signal, time
signal.signal(15, lambda *_: (time.sleep(12), open('/data/count', 'ab', buffering=0).write(b'x'), os._exit(0)))
";
    let python = Image::of_python_alone("stops");
    let image = python.running(&(prelude.to_owned() + include_str!("../services/server.py")), &[]);
    let mesh = DockerMesh::with(1, |node| {
        node.arg("--ingress=127.0.0.1:0").set("EMBERMESH_PROTOCOL_CONCURRENT_GRACE", "200ms")
    });
    let user = User::of(&mesh);
    let deploy = format!("embermesh deploy web --no-upload --image {} --volume /data", image.0);
    user.types(0, &format!("{deploy} --stop-timeout 1m"));
    until("it is paused", || is_paused(&mesh));
    user.types(0, &format!("{deploy} --stop-timeout 1s"));
    assert_eq!(get(&mesh, "/count"), 2);

    user.types(0, "embermesh action restart web");
    until("the log tells of it", || user.types(0, "embermesh action logs web").contains("--stop-timeout allows more"));
    assert_eq!(get(&mesh, "/count"), 3);
    user.types(0, "embermesh action delete web && embermesh volume delete web --yes");
}

/// Two processes wait for their child, as shells do. The second exits at SIGTERM, as npm does. The server behind them adds to the
/// count at its SIGTERM.
const SAVES_BEHIND_SHELLS: &str = "import os, signal, time
if os.fork(): os._exit(os.wait() and 0)
signal.signal(15, lambda *_: os._exit(0))
if os.fork(): os._exit(os.wait() and 0)
signal.signal(15, lambda *_: (time.sleep(1), open('/data/count', 'ab', buffering=0).write(b'x'), os._exit(0)))
";

#[test]
#[ignore = "needs Docker, Python and root"]
fn the_program_behind_the_shell_of_an_image_gets_the_signal_and_its_time() {
    let python = Image::of_python_alone("shells");
    let image = python.running(&(SAVES_BEHIND_SHELLS.to_owned() + include_str!("../services/server.py")), &[]);
    let mesh = DockerMesh::with(1, |node| node.arg("--ingress=127.0.0.1:0"));
    let user = User::of(&mesh);
    user.types(0, &format!("embermesh deploy web --no-upload --image {} --volume /data", image.0));
    user.types(0, "embermesh action restart web");
    assert_eq!(get(&mesh, "/count"), 2);
    user.types(0, "embermesh action delete web && embermesh volume delete web --yes");
}

/// Its `/server.py` takes a second at its stop signal, SIGINT, and adds to the count if it still has its network.
pub(super) fn interrupted_image(name: &str) -> [Image; 3] {
    let prelude = "import os, signal, socket, time
def save(*_):
    time.sleep(1)
    socket.if_nametoindex('eth0')
    open('/data/count', 'ab', buffering=0).write(b'x')
    print('has saved')
    os._exit(0)
os.makedirs('/data', exist_ok=True)
signal.signal(2, save)
";
    let program = prelude.to_owned() + include_str!("../services/server.py");
    let python = Image::of_python_alone(name);
    let with_server = python.after(&format!("open('/server.py', 'w').write({program:?})"));
    [with_server.running("", &["--stop-signal=SIGINT"]), with_server, python]
}

pub(super) const BEHIND_SHELLS: &str = r#"sh -c "python3 /server.py; true"; true"#;

#[test]
#[ignore = "needs Docker, Python and root"]
fn an_images_own_signal_gets_past_its_shells_from_the_agent_from_docker_and_from_the_keeper() {
    let images = interrupted_image("interrupted");
    let mut mesh =
        DockerMesh::with(1, |node| node.arg("--ingress=127.0.0.1:0").set("EMBERMESH_ENGINE_MAX_ABSENCE", "1s"));
    let user = User::of(&mesh);
    let options = format!("--volume /data --no-pause --stop-timeout 1m --run '{BEHIND_SHELLS}'");
    user.types(0, &format!("embermesh deploy web --no-upload --image {} {options}", images[0].0));
    user.types(0, "embermesh action restart web");
    assert_eq!(get(&mesh, "/count"), 2);

    // As at its own stop, Docker signals the server and its warden at once.
    until("the old one is gone", || mesh.docker.containers().len() == 2);
    let container = mesh[1].containers()[0]["container_id"].clone();
    let both = mesh.docker.containers();
    let began = Instant::now();
    // The node may have removed one before Docker answers.
    try_docker(&["stop", &both[0].0, &both[1].0]).ok();
    assert!(began.elapsed() < Duration::from_secs(60), "Docker has waited out the stop timeout");
    until("the node knows of the end", || mesh[1].containers().iter().all(|it| it["container_id"] != container));
    assert_eq!(get(&mesh, "/count"), 4);

    mesh.agent(1).kill();
    until("its containers are gone", || mesh.docker.containers().is_empty());
    mesh.agent(1).restart();
    assert_eq!(get(&mesh, "/count"), 6);
    User::of(&mesh).types(0, "embermesh action delete web && embermesh volume delete web --yes");
}

#[test]
#[ignore = "needs Docker and Python"]
fn a_stop_by_docker_gives_a_server_its_stop_timeout_and_a_signal_that_it_takes() {
    let prelude = "import os, signal, time
signal.signal(15, lambda *_: (time.sleep(1), open('/data/count', 'ab', buffering=0).write(b'x'), os._exit(0)))
";
    let python = Image::of_python_alone("stopped");
    let program = prelude.to_owned() + include_str!("../services/server.py");
    let image = python.running(&program, &[]);
    let derived = image.running(&program, &["--stop-signal=SIGQUIT"]);
    let mesh = DockerMesh::with(1, |node| node.arg("--ingress=127.0.0.1:0"));
    let user = User::of(&mesh);
    for image in [&image.0, &derived.0] {
        user.types(0, &format!("embermesh deploy web --no-upload --image {image} --volume /data --no-pause"));
        let container = mesh[1].containers()[0]["container_id"].clone();
        docker(&["stop", &mesh.docker.name(container.as_str().unwrap())]);
        until("the node knows of the end", || mesh[1].containers().iter().all(|it| it["container_id"] != container));
        assert_eq!(get(&mesh, "/count"), 2);
        user.types(0, "embermesh action delete web && embermesh volume delete web --yes");
        until("its containers are gone", || mesh[1].containers().is_empty());
    }
}

#[test]
#[ignore = "needs Docker and Python"]
fn the_next_agent_removes_the_containers_of_a_probe_that_was_cut_off() {
    let (mesh, [image, _python]) = saving_mesh("probed", "5m");
    let server = mesh.docker.name(mesh[1].containers()[0]["container_id"].as_str().unwrap());
    let label =
        docker(&["inspect", "-f", r#"embermesh.isolation={{index .Config.Labels "embermesh.instance"}}"#, &server]);
    docker(&["create", "--label", &label, "--name", &mesh.docker.name("n1-neighbour-1-1"), &image.0]);
    assert_eq!(mesh.docker.probes().len(), 1);
    mesh[1].restart_in_place();
    until("it is gone", || mesh.docker.probes().is_empty());
    User::of(&mesh).types(0, "embermesh action delete web && embermesh volume delete web --yes");
}
