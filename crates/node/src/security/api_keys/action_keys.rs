//! The keys that actions get by `provide-api-key`.
//!
//! A key is valid only while this node initializes or runs its action. Its text is derived from the host key and the
//! action's revision. So a client that an action makes when its module loads works in every later run, even in a
//! container that outlives its agent.

use std::collections::HashMap;
use std::sync::Arc;

use embermesh_core::api_keys::{Grant, Right};
use embermesh_types::action::EntryRevision;
use parking_lot::Mutex;

use super::{Authenticator, PlainKey};
use crate::security::guest;

pub(super) struct ActionKeys {
    seed: [u8; 32],
    valid: Mutex<HashMap<String, InUse>>,
}

struct InUse {
    secret: blake3::Hash,
    grant: Arc<Grant>,
    runs: usize,
}

/// Keeps an action's key valid until it is dropped.
pub(crate) struct ActionKey<'a> {
    pub(crate) text: String,
    entry: Option<(&'a ActionKeys, String)>,
}

impl<'a> ActionKey<'a> {
    /// The key of an action's revision. In an open mesh that is the guest's.
    pub(crate) fn of(
        namespace: &str,
        name: &str,
        revision: &EntryRevision,
        authenticator: Option<&'a Arc<Authenticator>>,
    ) -> Self {
        match authenticator {
            Some(secured) => secured.action_keys.issue(namespace, &format!("{name}\n{revision}")),
            None => Self { text: guest::API_KEY.to_owned(), entry: None },
        }
    }
}

impl ActionKeys {
    pub(super) fn new(host_key: &PlainKey) -> Self {
        let seed = blake3::derive_key("embermesh 2026 API keys of actions", host_key.secret.as_bytes());
        Self { seed, valid: Mutex::default() }
    }

    pub(super) fn check(&self, id: &str, secret: &str) -> Option<Arc<Grant>> {
        let secret = blake3::Hash::from_hex(secret).ok()?;
        // `Hash` compares in constant time.
        self.valid.lock().get(id).filter(|key| key.secret == secret).map(|key| key.grant.clone())
    }

    fn issue(&self, namespace: &str, revision: &str) -> ActionKey<'_> {
        let (mut id, mut secret, mut hasher) = ([0; 16], [0; 32], blake3::Hasher::new_keyed(&self.seed));
        let mut output = hasher.update(namespace.as_bytes()).update(b"\n").update(revision.as_bytes()).finalize_xof();
        output.fill(&mut id);
        output.fill(&mut secret);
        let key = PlainKey::new(uuid::Builder::from_random_bytes(id).into_uuid(), secret);
        let grant = || Grant::new(namespace, [Right::Invoke, Right::Write]).into();
        let unused = || InUse { secret: secret.into(), grant: grant(), runs: 0 };
        self.valid.lock().entry(key.id.clone()).or_insert_with(unused).runs += 1;
        ActionKey { text: key.text(), entry: Some((self, key.id)) }
    }
}

impl Drop for ActionKey<'_> {
    fn drop(&mut self) {
        let Some((keys, id)) = &self.entry else { return };
        let mut valid = keys.valid.lock();
        match valid.get_mut(id) {
            Some(key) if key.runs > 1 => key.runs -= 1,
            _ => drop(valid.remove(id)),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_key_is_valid_until_the_last_run_of_its_action_ends() {
        let keys = ActionKeys::new(&PlainKey::random().unwrap());
        let (first, second) = (keys.issue("shop", "a"), keys.issue("shop", "a"));
        let PlainKey { id, secret } = PlainKey::parse(&first.text).unwrap();
        drop(first);
        assert_eq!(*keys.check(&id, &secret).unwrap(), Grant::new("shop", [Right::Invoke, Right::Write]));
        assert_eq!(keys.check(&id, &"0".repeat(64)), None);
        drop(second);
        assert_eq!(keys.check(&id, &secret), None);
    }

    #[test]
    fn a_key_survives_a_restart_and_differs_by_host_namespace_and_revision() {
        let [host, other] = [(); 2].map(|()| PlainKey::random().unwrap());
        let key = |host, namespace, revision| ActionKeys::new(host).issue(namespace, revision).text.clone();
        let own = key(&host, "shop", "a");
        assert_eq!(key(&host, "shop", "a"), own);
        assert!(![key(&other, "shop", "a"), key(&host, "bank", "a"), key(&host, "shop", "b")].contains(&own));
    }
}
