//! A service is an action whose program is an ordinary server, or a worker.

use std::collections::BTreeSet;
use std::ops::{Not, RangeInclusive};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::json::Json;
use crate::ports::{Endpoint, Port};
use crate::stack::{self, Stack};
use crate::text::shortened;
use crate::volume::Volume;

/// The header in which the callers of a private service send their API key.
pub const KEY_HEADER: &str = "x-embermesh-key";
/// The label of the nodes that run the commands of services.
pub const COMMAND_LABEL: &str = "runtime=service";
/// The label of those that run their images.
pub const IMAGE_LABEL: &str = "runtime=service-image";
/// The concurrency of a new service.
pub const USUAL_SLOTS: u32 = 80;
/// That of a new TCP service, where it counts open connections.
pub const USUAL_CONNECTIONS: u32 = 500;
/// The value of `Upgrade` for a connection to a TCP service, through the API.
pub const FORWARD_PROTOCOL: &str = "embermesh-forward";
/// Begins each line of a release command in its service's log.
pub const RELEASE_PREFIX: &str = "release: ";

const MOST_HOSTS: usize = 32;
const MOST_PORTS: usize = 128;
const MOST_DOMAINS: usize = 256;
const MAX_COMMAND_BYTES: usize = 4096;
const MAX_PATH_BYTES: usize = 1024;
const USUAL_RELEASE_TIMEOUT_MS: u64 = 300_000;
const RELEASE_TIMEOUTS_MS: RangeInclusive<u64> = 1_000..=3_600_000;

/// How a service's program gets its work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Workload {
    Http,
    /// Containers of its namespace connect to it.
    Tcp,
    /// It has no port, and fetches its work itself.
    Worker,
}

/// The field `exec.service` of an action.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Service {
    /// The shell command that starts the server in the folder of its code. Without one, the action's image runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub run: Option<String>,
    /// What an image runs in place of its own command.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_run: Option<String>,
    /// Where the server listens in its container.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<String>,
    /// Whether callers need no key in a secured mesh.
    #[serde(skip_serializing_if = "Not::not")]
    pub public: bool,
    /// A path that answers 2xx once the server is ready. Without one, any status of `/` below 500 counts. For a TCP service, a
    /// command that then succeeds in its container.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ready: Option<String>,
    /// A path for monitors, whose requests wake no container.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<String>,
    /// Whether the server speaks HTTP/2 without TLS instead of HTTP/1.1.
    #[serde(skip_serializing_if = "Not::not")]
    pub h2c: bool,
    /// Whether its containers keep running between requests.
    #[serde(skip_serializing_if = "Not::not")]
    pub no_pause: bool,
    /// Whether all clients stay with one container each, or none does. Otherwise those do that the server gives a session.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sticky: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume: Option<Volume>,
    #[serde(skip_serializing_if = "Not::not")]
    pub tcp: bool,
    #[serde(skip_serializing_if = "Not::not")]
    pub worker: bool,
    /// Whether a server's instances all keep running, as a worker's do.
    #[serde(skip_serializing_if = "Not::not")]
    pub always_on: bool,
    /// The command that runs once in each deployment, before the new version starts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub release: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub release_timeout_ms: Option<u64>,
    /// Beside `port`, which is among them only if it is published.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<Port>,
    /// In place of a command or an image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stack: Option<Arc<Stack>>,
}

impl Service {
    pub fn workload(&self) -> Workload {
        match (self.worker, self.tcp) {
            (true, _) => Workload::Worker,
            (false, true) => Workload::Tcp,
            (false, false) => Workload::Http,
        }
    }

    /// Whether all of its instances run, whatever the demand.
    pub fn stays_on(&self) -> bool {
        self.worker || self.always_on
    }

    /// Whether it has one instance, unless a limit says otherwise.
    pub fn is_single_by_default(&self) -> bool {
        self.tcp || self.stays_on()
    }

    /// `None` without a release command.
    pub fn release_patience_ms(&self) -> Option<u64> {
        let given = self.release_timeout_ms.filter(|ms| RELEASE_TIMEOUTS_MS.contains(ms));
        self.release.as_ref().map(|_| given.unwrap_or(USUAL_RELEASE_TIMEOUT_MS))
    }

    /// Those of all its ports.
    pub fn all_hosts(&self) -> impl Iterator<Item = &String> {
        self.hosts.iter().chain(self.ports.iter().flat_map(|port| &port.hosts))
    }

    /// The ports of the nodes that lead to it, each with its own.
    pub fn published(&self) -> impl Iterator<Item = (u16, &Endpoint)> {
        self.ports.iter().filter_map(|port| Some((port.published?, &port.at)))
    }

    /// Where its `port` is.
    pub fn main_endpoint(&self) -> Option<Endpoint> {
        Some(Endpoint { member: self.stack.as_ref().map(|stack| stack.front.clone()), port: self.port? })
    }

    /// The first of its ports that has this number.
    pub fn endpoint_at(&self, port: u16) -> Option<Endpoint> {
        let further = self.ports.iter().map(|further| further.at.clone());
        self.main_endpoint().into_iter().chain(further).find(|endpoint| endpoint.port == port)
    }

    /// Where `embermesh forward` leads. An error follows the service's name.
    pub fn forwarded(&self, member: Option<String>, port: Option<u16>) -> Result<Endpoint, &'static str> {
        let usual = match self.stack.as_ref().zip(member.as_ref()) {
            Some((stack, member)) => {
                stack.members.get(member).and_then(|it| it.port).ok_or("has no known port: give --port")
            }
            None => self.port.filter(|_| self.tcp).ok_or("is no TCP service: give --port"),
        };
        let member = member.or_else(|| Some(self.stack.as_ref()?.front.clone()));
        Ok(Endpoint { member, port: port.map_or(usual, Ok)? })
    }

    /// Fails unless it names a member exactly if this is a stack.
    pub fn check_endpoint(&self, endpoint: &Endpoint) -> Result<(), String> {
        let shown = shortened(&endpoint.to_string(), 80).escape_debug().to_string();
        match (&self.stack, &endpoint.member) {
            (None, None) => Ok(()),
            (None, Some(_)) => Err(format!("it is no stack, so its port `{shown}` can't name a member")),
            (Some(stack), Some(member)) if stack.members.contains_key(member) => Ok(()),
            (Some(stack), _) => Err(format!("its port `{shown}` has to name one of its members: {}", stack.names())),
        }
    }

    pub fn ready_command(&self) -> Option<&str> {
        self.ready.as_deref().filter(|_| self.tcp)
    }

    pub fn check(&self) -> Result<(), String> {
        let is_command = |run: &str| !run.trim().is_empty() && run.len() <= MAX_COMMAND_BYTES && !run.contains('\0');
        let commands = [&self.run, &self.image_run, &self.release].into_iter().flatten().map(String::as_str);
        if !commands.chain(self.ready_command()).all(is_command) {
            return Err(format!("its command must have 1 to {MAX_COMMAND_BYTES} bytes, and no NUL"));
        }
        self.check_workload()?;
        if let Some(ms) = self.release_timeout_ms {
            if self.release.is_none() {
                return Err(
                    "it has a --release-timeout, but no --release: add that, or leave the timeout out".to_owned()
                );
            } else if !RELEASE_TIMEOUTS_MS.contains(&ms) {
                return Err(format!("its --release-timeout is {ms} ms: give 1s to 1h"));
            }
        }
        if self.run.is_some() && self.image_run.is_some() {
            return Err(
                "it has both `run` and `image_run`: give the first for code, or the second for an image".to_owned()
            );
        }
        if self.port == Some(0) {
            return Err("its port is 0: give 1 to 65535".to_owned());
        }
        self.check_ports()?;
        self.check_stack()?;
        if self.all_hosts().count() > MOST_HOSTS {
            return Err(format!("it has {} hosts: give at most {MOST_HOSTS}", self.all_hosts().count()));
        }
        for given in self.all_hosts() {
            let plain = host(given)?;
            if plain != *given {
                return Err(format!("write its host as `{plain}`"));
            }
            if given.strip_suffix(".localhost").is_some_and(|rest| rest.contains('.')) {
                return Err(format!("names like `{given}` are given out by the mesh: use NAME.localhost, or a domain"));
            }
        }
        if let Some(health) = self.health.as_ref().filter(|health| health.contains('?')) {
            return Err(format!("its health path `{}` has a query: leave that out", shortened(health, 80)));
        }
        self.volume.iter().try_for_each(|volume| volume.check(self.run.is_none()))?;
        self.ready.iter().filter(|_| !self.tcp).chain(&self.health).try_for_each(|given| path(given).map(drop))
    }

    fn check_ports(&self) -> Result<(), String> {
        if self.ports.len() > MOST_PORTS {
            return Err(format!("it has {} ports: give at most {MOST_PORTS}", self.ports.len()));
        }
        let mut hosts = BTreeSet::from_iter(&self.hosts);
        let mut published = BTreeSet::new();
        for port in &self.ports {
            self.check_endpoint(&port.at)?;
            let at = &port.at;
            if port.web && self.workload() != Workload::Http || !port.web && !port.hosts.is_empty() {
                return Err(format!("its port {at} can have a host name only as a web port of a web service"));
            }
            if let Some(host) = port.hosts.iter().find(|host| !hosts.insert(host)) {
                return Err(format!("its host `{}` leads to two ports: give it once", shortened(host, 80)));
            }
            if let Some(public) = port.published.filter(|public| *public == 0 || !published.insert(*public)) {
                return Err(format!("its port {at} can't be published as {public}: give another, from 1 to 65535"));
            }
        }
        Ok(())
    }

    fn check_stack(&self) -> Result<(), String> {
        let Some(stack) = &self.stack else { return Ok(()) };
        if self.run.is_some() || self.image_run.is_some() || self.release.is_some() {
            return Err("a stack has no --run and no --release: its Compose file has the commands".to_owned());
        }
        if self.volume.as_ref().is_none_or(|volume| volume.paths != [stack::VOLUME_PATH]) {
            return Err(format!("a stack has one volume, with the path {}: leave --volume out", stack::VOLUME_PATH));
        }
        stack.check()
    }

    /// Refuses the options that only another workload has.
    fn check_workload(&self) -> Result<(), String> {
        let for_http = [
            (!self.hosts.is_empty(), "--host none"),
            (self.public, "--public=no"),
            (self.health.is_some(), "--health none"),
            (self.h2c, "--h2c=no"),
            (self.sticky.is_some(), "--sticky auto"),
        ];
        let for_servers =
            [(self.tcp, "--tcp=no"), (self.port.is_some(), "--port none"), (self.ready.is_some(), "--ready none")];
        let (what, misfits) = match self.workload() {
            Workload::Http => return Ok(()),
            Workload::Tcp if self.port.is_none() => {
                return Err("a TCP service needs the port that its clients expect, such as --port 5432".to_owned());
            }
            Workload::Tcp => ("a TCP service is reached only by its namespace, and not by HTTP", for_http.to_vec()),
            Workload::Worker => ("a worker takes no connections", [&for_servers[..], &for_http].concat()),
        };
        let Some((_, undoing)) = misfits.into_iter().find(|(is_set, _)| *is_set) else { return Ok(()) };
        let option = undoing.split([' ', '=']).next().unwrap_or(undoing);
        Err(format!("{what}, so it can't have {option}: leave that out, or remove it with {undoing}"))
    }

    /// The words of `image_run`.
    pub fn image_command(&self, port: u16) -> Option<Vec<String>> {
        self.image_run.as_deref().map(|run| words_for_image(run, Some(port)))
    }

    /// The words of another command in its containers.
    pub fn words_of(&self, command: &str) -> Vec<String> {
        if self.run.is_some() { in_shell(command) } else { words_for_image(command, self.port) }
    }

    /// The settings that it has, by the names of their options.
    pub fn settings(&self) -> impl Iterator<Item = (&'static str, String)> + use<> {
        let all = [
            ("run", self.run.clone().or(self.image_run.clone())),
            ("port", self.port.map(|port| port.to_string())),
            ("host", Some(self.hosts.join(",")).filter(|hosts| !hosts.is_empty())),
            ("public", Some(self.public.to_string())),
            ("ready", self.ready.clone()),
            ("health", self.health.clone()),
            ("h2c", Some(self.h2c.to_string())),
            ("no-pause", Some(self.no_pause.to_string())),
            ("sticky", self.sticky.map(|is_sticky| if is_sticky { "always" } else { "never" }.to_owned())),
            (
                "volume",
                self.volume.as_ref().map(|it| if it.paths.is_empty() { true.to_string() } else { it.paths.join(",") }),
            ),
            ("volume-node", self.volume.as_ref().and_then(|volume| Some(volume.place.as_ref()?.node.clone()))),
            ("volume-size", self.volume.as_ref().map(|volume| format!("{}MiB", volume.size_mb))),
            ("accept-loss", self.volume.as_ref().and_then(|volume| Some(format!("{}ms", volume.accepted_loss_ms?)))),
            ("tcp", Some(self.tcp.to_string())),
            ("worker", Some(self.worker.to_string())),
            ("always-on", Some(self.always_on.to_string())),
            ("release", self.release.clone()),
            ("release-timeout", self.release_timeout_ms.map(|ms| format!("{ms}ms"))),
            (
                "ports",
                Some(Vec::from_iter(self.ports.iter().map(Port::to_string)).join(", ")).filter(|it| !it.is_empty()),
            ),
        ];
        all.into_iter().filter_map(|(name, value)| Some((name, value?)))
    }
}

/// Many images have no shell, so only a command that needs one gets one.
fn words_for_image(run: &str, port: Option<u16>) -> Vec<String> {
    let run = run.trim();
    let ends_name = |rest: &str| !rest.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_');
    let mut line = run.trim_prefix("exec ").to_owned();
    if let Some(port) = port {
        line = line.replace("${PORT}", &port.to_string());
        if line.split("$PORT").skip(1).all(ends_name) {
            line = line.replace("$PORT", &port.to_string());
        }
    }
    let begins_with_variable = line.split(' ').next().is_some_and(|first| first.contains('='));
    let needs_shell = begins_with_variable || line.contains(|c| "$`|&;<>*~\n".contains(c));
    shlex::split(&line).filter(|_| line.starts_with('-') || !needs_shell).unwrap_or_else(|| in_shell(run))
}

fn in_shell(command: &str) -> Vec<String> {
    ["/bin/sh", "-c", command].map(str::to_owned).into()
}

/// Parses a host name or a domain into lower case, without a final dot.
pub fn host(text: &str) -> Result<String, String> {
    let name = text.trim();
    let name = name.trim_suffix('.').to_ascii_lowercase();
    if name.len() <= 253 && name.split('.').all(is_host_label) {
        return Ok(name);
    }
    Err(format!(
        "`{}` is no host name: write it like shop.example.org, in ASCII and without a scheme, a port or `*`",
        shortened(text, 80).escape_debug()
    ))
}

/// Whether the text can stand between the dots of a host name in lower case.
pub fn is_host_label(text: &str) -> bool {
    let is_plain = text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
    is_plain && (1..=63).contains(&text.len()) && text.trim_matches('-') == text
}

/// The nearest host name to the name of an action.
pub fn as_host_label(name: &str) -> String {
    let plain = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' };
    let label = String::from_iter(name.chars().map(plain).take(63));
    Some(label.trim_matches('-')).filter(|label| !label.is_empty()).unwrap_or("service").to_owned()
}

/// Parses the path of a readiness check or a health check.
pub fn path(text: &str) -> Result<String, String> {
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "/-._~%!$&'()*+,;=:@?".contains(c));
    if is_plain && text.starts_with('/') && text.len() <= MAX_PATH_BYTES {
        return Ok(text.to_owned());
    }
    Err(format!("`{}` is no path of a URL: write it like /healthz", shortened(text, 80).escape_debug()))
}

/// Reads a JSON list of domains.
pub fn domains(value: &Json) -> Result<Vec<String>, String> {
    let list = value.read::<Vec<String>>().filter(|list| list.len() <= MOST_DOMAINS).ok_or_else(|| {
        format!("{} is no list of up to {MOST_DOMAINS} domains, such as [\"example.org\"]", shortened(value.get(), 80))
    })?;
    list.iter().map(|domain| host(domain)).collect()
}

/// Whether the host is the domain, or a name below it.
pub fn is_in_domain(host: &str, domain: &str) -> bool {
    host.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_a_bare_name_in_any_case() {
        assert_eq!(host(" Shop.Example.org. ").as_deref(), Ok("shop.example.org"));
        for bad in ["", ".", "a..b", "*.a", "a:80", "http://a", "a/b", "-a.b", "bücher.de", &"a".repeat(64)] {
            assert!(host(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn any_name_of_an_action_gives_a_host_name() {
        assert_eq!(["Shop/my_queue", "_", "db."].map(as_host_label), ["shop-my-queue", "service", "db"]);
        assert!(is_host_label(&as_host_label(&"a".repeat(200))));
    }

    #[test]
    fn an_images_command_gets_a_shell_only_if_it_needs_one() {
        for (run, words) in [
            ("exec /server 'a b' :$PORT", "/server,a b,:80"),
            ("--listen=*:${PORT}", "--listen=*:80"),
            ("a $PORTAL", "/bin/sh,-c,a $PORTAL"),
            ("A=1 b", "/bin/sh,-c,A=1 b"),
            ("a && b", "/bin/sh,-c,a && b"),
        ] {
            let service = Service { image_run: Some(run.to_owned()), ..Service::default() };
            assert_eq!(service.image_command(80).unwrap_or_default().join(","), words);
        }
    }

    #[test]
    fn an_option_of_another_workload_is_refused_with_the_way_to_remove_it() {
        let tcp = Service { tcp: true, port: Some(5432), ready: Some("pg_isready -q".into()), ..Service::default() };
        let worker = Service { worker: true, ..Service::default() };
        assert_eq!([tcp.check(), worker.check()], [Ok(()), Ok(())]);
        for (service, advice) in [
            (Service { port: None, ..tcp.clone() }, "--port 5432"),
            (Service { public: true, ..tcp.clone() }, "--public=no"),
            (Service { worker: true, ..tcp }, "--tcp=no"),
            (Service { port: Some(80), ..worker.clone() }, "--port none"),
            (Service { hosts: vec!["a.org".into()], ..worker.clone() }, "--host none"),
            (Service { release_timeout_ms: Some(5_000), ..worker.clone() }, "no --release"),
            (Service { release: Some("a".into()), release_timeout_ms: Some(5), ..worker }, "1s to 1h"),
        ] {
            assert!(service.check().is_err_and(|why| why.contains(advice)), "{advice}");
        }
    }

    #[test]
    fn a_domain_covers_only_whole_labels() {
        let hosts = ["example.org", "a.b.example.org", "badexample.org", "org"];
        assert_eq!(hosts.map(|host| is_in_domain(host, "example.org")), [true, true, false, false]);
    }
}
