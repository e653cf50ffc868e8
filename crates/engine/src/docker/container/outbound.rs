//! A function's way out. Its container is on the bridge, and gets the firewall of a service before it gets its code.

use ipnet::IpNet;
use serde_json::Value;

use super::Container;
use crate::Reply;
use crate::docker::api::Failure;
use crate::docker::engine::Shared;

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
const HOST_CLOSED: &str = "the host's and link-local addresses are closed, except those in the node's services.reach";
const MAX_ERROR_BYTES: usize = 64 << 10;

impl Container {
    /// The rules stay when the warden is gone, so this container can outlive its agent.
    pub(super) async fn install_firewall(&self, engine: &Shared, id: &str, reach: &[IpNet]) -> Result<(), Failure> {
        self.start_warden(engine, reach, Some(format!("container:{id}"))).await.map(drop)
    }

    /// Explains an error that may be for want of a network, if it has the form in which a runtime reports an uncaught one.
    pub(super) fn with_network_advice(&self, reply: Reply) -> Reply {
        if self.custom_image || !reply.body.starts_with(br#"{"error":"#) || reply.body.len() > MAX_ERROR_BYTES {
            return reply;
        }
        let (signs, advice) =
            if self.is_outbound { (&REJECTED[..], HOST_CLOSED) } else { (&UNCONNECTED[..], NO_NETWORK) };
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
