//! The addresses that `init` or `join` has detected, and those that take their place while the host lacks them.
//!
//! The saved address stays saved. So a node that starts before its network is up does not settle on another interface,
//! and a start on a full disk needs no write. A comment in the saved settings says what was detected.
//! It repeats the addresses, so that one that the operator has edited counts as given.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use embermesh_node::config::{ListenSection, NodeConfig};
use embermesh_node::security::trust::enrol::known_addresses;

use crate::agent::interfaces::{self, Interface, is_own};

const COMMENT: &str = "# Detected, and replaced while this host lacks them:";
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The renewal of a DHCP lease may take an address away for a moment.
const LOOKS_BEFORE_A_MOVE: u32 = 3;

/// The saved addresses that were detected. `None` stands for one that was given.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Detected {
    pub(crate) mesh: Option<IpAddr>,
    /// Follows the mesh address.
    pub(crate) api: Option<IpAddr>,
}

impl Detected {
    /// Reads the text of saved settings, whose addresses are `saved`.
    pub(crate) fn read(text: &str, saved: &ListenSection) -> Self {
        let listed = text.lines().find_map(|line| line.strip_prefix(COMMENT)).unwrap_or_default();
        let if_listed = |key, ip| listed.split_whitespace().any(|word| word == format!("{key}={ip}")).then_some(ip);
        Self { mesh: if_listed("mesh", saved.mesh.ip()), api: if_listed("api", saved.api.ip()) }
    }

    /// The line for the saved settings.
    pub(crate) fn comment(&self) -> String {
        let listed = [("mesh", self.mesh), ("api", self.api)].into_iter();
        let listed: String = listed.filter_map(|(key, ip)| Some(format!(" {key}={}", ip?))).collect();
        format!("{COMMENT}{}\n", if listed.is_empty() { " none" } else { &listed })
    }

    /// Puts in the addresses that the host has now.
    pub(crate) fn apply(&self, config: &mut NodeConfig) {
        if let Some(&ip) = self.choices(config).first() {
            config.listen.mesh.set_ip(ip);
        }
        if self.api.is_some_and(|api| self.mesh == Some(api) || !is_own(api)) {
            config.listen.api.set_ip(config.listen.mesh.ip());
        }
    }

    /// Says so if the node does not listen at its saved address.
    pub(crate) fn notice(&self, config: &NodeConfig) -> Option<String> {
        let (saved, ip) = (self.mesh?, config.listen.mesh.ip());
        if ip.is_loopback() && config.listen.advertise.is_none() {
            return Some(
                "the node listens on loopback, out of reach of other hosts, until this host has a network address"
                    .into(),
            );
        }
        (ip != saved).then(|| format!("the node listens at {ip} in place of {saved}, which was detected earlier"))
    }

    /// Resolves once the node that runs with `config` has to start again at another address.
    pub(crate) async fn outdated(self, config: NodeConfig) {
        if self.mesh.is_none() {
            return std::future::pending().await;
        }
        let mut looks = 0;
        while looks < LOOKS_BEFORE_A_MOVE {
            tokio::time::sleep(LOOK_EVERY).await;
            let config = config.clone();
            let is_outdated = tokio::task::spawn_blocking(move || self.is_outdated(&config)).await;
            looks = if is_outdated.unwrap_or(false) { looks + 1 } else { 0 };
        }
    }

    /// A node that has lost its network waits where it is: it keeps its containers, and the address may come back.
    fn is_outdated(&self, config: &NodeConfig) -> bool {
        let (ip, choices) = (config.listen.mesh.ip(), self.choices(config));
        let is_gain = |best: &IpAddr| ip.is_loopback() || !best.is_loopback() && is_own(*best);
        !choices.contains(&ip) && choices.first().is_some_and(is_gain)
    }

    /// The best mesh addresses, which are equally good for a node that runs already.
    fn choices(&self, config: &NodeConfig) -> Vec<IpAddr> {
        let Some(saved) = self.mesh else { return Vec::new() };
        let is_advertised = config.listen.advertise.is_some_and(|given| given.ip() == saved);
        if is_advertised || !saved.is_loopback() && is_own(saved) {
            return vec![saved];
        }
        // A new IPv6 address can't be used at first.
        let all: Vec<_> = interfaces::external().into_iter().filter(|interface| is_own(interface.ip)).collect();
        let peers = known_addresses(config);
        let routes = peers.iter().filter_map(|peer| interfaces::towards(&peer.to_string()).ok());
        let routes = routes.filter(|ip| is_own(*ip) && (saved.is_loopback() || !ip.is_loopback()));
        let family = if saved.is_loopback() { peers.first().map(|peer| peer.ip()) } else { Some(saved) };
        let those = |fits: &dyn Fn(&Interface) -> bool| -> Vec<IpAddr> {
            let has_family = |it: &&Interface| family.is_none_or(|family| family.is_ipv4() == it.ip.is_ipv4());
            all.iter().filter(has_family).filter(|it| fits(it)).map(|it| it.ip).collect()
        };
        let (neighbours, others) = (those(&|it| it.is_on_network_of(saved)), those(&|it| !it.is_dockers()));
        if !neighbours.is_empty() {
            return neighbours;
        }
        let routed = routes.chain(those(&Interface::has_default_route)).collect();
        let loopback = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()].into_iter().filter(|ip| is_own(*ip));
        [routed, others].into_iter().find(|ips| !ips.is_empty()).unwrap_or_else(|| loopback.collect())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn listen(mesh: &str, api: &str) -> ListenSection {
        ListenSection { mesh: mesh.parse().unwrap(), api: api.parse().unwrap(), ..ListenSection::default() }
    }

    #[test]
    fn an_address_counts_as_detected_until_the_operator_edits_it() {
        let ip = "fd00::1".parse().ok();
        let saved = listen("[fd00::1]:7411", "[fd00::1]:3233");
        for (mesh, api) in [(ip, ip), (ip, None), (None, ip), (None, None)] {
            let detected = Detected { mesh, api };
            assert_eq!(Detected::read(&detected.comment(), &saved), detected);
            let edited = listen("[fd00::11]:7411", "[fd00::1]:3233");
            assert_eq!(Detected::read(&detected.comment(), &edited), Detected { mesh: None, ..detected });
        }
    }
}
