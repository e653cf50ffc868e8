//! The signals that cancel a command with a temporary mesh.

use tokio::signal::unix::{SignalKind, signal};

use crate::agent::signals::is_ignored;

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Interrupted(&'static str);

/// Installs the handlers for SIGINT, SIGTERM and SIGHUP at once. The future yields [`Interrupted`] at the first signal.
pub(crate) fn interruption() -> std::io::Result<impl Future<Output = anyhow::Error>> {
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    // A handler would undo `nohup`.
    let mut hangup = (!is_ignored(SignalKind::hangup())).then(|| signal(SignalKind::hangup())).transpose()?;
    Ok(async move {
        anyhow::Error::new(tokio::select! {
            _ = interrupt.recv() => Interrupted("interrupted"),
            _ = terminate.recv() => Interrupted("terminated"),
            Some(()) = async { hangup.as_mut()?.recv().await } => Interrupted("its terminal was closed"),
        })
    })
}
