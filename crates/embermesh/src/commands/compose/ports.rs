//! Guesses which ports of a Compose file speak HTTP, and which of them is the app's own. The file says neither.

use std::collections::BTreeSet;
use std::net::IpAddr;

use embermesh_types::ports::{self, Endpoint};

use super::config::Config;
use super::plan::Remarks;

/// Of SSH, mail, databases, queues and others, and of TLS, which the ingress does not speak to a program.
const NOT_HTTP: [u16; 46] = [
    21, 22, 23, 25, 53, 110, 143, 389, 443, 465, 587, 636, 993, 995, 1025, 1433, 1521, 1883, 1935, 2022, 2222, 2525,
    3306, 3389, 4190, 4222, 4369, 5222, 5432, 5433, 5671, 5672, 5900, 6379, 6432, 6881, 7687, 8443, 8883, 9042, 9092,
    11211, 22000, 25565, 27017, 51413,
];
const DATABASES: [&str; 9] =
    ["mariadb", "memcached", "mongo", "mysql", "pgbouncer", "postgis", "postgres", "redis", "valkey"];
/// These have a web port, but stand beside an app.
const HELPERS: [&str; 20] = [
    "adminer",
    "clickhouse",
    "couchdb",
    "elasticsearch",
    "flower",
    "gotenberg",
    "influxdb",
    "mailcatcher",
    "mailhog",
    "mailpit",
    "meilisearch",
    "minio",
    "mongo-express",
    "opensearch",
    "pgadmin4",
    "phpmyadmin",
    "qdrant",
    "rabbitmq",
    "tika",
    "typesense",
];
const USUAL_WEB_PORTS: [u16; 4] = [80, 8080, 3000, 8000];
/// A member with more publishes a range, such as that of FTP's data.
const MOST_WEB_PORTS: usize = 8;

/// A port that the file names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::commands) struct Offer {
    pub(in crate::commands) at: Endpoint,
    /// It stands under `ports`, and not only under `expose`.
    pub(in crate::commands) is_published: bool,
    /// The port of the host that the file gives it.
    pub(in crate::commands) outside: Option<u16>,
    pub(in crate::commands) is_web: bool,
    /// The file keeps it from other machines.
    pub(in crate::commands) is_local: bool,
    pub(in crate::commands) is_of_helper: bool,
    /// Another member depends on its member.
    is_backend: bool,
}

pub(super) fn offers_of(name: &str, config: &Config, remarks: &mut Remarks<'_>) -> Vec<Offer> {
    let service = &config.services[name];
    let image = service.image.as_deref().unwrap_or_default().split('@').next().unwrap_or_default();
    let image = image.rsplit('/').next().and_then(|last| last.split(':').next()).unwrap_or_default();
    let offer = |port: u16, protocol: Option<&str>| Offer {
        at: Endpoint { member: Some(name.to_owned()), port },
        is_published: false,
        outside: None,
        is_web: protocol
            .map_or(!NOT_HTTP.contains(&port) && !DATABASES.contains(&image), |it| it.eq_ignore_ascii_case("http")),
        is_local: false,
        is_of_helper: HELPERS.contains(&image) && config.services.len() > 1,
        is_backend: config.services.values().any(|other| other.depends_on.contains_key(name)),
    };
    let (tcp, others): (Vec<_>, Vec<_>) =
        service.ports.iter().partition(|port| port.protocol.as_deref().is_none_or(|it| it == "tcp"));
    if let Some(port) = others.first() {
        let port = format!("{}/{}", port.target, port.protocol.as_deref().unwrap_or_default());
        remarks.refuse("ports", &format!("`{port}` can't be published, since the mesh carries only TCP: remove it"));
    }
    let mut offers = Vec::new();
    for (at, port) in tcp.iter().enumerate() {
        let outside = port.published.as_deref().and_then(|text| ports::number(text).ok());
        let offer = offer(port.target, port.app_protocol.as_deref());
        let is_local = port.host_ip.as_ref().is_some_and(|ip| ip.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()));
        offers.push(Offer {
            is_published: true,
            outside,
            is_local,
            is_web: offer.is_web && at < MOST_WEB_PORTS,
            ..offer
        });
    }
    let exposed = service.expose.iter().filter_map(|text| ports::number(text.trim_suffix("/tcp")).ok());
    offers.extend(exposed.map(|port| offer(port, None)));
    let mut seen = BTreeSet::new();
    offers.retain(|offer| seen.insert(offer.at.port));
    offers
}

/// The port that gets the stack's own name.
pub(in crate::commands) fn main_among<'a>(offers: impl IntoIterator<Item = &'a Offer>) -> Option<&'a Offer> {
    offers.into_iter().min_by_key(|offer| {
        let is_usual = USUAL_WEB_PORTS.contains(&offer.at.port);
        (!offer.is_web, offer.is_of_helper, !offer.is_published, offer.is_backend, offer.outside != Some(80), !is_usual)
    })
}
