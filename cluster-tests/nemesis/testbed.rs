//! A testbed with one network namespace for each node. It injects link faults and faults on process containers.
//! A fault without an observable effect counts as failed.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{bail, ensure};
use embermesh::lab::chaos::{Effect, Hold, Testbed, TrafficHandle};
use embermesh::lab::harness::eventually;
use embermesh::lab::harness::processes::processes_of;
use embermesh::lab::local_mesh::{LocalMesh, LocalNode};
use embermesh_chaos::fault::{Fault, Kind};
use embermesh_host::rng::Rng;
use embermesh_node::config::EngineKind;

use crate::engine::Docker;
use crate::packets::{Impairment, Packets};
use crate::plan::{Planned, links};
use crate::support::agent::{BINARY, container_folders};
use crate::support::{Network, Start as _, until};
use crate::{NODES, containers, effects};

const GONE_WITHIN: Duration = Duration::from_secs(20);

pub(crate) struct Namespaces {
    packets: Packets,
    network: Network,
    plan: Vec<Planned>,
    engine: EngineKind,
    repeat_command: String,
    rng: Rng,
    active: BTreeMap<usize, Active>,
    /// The history of each killed agent, and its epoch at the kill.
    killed: Vec<(PathBuf, u64)>,
    /// The mesh's folder, once it has started.
    folder: PathBuf,
    docker: Option<Docker>,
}

#[derive(Default)]
struct Active {
    since_us: u64,
    effect: Effect,
    hold: Option<Hold>,
}

impl Namespaces {
    /// Moves this thread into a new network namespace. An error names what this host lacks.
    pub(crate) fn new(
        plan: Vec<Planned>,
        engine: EngineKind,
        seed: u64,
        repeat_command: String,
    ) -> Result<Self, String> {
        let network = Network::new(NODES)?;
        if !network.try_at(1, "iptables -A OUTPUT -d 10.9.0.250 -j NFQUEUE --queue-num 9 --queue-bypass") {
            return Err("this kernel has no NFQUEUE".to_owned());
        }
        network.at(1, "iptables -F OUTPUT");
        let packets = Packets::serve(&network, seed).map_err(|error| format!("NFQUEUE can't be served: {error}"))?;
        let (rng, (active, killed, folder)) = (Rng::new(seed ^ 0x00c0_ffee), Default::default());
        Ok(Self { packets, network, plan, engine, repeat_command, rng, active, killed, folder, docker: None })
    }

    /// Asserts that the queues were served to the end, each killed agent came back, and no mount or file is left.
    pub(crate) fn expect_clean_end(&mut self) {
        self.packets.expect_served();
        for (history, epoch) in &self.killed {
            assert!(effects::last_epoch(history).unwrap() > *epoch, "{history:?} has no epoch after {epoch}");
        }
        let folder = self.folder.to_str().unwrap();
        for table in ["/proc/thread-self/mounts", "/proc/net/unix"] {
            let is_left =
                |line: &str| line.contains(folder) && (table.ends_with("mounts") || line.contains("/containers/"));
            until(&format!("{table} has nothing of the mesh"), || {
                !fs::read_to_string(table).unwrap().lines().any(is_left)
            });
        }
        assert!(!self.folder.exists(), "{folder} was not removed");
    }

    fn restore_links(&self, n: usize) -> anyhow::Result<String> {
        let (count, what) = match self.plan[n].impairment {
            None => (self.network.remove_chains(n), "packets dropped".to_owned()),
            Some(impairment) => {
                let counts = self.packets.restore(&self.network, n);
                match impairment {
                    Impairment::Delay(_) => (counts.delayed, "packets delayed".to_owned()),
                    Impairment::Lose(_) => (counts.lost, format!("of {} packets lost", counts.seen)),
                    Impairment::Reorder(_) => (counts.overtaken, format!("of {} packets overtaken", counts.seen)),
                }
            }
        };
        ensure!(count > 0, "the fault had no effect: 0 {what}");
        Ok(format!("{count} {what}"))
    }

    /// The mesh's processes, and all others in the nodes' namespaces except those that keep the namespaces alive.
    fn processes(&self) -> Vec<String> {
        let namespace = |pid: &u32| fs::read_link(format!("/proc/{pid}/ns/net")).ok();
        let holders: Vec<u32> = (1..=NODES).map(|n| self.network.holder(n)).collect();
        let namespaces: Vec<_> = holders.iter().filter_map(namespace).collect();
        let pids = fs::read_dir("/proc").unwrap().filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        let inside =
            pids.filter(|pid| !holders.contains(pid) && namespace(pid).is_some_and(|ns| namespaces.contains(&ns)));
        let own = processes_of(&self.folder).into_iter().map(|own| format!("process {}: {}", own.pid, own.args));
        own.chain(inside.map(|pid| format!("process {pid}: in a namespace of the mesh"))).collect()
    }
}

impl Testbed for Namespaces {
    const VERIFIES_EFFECTS: bool = true;

    fn program(&self) -> Option<PathBuf> {
        Some(BINARY.into())
    }

    fn repeat_command(&self) -> Option<String> {
        Some(self.repeat_command.clone())
    }

    async fn start(&mut self, mesh: &mut LocalMesh) -> anyhow::Result<()> {
        self.folder = mesh.folder().to_owned();
        self.docker = (self.engine == EngineKind::Docker).then(|| Docker { cluster: mesh.cluster.clone() });
        for (n, node) in (1..).zip(&mut mesh.nodes) {
            let settings = self.network.move_in(node.clone(), n).set("EMBERMESH_DOCKER_PULL", "never");
            let agent = settings.set("EMBERMESH_DOCKER_NETWORK", &mesh.cluster).start();
            *node = LocalNode::started(agent.settings, agent.process)?;
        }
        mesh.formed().await
    }

    fn injects(&self, fault: &Fault) -> bool {
        fault.kind.is_link_fault() || (fault.is_container_fault() && self.engine == EngineKind::Process)
    }

    fn describe(&self, n: usize, fault: &Fault) -> String {
        let (verb, share) = match self.plan[n].impairment {
            Some(Impairment::Lose(share)) => ("lose", share),
            Some(Impairment::Reorder(share)) => ("reorder", share),
            _ => return fault.to_string(),
        };
        format!("{verb} {:.0} % of the packets {} for {}", share * 100.0, fault.describe_links(), fault.lasts)
    }

    async fn begin(&mut self, n: usize, mesh: &LocalMesh, traffic: &TrafficHandle) -> anyhow::Result<()> {
        let Planned { fault, impairment } = &self.plan[n];
        let at = node_index(mesh, fault);
        let mut active = Active { since_us: effects::steady_us(), ..Active::default() };
        match fault.kind {
            Kind::Partition => self.network.cut(n, &links(fault)),
            Kind::Delay | Kind::Loss => self.packets.impair(&self.network, n, impairment.unwrap(), &links(fault)),
            Kind::Stop => active.effect.observed = Some(effects::is_stopped(&mesh.nodes[at]).await?),
            Kind::Disk => active.effect.observed = Some(effects::disk_is_full(traffic, at).await?),
            Kind::Kill => {
                let history = mesh.nodes[at].history.clone().unwrap();
                let epoch = effects::last_epoch(&history)?;
                self.killed.push((history, epoch));
            }
            Kind::Engine if self.injects(fault) => {
                (active.effect, active.hold) = containers::disturb(mesh, fault.how.unwrap(), &mut self.rng).await?;
            }
            // The nemesis verifies faults on Docker. A drift is measured at its end.
            _ => {}
        }
        self.active.insert(n, active);
        Ok(())
    }

    async fn end(&mut self, n: usize, mesh: &LocalMesh) -> anyhow::Result<Effect> {
        let Some(Active { since_us, mut effect, hold }) = self.active.remove(&n) else {
            bail!("the fault never began")
        };
        let fault = &self.plan[n].fault;
        if let Some(hold) = hold {
            hold.release().await;
        } else if fault.kind.is_link_fault() {
            effect.observed = Some(self.restore_links(n)?);
        } else if let Some(ppm) = fault.ppm {
            let history = mesh.nodes[node_index(mesh, fault)].history.clone().unwrap();
            effect.observed = Some(effects::clock_drifted(&history, since_us, ppm)?);
        }
        Ok(effect)
    }

    async fn leftovers(&mut self, mesh: &LocalMesh) -> Vec<String> {
        let folders = mesh.nodes.iter().flat_map(|node| container_folders(&node.data_dir));
        let mut left: Vec<String> = folders.map(|id| format!("the folder of container {id}")).collect();
        left.extend(self.docker.take().iter().flat_map(Docker::sweep));
        if !eventually(GONE_WITHIN, async || self.processes().is_empty()).await {
            left.extend(self.processes());
        }
        for n in 1..=NODES {
            left.extend(self.network.rules(n).into_iter().map(|rule| format!("rule at n{n}: {rule}")));
        }
        left
    }
}

impl Drop for Namespaces {
    /// Removes the containers of a run that was aborted.
    fn drop(&mut self) {
        if let Some(docker) = &self.docker {
            docker.sweep();
        }
    }
}

fn node_index(mesh: &LocalMesh, fault: &Fault) -> usize {
    mesh.nodes.iter().position(|node| node.id == fault.nodes[0]).unwrap()
}
