//! The default of each setting. The protocol's times are those of the core's [`Config`].

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use embermesh_core::Config;

use super::address::{API_PORT, MESH_PORT};
use super::{
    ByteSize, ChargePolicy, ConfinementPolicy, DockerSection, EngineKind, EngineSection, GossipSection, ImagesSection,
    JournalSection, LimitsSection, ListenSection, NodeSection, ProtocolSection, PullPolicy, StoreSection, host,
};

impl Default for NodeSection {
    fn default() -> Self {
        Self {
            id: String::new(),
            data_dir: PathBuf::new(),
            cluster: "embermesh".to_owned(),
            zone: String::new(),
            labels: Vec::new(),
            dedicated: String::new(),
            threads: None,
            history: None,
        }
    }
}

impl Default for ListenSection {
    fn default() -> Self {
        Self {
            mesh: SocketAddr::from(([127, 0, 0, 1], MESH_PORT)),
            api: SocketAddr::from(([127, 0, 0, 1], API_PORT)),
            ingress: None,
            port_80: false,
            advertise: None,
            insecure: false,
            tls_cert: None,
            tls_key: None,
            names: Vec::new(),
            trusted_proxies: Vec::new(),
        }
    }
}

impl Default for EngineSection {
    fn default() -> Self {
        Self {
            kind: EngineKind::Process,
            memory: None,
            swap: None,
            swap_writes: None,
            charge: ChargePolicy::Use,
            cell_memory: None,
            parallel_starts: 4,
            max_absence: Duration::from_secs(300),
            tasks: 1024,
            files: None,
            confinement: ConfinementPolicy::Auto,
        }
    }
}

impl Default for DockerSection {
    fn default() -> Self {
        Self {
            socket: host::docker_socket(),
            pull: PullPolicy::Missing,
            pull_timeout: Duration::from_secs(600),
            start_timeout: Duration::from_secs(30),
            network: "embermesh".to_owned(),
            outbound: Vec::new(),
            pids: None,
            local_images: Vec::new(),
            images: ImagesSection::default(),
        }
    }
}

impl Default for ImagesSection {
    fn default() -> Self {
        Self { native: None, python: "embermesh-python".to_owned(), nodejs: "embermesh-nodejs".to_owned() }
    }
}

impl Default for ProtocolSection {
    fn default() -> Self {
        let core = Config::default();
        Self {
            ttl: Duration::from_micros(core.ttl_us),
            margin: Duration::from_micros(core.margin_us),
            grace: Duration::from_micros(core.grace_us),
            clock_rate_bound: core.clock_rate_ppm as f64 / 1e6,
            max_lease_age: Duration::from_micros(core.max_lease_age_us),
            window: Duration::from_micros(core.window_us),
            urgent_window: Duration::from_micros(core.urgent_window_us),
            max_hold: Duration::from_micros(core.max_hold_us),
            vetoes: true,
            pause_grace: Duration::from_micros(core.pause_grace_us),
            concurrent_grace: None,
            idle_timeout: None,
            queue_per_action: 1000,
            queue_bytes: ByteSize::mib(256),
            wait: Duration::from_micros(core.max_wait_us),
            max_memory_wait: Duration::from_micros(core.max_memory_wait_us),
            permit_ttl: Duration::from_micros(core.permit_ttl_us),
            drain_deadline: Duration::from_secs(30),
            stream_idle: Duration::from_micros(core.stream_idle_us),
            max_work: Duration::from_micros(core.max_work_us),
            stream_max_age: Duration::from_micros(core.stream_max_age_us),
            stream_grace: Duration::from_micros(core.stream_grace_us),
        }
    }
}

impl Default for GossipSection {
    fn default() -> Self {
        Self { interval: Duration::from_micros(Config::default().gossip_interval_us) }
    }
}

impl Default for LimitsSection {
    fn default() -> Self {
        Self {
            memory_min_mb: 128,
            memory_max_mb: None,
            timeout_max: None,
            concurrency_max: 500,
            code_max: ByteSize::mib(48),
            bundle_max: None,
            payload_max: ByteSize::mib(8),
            actions_max: 100_000,
            strict: true,
        }
    }
}

impl Default for JournalSection {
    fn default() -> Self {
        Self { copies: None, takeover_after: Duration::from_secs(5), abandon_after: Duration::from_hours(1) }
    }
}

impl Default for StoreSection {
    fn default() -> Self {
        Self { retention_age: Duration::from_hours(7 * 24), retention_bytes: ByteSize::mib(1024), bundles_max: None }
    }
}
