//! A draft is a revision that is checked and numbered, but neither stored nor visible. It is published after its trial.

use std::sync::Arc;

use embermesh_types::action::ActionEntry;
use embermesh_types::name::EntityName;

use super::{ActionChange, Registry, RegistryError};

/// The clock has passed the counters of older drafts.
const MOST_REMEMBERED: usize = 1_000;

/// Its code is kept while it lives.
#[derive(Debug, Clone)]
pub(crate) struct Draft {
    pub(crate) entry: Arc<ActionEntry>,
    /// The entry or tombstone that it is based on.
    base: Option<Arc<ActionEntry>>,
}

impl Draft {
    pub(crate) fn replaces(&self) -> Option<&Arc<ActionEntry>> {
        self.base.as_ref().filter(|base| !base.deleted)
    }
}

impl Registry {
    /// Blocks.
    pub(crate) fn draft(
        &self,
        namespace: &str,
        name: &str,
        change: ActionChange,
        now_ms: u64,
    ) -> Result<Draft, RegistryError> {
        let _serial = self.serialise();
        let base = self.get_any(namespace, name);
        let entry = self.changed((namespace, name), base.as_deref(), change, now_ms)?;
        let mut known = self.write_known();
        known.drafted.push_front((EntityName::new(namespace, name), entry.revision.counter));
        known.drafted.truncate(MOST_REMEMBERED);
        known.drafts.retain(|draft| draft.strong_count() > 0);
        known.drafts.push(Arc::downgrade(&entry));
        Ok(Draft { entry, base })
    }

    /// Fails if the action has changed since the draft was made. Blocks.
    pub(crate) fn publish(
        &self,
        draft: &Draft,
        tried_on: Option<&str>,
        now_ms: u64,
    ) -> Result<Arc<ActionEntry>, RegistryError> {
        let serial = self.serialise();
        let mut entry = ActionEntry { updated_ms: now_ms, ..ActionEntry::clone(&draft.entry) };
        if self.get_any(&entry.namespace, &entry.name) != draft.base {
            return Err(RegistryError::Overtaken { name: entry.name });
        }
        self.check_among_others(&entry, draft.replaces().map(Arc::as_ref))?;
        self.check_secrets_of(&entry)?;
        entry.set_origin(draft.entry.key(), tried_on);
        let entry = self.signed(entry)?;
        self.write(&serial, std::slice::from_ref(&entry))?;
        Ok(entry)
    }
}
