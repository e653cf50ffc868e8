//! L4_one_grant_per_request_id

use super::{Checked, Invariant};
use crate::history::{Fact, Ledger, Record};

pub(super) const INVARIANT: Invariant = Invariant {
    guards: &[("a granted request came again", |_, record| matches!(record.what, Fact::GrantRepeated { .. }))],
    observe,
    ..Invariant::named(
        "L4_one_grant_per_request_id",
        "an owner grants a request at most once per epoch, however late a duplicate arrives",
    )
};

fn observe(before: &Ledger, record: &Record) -> Checked {
    let Some(life) = before.life(record) else { return Ok(()) };
    match &record.what {
        Fact::Granted { request, fence, .. } => match life.grants.get(request) {
            Some(first) => Err(format!("{request:?} was granted {first:?} and gets {fence:?} as well")),
            None => Ok(()),
        },
        Fact::GrantRepeated { request, fence } if life.grants.get(request) != Some(fence) => Err(format!(
            "a duplicate of {request:?} is answered with {fence:?}, but the grant was {:?}",
            life.grants.get(request)
        )),
        _ => Ok(()),
    }
}
