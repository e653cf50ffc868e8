//! G2_epoch_never_regresses

use super::{Checked, Invariant};
use crate::history::{Fact, Ledger, Record};

pub(super) const INVARIANT: Invariant = Invariant {
    guards: &[("a node restarted", restarts)],
    observe,
    ..Invariant::named(
        "G2_epoch_never_regresses",
        "a node's epoch increases with each restart, and state from a peer's older epoch never replaces state from a \
         newer one",
    )
};

fn observe(before: &Ledger, record: &Record) -> Checked {
    let (peer, epoch) = match &record.what {
        Fact::Began(_) => {
            return match before.lives.get(&record.node) {
                Some(life) if life.epoch >= record.epoch => {
                    Err(format!("{} begins epoch {} after {}", record.node, record.epoch.0, life.epoch.0))
                }
                _ => Ok(()),
            };
        }
        Fact::PeerUp { peer, epoch } | Fact::AdvertTaken { peer, epoch } => (peer, epoch),
        Fact::Asked { to, owner_epoch } => (to, owner_epoch),
        _ => return Ok(()),
    };
    match before.life(record).and_then(|life| life.shown.get(peer)) {
        Some(shown) if epoch < shown => Err(format!("the known epoch of {peer} becomes {} after {}", epoch.0, shown.0)),
        _ => Ok(()),
    }
}

fn restarts(before: &Ledger, record: &Record) -> bool {
    let Fact::Began(_) = &record.what else { return false };
    before.lives.contains_key(&record.node)
}
