//! Checks that adverts reach the peers. The check runs while containers exist, since a quiescent mesh has no adverts.

use std::collections::BTreeMap;

use embermesh_core::history::believes;
use embermesh_core::{Node, Time};

/// An advert must have reached every peer after this many checks.
const LOOKS: u32 = 20;

/// For each node that has advertised a container: in how many checks it did, and which peer lacked the advert in the
/// last one. The result stays `Ok` once all peers had it.
#[derive(Debug, Default)]
pub(super) struct Adverts(BTreeMap<String, (u32, Result<(), String>)>);

impl Adverts {
    pub(super) fn look(&mut self, cores: &[(Node, Time)]) {
        for (peer, _) in cores.iter().filter(|(peer, _)| peer.adverts().published().next().is_some()) {
            let (looks, heard) = self.0.entry(peer.id().to_string()).or_insert((0, Err(String::new())));
            *looks += 1;
            if heard.is_err() {
                let mut others = cores.iter().filter(|(node, _)| node.id() != peer.id());
                *heard = others.try_for_each(|(node, _)| believes(node, peer));
            }
        }
    }

    pub(super) fn arrived(&self) -> Result<(), String> {
        for (peer, (_, heard)) in self.0.iter().filter(|(_, (looks, _))| *looks >= LOOKS) {
            heard.as_ref().map_err(|last| {
                format!("G3_views_converge: what {peer} tells of its containers never got to all; at last {last}")
            })?;
        }
        Ok(())
    }
}
