//! Tells the user how this machine reaches a deployed service. A name under `.localhost` leads to this machine's loopback.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use embermesh_host::names;
use embermesh_types::deploy_api::Deployed;
use hyper::Uri;

use crate::agent::interfaces::is_own;
use crate::commands::client::Client;
use crate::commands::output::visible;

pub(super) struct Reach {
    /// The URLs that work here, or else a command that does.
    pub(super) lines: Vec<String>,
    pub(super) notes: Vec<String>,
}

impl Reach {
    pub(super) async fn of(deployed: &Deployed, client: &Client) -> Self {
        let mut reach = Self {
            lines: deployed.urls.clone(),
            notes: Vec::from_iter(deployed.notes.iter().map(|note| visible(note))),
        };
        if let Some(ingress) = deployed.ingress_addr
            && let Some(node) = address_of(client).await
        {
            reach.replace_local_urls(ingress, node, deployed.private);
            let ip = if ingress.ip().is_unspecified() { node } else { ingress.ip() };
            reach.lines.extend(
                deployed
                    .published
                    .iter()
                    .map(|(port, at)| format!("tcp://{} leads to {at}", SocketAddr::new(ip, *port))),
            );
        }
        let (namespace, name) = deployed.action.split_once('/').unwrap_or_default();
        if let Some(address) = &deployed.internal_addr {
            reach.lines.push(address.clone());
            reach.notes.push(format!(
                "only the containers of {namespace} reach it there; `embermesh forward {name}` brings it to this machine"
            ));
        }
        if deployed.private {
            reach.notes.push(format!(
                "the service is private: a browser asks for a key, and other callers send it as X-Embermesh-Key. `embermesh key \
                 create {namespace} --visit {name}` makes one; --public needs none"
            ));
        }
        reach
    }

    fn replace_local_urls(&mut self, ingress: SocketAddr, node: IpAddr, is_private: bool) {
        let ip = ingress.ip();
        let is_here = is_own(node);
        let is_on_localhost = ip.is_unspecified() || ip == Ipv4Addr::LOCALHOST || ip == Ipv6Addr::LOCALHOST;
        let Some(local) = self.lines.first().cloned().filter(|_| !(is_here && is_on_localhost)) else { return };
        self.lines.retain(|url| !host_of(url).is_some_and(|host| host.ends_with(".localhost")));
        if !self.lines.is_empty() {
            return;
        }
        let at = SocketAddr::new(if ip.is_unspecified() { node } else { ip }, ingress.port());
        // No key may cross the network without TLS.
        self.lines.push(if is_here || !is_private && !ip.is_loopback() {
            format!("curl --connect-to '::{at}' {local}")
        } else {
            format!("http://{}:8080 while this runs: ssh -N -L '8080:{at}' {node}", host_of(&local).unwrap_or_default())
        });
        self.notes.push(format!(
            "for a URL that works everywhere, give --host a name that leads to {node}: see docs/reference/https.md"
        ));
    }
}

async fn address_of(client: &Client) -> Option<IpAddr> {
    Some(names::resolve(&format!("{}:1", host_of(&client.url(""))?)).await.ok()?.first()?.ip())
}

fn host_of(url: &str) -> Option<String> {
    url.parse::<Uri>().ok()?.host().map(str::to_owned)
}
