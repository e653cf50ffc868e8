//! Reports readiness, liveness and shutdown to the service manager, if any, using systemd's notify protocol.

use std::os::fd::BorrowedFd;
use std::time::Duration;

use embermesh_node::Node;
use sd_notify::NotifyState;

const USUAL_STOP: Duration = Duration::from_secs(80);
const LISTENER: NotifyState<'_> = NotifyState::FdName("listener");

/// Asks for another minute of startup time.
pub(crate) fn still_starting(status: &str) {
    notify(&[NotifyState::ExtendTimeoutUsec(60_000_000), NotifyState::Status(status)]);
}

pub(crate) fn ready(node: &Node) {
    notify(&[NotifyState::Ready, NotifyState::Status(&format!("node {} serves on {}", node.id(), node.api_addr()))]);
}

/// Whether this process is that of a unit like the one that `init` installs, which starts it again after a failure.
pub(crate) fn restarts() -> bool {
    sd_notify::watchdog_enabled().is_some()
}

/// Asks for the unit's usual time to stop, beside that of the slowest service.
pub(crate) fn stopping(longest_stop: Duration) {
    let patience_us = u32::try_from((USUAL_STOP + longest_stop).as_micros()).unwrap_or(u32::MAX);
    notify(&[
        NotifyState::Stopping,
        NotifyState::ExtendTimeoutUsec(patience_us),
        NotifyState::Status("waiting for runs to finish"),
    ]);
}

/// Gives the next agent the watchdog's whole time for its start.
pub(crate) fn reloading() {
    notify(&[NotifyState::Reloading, NotifyState::Watchdog, NotifyState::Status("restarting in place")]);
}

/// The service manager keeps one copy of it until the unit stops, and gives that to the next agent.
pub(crate) fn store_listener(listener: BorrowedFd<'_>) {
    if let Err(error) = sd_notify::notify_with_fds(&[NotifyState::FdStore, LISTENER], &[listener]) {
        tracing::debug!(%error, "the service manager could not be given a listener");
    }
}

pub(crate) fn forget_listeners() {
    notify(&[NotifyState::FdStoreRemove, LISTENER]);
}

/// Pings the watchdog at half its timeout. Each ping first reads the status from the node's core, so a hung core stops
/// the pings.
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

/// Does nothing without a service manager.
fn notify(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::debug!(%error, "the service manager could not be notified");
    }
}
