//! Builds the node's status views for `/mesh/v1`.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use embermesh_core::NodeId;
use embermesh_core::ids::{IntentId, LeaseId};
use embermesh_proto::v1;
use embermesh_types::mesh_api;
use embermesh_types::overview::Scope;

use super::Operations;
use crate::security::trust::{Keyring, TrustError};
use crate::telemetry::event_view::kind_name;

impl Operations {
    pub(crate) fn members(&self) -> mesh_api::Members {
        let mut members = vec![mesh_api::Member {
            node_id: self.context.id().to_string(),
            instance: self.context.identity().instance().to_owned(),
            epoch: self.context.epoch().0,
            mesh_addr: self.context.identity().mesh_addr().to_string(),
            api_addr: self.context.identity().api_addr().to_string(),
            state: if self.context.driver().look(|c| c.draining()) { "draining" } else { "live" }.to_owned(),
            ailments: Vec::new(),
            version: embermesh_types::RELEASE.to_owned(),
            memory_mb: self.context.identity().memory_mb(),
            zone: self.context.config().node.zone.clone(),
            labels: Vec::new(),
            dedicated: String::new(),
            rtt_us: 0,
            is_self: true,
        }];
        for (id, peer) in self.membership.peers().all() {
            let state = match (peer.left, peer.is_heard, peer.draining) {
                (true, ..) => "left",
                (_, false, _) => "dead",
                (_, _, true) => "draining",
                _ => "live",
            };
            members.push(mesh_api::Member {
                instance: peer.about.instance,
                epoch: peer.epoch.0,
                mesh_addr: peer.mesh.to_string(),
                api_addr: peer.about.api,
                state: state.to_owned(),
                ailments: Vec::new(),
                version: peer.about.release.version,
                memory_mb: peer.about.memory_mb,
                zone: peer.about.zone,
                labels: Vec::new(),
                dedicated: String::new(),
                rtt_us: self.context.driver().look(|c| c.estimates().measured_rtt(&id)).unwrap_or(0),
                is_self: false,
                node_id: id.to_string(),
            });
        }
        members.sort_by(|a, b| a.node_id.cmp(&b.node_id));
        for (node, ailment) in self.membership.ailments() {
            if let Ok(at) = members.binary_search_by(|member| member.node_id.as_str().cmp(node.as_str())) {
                members[at].ailments.push(ailment);
            }
        }
        self.context.driver().look(|core| {
            let is_sick = |member: &&mut mesh_api::Member| {
                member.state == "live" && core.verdicts().is_sick(&NodeId::new(&member.node_id))
            };
            members.iter_mut().filter(is_sick).for_each(|member| member.state = "sick".to_owned());
            for (node, profile) in core.hosts().profiles().filter_map(|(node, profile)| Some((node, profile?))) {
                let Ok(at) = members.binary_search_by(|member| member.node_id.as_str().cmp(node.as_str())) else {
                    continue;
                };
                members[at].labels = profile.labels.iter().cloned().collect();
                members[at].dedicated = profile.dedication.as_ref().map(ToString::to_string).unwrap_or_default();
            }
        });
        mesh_api::Members { members }
    }

    /// Own containers, and with `all_nodes` those of all live peers.
    pub(crate) async fn containers(&self, all_nodes: bool) -> mesh_api::Containers {
        let mut shown =
            mesh_api::Containers { containers: self.own_containers(&Scope::default()), unreachable: Vec::new() };
        if all_nodes {
            let question = v1::InspectRequest { what: "containers".to_owned(), ..Default::default() };
            let (theirs, unreachable) = self.membership.peers().inspect::<Vec<_>>(question).await;
            shown.containers.extend(theirs.into_iter().flatten());
            shown.unreachable = unreachable;
        }
        shown
    }

    pub(crate) fn own_containers(&self, scope: &Scope) -> Vec<mesh_api::Container> {
        self.context.driver().look_now(|core| {
            let view = |c: embermesh_core::node::ContainerView<'_>| mesh_api::Container {
                intent: c
                    .container
                    .intent
                    .as_ref()
                    .map(|i| IntentId { container: c.id.clone(), round: i.round }.to_string()),
                container_id: c.id.to_string(),
                node_id: c.id.owner.to_string(),
                namespace: c.container.action.namespace().to_owned(),
                action: c.container.action.name().to_owned(),
                revision: c.container.revision.to_string(),
                state: c.container.state().to_string(),
                slots: c.container.slots,
                busy: u32::try_from(c.container.runs().len())
                    .unwrap_or(u32::MAX)
                    .saturating_add(c.container.connections()),
                leased: c.container.leased_slots(),
                idle_ms: c.idle_us / 1000,
                memory_mb: c.container.memory_mb,
                memory_used_mb: self.containers.get(c.id.number).and_then(|local| local.memory_use.mb()),
                charged_mb: c.container.resident_mb(),
                asleep: c.container.is_asleep(),
                swap_mb: c.container.swap_mb,
                files_mb: self.containers.get(c.id.number).and_then(|local| local.files_mb()),
                why: core.why_it_stays(c.id.number),
                awaits_successor: core.inventory().awaited_successor(c.id.number).is_some(),
                runs: c.container.runs_started,
            };
            core.containers()
                .filter(|c| scope.covers(c.container.action.namespace(), c.container.action.name()))
                .map(view)
                .collect()
        })
    }

    pub(crate) fn leases(&self) -> mesh_api::Leases {
        let view = |lease: embermesh_core::node::LeaseView| mesh_api::Lease {
            lease_id: LeaseId { owner: lease.owner.clone(), fence: lease.fence }.to_string(),
            owner: lease.owner.to_string(),
            holder: lease.holder.to_string(),
            container_id: lease.container.to_string(),
            namespace: lease.action.namespace().to_owned(),
            action: lease.action.name().to_owned(),
            slots: lease.slots,
            busy: lease.running,
            expires_in_ms: lease.expires_in_us / 1000,
        };
        self.context.driver().look_now(|core| mesh_api::Leases {
            held: core.inventory().held_leases().map(view).collect(),
            granted: core.inventory().granted_leases().map(view).collect(),
        })
    }

    pub(crate) fn intents(&self) -> mesh_api::Intents {
        let view = |i: embermesh_core::node::IntentView| mesh_api::Intent {
            intent_id: IntentId { container: i.notice.container.clone(), round: i.notice.round }.to_string(),
            owner: i.notice.container.owner.to_string(),
            container_id: i.notice.container.to_string(),
            namespace: i.action.as_ref().map_or_else(String::new, |a| a.namespace().to_owned()),
            action: i.action.as_ref().map_or_else(String::new, |a| a.name().to_owned()),
            kind: kind_name(i.notice.kind).to_owned(),
            urgent: i.notice.urgent,
            round: i.notice.round,
            window_ms: i.notice.window_us / 1000,
            closes_in_ms: i.closes_in_us / 1000,
            vetoes: veto_views(&i.vetoes),
        };
        mesh_api::Intents {
            intents: self.context.driver().look_now(|core| core.inventory().intents()).into_iter().map(view).collect(),
        }
    }

    pub(crate) fn status(&self) -> mesh_api::Status {
        let (draining, peers_live, containers, memory_used_mb, queued, running) = self.context.driver().look(|core| {
            (
                core.draining(),
                core.peers().live_count(),
                core.containers().count(),
                core.memory().used_mb(),
                core.activations().queued(),
                core.inventory().running(),
            )
        });
        let (cells, cells_mb) = self.context.driver().look(|core| core.memory().cells());
        let gossip = self.membership.gossip().map(|g| (g.counters().snapshot(), g.joining(), g.restarts()));
        let (stats, joining, gossip_restarts) = gossip.unwrap_or_default();
        let not_ready = self.not_ready();
        mesh_api::Status {
            node_id: self.context.id().to_string(),
            instance: self.context.identity().instance().to_owned(),
            epoch: self.context.epoch().0,
            version: embermesh_types::RELEASE.to_owned(),
            cluster: self.context.config().node.cluster.clone(),
            engine: self.containers.engine().name().to_owned(),
            mesh_addr: self.context.identity().mesh_addr().to_string(),
            api_addr: self.context.identity().api_addr().to_string(),
            ingress_addr: self.context.config().listen.ingress.map(|at| at.to_string()),
            uptime_ms: u64::try_from(self.context.lifecycle().uptime().as_millis()).unwrap_or(u64::MAX),
            ready: not_ready.is_empty(),
            not_ready,
            slow: self.containers.engine().slow(),
            draining,
            fault_injection: self.faults.is_some(),
            peers_live: u32::try_from(peers_live).unwrap_or(u32::MAX),
            joining,
            problems: [self.membership.problems(), self.services.port_problems()].concat(),
            incidents: self.incidents(),
            missing_guards: self.containers.missing_guards(),
            certificate_problems: self.certificates.problems(),
            majority_problems: self.volumes.tenures.problems(),
            leave_failed: self.departure.failure(),
            containers: u32::try_from(containers).unwrap_or(u32::MAX),
            memory_mb: self.context.identity().memory_mb(),
            memory_used_mb,
            why_limits_are_charged: self.containers.allowances.why_limits_are_charged(),
            cells: cells as u64,
            cells_mb,
            sleep: self.containers.pager.sleep_status(),
            queued: queued as u64,
            running: running as u64,
            owed: self.journal.pending() as u64,
            actions: self.actions.registry().total() as u64,
            gossip_bytes_sent: stats.sent_bytes,
            gossip_bytes_received: stats.received_bytes,
            gossip_dropped: stats.dropped_total() + self.context.metrics().malformed_gossip.load(Ordering::Relaxed),
            gossip_restarts,
            gossip_overflowed: stats.overflowed,
            volumes: self.volumes.views(),
            volume_copies: self.volumes.copies_here(),
            needed_for_copies: self.volumes.irreplaceable(),
            last_backup_ms: self.actions.registry().last_backup_ms(),
            backup_problem: self.actions.registry().backup_problem(),
            gossip_buffer: stats.small_buffer(),
            served: self.context.metrics().served_view(),
        }
    }

    /// Why this node should get no new work; empty when it should.
    pub(crate) fn not_ready(&self) -> Vec<String> {
        let mut reasons = Vec::new();
        if self.context.driver().look(|c| c.draining()) {
            reasons.push("draining".to_owned());
        } else if self.journal.promises_no_more() {
            reasons.push(match self.journal.pending() {
                0 => "leaving, once other nodes have the code of its actions, its records and its copies of their journals".to_owned(),
                owed => format!("leaving, once {owed} accepted activations have ended"),
            });
        }
        if self.actions.code_files().lacked_some() && !self.membership.mesh_wait_is_over() {
            reasons.push("looking for its mesh, which has the code of some actions".to_owned());
        }
        if let Some(trouble) = self.journal.trouble() {
            reasons.push(format!("only blocking invocations are accepted: {trouble}"));
        }
        reasons.extend(self.records.writer().store().damage());
        if !self.membership.gossip().is_some_and(|g| g.healthy()) {
            reasons.push("gossip is not running".to_owned());
        }
        if self.keyring.as_deref().is_some_and(Keyring::is_ejected) {
            reasons.push(TrustError::Ejected.to_string());
        }
        reasons.extend(self.containers.engine().trouble());
        if self.context.driver().look(|core| core.verdicts().is_sick(self.context.id())) {
            let own = self.membership.ailments().into_iter().filter(|(node, _)| node == self.context.id());
            reasons.extend(own.map(|(_, ailment)| ailment.problem.found));
        }
        reasons
    }

    /// Prometheus text for administrators, since it names nodes. A sick node accuses no peer.
    pub(crate) fn ailment_metrics(&self) -> String {
        let own = self.context.id();
        let is_sick = self.context.driver().look(|core| core.verdicts().is_sick(own));
        let found = self.membership.ailments().into_iter().filter(|(node, _)| node == own || !is_sick);
        let of_own = ["cut-off", "runtime", "starved", "unreached"].map(|cause| ((own.clone(), cause.to_owned()), 0));
        let series = BTreeMap::from_iter(of_own.into_iter().chain(found.map(|(node, it)| ((node, it.cause), 1))));
        let lines = series
            .iter()
            .map(|((node, cause), value)| format!("embermesh_ailments{{node=\"{node}\",cause={cause:?}}} {value}\n"));
        let head = "# HELP embermesh_ailments What this node finds wrong with itself or a peer.\n# TYPE embermesh_ailments gauge\n";
        head.to_owned() + &String::from_iter(lines)
    }

    /// Prometheus text.
    pub(crate) fn render_metrics(&self) -> String {
        let (status, r) = (self.status(), &self.context.metrics().registry);
        let (now_ms, cursors) = (self.context.wall_ms(), &self.events.cursors);
        let uncopied = status.volumes.iter().filter(|it| it.lacks_recent_copy(now_ms)).count();
        let nearly_full = status.volumes.iter().filter(|it| it.is_nearly_full()).count();
        let schedules_here = cursors.obstacle().map_or_else(|| cursors.look(|custody| custody.own().len()), |_| 0);
        let (replication, (commits, steps)) = (self.replication.figures(), self.journal.written());
        r.gauge("embermesh_queued_activations", "Activations that wait at this node for a slot.")
            .set(status.queued as f64);
        r.gauge("embermesh_running_activations", "Runs in this node's containers, including those for peers.")
            .set(status.running as f64);
        r.gauge(
            "embermesh_volumes_uncopied",
            "Volumes of services at this node without a copy of the last 15 minutes.",
        )
        .set(uncopied as f64);
        r.gauge("embermesh_volumes_nearly_full", "Volumes of services at this node that hold over 80 % of their size.")
            .set(nearly_full as f64);
        r.gauge(
            "embermesh_tls_problems",
            "Certificates for users that expire soon, can't be read, or could not be ordered.",
        )
        .set(status.certificate_problems.len() as f64);
        r.gauge(
            "embermesh_tls_expiry_timestamp_seconds",
            "When the first certificate for users expires, or 0 without any.",
        )
        .set((self.certificates.first_expiry_ms().unwrap_or(0) / 1000) as f64);
        r.gauge(
            "embermesh_owed_activations",
            "Activations that this node accepted with a 202, and that have no record yet.",
        )
        .set(status.owed as f64);
        r.gauge("embermesh_schedules", "Schedules of the whole mesh.")
            .set(self.actions.registry().total_schedules() as f64);
        r.gauge("embermesh_schedules_here", "Schedules that this node fires.").set(schedules_here as f64);
        r.gauge("embermesh_journal_copies", "Journal entries that this node holds as the backup of a peer.")
            .set(replication.copies as f64);
        r.gauge("embermesh_disputed_activations", "Accepted activations that wait for a vote on which node runs them.")
            .set(replication.disputed as f64);
        r.gauge("embermesh_containers", "This node's containers, in any state.").set(f64::from(status.containers));
        r.gauge("embermesh_container_memory_bytes", "Memory that this node's containers are charged.")
            .set((status.memory_used_mb << 20) as f64);
        r.gauge("embermesh_stem_cells", "Containers that wait for the code of a first call.").set(status.cells as f64);
        r.gauge("embermesh_sleepers", "Paused containers whose memory is in swap.").set(status.sleep.sleepers as f64);
        r.gauge("embermesh_container_swap_bytes", "What this node's containers have in swap.")
            .set((status.sleep.swap_mb << 20) as f64);
        r.gauge("embermesh_peers", "Live peers.").set(f64::from(status.peers_live));
        r.gauge("embermesh_incidents", "Panics, damage to the store and lost changes that `embermesh status` reports.")
            .set(status.incidents.len() as f64);
        r.counter("embermesh_taken_over_total", "Accepted activations that this node took over from silent peers.")
            .absolute(replication.taken_over);
        r.counter("embermesh_journal_commits_total", "Transactions of the journal.").absolute(commits);
        r.counter("embermesh_journal_steps_total", "Acceptances, dispatches and completions written to the journal.")
            .absolute(steps);
        r.counter(
            "embermesh_gossip_dropped_total",
            "Gossip datagrams dropped as malformed, foreign or harmful, and malformed values.",
        )
        .absolute(status.gossip_dropped);
        r.counter(
            "embermesh_gossip_overflowed_total",
            "Gossip datagrams dropped because the kernel's receive buffer was full.",
        )
        .absolute(status.gossip_overflowed);
        r.counter("embermesh_records_dropped_total", "Activation records that the store could not keep up with.")
            .absolute(self.records.writer().stats().dropped);
        r.counter("embermesh_core_entered_total", "Times that the protocol's core was entered: twice by a warm call.")
            .absolute(self.context.driver().entered());
        let gossip_bytes = r.counters("embermesh_gossip_bytes_total", "direction", "Gossip, in bytes.");
        gossip_bytes("sent").absolute(status.gossip_bytes_sent);
        gossip_bytes("received").absolute(status.gossip_bytes_received);
        self.context.metrics().render()
    }
}

pub(crate) fn veto_views(vetoes: &[(NodeId, u64)]) -> Vec<mesh_api::VetoView> {
    vetoes.iter().map(|(peer, hold)| mesh_api::VetoView { peer: peer.to_string(), hold_ms: hold / 1000 }).collect()
}
