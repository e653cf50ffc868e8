//! A Docker daemon restarts while its containers keep running (`"live-restore": true`). The test starts its own daemon,
//! because it must not stop a shared one.

use std::fs::{self, File};
use std::io::Read as _;
use std::process::{Child, Command, Stdio};
use std::thread;

use serde_json::json;
use tempfile::TempDir;

use super::engine::{Docker, born, settings, try_docker};
use crate::support::place::processes_of;
use crate::support::{Mesh, Plan, Ran, SOON, container_path, healed, poll, until};

const GROUPS: &str = "/sys/fs/cgroup";

#[test]
#[ignore = "needs Docker and root"]
fn a_docker_daemon_that_restarts_with_live_restore_costs_no_container() {
    let mut own = OwnDocker::new();
    let socket = own.file("docker.sock");
    let mut mesh = Plan::nodes(1).each(|node| settings(node).set("EMBERMESH_DOCKER_SOCKET", &socket)).start();
    for name in ["warm", "rested", "fresh"] {
        mesh[1].create_builtin(name, "sleep", 4);
    }
    let [warm, rested] = ["warm", "rested"].map(|name| mesh[1].run(name, &json!({"ms": 0})));
    pause(&mesh, &own, &rested);

    thread::scope(|scope| {
        let under_way = scope.spawn(|| mesh[1].run("warm", &json!({"ms": 3_000})));
        until("it runs", || mesh[1].containers().iter().any(|c| c["action"] == "warm" && c["busy"] == 1));
        own.kill();
        until("the node says that it is not ready", || {
            let answer = mesh[1].get("/readyz");
            answer.status == 503 && answer.json().to_string().contains("docker.sock")
        });
        assert_eq!(born(&mesh[1].run("warm", &json!({"ms": 0}))), born(&warm), "what runs serves on");
        assert_eq!(born(&under_way.join().unwrap()), born(&warm));
    });

    assert!(own.start(), "it did not come back:\n{}", own.log());
    healed("the node is ready again after the engine's restart", |_| mesh[1].get("/readyz").status == 200);
    // Docker refuses to attach to a paused container. Wait long enough to catch an agent that retries every second.
    mesh[1].run("fresh", &json!({"ms": 3_000}));
    assert!(own.log().matches("before attach").count() <= 1, "{}", own.log());
    expect_resumed(&mesh, "rested", &rested);
    pause(&mesh, &own, &warm);
    expect_resumed(&mesh, "warm", &warm);

    mesh[1].post("/mesh/v1/leave", &json!({})).expect(202);
    mesh.agent(1).expect_clean_end();
    assert_eq!(own.docker(&["ps", "-aq"]).as_deref(), Ok(""), "left behind");
}

/// Pauses the container. Returns once the daemon has persisted that state, which `inspect` waits for.
fn pause(mesh: &Mesh, own: &OwnDocker, ran: &Ran) {
    mesh[1].post(&container_path(ran.container(), "pause"), &json!({})).expect(200);
    let name = Docker::of(&mesh.place).name(ran.container());
    until("it is paused", || own.docker(&["inspect", "-f", "{{.State.Status}}", &name]).as_deref() == Ok("paused"));
}

#[track_caller]
fn expect_resumed(mesh: &Mesh, action: &str, before: &Ran) {
    let again = mesh[1].run(action, &json!({"ms": 0}));
    assert_eq!((born(&again), again.annotation("served")), (born(before), json!("resumed")), "{}", again.record);
}

/// A daemon in namespaces of its own, where it sees no bridge of the host's. Its mounts are gone with them.
#[derive(Debug)]
struct OwnDocker {
    folder: TempDir,
    /// Keeps the namespaces.
    holder: Child,
    daemon: Option<Child>,
}

impl OwnDocker {
    fn new() -> Self {
        let holder = holder().expect("this kernel gives no namespaces for networks and mounts");
        let folder = tempfile::Builder::new().prefix("embermesh-dockerd-").tempdir().unwrap();
        let mut own = Self { folder, holder, daemon: None };
        // Without this file the daemon reads the host's configuration.
        fs::write(own.file("daemon.json"), "{}").unwrap();
        assert!(own.start(), "a Docker daemon of its own does not start:\n{}", own.log());
        own
    }

    fn file(&self, name: &str) -> String {
        self.folder.path().join(name).to_str().unwrap().to_owned()
    }

    fn log(&self) -> String {
        fs::read_to_string(self.file("log")).unwrap_or_default()
    }

    /// The name of the parent control group of the daemon's containers.
    fn group(&self) -> String {
        self.folder.path().file_name().unwrap().to_str().unwrap().to_owned()
    }

    /// Starts the daemon and returns whether it responds. Does not panic if it doesn't, since cleanup after a failed
    /// test calls this too.
    fn start(&mut self) -> bool {
        let log = File::options().create(true).append(true).open(self.file("log")).unwrap();
        // Should this process be killed, so is the daemon.
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "nsenter", "--target", &self.holder.id().to_string(), "--net", "--mount"]);
        command.args(["dockerd", "--live-restore", "--config-file", &self.file("daemon.json")]);
        command.args(["--data-root", &self.file("root"), "--exec-root", &self.file("exec")]);
        command.args(["--pidfile", &self.file("pid"), "--host", &format!("unix://{}", self.file("docker.sock"))]);
        command.args(["--bridge", "none", "--iptables=false", "--ip6tables=false", "--storage-driver", "vfs"]);
        command.args(["--exec-opt", "native.cgroupdriver=cgroupfs", "--cgroup-parent", &format!("/{}", self.group())]);
        let daemon = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn().unwrap();
        let daemon = self.daemon.insert(daemon);
        let answers = poll(SOON, || match daemon.try_wait() {
            Ok(None) => asked(&self.folder, &["version"]).is_ok().then_some(true),
            _ => Some(false),
        });
        answers == Some(true)
    }

    /// Kills the daemon. Its containers keep running.
    fn kill(&mut self) {
        if let Some(mut daemon) = self.daemon.take() {
            let _ = daemon.kill();
            let _ = daemon.wait();
            // The daemon's containerd exits a moment later. Remove its pid file, or the next daemon would wait for it.
            let _ = fs::remove_file(self.file("exec/containerd/containerd.pid"));
        }
    }

    fn docker(&self, args: &[&str]) -> Result<String, String> {
        asked(&self.folder, args)
    }
}

impl Drop for OwnDocker {
    /// Removes the daemon's leftovers, which no other cleanup would find.
    fn drop(&mut self) {
        if self.daemon.is_some() || self.start() {
            for id in self.docker(&["ps", "-aq"]).unwrap_or_default().lines() {
                let _ = self.docker(&["rm", "-f", id]);
            }
        }
        self.kill();
        let _ = self.holder.kill();
        let _ = self.holder.wait();
        // containerd writes to the folder until it exits.
        poll(SOON, || processes_of(self.folder.path()).is_empty().then_some(()));
        // One folder for each controller, or one for all.
        let controllers = fs::read_dir(GROUPS).into_iter().flatten().flatten().map(|entry| entry.path());
        for root in controllers.chain([GROUPS.into()]) {
            let _ = fs::remove_dir(root.join(self.group()));
        }
    }
}

fn asked(folder: &TempDir, args: &[&str]) -> Result<String, String> {
    let host = format!("unix://{}", folder.path().join("docker.sock").display());
    try_docker(&[&["--host", &host][..], args].concat())
}

/// Starts an idle process that keeps new namespaces alive. It exits with this process.
fn holder() -> Option<Child> {
    let mut command = Command::new("unshare");
    command.args(["--net", "--mount", "sh", "-c", "echo; exec cat"]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;
    // The child writes a byte once it is in the namespaces.
    if child.stdout.as_mut()?.read_exact(&mut [0]).is_err() {
        let _ = child.wait();
        return None;
    }
    Some(child)
}
