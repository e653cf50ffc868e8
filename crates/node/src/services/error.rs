//! Why a request got no response from its service. Strangers may read these texts, so they hold no output of the program.

use std::time::Duration;

use embermesh_core::ContainerId;
use embermesh_core::cause::Lack;
use embermesh_core::output::Refusal;
use http::StatusCode;

use crate::containers::growth::stall_note;
use crate::invoke::invocation::InvokeError;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Refused(InvokeError),
    #[error("the request did not run: {0}")]
    NotRun(String),
    #[error("the request did not run: the service did not start; `embermesh action logs` shows its owner why")]
    NoStart,
    #[error("the service has no container {0} that takes a command: see `embermesh containers --all-nodes`")]
    NoContainer(ContainerId),
    #[error("the request did not run: the service's volume is on node {node}, which is away, drained, or can't run it")]
    VolumeAway { node: String },
    #[error("the request's body broke off: {0}")]
    BrokenBody(String),
    #[error("the request's body did not arrive within {0:?}")]
    SlowBody(Duration),
    #[error("the service began no response within {after:?}{}; if it needs longer, deploy it with a higher --timeout", stall_note(*stalled))]
    Timeout { after: Duration, stalled: Duration },
    #[error("the service gave no response, and the request may have run: {0}")]
    Failed(String),
    #[error("the service gave no response, and the request may have run: the node that ran it was stopped or lost")]
    NodeGone,
}

impl Error {
    pub(crate) fn status(&self) -> StatusCode {
        match self {
            Self::Refused(InvokeError::Deleted { .. }) | Self::NoContainer(_) => StatusCode::NOT_FOUND,
            Self::Refused(
                InvokeError::QueueFull { .. }
                | InvokeError::Throttled(_)
                | InvokeError::NoCapacity { lack: Lack::Limit { .. } | Lack::Concurrency { .. }, .. },
            ) => StatusCode::TOO_MANY_REQUESTS,
            Self::Refused(_) | Self::NotRun(_) | Self::NoStart | Self::VolumeAway { .. } => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Self::BrokenBody(_) => StatusCode::BAD_REQUEST,
            Self::SlowBody(_) => StatusCode::REQUEST_TIMEOUT,
            Self::Timeout { .. } => StatusCode::GATEWAY_TIMEOUT,
            Self::Failed(_) | Self::NodeGone => StatusCode::BAD_GATEWAY,
        }
    }

    pub(crate) fn retry_after(&self) -> Option<Duration> {
        let Self::Refused(error) = self else { return None };
        match error {
            InvokeError::QueueFull { retry_after, .. } | InvokeError::NoCapacity { retry_after, .. } => {
                Some(*retry_after)
            }
            InvokeError::Throttled(refusal) => Some(Duration::from_micros(refusal.throttle.retry_after_us)),
            InvokeError::Draining => Some(Duration::from_secs(1)),
            _ => None,
        }
    }

    pub(super) fn without_run(refusal: Refusal) -> Self {
        Self::NotRun(match refusal {
            Refusal::TooLarge { needs_mb } => {
                format!("the service needs {needs_mb} MB, more than this node's --memory")
            }
            Refusal::Aborted | Refusal::GivenUp => "it was cancelled".to_owned(),
            _ => return Self::NoStart,
        })
    }

    pub(super) fn no_service() -> Self {
        Self::NotRun("its action is no longer a service".to_owned())
    }

    pub(super) fn unasked_upgrade() -> Self {
        Self::Failed("it switched protocols, which this request does not allow".to_owned())
    }
}
