//! The signals that cancel a command with a temporary mesh.

use tokio::signal::unix::{SignalKind, signal};

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Interrupted(&'static str);

/// Installs the handlers for SIGINT and SIGTERM at once. The future yields [`Interrupted`] at the first signal.
pub(crate) fn interruption() -> std::io::Result<impl Future<Output = anyhow::Error>> {
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    Ok(async move {
        anyhow::Error::new(tokio::select! {
            _ = interrupt.recv() => Interrupted("interrupted"),
            _ = terminate.recv() => Interrupted("terminated"),
        })
    })
}
