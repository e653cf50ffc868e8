//! Evens the mesh out, as after an undrain, a join or a partition. A node offers one app at a time to a peer that has fewer,
//! or that the app prefers. [`Spread`](crate::node::Spread) chooses it.
//!
//! ```text
//! with a volume ────► OfferVolume ──► the driver's move, with its intents ──► VolumeOfferEnded
//! without ──────────► rounds, as in `successors` ──► the successor is there, and the original idle: that ends
//! ```

use super::relief::{has_no_visitors, is_replaced};
use crate::node::Node;
use crate::node::views::Move;
use crate::output::{EndCause, Output};
use crate::parts::apps::VolumeOffer;
use crate::time::{Micros, SECOND};

const COUNT_EVERY_US: Micros = 2 * SECOND;

impl Node {
    /// Called in each probe period.
    pub(in crate::node) fn review_spread(&mut self) {
        if self.env.apps.is_empty() || self.now.since(self.env.apps.counted_at()) < COUNT_EVERY_US {
            return;
        }
        self.end_moved_originals();
        let counts = self.spread().counts(None);
        self.env.apps.note_counts(counts, self.now);
        // The smaller side of a partition does not know where the apps are.
        let may_offer = self.hosts().trades_offers()
            && self.hosts().has_majority()
            && self.successions.is_empty()
            && self.env.apps.volume_offer().is_none();
        if may_offer
            && let Some(next) = self.spread().next_move()
            && self.offers.take_relief_turn(self.now)
        {
            self.begin_move(next);
        }
    }

    fn begin_move(&mut self, Move { action, heir, container, lacks_room }: Move) {
        if let Some(number) = container {
            self.env.apps.note_container_offer(&action, number, self.now);
            self.offer(number, Some(heir));
        } else {
            let offer = VolumeOffer { action: action.clone(), heir: heir.clone(), lacks_room };
            self.env.apps.note_volume_offer(offer, self.now);
            self.emit(Output::OfferVolume { action, heir });
        }
    }

    fn end_moved_originals(&mut self) {
        let has_moved = |number: &u64| {
            self.pool.get(*number).is_some_and(|it| it.intent.is_none() && has_no_visitors(it, self.memory()))
                && is_replaced(*number, self.memory())
        };
        for number in Vec::from_iter(self.env.apps.iter().filter_map(|app| app.original).filter(has_moved)) {
            self.note_end_cause(number, EndCause::Spread);
            self.revoke(number);
        }
    }
}
