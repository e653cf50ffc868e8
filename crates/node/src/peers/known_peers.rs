//! Saves peer addresses in the data folder, so that a restarted node finds its mesh even if no seed responds. A node
//! that leaves the mesh deletes them.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use embermesh_core::NodeId;
use embermesh_host::data_dir::{remove_durably, write_durably};

use super::Peers;
use crate::config::NodeConfig;
use crate::context::{Lifecycle, NodeIdentity};

const FILE: &str = "peers";
/// `init` has to know all nodes of an open mesh.
const MOST_SAVED: usize = 1024;
/// A starting node calls only so many.
const MOST_CALLED: usize = 32;
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// Keeps the file up to date until the node stops. A write in progress is completed first.
pub(crate) async fn save_periodically(identity: &NodeIdentity, peers: &Peers, lifecycle: &Lifecycle) {
    let mut saved = all_saved_peers(identity.data_dir());
    let mut members = BTreeMap::new();
    loop {
        tokio::select! {
            () = tokio::time::sleep(LOOK_EVERY) => {}
            () = lifecycle.stopped() => return,
        }
        let current = peers.all().into_iter().map(|(id, peer)| (id, peer.mesh)).collect();
        let mut forgotten = std::mem::replace(&mut members, current);
        forgotten.retain(|id, _| !members.contains_key(id));
        let before: Vec<_> = saved.iter().copied().filter(|at| !forgotten.values().any(|gone| gone == at)).collect();
        let chosen = choose(identity.id(), &peers.live_addresses(), &before);
        if is_same(&chosen, &saved, MOST_CALLED) && is_same(&chosen, &saved, MOST_SAVED) {
            continue;
        }
        let (file, content) = (file(identity.data_dir()), chosen.clone());
        match lifecycle.blocking().run(move || write(&file, &content)).await {
            Ok(Ok(())) => saved = chosen,
            Ok(Err(error)) => tracing::debug!(%error, "could not save the peer addresses"),
            Err(_) => return,
        }
    }
}

pub(crate) fn forget(data_dir: &Path) {
    // The usual error is that the file does not exist.
    let _ = remove_durably(&file(data_dir));
}

/// Whether the node has neither seeds nor saved peers, and so no mesh to wait for.
pub(crate) fn is_alone(config: &NodeConfig) -> bool {
    config.join.is_empty() && !file(&config.node.data_dir).exists()
}

/// The saved addresses at which to look for the mesh.
pub(crate) fn saved_peers(data_dir: &Path) -> Vec<SocketAddr> {
    all_saved_peers(data_dir).into_iter().take(MOST_CALLED).collect()
}

/// Empty if the file is missing or unreadable.
pub(crate) fn all_saved_peers(data_dir: &Path) -> Vec<SocketAddr> {
    let text = match fs::read_to_string(file(data_dir)) {
        Ok(text) => text,
        Err(error) => {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, "saved peers can't be read; joining by the configured addresses only");
            }
            return Vec::new();
        }
    };
    text.lines().filter_map(|line| line.parse().ok()).take(MOST_SAVED).collect()
}

/// Chooses the addresses to save. Live peers come first, in an order that differs per node to spread the load in a
/// large mesh. Previously saved addresses follow, so that a node that loses its peers one by one still remembers them.
fn choose(own: &NodeId, live: &[SocketAddr], before: &[SocketAddr]) -> Vec<SocketAddr> {
    let weight = |peer: &SocketAddr| {
        let mut hasher = DefaultHasher::new();
        (own.as_str(), peer).hash(&mut hasher);
        hasher.finish()
    };
    let mut chosen = live.to_vec();
    chosen.sort_by_cached_key(weight);
    let live = BTreeSet::from_iter(live);
    chosen.extend(before.iter().filter(|peer| !live.contains(peer)));
    chosen.truncate(MOST_SAVED);
    chosen
}

/// Whether both begin with the same addresses, in any order.
fn is_same(one: &[SocketAddr], other: &[SocketAddr], first: usize) -> bool {
    BTreeSet::from_iter(one.iter().take(first)) == BTreeSet::from_iter(other.iter().take(first))
}

fn write(file: &Path, peers: &[SocketAddr]) -> io::Result<()> {
    let lines: String = peers.iter().map(|peer| format!("{peer}\n")).collect();
    write_durably(file, lines.as_bytes())
}

fn file(data_dir: &Path) -> PathBuf {
    data_dir.join(FILE)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn addresses(ports: std::ops::Range<u16>) -> Vec<SocketAddr> {
        ports.map(|port| ([10, 0, 0, 1], port).into()).collect()
    }

    #[test]
    fn those_that_live_are_kept_before_those_that_did_and_not_the_same_at_each_node() {
        let n1 = NodeId::new("n1");
        let (few, others) = (addresses(1..3), addresses(5..9));
        let chosen = choose(&n1, &few, &others);
        assert_eq!(BTreeSet::from_iter(&chosen[..2]), BTreeSet::from_iter(&few));
        assert_eq!(chosen[2..], others);
        assert_eq!(choose(&n1, &[], &chosen), chosen, "alone, it forgets nobody");

        let many = addresses(1..2000);
        let saved = |node: &str| BTreeSet::from_iter(choose(&NodeId::new(node), &many, &others));
        assert_eq!(saved("n1").len(), MOST_SAVED);
        assert_ne!(saved("n1"), saved("n2"));
    }

    #[test]
    fn what_is_kept_is_read_again_and_rubbish_in_it_is_left_out() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(saved_peers(folder.path()), []);
        let peers = ["10.0.0.1:7411", "[fd00::1]:7411"].map(|p| p.parse().unwrap());
        write(&file(folder.path()), &peers).unwrap();
        assert_eq!(saved_peers(folder.path()), peers);
        let torn = format!("{}10.0.0", fs::read_to_string(file(folder.path())).unwrap());
        fs::write(file(folder.path()), torn).unwrap();
        assert_eq!(saved_peers(folder.path()), peers);
        fs::write(file(folder.path()), [0xff, 0xfe]).unwrap();
        assert_eq!(saved_peers(folder.path()), []);
    }
}
