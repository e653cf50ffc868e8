//! The namespaces that have limits. The core admits their calls; this part waits for its answer, and counts their connections.

pub(crate) mod shared_room;
pub(crate) mod wire;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use embermesh_core::Input;
use embermesh_core::quota::{Limit, Limits, Namespace, Pace, Throttle};
use embermesh_core::time::SECOND;
use foldhash::fast::FixedState;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Semaphore;
use tokio::time::sleep;

use crate::context::Context;
use crate::driver::{CoreMutex, StepOutput};

/// A namespace's fires are counted as the calls of a tenant whose name ends so, which no namespace's can.
const FIRES: &str = "/fires";

pub(crate) struct Tenants {
    /// Spares a mesh without limits the look-up.
    has_any: AtomicBool,
    by_name: RwLock<HashMap<Namespace, Arc<Tenant>, FixedState>>,
    /// Held from reading a namespace's limits until the core has them.
    changing: Mutex<()>,
    context: Arc<Context>,
}

pub(crate) struct Tenant {
    namespace: Namespace,
    most_connections: AtomicU64,
    /// Its open connections.
    at_api: AtomicU64,
    at_ingress: AtomicU64,
    refusals: CoreMutex<Pace>,
    limits_bytes: AtomicBool,
    body_turns: Arc<Semaphore>,
    context: Arc<Context>,
}

/// A call counts against its namespace's limits until this is dropped.
pub(crate) struct Ticket {
    tenant: Arc<Tenant>,
    call: u64,
    is_waiting: bool,
    mb_ms: AtomicU64,
}

/// A connection counts against a namespace's limit until this is dropped.
pub(crate) struct Seat {
    tenant: Arc<Tenant>,
    is_visitor: bool,
}

/// A request that a limit of its namespace has refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.message())]
pub struct Throttled {
    pub namespace: Namespace,
    pub throttle: Throttle,
}

impl Tenants {
    pub(crate) fn new(context: Arc<Context>) -> Self {
        Self { has_any: AtomicBool::new(false), by_name: RwLock::default(), changing: Mutex::default(), context }
    }

    pub(crate) fn has_any(&self) -> bool {
        self.has_any.load(Relaxed)
    }

    pub(crate) fn get(&self, namespace: &str) -> Option<Arc<Tenant>> {
        self.has_any().then(|| self.by_name.read().get(namespace).cloned())?
    }

    pub(crate) fn names(&self) -> Vec<Namespace> {
        self.by_name.read().keys().filter(|name| !name.ends_with(FIRES)).cloned().collect()
    }

    /// Counts a fire against `fires_per_minute`.
    pub(crate) async fn admit_fire(&self, namespace: &str) -> Result<(), Box<Throttled>> {
        let Some(fires) = self.get(&[namespace, FIRES].concat()) else { return Ok(()) };
        fires.admit(0).await.map(drop).map_err(|mut refusal| {
            (refusal.namespace, refusal.throttle.limit) = (namespace.into(), Limit::FiresPerMinute);
            self.context.telemetry().refused(namespace, "", Limit::FiresPerMinute.name(), &refusal);
            refusal
        })
    }

    /// The fires of the last minute at this node, if they are limited.
    pub(crate) fn fires(&self, namespace: &str) -> Option<u64> {
        let fires = self.get(&[namespace, FIRES].concat())?;
        Some(self.context.driver().look_now(|core| core.quotas().calls_in_use(&fires.namespace).last_minute))
    }

    /// Takes a namespace's limits from `newest`. Changes may be reported in any order.
    pub(crate) fn update(&self, namespace: &str, newest: impl FnOnce() -> Limits) {
        let _in_order = self.changing.lock();
        let (limits, fires) = (newest(), [namespace, FIRES].concat());
        let rate = limits.get(Limit::FiresPerMinute).map(|most| (Limit::InvocationsPerMinute, most));
        if rate.is_some() || self.get(&fires).is_some() {
            self.set(fires.into(), Limits::of(rate).into());
        }
        self.set(namespace.into(), limits.into());
    }

    fn set(&self, namespace: Namespace, limits: Arc<Limits>) {
        self.context.step(Input::LimitsChanged { namespace: namespace.clone(), limits: limits.clone() });
        let mut by_name = self.by_name.write();
        if limits.is_empty() {
            by_name.remove(&namespace);
        } else {
            let tenant = by_name.entry(namespace.clone()).or_insert_with(|| {
                let (most_connections, at_api, at_ingress) = Default::default();
                Arc::new(Tenant {
                    namespace,
                    most_connections,
                    at_api,
                    at_ingress,
                    refusals: self.context.driver().mutex(Pace::default()),
                    limits_bytes: AtomicBool::new(false),
                    body_turns: Arc::new(Semaphore::new(1)),
                    context: self.context.clone(),
                })
            });
            tenant.limits_bytes.store(limits.get(Limit::QueuedBytes).is_some(), Relaxed);
            tenant.most_connections.store(limits.get(Limit::Connections).unwrap_or(u64::MAX), Relaxed);
        }
        self.has_any.store(!by_name.is_empty(), Relaxed);
    }

    /// Holds a refusal back until it has its turn.
    pub(crate) async fn pace_refusal(&self, namespace: &str, body_bytes: u64) {
        let Some(tenant) = self.get(namespace) else { return };
        let now = self.context.driver().clock.now();
        let delay_us = tenant.refusals.lock().delay_us(now, body_bytes);
        sleep(Duration::from_micros(delay_us)).await;
    }
}

impl Tenant {
    /// Asks the core whether a call with parameters of that size may go on.
    pub(crate) async fn admit(self: Arc<Self>, bytes: u64) -> Result<Ticket, Box<Throttled>> {
        let (call, answer) = self.context.driver().step_call(self.namespace.clone(), bytes);
        let is_waiting = matches!(answer, StepOutput::Later(_));
        let mut ticket = Ticket { tenant: self, call, is_waiting, mb_ms: AtomicU64::new(0) };
        let throttle = match answer {
            StepOutput::Now(throttle) => throttle,
            // The core answers every call in time, and the ticket keeps the sender's driver alive.
            StepOutput::Later(mailbox) => mailbox.await.unwrap_or_default(),
        };
        ticket.is_waiting = false;
        match throttle {
            Some(throttle) => Err(Box::new(Throttled { namespace: ticket.tenant.namespace.clone(), throttle })),
            None => Ok(ticket),
        }
    }

    /// A connection to the API. Visitors don't count here, so that they can't lock the namespace's owners out.
    pub(crate) fn seat(self: Arc<Self>) -> Result<Seat, Box<Throttled>> {
        let used = self.at_api.fetch_add(1, Relaxed);
        let seat = Seat { tenant: self, is_visitor: false };
        seat.tenant.check_connections(used).map(|()| seat)
    }

    /// A connection to the ingress.
    pub(crate) fn visitor_seat(self: Arc<Self>) -> Result<Seat, Box<Throttled>> {
        let used = self.at_ingress.fetch_add(1, Relaxed) + self.at_api.load(Relaxed);
        let seat = Seat { tenant: self, is_visitor: true };
        seat.tenant.check_connections(used).map(|()| seat)
    }

    fn check_connections(&self, used: u64) -> Result<(), Box<Throttled>> {
        let most = self.most_connections.load(Relaxed);
        if used < most {
            return Ok(());
        }
        let throttle = Throttle { limit: Limit::Connections, most, used, retry_after_us: SECOND, reason: None };
        let refusal = Throttled { namespace: self.namespace.clone(), throttle };
        self.context.telemetry().refused(&self.namespace, "", Limit::Connections.name(), &refusal);
        Err(Box::new(refusal))
    }

    /// The turns of its large bodies of unknown size, if it has a limit on bytes.
    pub(crate) fn body_turns(&self) -> Option<Arc<Semaphore>> {
        self.limits_bytes.load(Relaxed).then(|| self.body_turns.clone())
    }

    pub(crate) fn connections(&self) -> u64 {
        self.at_api.load(Relaxed) + self.at_ingress.load(Relaxed)
    }
}

impl Ticket {
    /// Adds a run, for a policy that goes by memory and time.
    pub(crate) fn charge(&self, memory_mb: u64, took: Duration) {
        self.mb_ms.fetch_add(memory_mb.saturating_mul(took.as_micros() as u64).div_ceil(1000), Relaxed);
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let Tenant { namespace, context, .. } = &*self.tenant;
        context.step(Input::CallEnded { namespace: namespace.clone(), call: self.call, mb_ms: *self.mb_ms.get_mut() });
        if self.is_waiting {
            context.driver().forget_call(self.call);
        }
    }
}

impl Seat {
    pub(crate) fn is_of(&self, namespace: &str) -> bool {
        *self.tenant.namespace == *namespace
    }
}

impl std::fmt::Debug for Seat {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Seat").field(&self.tenant.namespace).finish()
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        let count = if self.is_visitor { &self.tenant.at_ingress } else { &self.tenant.at_api };
        count.fetch_sub(1, Relaxed);
    }
}

impl Throttled {
    /// Begins with OpenWhisk's words, where it has some.
    fn message(&self) -> String {
        let Throttle { limit, most, used, retry_after_us, reason } = &self.throttle;
        let (namespace, name, seconds) = (&self.namespace, limit.name(), retry_after_us.div_ceil(SECOND).max(1));
        if let Some(reason) = reason {
            return format!(
                "Calls of namespace `{namespace}` are throttled by its limit `{name}` of {most}: {reason}; try again in {seconds} s."
            );
        }
        let (what, count, advice) = match limit {
            Limit::InvocationsPerMinute | Limit::FiresPerMinute => {
                ("requests in the last minute", used.saturating_add(1), "")
            }
            Limit::QueuedBytes => ("bytes of parameters at this node", *used, "send less, or "),
            Limit::Connections => ("connections to this node", *used, "close idle ones, and "),
            _ => ("concurrent requests in flight", *used, ""),
        };
        format!(
            "Too many {what} (count: {count}, allowed: {most}). That is the limit `{name}` of namespace `{namespace}`: {advice}try again in {seconds} s."
        )
    }
}
