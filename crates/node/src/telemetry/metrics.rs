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
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusRecorder};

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
    pub(crate) registry: Registry,
    served: [Both; 5],
    refused: Both,
    indeterminate: Counter,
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
    vetoes_sent: Counter,
    vetoes_counted: Counter,
    vetoes_ignored: Counter,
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
    pub(crate) volume_sent_bytes: Counter,
    pub(crate) trust: TrustMetrics,
    pub(crate) api_refusals: ApiRefusals,
}

/// Registers each metric together with its description. Registering it again returns the same series.
pub(crate) struct Registry(PrometheusRecorder);

impl Registry {
    pub(crate) fn gauge(&self, name: &'static str, help: &'static str) -> Gauge {
        self.0.describe_gauge(name.into(), None, help.into());
        self.0.register_gauge(&Key::from_name(name), &META)
    }

    pub(crate) fn counter(&self, name: &'static str, help: &'static str) -> Counter {
        self.0.describe_counter(name.into(), None, help.into());
        self.0.register_counter(&Key::from_name(name), &META)
    }

    /// Returns a function that registers the counter for a value of the label.
    pub(crate) fn counters(
        &self,
        name: &'static str,
        label: &'static str,
        help: &'static str,
    ) -> impl Fn(&'static str) -> Counter + Copy {
        self.0.describe_counter(name.into(), None, help.into());
        move |value| self.0.register_counter(&Key::from_parts(name, vec![Label::new(label, value)]), &META)
    }

    fn by_reason(&self, name: &'static str, help: &'static str, reasons: &[&'static str]) -> ByReason {
        let counter = self.counters(name, "reason", help);
        ByReason(reasons.iter().map(|why| (*why, counter(why))).collect())
    }
}

/// A counter for Prometheus and for `status`.
pub(crate) struct Both {
    exported: Counter,
    value: AtomicU64,
}

impl From<Counter> for Both {
    fn from(exported: Counter) -> Self {
        Self { exported, value: AtomicU64::new(0) }
    }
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
    fn add(&self, reason: &str) {
        debug_assert!(self.0.iter().any(|(why, _)| *why == reason), "`{reason}` has no counter");
        self.0.iter().filter(|(why, _)| *why == reason).for_each(|(_, counter)| counter.increment(1));
    }
}

impl Metrics {
    pub(crate) fn new() -> Self {
        let r = Registry(PrometheusBuilder::new().build_recorder());
        let served =
            r.counters("embermesh_activations_total", "served", "Activations accepted here, by how each was served.");
        let leases = r.counters("embermesh_leases_total", "outcome", "Leases asked of this node, by outcome.");
        let intents = r.counters("embermesh_intents_total", "outcome", "Rounds of this node's intents, by outcome.");
        let vetoes = r.counters("embermesh_vetoes_total", "outcome", "Vetoes sent, counted and ignored.");
        Self {
            served: ["local", "leased", "leased_new", "resumed", "cold"].map(|how| served(how).into()),
            refused: served("refused").into(),
            indeterminate: served("indeterminate"),
            cold_starts: r.counter("embermesh_cold_starts_total", "Containers started that became warm.").into(),
            cold_causes: r.by_reason(
                "embermesh_cold_start_reasons_total",
                "Containers started for this node's calls, here or at peers, by cause.",
                &ColdCause::NAMES,
            ),
            refusals: r.by_reason(
                "embermesh_refusals_total",
                "Calls that were refused, by what they lacked or the limit that they met.",
                &CALL_REFUSALS,
            ),
            ingress_refusals: r.by_reason(
                "embermesh_ingress_refusals_total",
                "Requests that the ingress refused before they became calls of a service.",
                &INGRESS_REFUSALS,
            ),
            ticks: Fate::NAMES.map(r.counters(
                "embermesh_ticks_total",
                "fate",
                "Ticks of this node's schedules, by what became of them.",
            )),
            evictions: r.counter("embermesh_evictions_total", "Paused containers that were removed to make room."),
            stalls: r.counter(
                "embermesh_memory_stalls_total",
                "Times that a running container had to wait for memory to grow into.",
            ),
            sleeps: r.counter("embermesh_sleeps_total", "Paused containers whose memory went to swap.").into(),
            wakes: r.counter("embermesh_wakes_total", "Sleeping containers that were resumed.").into(),
            traces_dropped: r
                .counter("embermesh_traces_dropped_total", "Traced calls whose spans did not reach the collector."),
            leases_granted: leases("granted").into(),
            leases_denied: leases("denied").into(),
            leases_expired: leases("expired").into(),
            intents_committed: intents("committed").into(),
            intents_vetoed: intents("vetoed").into(),
            intents_cancelled: intents("cancelled").into(),
            vetoes_sent: vetoes("sent"),
            vetoes_counted: vetoes("counted"),
            vetoes_ignored: vetoes("ignored"),
            veto_reasons: r.by_reason(
                "embermesh_veto_reasons_total",
                "Vetoes that this node counted, by what the peer knew.",
                &VetoReason::ALL.map(VetoReason::name),
            ),
            vetoes_overruled: r.by_reason(
                "embermesh_vetoes_overruled_total",
                "Pauses and removals of containers whose programs worked, by reason.",
                &[VetoReason::Busy, VetoReason::Working].map(VetoReason::name),
            ),
            vetoes_followed: r.by_reason(
                "embermesh_vetoes_followed_total",
                "Counted vetoes that a call followed before the next round, by reason.",
                &VetoReason::ALL.map(VetoReason::name),
            ),
            malformed_calls: r
                .counter(
                    "embermesh_grpc_malformed_total",
                    "Malformed calls and actions from peers, and calls meant for another cluster.",
                )
                .into(),
            malformed_gossip: AtomicU64::new(0),
            served_for_peers: r
                .counter("embermesh_runs_for_peers_total", "Runs started in own containers for other nodes.")
                .into(),
            volume_sent_bytes: r.counter(
                "embermesh_volume_sent_bytes_total",
                "Bytes sent to peers for the copies, moves and fills of volumes.",
            ),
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
            api_refusals: ApiRefusals::new(r.counters(
                "embermesh_api_refusals_total",
                "reason",
                "Requests and connections that a secured API refused.",
            )),
            trust: TrustMetrics {
                refusals: REASONS.map(r.counters(
                    "embermesh_peer_refusals_total",
                    "reason",
                    "Connections, messages and datagrams that a secured mesh port refused.",
                )),
                certificate_expiry: r.gauge(
                    "embermesh_certificate_expiry_timestamp_seconds",
                    "When this node's certificate expires; 0 in an open mesh.",
                ),
            },
            registry: r,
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
        self.indeterminate.increment(1);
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
            Event::VetoSent { .. } => self.vetoes_sent.increment(1),
            Event::VetoCounted { reason, .. } | Event::ProgramVetoed { reason, .. } => {
                self.vetoes_counted.increment(1);
                self.veto_reasons.add(reason.name());
            }
            Event::VetoFollowed { reason, .. } => self.vetoes_followed.add(reason.name()),
            Event::ProgramOverruled { reason, .. } => self.vetoes_overruled.add(reason.name()),
            Event::VetoIgnored { .. } => self.vetoes_ignored.increment(1),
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
        format!(
            "{}{invoke_seconds}{wait_seconds}{cold_start_seconds}{stall_seconds}",
            self.registry.0.handle().render()
        )
    }
}
