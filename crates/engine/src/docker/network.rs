//! The bridge for containers that serve TCP. They can reach outside networks, but neither each other nor an agent of
//! this host that uses this engine.
//!
//! The bridge separates the containers (`enable_icc`), which `isolation` verifies. Containers can still connect to
//! every address of this host. An agent recognizes them by their source address and does not respond.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};

use bollard::models::{Network, NetworkCreateRequest};

use embermesh_host::data_dir::lock_on_host;
use ipnet::{IpNet, Ipv6Net};

use super::api::{Api, CHANGE, Failure, QUERY_TIMEOUT};
use super::labels::NETWORK;
use crate::EngineError;

const ICC: &str = "com.docker.network.bridge.enable_icc";
/// IPv6 link-local addresses, which an interface gets without the engine assigning them.
const LINK_LOCAL: IpNet = IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0), 10));

/// Returns the network, and creates it if it is missing.
pub(super) async fn ensure(api: &Api, name: &str) -> Result<Network, EngineError> {
    if let Some(network) = look_up(api, name).await? {
        return Ok(network);
    }
    // Without the lock, two agents on this host could create two networks with the same name.
    let _alone = lock_on_host(&format!("network-{name}")).await;
    if let Some(network) = look_up(api, name).await? {
        return Ok(network);
    }
    let label = |key: &str, value: &str| Some(HashMap::from([(key.to_owned(), value.to_owned())]));
    let request = NetworkCreateRequest {
        name: name.to_owned(),
        driver: Some("bridge".to_owned()),
        options: label(ICC, "false"),
        labels: label(NETWORK, "true"),
        ..NetworkCreateRequest::default()
    };
    let made = api.within(CHANGE, api.docker().create_network(request)).await.map_err(|failure| {
        EngineError::Refused(format!(
            "the network `{name}` for images that serve TCP can't be made: {failure}; make it with `docker network \
             create -o {ICC}=false {name}`, or name another with docker.network"
        ))
    })?;
    tracing::info!(network = name, "a bridge for containers of images was made");
    if !made.warning.is_empty() {
        tracing::warn!(network = name, warning = made.warning, "the engine created the bridge with a warning");
    }
    look_up(api, name).await?.ok_or_else(|| EngineError::Refused(format!("the network `{name}` is gone again")))
}

/// The subnets of the bridge `name` and of the bridges that other agents on this host created.
pub(super) async fn subnets(api: &Api, name: &str) -> Result<Vec<IpNet>, Failure> {
    let networks = api.networks(&HashMap::new()).await?;
    let named =
        |network: &Network| network.name.as_deref() == Some(name) && network.driver.as_deref() == Some("bridge");
    let ours = networks.into_iter().filter(|network| named(network) || is_made_by_an_agent(network));
    let mut subnets = Vec::new();
    for network in ours {
        let own = network.name.as_deref() == Some(name);
        if network.enable_ipv6 == Some(true) {
            subnets.push(LINK_LOCAL);
        }
        let before = subnets.len();
        subnets.extend(subnets_of(network));
        if own && subnets.len() == before {
            return Err(Failure::Refused(format!(
                "the network `{name}` reports no subnet, so the agent cannot recognise calls from its containers"
            )));
        }
    }
    Ok(subnets)
}

pub(super) fn subnets_of(network: Network) -> impl Iterator<Item = IpNet> {
    network.ipam.and_then(|ipam| ipam.config).into_iter().flatten().filter_map(|range| range.subnet?.parse().ok())
}

/// Also matches IPv4-mapped IPv6 addresses, which dual-stack sockets report.
pub(super) fn is_in(subnets: &[IpNet], address: IpAddr) -> bool {
    subnets.iter().any(|subnet| subnet.contains(&address.to_canonical()))
}

/// Removes the network if an agent created it and no container uses it.
pub(super) async fn remove_if_unused(api: &Api, name: &str) {
    if let Ok(Some(network)) = look_up(api, name).await
        && is_made_by_an_agent(&network)
        && let Some(id) = network.id
        // The engine's own check counts only running containers.
        && api.list(&HashMap::from([("network".to_owned(), vec![id.clone()])])).await.is_ok_and(|on_it| on_it.is_empty())
        && let Err(error) = api.within(QUERY_TIMEOUT, api.docker().remove_network(&id)).await
    {
        tracing::debug!(network = name, %error, "the network stays");
    }
}

/// The error message for a network without isolation, including the remedy.
pub(super) fn not_isolated(network: &Network) -> String {
    let name = network.name.as_deref().unwrap_or_default();
    let icc = network.options.as_ref().and_then(|options| options.get(ICC));
    let ranges = network.ipam.as_ref().and_then(|ipam| ipam.config.as_ref());
    let range = ranges.and_then(|ranges| ranges.first()?.subnet.as_deref()).unwrap_or("SUBNET");
    let remedy = match icc.is_some_and(|icc| icc == "false") || is_made_by_an_agent(network) {
        // Isolation was requested, but the engine did not apply it.
        true => format!(
            "set a rule with `modprobe br_netfilter; iptables -I FORWARD -s {range} -d {range} -j DROP`, or let the engine \
             set its own (Docker sets none with `\"iptables\": false`, Podman never does)"
        ),
        false => format!(
            "remove it with `docker network rm {name}` so that it is made anew with {ICC}=false, or name another with \
             docker.network"
        ),
    };
    format!("containers on the network `{name}` reach each other, so no image is run there: {remedy}")
}

fn is_made_by_an_agent(network: &Network) -> bool {
    network.labels.as_ref().is_some_and(|labels| labels.contains_key(NETWORK))
}

pub(super) async fn look_up(api: &Api, name: &str) -> Result<Option<Network>, Failure> {
    // The filter matches substrings.
    let mut found = api.networks(&HashMap::from([("name".to_owned(), vec![name.to_owned()])])).await?;
    found.retain(|network| network.name.as_deref() == Some(name));
    found.sort_by(|a, b| a.id.cmp(&b.id));
    Ok(found.into_iter().next())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_address_is_in_a_subnet_in_either_spelling() {
        let subnets = ["172.18.0.0/16".parse().unwrap(), LINK_LOCAL];
        let is_blocked = |address: &str| is_in(&subnets, address.parse().unwrap());
        assert!(["172.18.255.3", "::ffff:172.18.0.3", "fe80::42:acff:fe12:2"].into_iter().all(is_blocked));
        assert!(!["172.19.0.3", "fec0::1"].into_iter().any(is_blocked));
    }

    #[test]
    fn whose_bridge_connects_containers_is_told_what_helps() {
        let warning = |options, labels| {
            let ipam = json!({"Config": [{"Subnet": "172.18.0.0/16"}]});
            let network = json!({"Name": "bridge-1", "Options": options, "Labels": labels, "IPAM": ipam});
            not_isolated(&serde_json::from_value(network).unwrap())
        };
        let rule = "iptables -I FORWARD -s 172.18.0.0/16 -d 172.18.0.0/16 -j DROP";
        // Docker keeps the option and makes no rule; Podman drops the option.
        assert!(warning(json!({ICC: "false"}), json!({})).contains(rule));
        assert!(warning(json!({}), json!({NETWORK: "true"})).contains(rule));
        let others = warning(json!({ICC: "true"}), json!({}));
        assert!(others.contains("docker network rm bridge-1") && !others.contains("iptables"), "{others}");
    }
}
