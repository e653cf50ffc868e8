//! A request's wait for its slot.

use std::sync::Arc;

use embermesh_core::ActivationId;
use embermesh_core::output::Refusal;
use tokio::sync::oneshot;

use crate::context::Context;
use crate::driver::{Assignment, StepOutput};
use crate::invoke::Next;

/// Dropping the future takes the request out of the queue.
pub(super) async fn wait(context: &Arc<Context>, id: ActivationId, next: Next) -> Assignment {
    let mailbox = match next {
        StepOutput::Now(assignment) => return assignment,
        StepOutput::Later(mailbox) => mailbox,
    };
    let mut queued = Queued { context, id, mailbox: None };
    let assignment = queued.mailbox.insert(mailbox).await;
    queued.mailbox = None;
    assignment.unwrap_or(Assignment::Refused(Refusal::Draining, Vec::new()))
}

struct Queued<'c> {
    context: &'c Arc<Context>,
    id: ActivationId,
    mailbox: Option<oneshot::Receiver<Assignment>>,
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        let Some(mailbox) = self.mailbox.take().filter(|_| !self.context.driver().cancel(self.id)) else { return };
        // An assignment is on its way.
        let context = self.context.clone();
        self.context.lifecycle().for_one_call(async move {
            if let Ok(assignment) = mailbox.await {
                context.driver().withdraw(assignment);
            }
        });
    }
}
