//! Secured meshes on hosts in network namespaces, made with the commands that users type.

mod actions;
mod backups;
mod capture;
mod doctor;
mod figures;
mod foreign_folders;
mod joining;
mod keys;
mod knocking;
mod kubernetes;
mod load;
mod losses;
mod maintenance;
mod moving;
mod operating;
mod reaching;
mod strangers;
mod troubles;

use serde_json::Value;

use crate::support::hosts::{Host, Hosts};
use crate::support::until;

/// Makes a mesh whose issuer is the first host. Returns the JSON that `init` printed.
fn secured(hosts: &[Host]) -> Value {
    let made = hosts[0].json(&["init"]);
    hosts[1..].iter().for_each(|host| join(&hosts[0], host));
    all_live(hosts);
    made
}

/// Makes a mesh of the first `N` hosts, and returns them.
pub(crate) fn members<const N: usize>(hosts: &Hosts) -> [&Host; N] {
    secured(&hosts.all()[..N]);
    std::array::from_fn(|index| &hosts.all()[index])
}

fn join(issuer: &Host, host: &Host) {
    host.sh(&issuer.ok(&["token"]));
}

/// Joins although the two may not reach each other.
fn join_unchecked(issuer: &Host, host: &Host) {
    host.sh(&format!("{} --no-check", issuer.ok(&["token"]).trim()));
}

fn all_live(hosts: &[Host]) {
    for host in hosts {
        hosts.iter().for_each(|other| host.wait_for_member(&other.name, "live"));
    }
}

fn trust_of(host: &Host) -> Value {
    host.json(&["trust", "status"])
}
