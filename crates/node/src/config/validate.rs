//! Validates the merged configuration and reports all problems at once.

use std::net::SocketAddr;
use std::time::Duration;

use embermesh_gossip::{INTERVALS, MAX_SEEDS};
use embermesh_store::MAX_CODE_BYTES;
use embermesh_types::labels;
use embermesh_types::payload::MAX_SETTING_BYTES;

use super::address::{self, MESH_PORT};
use super::{
    ByteSize, ConfigError, DockerSection, JournalSection, LimitsSection, ListenSection, NodeConfig, NodeSection,
    ProtocolSection, TracingSection,
};

pub(super) const NAME_MAX: usize = 32;
/// Leaves room in a node's certificate for its own names and addresses.
const API_NAMES_MAX: usize = 16;
/// More than the core count of any host.
const THREADS_MAX: usize = 1024;
const LABELS_MAX_BYTES: usize = 500;
/// OpenWhisk's minimum action timeout.
const TIMEOUT_MIN: Duration = Duration::from_millis(100);
/// Leases do not work with more clock drift than this.
const CLOCK_RATE_BOUND_MAX: f64 = 0.2;

impl NodeConfig {
    /// Checks what a node needs to start. Call it after flags have been applied.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let mut problems = Problems(Vec::new());
        problems.of_node(&self.node);
        problems.of_tracing(&self.tracing);
        problems.of_listen(&self.listen, embermesh_host::data_dir::is_secured(&self.node.data_dir));
        if let Some(directory) = self.services.acme_directory() {
            problems.unless(directory.parse::<http::Uri>().is_ok_and(|url| url.scheme_str() == Some("https")), || {
                format!("services.acme `{directory}` is no CA: give letsencrypt, letsencrypt-staging, none, or the https:// URL of a directory")
            });
        }
        for address in &self.join {
            problems.unless(address::host_and_port(address, MESH_PORT).as_ref() == Ok(address), || {
                format!("join: `{address}` is not HOST:PORT: give the mesh address of a node, such as 127.0.0.1:7411")
            });
        }
        problems.unless(self.join.len() <= MAX_SEEDS, || {
            format!("join has {} addresses: give at most {MAX_SEEDS}; a few are enough", self.join.len())
        });
        problems.unless(INTERVALS.contains(&self.gossip.interval), || {
            format!(
                "gossip.interval is {:?}: use {:?} to {:?}",
                self.gossip.interval,
                INTERVALS.start(),
                INTERVALS.end()
            )
        });
        problems.of_protocol(&self.protocol, self.gossip.interval);
        problems.of_limits(&self.limits);
        let memory = self.engine.memory_or_share();
        let least = ByteSize::mib(self.limits.memory_min_mb);
        problems.unless(memory >= least || self.engine.memory == Some(ByteSize(0)), || {
            format!("engine.memory {memory} is less than one container needs ({least}): give at least that, or 0 for a front door")
        });
        problems.at_least("engine.parallel_starts", u64::from(self.engine.parallel_starts), 1);
        // Node.js alone begins with a dozen threads.
        problems.at_least("engine.tasks", u64::from(self.engine.tasks), 32);
        if let Some(files) = self.engine.files {
            problems.unless(files >= ByteSize::mib(1), || {
                format!("engine.files {files} would end every container: give a size such as 2GiB")
            });
        }
        problems.of_docker(&self.docker);
        // A remote DOCKER_HOST may be set for other tools. It is an error only if this node uses the Docker engine.
        let socket = self.docker.socket.to_string_lossy();
        problems.unless(!self.engine.kind.has_docker() || !socket.contains("://"), || {
            format!(
                "docker.socket (or DOCKER_HOST) {socket} is no path: give a Unix socket, mostly /var/run/docker.sock"
            )
        });
        problems.at_least("store.retention_bytes (in bytes)", self.store.retention_bytes.bytes(), 1);
        problems.of_journal(&self.journal);
        match problems.0 {
            none if none.is_empty() => Ok(()),
            problems => Err(ConfigError::Invalid(problems)),
        }
    }
}

struct Problems(Vec<String>);

impl Problems {
    fn unless(&mut self, holds: bool, problem: impl FnOnce() -> String) {
        if !holds {
            self.0.push(problem());
        }
    }

    fn at_least(&mut self, key: &str, value: u64, least: u64) {
        self.unless(value >= least, || format!("{key} is {value}: it must be at least {least}"));
    }

    fn positive(&mut self, key: &str, value: Duration) {
        self.unless(!value.is_zero(), || format!("{key} is 0: give a time such as \"1s\""));
    }

    fn of_tracing(&mut self, TracingSection { endpoint, sample, .. }: &TracingSection) {
        let is_url = endpoint.parse::<http::Uri>().is_ok_and(|url| {
            let has_port = url.port().is_some();
            let has_only_host = url.authority().map(|all| all.as_str()) == url.host();
            let is_tls = url.scheme_str() == Some("https");
            url.path() == "/" && (is_tls || url.scheme_str() == Some("http")) && (has_port || is_tls && has_only_host)
        });
        self.unless(endpoint.is_empty() || is_url, || {
            format!(
                "tracing.endpoint `{endpoint}` is not http://HOST:PORT or https://HOST:PORT: name a collector's gRPC \
                 port, usually 4317, or use OTEL_EXPORTER_OTLP_ENDPOINT for OTLP over HTTP"
            )
        });
        let sample = &sample.unwrap_or_default();
        self.unless((0.0..=1.0).contains(sample), || format!("tracing.sample is {sample}: give a share from 0 to 1"));
    }

    fn of_journal(&mut self, &JournalSection { copies, takeover_after, abandon_after }: &JournalSection) {
        let copies = copies.unwrap_or(1);
        self.unless((1..=2).contains(&copies), || {
            format!("journal.copies is {copies}: give 1 (this node's disk) or 2 (a second node's as well)")
        });
        self.unless((Duration::from_secs(1)..=Duration::from_hours(1)).contains(&takeover_after), || {
            format!("journal.takeover_after is {takeover_after:?}: it must be from 1s to 1h")
        });
        self.unless(abandon_after >= takeover_after, || {
            format!("journal.abandon_after is {abandon_after:?}: it must be at least journal.takeover_after ({takeover_after:?})")
        });
    }

    fn of_node(&mut self, node: &NodeSection) {
        if node.id.is_empty() {
            self.0.push("node.id is missing: give the node a short, stable name with --node-id".to_owned());
        } else {
            self.name("node.id", &node.id);
        }
        self.name("node.cluster", &node.cluster);
        let threads = node.threads_or_share();
        self.unless((1..=THREADS_MAX).contains(&threads), || {
            format!("node.threads is {threads}: it must be from 1 to {THREADS_MAX}")
        });
        if !node.zone.is_empty() {
            self.name("node.zone", &node.zone);
        }
        let label_bytes: usize = node.labels.iter().map(|label| label.len() + 3).sum();
        self.unless(label_bytes <= LABELS_MAX_BYTES, || format!("node.labels take {label_bytes} bytes, and gossip has room for {LABELS_MAX_BYTES}: give fewer or shorter ones"));
        let mistake = labels::dedication(&node.dedicated).err().filter(|_| !node.dedicated.is_empty());
        self.0.extend(mistake.map(|why| format!("node.dedicated: {why}")));
        self.unless(!node.data_dir.as_os_str().is_empty(), || {
            "node.data_dir is missing: give a folder with --data-dir (it is created)".to_owned()
        });
        self.unless(node.history.as_ref().is_none_or(|file| !file.as_os_str().is_empty()), || {
            "node.history is empty: give a file, or leave it out".to_owned()
        });
        self.unless(node.data_dir.to_str().is_some(), || {
            format!("node.data_dir {:?} is not UTF-8: give a folder that can be named to containers", node.data_dir)
        });
    }

    fn name(&mut self, key: &str, value: &str) {
        self.unless(is_name(value), || {
            format!(
                "{key} `{}` is not a name: use 1 to {NAME_MAX} of a-z, 0-9 and -, neither first nor last a -",
                value.escape_debug()
            )
        });
    }

    fn of_listen(&mut self, listen: &ListenSection, is_secured: bool) {
        let mut bind = |key: &str, address: SocketAddr| {
            self.unless(is_secured || listen.insecure || address.ip().is_loopback(), || {
                format!(
                    "listen.{key} {address} is reachable from other hosts, and neither peers nor users are authenticated: \
                     everyone who reaches it can run code on this host. Secure the node with `embermesh init` or `join`. \
                     Or bind to loopback, or accept that with --insecure on a network where you trust every host"
                )
            });
        };
        bind("mesh", listen.mesh);
        bind("api", listen.api);
        if let Some(address) = listen.ingress {
            self.unless(is_secured || listen.insecure || address.ip().is_loopback(), || {
                format!(
                    "listen.ingress {address} is reachable from other hosts, and an open mesh has no keys: everyone who \
                     reaches it can call every service. Secure the node with `embermesh init` or `join`. Or bind to \
                     loopback, or accept that with --insecure"
                )
            });
            self.unless(![listen.mesh, listen.api].contains(&address) || address.port() == 0, || {
                format!("listen.ingress {address} is also listen.mesh or listen.api: give it a port of its own")
            });
        }
        self.unless(listen.tls_cert.is_some() == listen.tls_key.is_some(), || {
            "only one of listen.tls_cert and listen.tls_key is set: set both, or neither".to_owned()
        });
        self.unless(listen.names.len() <= API_NAMES_MAX, || {
            format!(
                "listen.names has {} names: give {API_NAMES_MAX} at most, or set listen.tls_cert",
                listen.names.len()
            )
        });
        self.unless(listen.mesh != listen.api || listen.mesh.port() == 0, || {
            format!("listen.mesh and listen.api are both {}: give them different ports", listen.mesh)
        });
        match listen.advertise {
            Some(address) => self.unless(!address.ip().is_unspecified(), || {
                format!(
                    "listen.advertise {address} is no address that peers can call: give one of this host's addresses"
                )
            }),
            None => self.unless(!listen.mesh.ip().is_unspecified(), || {
                format!("listen.mesh {} is no address that peers can call: give one with --advertise", listen.mesh)
            }),
        }
    }

    fn of_protocol(&mut self, p: &ProtocolSection, gossip_interval: Duration) {
        for (key, value) in [
            ("protocol.ttl", p.ttl),
            ("protocol.margin", p.margin),
            ("protocol.urgent_window", p.urgent_window),
            ("protocol.max_hold", p.max_hold),
            ("protocol.max_memory_wait", p.max_memory_wait),
            ("protocol.drain_deadline", p.drain_deadline),
            ("protocol.stream_idle", p.stream_idle),
            ("protocol.stream_max_age", p.stream_max_age),
            ("protocol.max_work", p.max_work),
            ("protocol.stream_grace", p.stream_grace),
        ] {
            self.positive(key, value);
        }
        self.unless(p.ttl > p.margin, || {
            format!("protocol.ttl {:?} leaves nothing after protocol.margin {:?}: raise ttl", p.ttl, p.margin)
        });
        self.unless(p.permit_ttl >= Duration::from_secs(1), || {
            format!("protocol.permit_ttl {:?} leaves no time for a renewal: give at least 1s", p.permit_ttl)
        });
        self.of_clock(p);
        self.unless(p.max_lease_age >= p.ttl, || {
            format!("protocol.max_lease_age {:?} is less than protocol.ttl {:?}: raise it", p.max_lease_age, p.ttl)
        });
        self.unless(p.window >= gossip_interval.saturating_mul(3), || {
            format!(
                "protocol.window {:?} is less than three times gossip.interval {gossip_interval:?}: peers would hear of an \
                 intent too late to veto it; raise window to {:?} or lower the interval",
                p.window,
                gossip_interval.saturating_mul(3)
            )
        });
        self.unless(p.urgent_window <= p.window, || {
            format!(
                "protocol.urgent_window {:?} is more than protocol.window {:?}: lower it",
                p.urgent_window, p.window
            )
        });
        self.at_least("protocol.queue_per_action", u64::from(p.queue_per_action), 1);
    }

    fn of_clock(&mut self, p: &ProtocolSection) {
        let rho = p.clock_rate_bound;
        if !(0.0..=CLOCK_RATE_BOUND_MAX).contains(&rho) {
            self.0.push(format!(
                "protocol.clock_rate_bound {rho} is not between 0 and {CLOCK_RATE_BOUND_MAX}: 0.01 means that clocks run at most 1 % too fast or slow"
            ));
            return;
        }
        let needed = 2.1 * rho * p.ttl.as_secs_f64();
        let slack = p.margin.saturating_add(p.grace);
        self.unless(slack.as_secs_f64() >= needed, || {
            format!(
                "protocol.margin {:?} + protocol.grace {:?} is less than 2.1 · clock_rate_bound {rho} · ttl {:?} = {needed:.3}s: \
                 an owner could free a slot that its holder still uses; raise grace, or lower ttl",
                p.margin, p.grace, p.ttl
            )
        });
    }

    fn of_docker(&mut self, docker: &DockerSection) {
        self.positive("docker.pull_timeout", docker.pull_timeout);
        self.positive("docker.start_timeout", docker.start_timeout);
        self.at_least("docker.pids", docker.pids.map_or(1, u64::from), 1);
        self.unless(!docker.socket.as_os_str().is_empty(), || {
            "docker.socket is empty: give the Docker engine's Unix socket, mostly /var/run/docker.sock".to_owned()
        });
        let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        let named =
            docker.network.starts_with(|c: char| c.is_ascii_alphanumeric()) && docker.network.chars().all(plain);
        self.unless(named, || {
            format!(
                "docker.network `{}` is no network's name: use letters, digits, -, _ and .",
                docker.network.escape_debug()
            )
        });
        let images = &docker.images;
        let native = images.native.as_deref();
        let all = [("native", native), ("python", Some(&*images.python)), ("nodejs", Some(&*images.nodejs))];
        for (key, image) in all {
            self.unless(image.is_none_or(|image| !image.is_empty() && !image.contains(char::is_whitespace)), || {
                format!("docker.images.{key} `{}` is no image's name", image.unwrap_or_default().escape_debug())
            });
        }
    }

    fn of_limits(&mut self, limits: &LimitsSection) {
        self.unless(limits.strict, || {
            "limits.strict is false, but the guards can't be turned off any more: remove that setting. \
             CHANGELOG.md#strict-limits says what to do if a guard stops an app"
                .to_owned()
        });
        self.at_least("limits.memory_min_mb", limits.memory_min_mb, 1);
        let most_mb = limits.memory_max_mb.unwrap_or(u64::MAX);
        self.unless(limits.memory_min_mb <= most_mb, || {
            format!(
                "limits.memory_min_mb {} is more than limits.memory_max_mb {}: no action could be created",
                limits.memory_min_mb, most_mb
            )
        });
        self.unless(limits.longest_run() >= TIMEOUT_MIN, || {
            format!(
                "limits.timeout_max {:?} is less than the least time-out, {TIMEOUT_MIN:?}: raise it",
                limits.longest_run()
            )
        });
        self.at_least("limits.concurrency_max", u64::from(limits.concurrency_max), 1);
        self.at_least("limits.actions_max", u64::from(limits.actions_max), 1);
        self.at_least("limits.code_max (in bytes)", limits.code_max.bytes(), 1);
        self.unless(limits.code_max.bytes() <= MAX_CODE_BYTES, || {
            format!(
                "limits.code_max is {} bytes: containers take {MAX_CODE_BYTES} at most; limits.bundle_max bounds what is larger",
                limits.code_max.bytes()
            )
        });
        self.at_least("limits.payload_max (in bytes)", limits.payload_max.bytes(), 1);
        self.unless(limits.payload_max.bytes() <= MAX_SETTING_BYTES, || {
            format!(
                "limits.payload_max is {} bytes: containers take {MAX_SETTING_BYTES} at most; pass larger data by reference",
                limits.payload_max.bytes()
            )
        });
    }
}

/// `[a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?`: fits in container names, host names and file names.
pub(crate) fn is_name(text: &str) -> bool {
    let plain = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let bytes = text.as_bytes();
    bytes.len() <= NAME_MAX
        && bytes.first().is_some_and(plain)
        && bytes.last().is_some_and(plain)
        && bytes.iter().all(|byte| plain(byte) || *byte == b'-')
}
