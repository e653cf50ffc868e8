//! What a drain or a leave does about this node's volumes, and about databases outside them.

use std::time::Duration;

use super::{Operations, OperatorError};
use crate::volumes::evacuation::{Evacuation, Fate};

impl Operations {
    /// Returns a sentence for each volume. A move that fails leaves the node in service, unless `force`.
    pub(super) async fn move_volumes_for_drain(
        &self,
        deadline: Option<Duration>,
        force: bool,
    ) -> Result<Vec<String>, OperatorError> {
        if !force {
            self.check_has_no_local_data().await?;
        }
        let evacuation = self.volumes.begin_evacuation();
        let evacuees = self.volumes.evacuate(&evacuation, deadline).await;
        if evacuation.is_cancelled() {
            return Err(OperatorError::Conflict("`undrain` ended the drain before it had begun".to_owned()));
        }
        if let Some(why) = evacuees.iter().find(|it| !force && matches!(it.fate, Fate::Failed(_))) {
            return Err(OperatorError::Conflict(format!(
                "the drain has not begun: {why}. Repeat it, or give --force, which takes the services of unmoved volumes down"
            )));
        }
        self.volumes.keep_evacuation(evacuation);
        Ok(evacuees.iter().map(ToString::to_string).collect())
    }

    pub(super) async fn move_volumes_for_leave(&self, evacuation: &Evacuation) -> Result<(), String> {
        let evacuees = self.volumes.evacuate(evacuation, None).await;
        if let Some(unmoved) = evacuees.iter().find(|it| !matches!(it.fate, Fate::Moved(_))) {
            return Err(no_leave(unmoved));
        }
        self.volumes.hand_copies_on(evacuation).await.map_err(no_leave)
    }

    pub(super) async fn check_leaves_no_volume(&self) -> Result<(), OperatorError> {
        self.check_has_no_local_data().await?;
        if let Some(volume) = self.volumes.immovable().await {
            return Err(OperatorError::Conflict(no_leave(volume)));
        }
        self.volumes.check_has_no_last_copy().await.map_err(|why| OperatorError::Conflict(no_leave(why)))
    }
}

fn no_leave(why: impl std::fmt::Display) -> String {
    format!("the node does not leave: {why}. With --force it would, and the files would stay on its disk")
}
