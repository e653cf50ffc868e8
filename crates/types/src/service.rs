//! A service is an action whose program is an ordinary HTTP server.

use std::ops::Not;

use serde::{Deserialize, Serialize};

use crate::json::Json;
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

const MOST_HOSTS: usize = 32;
const MOST_DOMAINS: usize = 256;
const MAX_COMMAND_BYTES: usize = 4096;
const MAX_PATH_BYTES: usize = 1024;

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
    /// A path that answers 2xx once the server is ready. Without one, any status of `/` below 500 counts.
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
}

impl Service {
    pub fn check(&self) -> Result<(), String> {
        let is_command = |run: &str| !run.trim().is_empty() && run.len() <= MAX_COMMAND_BYTES && !run.contains('\0');
        if !self.run.iter().chain(&self.image_run).all(|run| is_command(run)) {
            return Err(format!("its command must have 1 to {MAX_COMMAND_BYTES} bytes, and no NUL"));
        }
        if self.run.is_some() && self.image_run.is_some() {
            return Err(
                "it has both `run` and `image_run`: give the first for code, or the second for an image".to_owned()
            );
        }
        if self.port == Some(0) {
            return Err("its port is 0: give 1 to 65535".to_owned());
        }
        if self.hosts.len() > MOST_HOSTS {
            return Err(format!("it has {} hosts: give at most {MOST_HOSTS}", self.hosts.len()));
        }
        for given in &self.hosts {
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
        self.ready.iter().chain(&self.health).try_for_each(|given| path(given).map(drop))
    }

    /// The words of `image_run`. Many images have no shell, so only a command that needs one gets one.
    pub fn image_command(&self, port: u16) -> Option<Vec<String>> {
        let run = self.image_run.as_deref()?.trim();
        let ends_name = |rest: &str| !rest.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_');
        let mut line = run.strip_prefix("exec ").unwrap_or(run).replace("${PORT}", &port.to_string());
        if line.split("$PORT").skip(1).all(ends_name) {
            line = line.replace("$PORT", &port.to_string());
        }
        let begins_with_variable = line.split(' ').next().is_some_and(|first| first.contains('='));
        let needs_shell = begins_with_variable || line.contains(|c| "$`|&;<>*~\n".contains(c));
        let words = shlex::split(&line).filter(|_| line.starts_with('-') || !needs_shell);
        Some(words.unwrap_or_else(|| ["/bin/sh", "-c", run].map(str::to_owned).into()))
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
        ];
        all.into_iter().filter_map(|(name, value)| Some((name, value?)))
    }
}

/// Parses a host name or a domain into lower case, without a final dot.
pub fn host(text: &str) -> Result<String, String> {
    let name = text.trim();
    let name = name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase();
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
    fn a_domain_covers_only_whole_labels() {
        let hosts = ["example.org", "a.b.example.org", "badexample.org", "org"];
        assert_eq!(hosts.map(|host| is_in_domain(host, "example.org")), [true, true, false, false]);
    }
}
