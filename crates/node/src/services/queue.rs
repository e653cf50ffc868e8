//! A request's wait for its slot.

use std::sync::Arc;

use embermesh_core::output::Refusal;
use embermesh_core::{ActionSpec, ActivationId, Input};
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

/// Waits for a slot as a request would, and gives it back unused.
pub(crate) async fn try_for_slot(context: Arc<Context>, spec: Arc<ActionSpec>) -> Result<(), Refusal> {
    let activation = context.identity().new_activation_id();
    let input =
        Input::InvokeRequested { activation, spec, body_bytes: 0, attempt: 0, journaled: false, container: None };
    let assignment = wait(&context, activation, context.driver().step_for(input, activation)).await;
    if let Assignment::Refused(refusal, _) = assignment {
        return Err(refusal);
    }
    context.driver().withdraw(assignment);
    Ok(())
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
