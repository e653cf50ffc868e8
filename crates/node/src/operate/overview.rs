//! The mesh at a glance. Each node describes itself, and the asked node adds the parts up.

mod sum;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use embermesh_core::NodeId;
use embermesh_proto::v1;
use embermesh_types::down::DownService;
use embermesh_types::overview::{Function, Link, Load, Namespace, Node, Overview, Scope};
use futures::future::{OptionFuture, join_all};
use serde_json::json;
use tokio::time::{Instant, interval_at, timeout};

use super::Operations;
use crate::actions::registry::entity::{Action, Collected as _, Head, Schedule, Trigger};
use crate::containers::prices;
use crate::peers::Client;
use crate::peers::INSPECT;
use crate::telemetry::call_book::{ByAction, STEP};

/// Of containers, links and intents each. The nodes share them.
const MOST_LISTED: usize = 2_400;
/// An overview is kept for so many times as long as it took to compute, which bounds its share of a processor.
const REST_FACTOR: u32 = 100;
/// Of schedules and triggers each.
const MOST_EVENTS: usize = 100;
const LEAST_REFRESH_MS: u64 = 1_000;
const MOST_REFRESH_MS: u64 = 15_000;

impl Operations {
    pub(crate) async fn close_steps(&self) {
        let mut steps = interval_at(Instant::now() + STEP, STEP);
        loop {
            steps.tick().await;
            let context = self.context.clone();
            self.context.lifecycle().blocking().run(move || context.telemetry().calls().close_step()).await.ok();
        }
    }

    /// With all functions, by name. Returns `None` if the node is going down.
    pub(crate) async fn overview(self: &Arc<Self>, scope: Scope) -> Option<Overview> {
        let question = &v1::InspectRequest {
            what: "overview".to_owned(),
            scope: json!(scope).to_string().into(),
            ..Default::default()
        };
        let ask = |(_, mut client): (NodeId, Client)| async move {
            Some(timeout(INSPECT, client.inspect(question.clone())).await.ok()?.ok()?.into_inner().json)
        };
        let peers = Vec::from_iter(
            self.membership.peers().live().into_iter().filter(|(peer, _)| scope.covers_node(peer.as_str())).map(ask),
        );
        let own = scope.covers_node(self.context.id().as_str()).then(|| self.own_overview(scope.clone()));
        let down = self.down_services.list(|action| scope.covers(&action.namespace, &action.name));
        let (own, of_peers, mut down) = tokio::join!(OptionFuture::from(own), join_all(peers), down);
        down.retain(|service| scope.covers_node(&service.node));
        let operations = self.clone();
        let parts = of_peers.into_iter().chain(own).filter_map(|json| serde_json::from_slice(&json?).ok());
        let complete = move || {
            let is_wide = scope.node.is_empty() && scope.action.is_empty();
            let is_shown = |entity: &Head| is_wide && scope.covers_namespace(&entity.namespace);
            let schedules = operations.actions.registry().all::<Schedule>(|schedule| is_shown(schedule));
            let triggers = operations.actions.registry().all::<Trigger>(|trigger| is_shown(trigger));
            (schedules, triggers, operations.complete(scope, parts, down))
        };
        let (schedules, triggers, sum) = self.context.lifecycle().blocking().run(complete).await.ok()?;
        Some(Overview {
            schedules: self.events.schedule_views(&schedules[..schedules.len().min(MOST_EVENTS)]).await,
            schedule_count: schedules.len(),
            triggers: triggers.iter().take(MOST_EVENTS).map(|trigger| self.events.trigger_view(trigger)).collect(),
            trigger_count: triggers.len(),
            ..sum
        })
    }

    /// This node's part, as JSON.
    pub(crate) async fn own_overview(self: &Arc<Self>, scope: Scope) -> Option<Vec<u8>> {
        let operations = self.clone();
        self.context.lifecycle().blocking().run(move || serde_json::to_vec(&operations.part(&scope))).await.ok()?.ok()
    }

    fn part(&self, scope: &Scope) -> Overview {
        let (began, status, mut containers) = (Instant::now(), self.status(), self.own_containers(scope));
        let most = MOST_LISTED / if scope.node.is_empty() { 1 + status.peers_live as usize } else { 1 };
        let (mut actions, series) = self.context.telemetry().calls().read(scope);

        for container in &containers {
            let load = actions.entry((container.namespace.clone(), container.action.clone())).or_default();
            load.containers += 1;
            load.charged_mb += container.charged_mb;
            load.sleepers += u64::from(container.asleep);
            load.swap_mb += container.swap_mb;
            load.used_mb += u64::from(container.memory_used_mb.unwrap_or(0));
        }
        for (action, bottleneck) in self.context.driver().look(|core| core.copies().bottlenecks()) {
            if let Some(load) = actions.get_mut(&(action.namespace().to_owned(), action.name().to_owned())) {
                load.bottleneck = Some(bottleneck.name().to_owned());
            }
        }
        for (service, crashes) in self.containers.crashes.loops(&self.actions) {
            if scope.covers(service.namespace(), service.name()) {
                actions.entry((service.namespace().to_owned(), service.name().to_owned())).or_default().crashes =
                    Some(crashes);
            }
        }
        let mut events = self.context.telemetry().notable_events();
        // A round's event names only its container. If that is gone, its eviction or death may still name the action.
        let ended = BTreeMap::from_iter(events.iter().filter_map(|it| it.container_id.clone().zip(it.action.clone())));
        for event in events.iter_mut().filter(|event| event.action.is_none()) {
            let Some(id) = &event.container_id else { continue };
            let container = containers.iter().find(|container| container.container_id == *id);
            let path = container.map(|container| format!("{}/{}", container.namespace, container.action));
            event.action = path.or_else(|| ended.get(id).cloned());
        }
        events.retain(|event| {
            let (namespace, action) = event.action.as_ref().and_then(|path| path.split_once('/')).unwrap_or_default();
            scope.covers(namespace, action)
        });
        containers.sort_by_key(|container| Reverse(container.charged_mb));
        containers.truncate(most);
        let intents = self
            .intents()
            .intents
            .into_iter()
            .filter(|intent| intent.owner == status.node_id && scope.covers(&intent.namespace, &intent.action));
        let tenants = self.actions.tenants().names().into_iter().filter(|name| scope.covers_namespace(name));
        let mut load = Load::default();
        actions.values().for_each(|more| load.add(more));
        Overview {
            intents: intents.take(most).collect(),
            leases: self.links(scope).take(most).collect(),
            namespaces: tenants
                .map(|name| (name.to_string(), Namespace { used: self.own_use(&name), ..Namespace::default() }))
                .collect(),
            nodes: vec![Node {
                node_id: status.node_id,
                state: if status.draining { "draining" } else { "live" }.to_owned(),
                memory_mb: status.memory_mb,
                queued: status.queued,
                not_ready: status.not_ready,
                ailments: Vec::new(),
                saturated: self.context.driver().look(|core| core.memory().is_saturated()),
                load,
            }],
            functions: functions(actions),
            series,
            containers,
            events,
            refresh_ms: rest_ms(began),
            ..Overview::default()
        }
    }

    fn links(&self, scope: &Scope) -> impl Iterator<Item = Link> {
        let mut holders = BTreeMap::<_, u64>::new();
        self.context.driver().look(|core| {
            for lease in core
                .inventory()
                .granted_leases()
                .filter(|lease| scope.covers(lease.action.namespace(), lease.action.name()))
            {
                *holders.entry(lease.holder).or_default() += 1;
            }
        });
        holders.into_iter().map(|(holder, leases)| Link {
            holder: holder.to_string(),
            owner: self.context.id().to_string(),
            leases,
        })
    }

    /// Adds what no part tells: idle functions, prices, limits, the nodes that gave no answer, and what is down.
    fn complete(&self, scope: Scope, parts: impl Iterator<Item = Overview>, down: Vec<DownService>) -> Overview {
        let (began, registry) = (Instant::now(), self.actions.registry());
        let known =
            registry.all::<Action>(|entry| scope.node.is_empty() && scope.covers(&entry.namespace, &entry.name));
        let mut actions: ByAction =
            known.iter().map(|entry| ((entry.namespace.clone(), entry.name.clone()), Load::default())).collect();
        for DownService { namespace, service, .. } in &down {
            actions.entry((namespace.clone(), service.clone())).or_default().is_down = true;
        }
        let mut sum = sum::of(parts, actions);
        for function in &mut sum.functions {
            function.price = prices::of(&self.context, &function.namespace, &function.name);
            let entity = registry.get_any(&function.namespace, &function.name);
            function.is_service = entity.as_ref().and_then(Action::of).is_some_and(|action| action.service().is_some());
        }
        for (name, namespace) in sum.namespaces.iter_mut().filter(|(_, namespace)| !namespace.used.is_empty()) {
            namespace.limits =
                self.limits(name).limits.into_iter().filter_map(|(limit, most)| Some((limit, most?.read()?))).collect();
            namespace.used.extend(registry.use_of(name).map(|(limit, amount)| (limit.name().to_owned(), amount)));
        }
        for member in self
            .members()
            .members
            .into_iter()
            .filter(|member| member.state != "left" && scope.covers_node(&member.node_id))
        {
            let at = sum.nodes.binary_search_by(|node| node.node_id.cmp(&member.node_id)).unwrap_or_else(|at| {
                sum.unreachable.push(member.node_id.clone());
                sum.nodes.insert(at, Node { node_id: member.node_id, state: "silent".to_owned(), ..Node::default() });
                at
            });
            if matches!(&*member.state, "dead" | "sick") {
                sum.nodes[at].state = member.state;
            }
            sum.nodes[at].ailments = member.ailments.into_iter().map(|ailment| ailment.problem.found).collect();
        }
        Overview {
            node_id: self.context.id().to_string(),
            cluster: self.context.config().node.cluster.clone(),
            refresh_ms: (sum.refresh_ms + rest_ms(began)).clamp(LEAST_REFRESH_MS, MOST_REFRESH_MS),
            scope,
            down,
            ..sum
        }
    }
}

fn functions(actions: ByAction) -> Vec<Function> {
    actions
        .into_iter()
        .map(|((namespace, name), load)| Function { namespace, name, load, price: None, is_service: false })
        .collect()
}

fn rest_ms(began: Instant) -> u64 {
    (began.elapsed() * REST_FACTOR).as_millis() as u64
}
