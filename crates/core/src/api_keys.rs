//! The API keys of a secured mesh, and what each key permits. The node makes and hashes the secrets.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// The most valid keys. Members exchange the whole set.
pub const MAX_KEYS: usize = 2_000;
/// The most keys ever created. A revoked id is kept forever, so that a member that was away can't bring the key back.
pub const MAX_KEYS_EVER: usize = 20_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(rename_all = "lowercase"))]
pub enum Right {
    /// Invoke the namespace's actions.
    Invoke,
    /// Change the namespace's actions and packages, and read their code and parameters.
    Write,
    /// Operate the mesh. An administrator can create any key, so this includes every right in every namespace.
    Administer,
}

/// What the holder of a key may do.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Grant {
    /// A visitor's grant has `NAMESPACE/SERVICE,…` here, which is no namespace.
    pub namespace: String,
    pub rights: BTreeSet<Right>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct ApiKey {
    /// Of the secret.
    pub hash: [u8; 32],
    pub grant: Arc<Grant>,
    pub comment: String,
    /// Unix time, milliseconds.
    pub created_ms: u64,
    /// The node at which the key was created.
    pub node: String,
}

/// All keys by id, as a two-phase set: a key never changes, and a revocation is final.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct ApiKeys {
    valid: BTreeMap<String, ApiKey>,
    revoked: BTreeSet<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error("the mesh has {MAX_KEYS} API keys, which is the limit: revoke those that are no longer used")]
    Full,
    #[error("the mesh has created {MAX_KEYS_EVER} API keys, which is the limit: use one that exists")]
    Exhausted,
    #[error("the API key id `{0}` has been used before: create the key again")]
    Taken(String),
    #[error("there is no API key `{0}`: `embermesh key list` shows the ids")]
    Unknown(String),
}

/// Why a valid key does not permit a request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Denied {
    #[error("The key lacks the right `{0}`: ask an administrator for a key that has it.")]
    Right(Right),
    #[error("The key belongs to the namespace `{own}`: use a key of `{wanted}`.")]
    Namespace { own: String, wanted: String },
}

impl Right {
    pub const ALL: [Self; 3] = [Self::Invoke, Self::Write, Self::Administer];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Invoke => "invoke",
            Self::Write => "write",
            Self::Administer => "administer",
        }
    }
}

impl fmt::Display for Right {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Right {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let right = Self::ALL.into_iter().find(|right| right.as_str().eq_ignore_ascii_case(text.trim()));
        right.ok_or_else(|| format!("`{text}` is not a right: write invoke, write or administer"))
    }
}

impl Grant {
    pub fn new(namespace: impl Into<String>, rights: impl IntoIterator<Item = Right>) -> Self {
        Self { namespace: namespace.into(), rights: rights.into_iter().collect() }
    }

    /// The grant to visit these services, and to do nothing else.
    pub fn of_visitor(namespace: &str, services: &[String]) -> Self {
        Self::new(format!("{namespace}/{}", services.join(",")), [])
    }

    pub fn is_visitor(&self) -> bool {
        self.services().next().is_some()
    }

    /// The services of a visitor's grant.
    pub fn services(&self) -> impl Iterator<Item = &str> {
        self.namespace.split_once('/').into_iter().flat_map(|(_, services)| services.split(','))
    }

    /// The namespace for which the key was made, which gives a visitor no access to it.
    pub fn issued_for(&self) -> &str {
        self.namespace.split_once('/').map_or(&self.namespace, |(namespace, _)| namespace)
    }

    pub fn may_visit(&self, namespace: &str, service: &str) -> bool {
        if self.is_visitor() {
            return self.issued_for() == namespace && self.services().any(|own| own == service);
        }
        self.check_right(Right::Invoke).and(self.check_namespace(namespace)).is_ok()
    }

    pub fn administers(&self) -> bool {
        self.rights.contains(&Right::Administer)
    }

    pub fn check_right(&self, right: Right) -> Result<(), Denied> {
        if self.rights.contains(&right) || self.administers() { Ok(()) } else { Err(Denied::Right(right)) }
    }

    pub fn check_namespace(&self, namespace: &str) -> Result<(), Denied> {
        if self.namespace == namespace || self.administers() {
            return Ok(());
        }
        Err(Denied::Namespace { own: self.namespace.clone(), wanted: namespace.to_owned() })
    }
}

impl ApiKeys {
    /// The key with this id, unless it is revoked.
    pub fn get(&self, id: &str) -> Option<&ApiKey> {
        self.valid.get(id)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &ApiKey)> {
        self.valid.iter().map(|(id, key)| (id.as_str(), key))
    }

    pub fn add(&mut self, id: String, key: ApiKey) -> Result<(), KeyError> {
        if self.valid.contains_key(&id) || self.revoked.contains(&id) {
            return Err(KeyError::Taken(id));
        }
        if self.valid.len() + self.revoked.len() >= MAX_KEYS_EVER {
            return Err(KeyError::Exhausted);
        }
        if self.valid.len() >= MAX_KEYS {
            return Err(KeyError::Full);
        }
        self.valid.insert(id, key);
        Ok(())
    }

    /// Revoking a key again succeeds, so a request whose reply was lost can be repeated.
    pub fn revoke(&mut self, id: &str) -> Result<(), KeyError> {
        if self.valid.remove(id).is_none() && !self.revoked.contains(id) {
            return Err(KeyError::Unknown(id.to_owned()));
        }
        self.revoked.insert(id.to_owned());
        Ok(())
    }

    /// Adds what another member knows, and returns whether anything changed. The order of merges does not matter.
    pub fn merge(&mut self, other: &Self) -> bool {
        let mut changed = false;
        for id in &other.revoked {
            self.valid.remove(id);
            changed |= self.revoked.insert(id.clone());
        }
        for (id, key) in &other.valid {
            // Ids are random. Should two keys share one all the same, every member keeps the same key.
            if !self.revoked.contains(id) && self.valid.get(id).is_none_or(|own| key < own) {
                self.valid.insert(id.clone(), key.clone());
                changed = true;
            }
        }
        changed
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn key(byte: u8) -> ApiKey {
        let grant = Grant::new("shop", [Right::Invoke]).into();
        ApiKey { hash: [byte; 32], grant, comment: String::new(), created_ms: 1, node: "n1".to_owned() }
    }

    #[test]
    fn a_visitor_may_visit_only_the_named_services_of_one_namespace() {
        let grant = Grant::of_visitor("shop", &["web".to_owned(), "tools/wiki".to_owned()]);
        let services = [("shop", "web"), ("shop", "tools/wiki"), ("shop", "wiki"), ("lab", "web")];
        assert_eq!(services.map(|(namespace, name)| grant.may_visit(namespace, name)), [true, true, false, false]);
        assert!(grant.check_namespace("shop").is_err() && grant.check_right(Right::Invoke).is_err());
    }

    fn merged(into: &ApiKeys, other: &ApiKeys) -> ApiKeys {
        let mut result = into.clone();
        assert_eq!(result.merge(other), result != *into);
        result
    }

    #[test]
    fn merges_agree_in_any_order_and_a_revocation_wins() {
        let mut states = [(); 5].map(|()| ApiKeys::default());
        for (state, (id, byte)) in states.iter_mut().zip([("a", 1), ("a", 1), ("a", 2), ("b", 3)]) {
            state.add(id.to_owned(), key(byte)).unwrap();
        }
        states[0].revoke("a").unwrap();
        for a in &states {
            assert_eq!(merged(a, a), *a);
            assert_eq!(merged(a, &states[0]).get("a"), None);
            for b in &states {
                assert_eq!(merged(a, b), merged(b, a));
                states.iter().for_each(|c| assert_eq!(merged(&merged(a, b), c), merged(a, &merged(b, c))));
            }
        }
    }

    #[test]
    fn a_revocation_makes_room_can_be_repeated_and_is_final() {
        let mut keys = ApiKeys::default();
        (0..MAX_KEYS).for_each(|id| keys.add(id.to_string(), key(1)).unwrap());
        assert_eq!(keys.add("new".to_owned(), key(1)), Err(KeyError::Full));
        assert_eq!(keys.revoke("new"), Err(KeyError::Unknown("new".to_owned())));
        assert_eq!([keys.revoke("0"), keys.revoke("0")], [Ok(()), Ok(())]);
        assert_eq!(keys.add("0".to_owned(), key(1)), Err(KeyError::Taken("0".to_owned())));
        for id in (MAX_KEYS..MAX_KEYS_EVER).map(|id| id.to_string()) {
            keys.add(id.clone(), key(1)).and_then(|()| keys.revoke(&id)).unwrap();
        }
        assert_eq!(keys.add("new".to_owned(), key(1)), Err(KeyError::Exhausted));
    }

    #[test]
    fn only_an_administrator_has_other_rights_and_namespaces() {
        for own in Right::ALL {
            let (grant, administers) = (Grant::new("shop", [own]), own == Right::Administer);
            for wanted in Right::ALL {
                assert_eq!(grant.check_right(wanted).is_ok(), administers || wanted == own);
            }
            assert_eq!(grant.check_namespace("shop"), Ok(()));
            assert_eq!(grant.check_namespace("Shop").is_ok(), administers);
        }
    }
}
