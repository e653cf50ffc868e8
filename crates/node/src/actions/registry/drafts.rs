//! A draft is a revision that is checked and numbered, but neither stored nor visible. It is published after its trial.

use std::sync::Arc;

use embermesh_types::name::EntityName;

use super::entity::{Action, Collected as _, Entity};
use super::{Change, Registry, RegistryError, codec};

/// The clock has passed the counters of older drafts.
const MOST_REMEMBERED: usize = 1_000;

/// Its code is kept while it lives.
#[derive(Debug, Clone)]
pub(crate) struct Draft {
    pub(crate) entry: Arc<Action>,
    /// The entry or tombstone that it is based on.
    base: Option<Entity>,
}

impl Draft {
    pub(crate) fn replaces(&self) -> Option<&Arc<Action>> {
        self.base.as_ref().and_then(Action::of)
    }

    /// Whether its deployment would make no new revision.
    pub(crate) fn is_unchanged(&self) -> bool {
        self.replaces().is_some_and(|before| self.entry.changes_since(before).is_empty() && !before.follows_tag())
    }
}

impl Registry {
    /// Blocks.
    pub(crate) fn draft(
        &self,
        namespace: &str,
        name: &str,
        change: Change,
        now_ms: u64,
    ) -> Result<Draft, RegistryError> {
        let _serial = self.serialise();
        let base = self.get_any(namespace, name);
        let entry = self.changed((namespace, name), base.as_ref(), change, now_ms)?.typed::<Action>()?;
        let mut known = self.known.write();
        known.drafted.push_front((EntityName::new(namespace, name), entry.revision.counter));
        known.drafted.truncate(MOST_REMEMBERED);
        known.drafts.retain(|draft| draft.strong_count() > 0);
        known.drafts.push(Arc::downgrade(&entry));
        Ok(Draft { entry, base })
    }

    /// Fails if the action has changed since the draft was made. Blocks.
    pub(crate) fn publish(&self, draft: &Draft, tried_on: Option<&str>, now_ms: u64) -> Result<Entity, RegistryError> {
        let serial = self.serialise();
        if self.get_any(&draft.entry.namespace, &draft.entry.name) != draft.base {
            return Err(RegistryError::Overtaken { name: draft.entry.name.clone() });
        }
        let entity = self.signed(codec::published(&draft.entry, tried_on, now_ms))?;
        self.check_among_others(&entity, draft.base.as_ref().filter(|base| !base.is_deleted()))?;
        super::entity_checks::check_keeps_volume(&entity, draft.base.as_ref())?;
        self.check_secrets_of(&draft.entry)?;
        self.write(&serial, std::slice::from_ref(&entity))?;
        Ok(entity)
    }
}
