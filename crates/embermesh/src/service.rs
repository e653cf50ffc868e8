//! What the service manager is told (systemd's notify protocol, where there is one): that the agent is up, that it
//! still turns, that it goes down.

use embermesh_node::Node;
use sd_notify::NotifyState;

/// Asks for another minute to start in.
pub(crate) fn still_starting(status: &str) {
    notify(&[NotifyState::ExtendTimeoutUsec(60_000_000), NotifyState::Status(status)]);
}

/// The agent serves.
pub(crate) fn ready(node: &Node) {
    notify(&[NotifyState::Ready, NotifyState::Status(&format!("node {} serves on {}", node.id(), node.api_addr()))]);
}

pub(crate) fn stopping() {
    notify(&[NotifyState::Stopping, NotifyState::Status("lets runs end")]);
}

/// Says again and again that the agent lives, at half the time that it is given. Each time the node's core has to be
/// free for a look: one that hangs is told by silence.
pub(crate) async fn watchdog(node: Node) {
    let Some(patience) = sd_notify::watchdog_enabled() else { return std::future::pending().await };
    loop {
        let status = node.status();
        notify(&[
            NotifyState::Watchdog,
            NotifyState::Status(&format!("{} containers, {} peers live", status.containers, status.peers_live)),
        ]);
        tokio::time::sleep(patience / 2).await;
    }
}

/// Without a service manager nobody listens.
fn notify(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::debug!(%error, "the service manager could not be told");
    }
}
