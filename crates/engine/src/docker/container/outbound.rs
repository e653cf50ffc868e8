//! A function's way out. Its container is on the bridge, and gets the firewall of a service before it gets its code.

use std::fmt::Display;
use std::thread;
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use serde_json::Value;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;

use super::Container;
use super::start::PORT;
use crate::docker::api::Failure;
use crate::docker::engine::Shared;
use crate::docker::meter::Meter;
use crate::network::door::Door;
use crate::network::firewall::Firewall;
use crate::{ContainerSpec, Reply, Runtime};

/// How the C library, Node.js and Go word a failed connection or look-up, in lower case.
const UNCONNECTED: [&str; 9] = [
    "network is unreachable",
    "failure in name resolution",
    "connection refused",
    "cannot assign requested address",
    "enetunreach",
    "eai_again",
    "econnrefused",
    "eaddrnotavail",
    "fetch failed",
];
const NO_NETWORK: &str = "on the Docker engine a function has no network, unless it is deployed with `-a outbound=true` \
                          and the node's docker.outbound names its namespace";
const REJECTED: [&str; 2] = ["no route to host", "ehostunreach"];
const HOST_CLOSED: &str =
    "the host, its other containers and link-local addresses are closed, except those in the node's services.reach";
const MAX_ERROR_BYTES: usize = 64 << 10;

impl Container {
    /// The rules stay when the warden is gone, so this container can outlive its agent.
    pub(super) async fn install_firewall(
        &self,
        engine: &Shared,
        id: &str,
        spec: &ContainerSpec,
    ) -> Result<(), Failure> {
        let firewall = firewall_of(spec).await?;
        let copy = firewall.clone();
        if let Some(installed) = self.in_network(move || copy.install()).await {
            return installed.map_err(no_network);
        }
        let awaits_warden =
            self.start_warden(engine, firewall, Some(format!("container:{id}")), None, Duration::ZERO, Some(0)).await?;
        Door::accept(awaits_warden).await.map(drop).map_err(no_network)
    }

    /// Does the work on a thread in the container's network. `None` unless the agent is root and sees the container's processes.
    pub(super) async fn in_network<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let network = self.meter.get().and_then(Meter::network)?;
        let (done, outcome) = oneshot::channel();
        thread::Builder::new()
            .spawn(move || done.send(setns(network, CloneFlags::CLONE_NEWNET).map(|()| work())))
            .ok()?;
        outcome.await.ok()?.ok()
    }

    /// Explains an error that may be for want of a network, if it has the form in which a runtime reports an uncaught one.
    pub(super) fn with_network_advice(&self, reply: Reply) -> Reply {
        if self.custom_image || !reply.body.starts_with(br#"{"error":"#) || reply.body.len() > MAX_ERROR_BYTES {
            return reply;
        }
        let (signs, advice) =
            if self.has_firewall { (&REJECTED[..], HOST_CLOSED) } else { (&UNCONNECTED[..], NO_NETWORK) };
        let text = String::from_utf8_lossy(&reply.body).to_ascii_lowercase();
        if !signs.iter().any(|sign| text.contains(sign)) {
            return reply;
        }
        let mut body: Value = serde_json::from_slice(&reply.body).unwrap_or_default();
        if body.as_object().is_none_or(|members| members.len() > 1) {
            return reply;
        }
        let is_rejected_promise = body["error"]["stack"].is_string();
        let message = body.pointer_mut(if is_rejected_promise { "/error/message" } else { "/error" });
        let Some(Value::String(message)) = message else { return reply };
        *message = format!("{}; {advice}", message.trim_end());
        Reply { body: body.to_string().into(), ..reply }
    }
}

pub(super) async fn firewall_of(spec: &ContainerSpec) -> Result<Firewall, Failure> {
    let rule = spec.rule.clone();
    let served_port = (spec.runtime == Runtime::Image).then_some(PORT);
    spawn_blocking(move || Firewall::new(&rule, served_port)).await.map_err(no_network)?.map_err(no_network)
}

pub(super) fn no_network(error: impl Display) -> Failure {
    Failure::Refused(format!("its network can't be set up: {error}"))
}
