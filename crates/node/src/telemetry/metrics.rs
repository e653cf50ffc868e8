//! The node's metrics, for `/metrics` and `status`. Each node has its own recorder, without global state.

pub(super) mod actions;
mod histogram;
pub(crate) mod security;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use embermesh_core::cause::ColdCause;
use embermesh_core::output::{Event, IntentEnd, Served};
use embermesh_core::policy::VetoReason;
use embermesh_core::schedule::Fate;
use embermesh_types::mesh_api;
use metrics::{Counter, Gauge, Key, Label, Level, Metadata, Recorder};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle, PrometheusRecorder};

use super::metrics::security::{ApiRefusals, REASONS, TrustMetrics};
use histogram::Histogram;

const META: Metadata<'static> = Metadata::new(module_path!(), Level::INFO, Some(module_path!()));
/// The reasons for which the ingress refuses a request before it becomes a call.
const INGRESS_REFUSALS: [&str; 7] =
    ["malformed", "unsupported", "unknown_host", "plaintext", "no_key", "wrong_key", "forbidden"];
/// The reasons for which a call is refused.
const CALL_REFUSALS: [&str; 20] = [
    "memory",
    "too_large",
    "all_busy",
    "engine",
    "queue_per_action",
    "queue_bytes",
    "draining",
    "invocations_per_minute",
    "fires_per_minute",
    "concurrent_invocations",
    "containers",
    "memory_mb",
    "queued_bytes",
    "connections",
    "streams",
    "instances",
    "permit",
    "placement",
    "minority",
    "other",
];

pub(crate) struct Metrics {
    handle: PrometheusHandle,
    served: [Both; 5],
    refused: Both,
    indeterminate: Both,
    cold_starts: Both,
    cold_causes: ByReason,
    refusals: ByReason,
    ingress_refusals: ByReason,
    evictions: Counter,
    stalls: Counter,
    sleeps: Both,
    wakes: Both,
    /// By [`Fate`].
    pub(crate) ticks: [Counter; Fate::NAMES.len()],
    pub(super) traces_dropped: Counter,
    leases_granted: Both,
    leases_denied: Both,
    leases_expired: Both,
    intents_committed: Both,
    intents_vetoed: Both,
    intents_cancelled: Both,
    vetoes_sent: Both,
    vetoes_counted: Both,
    vetoes_ignored: Both,
    veto_reasons: ByReason,
    vetoes_followed: ByReason,
    vetoes_overruled: ByReason,
    pub(crate) served_for_peers: Both,
    pub(crate) malformed_calls: Both,
    /// Gossiped values that could not be parsed. Reported together with dropped datagrams.
    pub(crate) malformed_gossip: AtomicU64,
    pub(crate) invoke_seconds: Histogram,
    pub(crate) wait_seconds: Histogram,
    cold_start_seconds: Histogram,
    stall_seconds: Histogram,
    pub(crate) gauges: Gauges,
    pub(crate) trust: TrustMetrics,
    pub(crate) api_refusals: ApiRefusals,
}

/// Metrics that are set at each scrape.
pub(crate) struct Gauges {
    pub(crate) queued: Gauge,
    pub(crate) running: Gauge,
    pub(crate) owed: Gauge,
    pub(crate) tls_problems: Gauge,
    pub(crate) tls_expiry: Gauge,
    pub(crate) volumes_uncopied: Gauge,
    pub(crate) volumes_nearly_full: Gauge,
    pub(crate) volume_sent_bytes: Counter,
    pub(crate) journal_copies: Gauge,
    pub(crate) disputed: Gauge,
    pub(crate) schedules: Gauge,
    pub(crate) schedules_here: Gauge,
    pub(crate) taken_over: Counter,
    pub(crate) containers: Gauge,
    pub(crate) memory_bytes: Gauge,
    pub(crate) cells: Gauge,
    pub(crate) sleepers: Gauge,
    pub(crate) swap_bytes: Gauge,
    pub(crate) peers: Gauge,
    pub(crate) gossip_sent: Counter,
    pub(crate) gossip_received: Counter,
    pub(crate) gossip_dropped: Counter,
    pub(crate) gossip_overflowed: Counter,
    pub(crate) records_dropped: Counter,
    pub(crate) incidents: Gauge,
    pub(crate) journal_commits: Counter,
    pub(crate) journal_steps: Counter,
    pub(crate) core_entered: Counter,
}

/// A counter for Prometheus and for `status`.
pub(crate) struct Both {
    exported: Counter,
    value: AtomicU64,
}

impl Both {
    pub(crate) fn add(&self) {
        self.exported.increment(1);
        self.value.fetch_add(1, Ordering::Relaxed);
    }

    fn value(&self) -> u64 {
        self.value.load(Ordering::Relaxed)
    }
}

/// One counter for each value of the label `reason`.
struct ByReason(Vec<(&'static str, Counter)>);

impl ByReason {
    fn new(recorder: &PrometheusRecorder, name: &'static str, reasons: &[&'static str]) -> Self {
        Self(reasons.iter().map(|why| (*why, recorder.register_counter(&key(name, "reason", why), &META))).collect())
    }

    fn add(&self, reason: &str) {
        debug_assert!(self.0.iter().any(|(why, _)| *why == reason), "`{reason}` has no counter");
        self.0.iter().filter(|(why, _)| *why == reason).for_each(|(_, counter)| counter.increment(1));
    }
}

impl std::fmt::Debug for Metrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Metrics").finish_non_exhaustive()
    }
}

impl Metrics {
    pub(crate) fn new() -> Self {
        let recorder = PrometheusBuilder::new().build_recorder();
        let r = &recorder;
        for (name, text) in COUNTERS {
            r.describe_counter(name.into(), None, text.into());
        }
        for (name, text) in GAUGES {
            r.describe_gauge(name.into(), None, text.into());
        }
        let served = |how| counter(r, "embermesh_activations_total", "served", how);
        Self {
            served: [served("local"), served("leased"), served("leased_new"), served("resumed"), served("cold")],
            refused: served("refused"),
            indeterminate: served("indeterminate"),
            cold_starts: counter(r, "embermesh_cold_starts_total", "", ""),
            cold_causes: ByReason::new(r, "embermesh_cold_start_reasons_total", &ColdCause::NAMES),
            refusals: ByReason::new(r, "embermesh_refusals_total", &CALL_REFUSALS),
            ingress_refusals: ByReason::new(r, "embermesh_ingress_refusals_total", &INGRESS_REFUSALS),
            ticks: Fate::NAMES.map(|fate| r.register_counter(&key("embermesh_ticks_total", "fate", fate), &META)),
            evictions: r.register_counter(&key("embermesh_evictions_total", "", ""), &META),
            stalls: r.register_counter(&key("embermesh_memory_stalls_total", "", ""), &META),
            sleeps: counter(r, "embermesh_sleeps_total", "", ""),
            wakes: counter(r, "embermesh_wakes_total", "", ""),
            traces_dropped: r.register_counter(&key("embermesh_traces_dropped_total", "", ""), &META),
            leases_granted: counter(r, "embermesh_leases_total", "outcome", "granted"),
            leases_denied: counter(r, "embermesh_leases_total", "outcome", "denied"),
            leases_expired: counter(r, "embermesh_leases_total", "outcome", "expired"),
            intents_committed: counter(r, "embermesh_intents_total", "outcome", "committed"),
            intents_vetoed: counter(r, "embermesh_intents_total", "outcome", "vetoed"),
            intents_cancelled: counter(r, "embermesh_intents_total", "outcome", "cancelled"),
            vetoes_sent: counter(r, "embermesh_vetoes_total", "outcome", "sent"),
            vetoes_counted: counter(r, "embermesh_vetoes_total", "outcome", "counted"),
            vetoes_ignored: counter(r, "embermesh_vetoes_total", "outcome", "ignored"),
            veto_reasons: ByReason::new(r, "embermesh_veto_reasons_total", &VetoReason::ALL.map(VetoReason::name)),
            vetoes_overruled: ByReason::new(
                r,
                "embermesh_vetoes_overruled_total",
                &[VetoReason::Busy, VetoReason::Working].map(VetoReason::name),
            ),
            vetoes_followed: ByReason::new(
                r,
                "embermesh_vetoes_followed_total",
                &VetoReason::ALL.map(VetoReason::name),
            ),
            malformed_calls: counter(r, "embermesh_grpc_malformed_total", "", ""),
            malformed_gossip: AtomicU64::new(0),
            served_for_peers: counter(r, "embermesh_runs_for_peers_total", "", ""),
            invoke_seconds: Histogram::new("embermesh_invoke_seconds", "From an activation's arrival to its end."),
            wait_seconds: Histogram::new(
                "embermesh_queue_wait_seconds",
                "From an activation's arrival to its hand-over to a container.",
            ),
            stall_seconds: Histogram::new(
                "embermesh_memory_stall_seconds",
                "How long a stalled container waited until it could grow.",
            ),
            cold_start_seconds: Histogram::new(
                "embermesh_cold_start_seconds",
                "From the decision to start a container to its being warm.",
            ),
            gauges: Gauges {
                queued: r.register_gauge(&key("embermesh_queued_activations", "", ""), &META),
                tls_problems: r.register_gauge(&key("embermesh_tls_problems", "", ""), &META),
                tls_expiry: r.register_gauge(&key("embermesh_tls_expiry_timestamp_seconds", "", ""), &META),
                volumes_uncopied: r.register_gauge(&key("embermesh_volumes_uncopied", "", ""), &META),
                volumes_nearly_full: r.register_gauge(&key("embermesh_volumes_nearly_full", "", ""), &META),
                volume_sent_bytes: r.register_counter(&key("embermesh_volume_sent_bytes_total", "", ""), &META),
                owed: r.register_gauge(&key("embermesh_owed_activations", "", ""), &META),
                journal_copies: r.register_gauge(&key("embermesh_journal_copies", "", ""), &META),
                schedules: r.register_gauge(&key("embermesh_schedules", "", ""), &META),
                schedules_here: r.register_gauge(&key("embermesh_schedules_here", "", ""), &META),
                disputed: r.register_gauge(&key("embermesh_disputed_activations", "", ""), &META),
                taken_over: r.register_counter(&key("embermesh_taken_over_total", "", ""), &META),
                running: r.register_gauge(&key("embermesh_running_activations", "", ""), &META),
                containers: r.register_gauge(&key("embermesh_containers", "", ""), &META),
                memory_bytes: r.register_gauge(&key("embermesh_container_memory_bytes", "", ""), &META),
                cells: r.register_gauge(&key("embermesh_stem_cells", "", ""), &META),
                sleepers: r.register_gauge(&key("embermesh_sleepers", "", ""), &META),
                swap_bytes: r.register_gauge(&key("embermesh_container_swap_bytes", "", ""), &META),
                peers: r.register_gauge(&key("embermesh_peers", "", ""), &META),
                gossip_sent: r.register_counter(&key("embermesh_gossip_bytes_total", "direction", "sent"), &META),
                gossip_received: r
                    .register_counter(&key("embermesh_gossip_bytes_total", "direction", "received"), &META),
                gossip_dropped: r.register_counter(&key("embermesh_gossip_dropped_total", "", ""), &META),
                gossip_overflowed: r.register_counter(&key("embermesh_gossip_overflowed_total", "", ""), &META),
                journal_commits: r.register_counter(&key("embermesh_journal_commits_total", "", ""), &META),
                journal_steps: r.register_counter(&key("embermesh_journal_steps_total", "", ""), &META),
                core_entered: r.register_counter(&key("embermesh_core_entered_total", "", ""), &META),
                incidents: r.register_gauge(&key("embermesh_incidents", "", ""), &META),
                records_dropped: r.register_counter(&key("embermesh_records_dropped_total", "", ""), &META),
            },
            api_refusals: ApiRefusals::new(|why| {
                r.register_counter(&key("embermesh_api_refusals_total", "reason", why), &META)
            }),
            trust: TrustMetrics {
                refusals: REASONS
                    .map(|why| r.register_counter(&key("embermesh_peer_refusals_total", "reason", why), &META)),
                certificate_expiry: r
                    .register_gauge(&key("embermesh_certificate_expiry_timestamp_seconds", "", ""), &META),
            },
            handle: recorder.handle(),
        }
    }

    pub(crate) fn served(&self, how: Served) {
        let index = match how {
            Served::Local => 0,
            Served::HeldLease => 1,
            Served::NewLease => 2,
            Served::Resumed => 3,
            Served::Cold => 4,
        };
        self.served[index].add();
    }

    pub(crate) fn refused(&self, reason: &str) {
        self.refused.add();
        self.refusals.add(reason);
    }

    pub(crate) fn ingress_refused(&self, reason: &str) {
        self.ingress_refusals.add(reason);
    }

    pub(crate) fn indeterminate(&self) {
        self.indeterminate.add();
    }

    /// Updates the metrics for an event of the core.
    pub(crate) fn event(&self, event: &Event) {
        match event {
            Event::ContainerWarm { cold_us, .. } => {
                self.cold_starts.add();
                self.cold_start_seconds.record(Duration::from_micros(*cold_us));
            }
            Event::ColdStart { cause, .. } => self.cold_causes.add(cause.name()),
            Event::Evicted { .. } => self.evictions.increment(1),
            Event::ContainerStalled { .. } => self.stalls.increment(1),
            Event::ContainerGrew { stalled_us: us @ 1.., .. } => self.stall_seconds.record(Duration::from_micros(*us)),
            Event::ContainerAsleep { .. } => self.sleeps.add(),
            Event::ContainerWaking { .. } => self.wakes.add(),
            Event::LeaseGranted { .. } => self.leases_granted.add(),
            Event::LeaseDenied { .. } => self.leases_denied.add(),
            Event::LeaseExpired { .. } => self.leases_expired.add(),
            Event::IntentClosed { end, .. } => match end {
                IntentEnd::Committed => self.intents_committed.add(),
                IntentEnd::Vetoed { .. } => self.intents_vetoed.add(),
                _ => self.intents_cancelled.add(),
            },
            Event::VetoSent { .. } => self.vetoes_sent.add(),
            Event::VetoCounted { reason, .. } | Event::ProgramVetoed { reason, .. } => {
                self.vetoes_counted.add();
                self.veto_reasons.add(reason.name());
            }
            Event::VetoFollowed { reason, .. } => self.vetoes_followed.add(reason.name()),
            Event::ProgramOverruled { reason, .. } => self.vetoes_overruled.add(reason.name()),
            Event::VetoIgnored { .. } => self.vetoes_ignored.add(),
            _ => {}
        }
    }

    /// For `status`.
    pub(crate) fn sleeps_and_wakes(&self) -> [u64; 2] {
        [self.sleeps.value(), self.wakes.value()]
    }

    pub(crate) fn served_view(&self) -> mesh_api::Served {
        mesh_api::Served {
            local: self.served[0].value(),
            leased: self.served[1].value() + self.served[2].value(),
            resumed: self.served[3].value(),
            cold: self.served[4].value(),
            refused: self.refused.value(),
            cold_starts: self.cold_starts.value(),
            leases_granted: self.leases_granted.value(),
            leases_denied: self.leases_denied.value(),
            leases_expired: self.leases_expired.value(),
            intents_committed: self.intents_committed.value(),
            intents_vetoed: self.intents_vetoed.value(),
            intents_cancelled: self.intents_cancelled.value(),
        }
    }

    /// Prometheus text.
    pub(crate) fn render(&self) -> String {
        let Self { invoke_seconds, wait_seconds, cold_start_seconds, stall_seconds, .. } = self;
        format!("{}{invoke_seconds}{wait_seconds}{cold_start_seconds}{stall_seconds}", self.handle.render())
    }
}

fn key(name: &'static str, label: &'static str, value: &'static str) -> Key {
    if label.is_empty() { Key::from_name(name) } else { Key::from_parts(name, vec![Label::new(label, value)]) }
}

fn counter(recorder: &PrometheusRecorder, name: &'static str, label: &'static str, value: &'static str) -> Both {
    Both { exported: recorder.register_counter(&key(name, label, value), &META), value: AtomicU64::new(0) }
}

const COUNTERS: [(&str, &str); 30] = [
    ("embermesh_volume_sent_bytes_total", "Bytes sent to peers for the copies, moves and fills of volumes."),
    ("embermesh_traces_dropped_total", "Traced calls whose spans did not reach the collector."),
    ("embermesh_api_refusals_total", "Requests and connections that a secured API refused."),
    ("embermesh_ingress_refusals_total", "Requests that the ingress refused before they became calls of a service."),
    ("embermesh_activations_total", "Activations accepted here, by how each was served."),
    ("embermesh_cold_starts_total", "Containers started that became warm."),
    ("embermesh_cold_start_reasons_total", "Containers started for this node's calls, here or at peers, by cause."),
    ("embermesh_refusals_total", "Calls that were refused, by what they lacked or the limit that they met."),
    ("embermesh_ticks_total", "Ticks of this node's schedules, by what became of them."),
    ("embermesh_evictions_total", "Paused containers that were removed to make room."),
    ("embermesh_memory_stalls_total", "Times that a running container had to wait for memory to grow into."),
    ("embermesh_sleeps_total", "Paused containers whose memory went to swap."),
    ("embermesh_wakes_total", "Sleeping containers that were resumed."),
    ("embermesh_leases_total", "Leases asked of this node, by outcome."),
    ("embermesh_intents_total", "Rounds of this node's intents, by outcome."),
    ("embermesh_vetoes_total", "Vetoes sent, counted and ignored."),
    ("embermesh_veto_reasons_total", "Vetoes that this node counted, by what the peer knew."),
    ("embermesh_vetoes_overruled_total", "Pauses and removals of containers whose programs worked, by reason."),
    ("embermesh_vetoes_followed_total", "Counted vetoes that a call followed before the next round, by reason."),
    ("embermesh_runs_for_peers_total", "Runs started in own containers for other nodes."),
    ("embermesh_grpc_malformed_total", "Malformed calls and actions from peers, and calls meant for another cluster."),
    ("embermesh_peer_refusals_total", "Connections, messages and datagrams that a secured mesh port refused."),
    ("embermesh_gossip_bytes_total", "Gossip, in bytes."),
    (
        "embermesh_gossip_dropped_total",
        "Gossip datagrams dropped as malformed, foreign or harmful, and malformed values.",
    ),
    ("embermesh_taken_over_total", "Accepted activations that this node took over from silent peers."),
    ("embermesh_gossip_overflowed_total", "Gossip datagrams dropped because the kernel's receive buffer was full."),
    ("embermesh_journal_commits_total", "Transactions of the journal."),
    ("embermesh_journal_steps_total", "Acceptances, dispatches and completions written to the journal."),
    ("embermesh_core_entered_total", "Times that the protocol's core was entered: twice by a warm call."),
    ("embermesh_records_dropped_total", "Activation records that the store could not keep up with."),
];

const GAUGES: [(&str, &str); 19] = [
    ("embermesh_tls_problems", "Certificates for users that expire soon, can't be read, or could not be ordered."),
    ("embermesh_tls_expiry_timestamp_seconds", "When the first certificate for users expires, or 0 without any."),
    ("embermesh_volumes_uncopied", "Volumes of services at this node without a copy of the last 15 minutes."),
    ("embermesh_volumes_nearly_full", "Volumes of services at this node that hold over 80 % of their size."),
    ("embermesh_incidents", "Panics, damage to the store and lost changes that `embermesh status` reports."),
    ("embermesh_schedules", "Schedules of the whole mesh."),
    ("embermesh_schedules_here", "Schedules that this node fires."),
    ("embermesh_queued_activations", "Activations that wait at this node for a slot."),
    ("embermesh_running_activations", "Runs in this node's containers, including those for peers."),
    ("embermesh_owed_activations", "Activations that this node accepted with a 202, and that have no record yet."),
    ("embermesh_journal_copies", "Journal entries that this node holds as the backup of a peer."),
    ("embermesh_disputed_activations", "Accepted activations that wait for a vote on which node runs them."),
    ("embermesh_containers", "This node's containers, in any state."),
    ("embermesh_container_memory_bytes", "Memory that this node's containers are charged."),
    ("embermesh_stem_cells", "Containers that wait for the code of a first call."),
    ("embermesh_sleepers", "Paused containers whose memory is in swap."),
    ("embermesh_container_swap_bytes", "What this node's containers have in swap."),
    ("embermesh_peers", "Live peers."),
    ("embermesh_certificate_expiry_timestamp_seconds", "When this node's certificate expires; 0 in an open mesh."),
];
