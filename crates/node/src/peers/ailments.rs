//! Puts the core's verdicts on fitness into words, each with its mend.

use std::net::SocketAddr;

use embermesh_core::NodeId;
use embermesh_core::fitness::{Ailment, STARVED_PERCENT};
use embermesh_types::mesh_api::{self, Problem};

use super::membership::Membership;
use super::probes::Probed;

/// The most peers that one sentence names.
const MOST_NAMED: usize = 4;

impl Membership {
    /// Of this node and its peers.
    pub(crate) fn ailments(&self) -> Vec<(NodeId, mesh_api::Ailment)> {
        let (own, mut all) = (self.context.id(), self.context.driver().look(|core| core.verdicts().ailments.clone()));
        let of_own = all.entry(own.clone()).or_default();
        if !of_own.iter().any(|ailment| matches!(ailment, Ailment::Unreached { .. })) {
            let table = self.peers().lock();
            let cut_off = table.iter().filter(|(_, peer)| peer.live && peer.probed == Probed::CannotConnect);
            let by = Vec::from_iter(cut_off.map(|(id, _)| id.clone()));
            of_own.extend((!by.is_empty()).then_some(Ailment::Unreached { by }));
        }
        let each = all.iter().flat_map(|(node, ailments)| ailments.iter().map(move |ailment| (node, ailment)));
        let described = each.map(|(node, ailment)| (node.clone(), self.describe(node, ailment)));
        self.refusals().into_iter().chain(described).collect()
    }

    fn refusals(&self) -> Vec<(NodeId, mesh_api::Ailment)> {
        let table = self.peers().lock();
        let refused = table.iter().filter(|(_, peer)| peer.is_refused);
        let problems = refused.filter_map(|(id, peer)| Some((id.clone(), peer.about.release.problem(id)?)));
        problems.map(|(id, problem)| (id, mesh_api::Ailment { cause: "release".to_owned(), problem })).collect()
    }

    fn describe(&self, node: &NodeId, ailment: &Ailment) -> mesh_api::Ailment {
        let own = self.context.identity().mesh_addr();
        let (address, probed) =
            self.peers().lock().get(node).map_or((own, Probed::NotYet), |p| (p.mesh, p.probed.clone()));
        let link = || match &probed {
            Probed::Unheard => (format!("gossip from {node} arrives, but it gets none"), open_udp(address, own)),
            Probed::NoTcp(cause) => {
                (format!("gossip from {node} arrives, but TCP to it fails ({cause})"), open_tcp(address))
            }
            Probed::NotYet | Probed::Well | Probed::CannotConnect => (
                format!("the link to {node} has failed lately"),
                "wait: this clears once the link has been stable for some seconds".to_owned(),
            ),
        };
        let (cause, (found, mend)) = match ailment {
            Ailment::Unreachable => ("unreachable", link()),
            Ailment::Relayed { via } => {
                let (found, mend) = link();
                ("relayed", (format!("{found}, so {via} relays"), mend))
            }
            Ailment::Unreached { by } => {
                let mend = match self.peers().count_heard() as usize > by.len() {
                    true => format!("run `embermesh doctor` at {}, which names the port", names(by)),
                    false => open_tcp(own),
                };
                ("unreached", (format!("{} can't connect to this node, {node}", names(by)), mend))
            }
            Ailment::CutOff => {
                let mend =
                    format!("let TCP and UDP port {} pass between this host and its peers, both ways", own.port());
                ("cut-off", (format!("{node} is cut off from most of the mesh"), mend))
            }
            Ailment::Starved if self.context.driver().look(|core| core.hosts().is_paging(node)) => {
                let found = format!(
                    "{node} is short of memory, and gets less than {STARVED_PERCENT} % of a processor while it pages"
                );
                (
                    "starved",
                    (found, "add memory, or join another node; if that does not help, see its CPU quota".to_owned()),
                )
            }
            Ailment::Starved => {
                let mend = "see what else runs on its host, its CPU quota (`systemctl show -p CPUQuotaPerSecUSec embermesh`) \
                            and the stolen time in `top`";
                ("starved", (format!("{node} gets less than {STARVED_PERCENT} % of a processor"), mend.to_owned()))
            }
            Ailment::BrokenRuntime(label) => {
                let runtime = label.trim_start_matches("runtime=");
                let mend = format!("repair or reinstall it; `embermesh doctor` on the host of {node} shows its error");
                ("runtime", (format!("the {runtime} interpreter of {node} does not start"), mend))
            }
        };
        mesh_api::Ailment { cause: cause.to_owned(), problem: Problem { found, mend } }
    }
}

pub(super) fn names(nodes: &[NodeId]) -> String {
    let named = Vec::from_iter(nodes.iter().take(MOST_NAMED).map(NodeId::as_str)).join(", ");
    match nodes.len().saturating_sub(MOST_NAMED) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

/// Either direction may be closed: a node that hears nothing sends no answers.
pub(super) fn open_udp(peer: SocketAddr, own: SocketAddr) -> String {
    format!("open UDP port {} at {} and UDP port {} at {}", peer.port(), peer.ip(), own.port(), own.ip())
}

fn open_tcp(at: SocketAddr) -> String {
    format!(
        "open TCP port {} at {}. If that address is behind NAT, forward the port (TCP and UDP) and start its node with \
         --advertise OUTER_ADDRESS",
        at.port(),
        at.ip()
    )
}
