//! Decides when the code that no action uses any more leaves the disk.
//!
//! A node that is cut off may update an action that was deleted or replaced here. That update can win, and then needs
//! the old code. So code goes quickly only while no member is dead, and otherwise after a day.

use std::time::Duration;

use super::Actions;

/// Gossip finds a silent peer dead in about twelve rounds.
const PAUSE_ROUNDS: u32 = 20;
const LEAST_PAUSE: Duration = Duration::from_secs(2);
const SEARCH_EVERY: Duration = Duration::from_secs(3600);

impl Actions {
    pub(crate) async fn remove_unused_code(&self) {
        let pause = (PAUSE_ROUNDS * self.context.config().gossip.interval).max(LEAST_PAUSE);
        let (mut was_whole, mut searched) = (true, Duration::ZERO);
        loop {
            tokio::time::sleep(pause).await;
            let is_whole = self.membership.is_whole();
            // A peer that is back has one pause to bring its changes.
            let is_due = std::mem::replace(&mut was_whole, is_whole) && is_whole && self.registry().has_released_code();
            let uptime = self.context.lifecycle().uptime();
            let searches = uptime >= searched + SEARCH_EVERY;
            if searches {
                searched = uptime;
            } else if !is_due {
                continue;
            }
            let removal = self.catalog.on_disk(move |catalog| {
                if is_due {
                    catalog.remove_released_code();
                }
                if searches {
                    catalog.remove_long_unused_code(uptime);
                }
                Ok(())
            });
            removal.await.ok();
        }
    }
}
