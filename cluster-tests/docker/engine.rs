//! Helpers that run a mesh on the host's Docker engine and inspect its containers.

use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::process::{Command, Stdio};

use embermesh::lab::harness::Relay;

use crate::support::{Agent, Mesh, Place, Plan, Ran, Settings, silence};

/// A mesh whose containers are Docker's. When dropped, it fails if one of them is left.
#[derive(Debug)]
pub(crate) struct DockerMesh {
    mesh: Option<Mesh>,
    pub(crate) docker: Docker,
}

/// The Docker resources of one cluster.
#[derive(Debug, Clone)]
pub(crate) struct Docker {
    pub(crate) cluster: String,
}

/// Starts a relay to the host's engine.
pub(crate) fn relay_at(socket: &Path) -> Relay {
    Relay::start(socket, Path::new(silence::SOCKET)).unwrap()
}

/// Runs `docker ARGS` and panics if it fails.
#[track_caller]
pub(crate) fn docker(args: &[&str]) -> String {
    // On a busy machine Docker may need a second try to pause a container.
    let could_not = |said: &Result<String, String>| said.as_ref().is_err_and(|said| said.contains("unable to freeze"));
    let first = try_docker(args);
    let said = if could_not(&first) { try_docker(args) } else { first };
    said.unwrap_or_else(|said| panic!("docker {args:?}: {said}"))
}

/// Runs `docker ARGS`. A failure returns Docker's error message.
pub(crate) fn try_docker(args: &[&str]) -> Result<String, String> {
    let output = Command::new("docker").args(args).output().unwrap();
    let said = if output.status.success() { &output.stdout } else { &output.stderr };
    let said = String::from_utf8_lossy(said).trim().to_owned();
    if output.status.success() { Ok(said) } else { Err(said) }
}

/// The node settings that every Docker test needs. From now on Docker's outages are recorded.
pub(crate) fn settings(settings: Settings) -> Settings {
    silence::listen();
    // No test has a registry, and none waits for one.
    let network = settings.cluster.clone();
    settings
        .arg("--engine")
        .arg("docker")
        .set("EMBERMESH_DOCKER_PULL", "never")
        .set("EMBERMESH_DOCKER_NETWORK", &network)
        // Longer than any test. Tests that need a pause override it.
        .set("EMBERMESH_PROTOCOL_PAUSE_GRACE", "60s")
}

impl DockerMesh {
    #[track_caller]
    pub(crate) fn of(count: usize) -> Self {
        Self::with(count, |settings| settings)
    }

    /// Only the first node can start containers of more than 128 MB, so the others use its containers.
    #[track_caller]
    pub(crate) fn where_one_has_room(count: usize) -> Self {
        Self::with(count, |mut node| {
            if node.id != "n1" {
                "128MiB".clone_into(&mut node.memory);
            }
            node
        })
    }

    #[track_caller]
    pub(crate) fn with(count: usize, set: impl Fn(Settings) -> Settings) -> Self {
        let plan = Plan::nodes(count).each(|node| set(settings(node)));
        let docker = Docker { cluster: plan.cluster().to_owned() };
        Self { mesh: Some(plan.start()), docker }
    }

    /// Nodes that run images in Docker, and all else as processes.
    #[track_caller]
    pub(crate) fn of_both_engines(count: usize, set: impl Fn(Settings) -> Settings) -> Self {
        Self::with(count, |mut node| {
            node.args.iter_mut().filter(|arg| *arg == "docker").for_each(|arg| *arg = "both".into());
            set(node)
        })
    }

    /// One node that runs each of these kinds of action in its image.
    #[track_caller]
    pub(crate) fn with_images(images: &[(&str, &Image)]) -> Self {
        let images: Vec<_> = images.iter().map(|(kind, image)| format!("{kind} = \"{}\"", image.0)).collect();
        Self::with(1, |node| node.set("EMBERMESH_DOCKER_IMAGES", &format!("{{{}}}", images.join(", "))))
    }
}

/// The start time of the process that answered. It identifies a container even if the id has changed.
pub(crate) fn born(ran: &Ran) -> u64 {
    ran.number("started_at_us")
}

impl Deref for DockerMesh {
    type Target = Mesh;

    fn deref(&self) -> &Mesh {
        self.mesh.as_ref().unwrap()
    }
}

impl DerefMut for DockerMesh {
    fn deref_mut(&mut self) -> &mut Mesh {
        self.mesh.as_mut().unwrap()
    }
}

impl Drop for DockerMesh {
    fn drop(&mut self) {
        let killed = self.agents.iter().filter(|agent| agent.was_killed());
        let killed: Vec<String> = killed.map(|agent| self.docker.name(&format!("{}-", agent.id()))).collect();
        if !std::thread::panicking() {
            // A mere stop would leave containers for the next start.
            let agents = &mut self.mesh.as_mut().unwrap().agents;
            let running: Vec<&mut Agent> = agents.iter_mut().filter_map(|a| a.runs().then_some(a)).collect();
            running.iter().for_each(|agent| _ = agent.post("/mesh/v1/leave", &serde_json::json!({})).expect(202));
            running.into_iter().for_each(Agent::expect_clean_end);
        }
        drop(self.mesh.take());
        let mut left = self.docker.sweep();
        // A killed agent can't remove its containers, and the others can't remove the bridge while those use it.
        let bridge = format!("network {}", self.docker.cluster);
        let excused = |name: &str| killed.iter().any(|killed| name.starts_with(killed));
        let on_it = left.iter().any(|name| excused(name));
        left.retain(|name| !(excused(name) || on_it && *name == bridge));
        if !std::thread::panicking() {
            assert_eq!(left, Vec::<String>::new(), "left behind");
        }
    }
}

impl Docker {
    pub(crate) fn of(place: &Place) -> Self {
        Self { cluster: place.cluster.clone() }
    }

    /// Each container's name and state, as Docker shows it.
    pub(crate) fn containers(&self) -> Vec<(String, String)> {
        let filter = format!("label=embermesh.cluster={}", self.cluster);
        let listed = docker(&["ps", "-a", "--no-trunc", "--filter", &filter, "--format", "{{.Names}} {{.State}}"]);
        let pair = |line: &str| line.split_once(' ').map(|(name, state)| (name.to_owned(), state.to_owned()));
        listed.lines().filter_map(pair).collect()
    }

    /// The names of the containers that check the bridge's isolation.
    pub(crate) fn probes(&self) -> Vec<String> {
        let name = format!("--filter=name={}", self.name(""));
        let listed = docker(&["ps", "-a", "--filter=label=embermesh.isolation", &name, "--format={{.Names}}"]);
        listed.lines().map(str::to_owned).collect()
    }

    /// Docker's name of a container.
    pub(crate) fn name(&self, container: &str) -> String {
        format!("embermesh-{}-{container}", self.cluster)
    }

    pub(crate) fn state(&self, container: &str) -> Option<String> {
        let name = self.name(container);
        self.containers().into_iter().find(|(known, _)| *known == name).map(|(_, state)| state)
    }

    /// Removes the cluster's leftovers and returns their names.
    pub(crate) fn sweep(&self) -> Vec<String> {
        let mut left: Vec<String> = self.containers().into_iter().map(|(name, _)| name).collect();
        left.extend(self.probes());
        for name in &left {
            // The warden of a service's network may be removing itself.
            try_docker(&["rm", "-f", name]).ok();
        }
        let filter = format!("name=^{}$", self.cluster);
        let networks = docker(&["network", "ls", "--filter", &filter, "--format", "{{.Name}}"]);
        for network in networks.lines() {
            docker(&["network", "rm", network]);
            left.push(format!("network {network}"));
        }
        left
    }
}

/// An image made of a tar archive; removed when dropped.
#[derive(Debug)]
pub(crate) struct Image(pub(crate) String);

impl Image {
    pub(crate) fn import(name: &str, archive: &[u8], changes: &[&str]) -> Self {
        let (image, mut command) = (Self::named(name), Command::new("docker"));
        command.arg("import").args(changes.iter().flat_map(|change| ["--change", change]));
        let mut child = command.args(["-", &image.0]).stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        std::io::Write::write_all(&mut child.stdin.take().unwrap(), archive).unwrap();
        assert!(child.wait().unwrap().success());
        image
    }

    /// Builds an image with a script from deploy/images, adding these programs from the host.
    pub(crate) fn build(script: &str, name: &str, programs: &[&str]) -> Self {
        Self::build_with(script, env!("CARGO_BIN_EXE_embermesh"), name, programs)
    }

    /// Without Embermesh, it is much smaller.
    pub(crate) fn of_python_alone(name: &str) -> Self {
        Self::build_with("python.sh", "/bin/true", name, &[])
    }

    /// An image on top of this one that runs a Python program, with these options of `docker create`.
    pub(crate) fn running(&self, program: &str, options: &[&str]) -> Self {
        let draft =
            docker(&[&["create", "--entrypoint=/usr/bin/python3"], options, &[&self.0, "-c", program]].concat());
        Self::commit(&draft, format!("{}-server", self.0))
    }

    /// This image of Python with the files that the program makes.
    pub(crate) fn after(&self, program: &str) -> Self {
        let draft = docker(&["create", "--network=none", "--entrypoint=/usr/bin/python3", &self.0, "-c", program]);
        docker(&["start", "--attach", &draft]);
        Self::commit(&draft, format!("{}-changed", self.0))
    }

    fn commit(draft: &str, name: String) -> Self {
        docker(&["commit", draft, &name]);
        docker(&["rm", "-v", draft]);
        Self(name)
    }

    fn build_with(script: &str, embermesh: &str, name: &str, programs: &[&str]) -> Self {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/images").join(script);
        let image = Self::named(name);
        let output = Command::new(path).args([embermesh, &image.0]).args(programs).output().unwrap();
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        println!("{}", String::from_utf8_lossy(&output.stdout).trim());
        image
    }

    fn named(name: &str) -> Self {
        Self(format!("embermesh-test-{name}:{}", std::process::id()))
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        let mut command = Command::new("docker");
        let _ = command.args(["rmi", "-f", &self.0]).stdout(Stdio::null()).stderr(Stdio::null()).status();
    }
}
