//! What `restore` does about the age of a backup, whose keys, members and addresses may be out of date.

use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::Duration;

use embermesh_node::config::NodeConfig;
use embermesh_node::security::trust::views::Backup;

use crate::commands::output::{table, utc};

/// Addresses of a backup's members that the restored node joins by.
const MOST_SEEDS: usize = 16;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Names all that the backup makes valid.
pub(crate) fn warning(backup: &Backup) -> String {
    let keys =
        backup.api_keys().into_iter().map(|key| vec![key.id, key.namespace, utc(key.created_at_ms), key.comment]);
    format!(
        "warning: the backup knows nothing that happened after it was made. API keys that were revoked since, and nodes \
         that were ejected, are valid again until this node meets a member that knows better. Check them with `embermesh \
         key list` and `trust status`, and repeat `key revoke` and `eject`. The backup's members are {}, and its keys:\n{}",
        backup.members().join(", "),
        table(&["ID", "NAMESPACE", "CREATED", "COMMENT"], keys)
    )
}

/// Whether anything answers at the address of one of the backup's members.
pub(crate) fn has_survivors(backup: &Backup) -> bool {
    !answering(&backup.peers).is_empty()
}

/// Leaves out of `join` the backup's addresses that are out of date, unless the user has `given` them. If no address
/// answers, the members may just be down: then only the issuer that made the backup counts as gone.
pub(crate) fn choose_seeds(config: &mut NodeConfig, backup: &Backup, given: &[String]) {
    let peers: Vec<_> = backup.peers.iter().copied().filter(|at| *at != config.listen.advertised()).collect();
    let answering = answering(&peers);
    let is_gone =
        |at: &SocketAddr| !answering.contains(at) && (!answering.is_empty() || backup.peers.last() == Some(at));
    let (gone, kept): (Vec<_>, Vec<_>) = peers.into_iter().partition(is_gone);
    let gone: Vec<_> = gone.iter().map(SocketAddr::to_string).filter(|at| !given.contains(at)).collect();
    config.join.retain(|seed| !gone.contains(seed));
    if !gone.is_empty() {
        eprintln!("note: these addresses of the backup do not answer, and are left out: {}", gone.join(", "));
    }
    if config.join.is_empty() {
        config.join = kept.iter().take(MOST_SEEDS).map(SocketAddr::to_string).collect();
        if answering.is_empty() && !kept.is_empty() {
            let seeds = config.join.join(", ");
            eprintln!(
                "note: no member answers. The node keeps trying {seeds}: if they have moved, change `join` in agent.toml"
            );
        }
    }
}

fn answering(addresses: &[SocketAddr]) -> Vec<SocketAddr> {
    thread::scope(|scope| {
        let connects = |at| move || TcpStream::connect_timeout(at, CONNECT_TIMEOUT).is_ok().then_some(*at);
        let tries: Vec<_> = addresses.iter().map(|at| scope.spawn(connects(at))).collect();
        tries.into_iter().filter_map(|tried| tried.join().ok()?).collect()
    })
}
