//! A request that asks all nodes keeps them all busy, so those of one namespace take turns, with a pause between them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::api_keys::Grant;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep_until, timeout};

use crate::operate::OperatorError;

const GAP: Duration = Duration::from_millis(200);
const PATIENCE: Duration = Duration::from_secs(10);

/// When each namespace's next turn may begin. The keys of a mesh bound their number.
#[derive(Default)]
pub(super) struct Surveys(Mutex<HashMap<String, Arc<tokio::sync::Mutex<Instant>>>>);

impl Surveys {
    /// An administrator needs none.
    pub(super) async fn turn(&self, grant: &Grant) -> Result<Option<OwnedMutexGuard<Instant>>, OperatorError> {
        if grant.administers() {
            return Ok(None);
        }
        let all = || self.0.lock();
        let own = all().entry(grant.namespace.clone()).or_insert_with(|| Arc::new(Instant::now().into())).clone();
        let busy = |_| {
            OperatorError::Unavailable(
                "this namespace has too many mesh-wide queries waiting: try again later".to_owned(),
            )
        };
        let mut next = timeout(PATIENCE, own.lock_owned()).await.map_err(busy)?;
        sleep_until(*next).await;
        *next = Instant::now() + GAP;
        Ok(Some(next))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_namespace_waits_only_for_its_own_surveys() {
        let (surveys, began) = (Surveys::default(), Instant::now());
        let [loud, quiet] = ["loud", "quiet"].map(|name| Grant { namespace: name.to_owned(), rights: [].into() });
        let _held = surveys.turn(&loud).await;
        for turn in 0..3 {
            assert!(surveys.turn(&quiet).await.is_ok() && began.elapsed() == turn * GAP);
        }
        assert!(surveys.turn(&loud).await.is_err());
    }
}
