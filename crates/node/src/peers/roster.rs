//! Saves the members in the data folder. A restarted node thereby knows whose permits to wait for, whether the nodes that it
//! sees are a majority, and the protocols of those that are down.
//!
//! The file has two lines for each member: `NAME`, and then `NAME PROTOCOL`, which may be missing.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use embermesh_core::NodeId;
use embermesh_host::data_dir::{remove_durably, write_durably};

use super::membership::Membership;
use crate::config::is_name;

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The members with their protocols. 0 stands for an unknown one.
pub(crate) type Roster = BTreeMap<NodeId, u32>;

pub(crate) fn saved(data_dir: &Path) -> Roster {
    parse(&fs::read_to_string(file(data_dir)).unwrap_or_default())
}

/// Keeps the file up to date until the node stops.
pub(crate) async fn save_periodically(membership: &Membership) {
    let context = &membership.context;
    let mut saved = membership.recalled.clone();
    loop {
        tokio::select! {
            () = tokio::time::sleep(LOOK_EVERY) => {}
            () = context.lifecycle().stopped() => return,
        }
        let protocols = membership.protocols();
        let with_protocol = |member: &NodeId| (member.clone(), protocols.get(member).copied().unwrap_or(0));
        let members: Roster =
            context.driver().look(|core| core.quotas().members().peers().map(with_protocol).collect());
        if members == saved {
            continue;
        }
        let (file, text) = (file(context.identity().data_dir()), text_of(&members));
        match context.lifecycle().blocking().run(move || write_durably(&file, text.as_bytes())).await {
            Ok(Ok(())) => saved = members,
            Ok(Err(error)) => tracing::debug!(%error, "could not save the names of the members"),
            Err(_) => return,
        }
    }
}

pub(crate) fn forget(data_dir: &Path) {
    // The usual error is that the file does not exist.
    remove_durably(&file(data_dir)).ok();
}

fn parse(text: &str) -> Roster {
    let lines = text.lines().map(|line| line.split_once(' ').unwrap_or((line, "0")));
    let members = lines.filter(|(name, _)| is_name(name));
    members.map(|(name, protocol)| (NodeId::new(name), protocol.parse().unwrap_or(0))).collect()
}

/// The preceding release reads only the lines that are names.
fn text_of(members: &Roster) -> String {
    members.iter().map(|(name, protocol)| format!("{name}\n{name} {protocol}\n")).collect()
}

fn file(data_dir: &Path) -> PathBuf {
    data_dir.join("members")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_read_with_its_protocol_or_without_one() {
        let members = Roster::from([(NodeId::new("n1"), 7), (NodeId::new("n2"), 0)]);
        assert_eq!(parse(&text_of(&members)), members);
        assert_eq!(parse("n1\nn1 7\nn2\n-- 7\n"), members);
    }
}
