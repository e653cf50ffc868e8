//! The calls that arrive at this node, from their queue to a slot.
//!
//! | file | subject |
//! | --- | --- |
//! | `origin` | own activations: admission, binding to a slot, the end of a run |
//! | `queueing` | their queues, deadlines and refusals |
//! | `slots` | which idle slot a call takes |
//! | `acquire` | the ladder: what each way to the next slot costs |
//! | `choice` | which of those ways is taken |
//! | `causes` | why a start was needed, or a call refused |

mod acquire;
pub(super) mod causes;
mod choice;
mod origin;
mod queueing;
mod slots;
