//! Who belongs to the mesh: a growing set of facts, each signed by the certificate authority (CA).
//!
//! Any member can relay a fact, and only an issuer can make one. Issuers share the CA's key, so the ejection of an issuer
//! replaces the CA: the old one endorses its successor, which signs all facts again.

use std::collections::BTreeSet;

use crate::mutations::{Mutation, on};

/// Checks a signature.
pub type Verify = fn(key: &str, text: &[u8], signature: &str) -> bool;

/// A node as its certificate names it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Identity {
    pub node: String,
    /// The instance id of its data folder.
    pub instance: String,
    /// Its public key, which a renewal keeps.
    pub key: String,
}

/// A certificate whose private key a peer has proved to hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Presented {
    pub identity: Identity,
    /// The index of the CA that signed it, unless no known one did.
    pub authority: Option<usize>,
    pub is_expired: bool,
}

/// What the holder of a certificate may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    Member,
    /// A member without a valid certificate. It may renew, and exchange the trust state.
    Lapsed,
    Ejected,
    /// It may present a token.
    Stranger,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(rename_all = "snake_case"))]
pub enum Fact {
    /// Registry revisions below `signs_from` date from an open mesh, and have no signature.
    Member {
        identity: Identity,
        signs_from: u64,
    },
    Issuer {
        key: String,
    },
    Ejected {
        key: String,
    },
    /// The mesh began as an open one, whose nodes may join in place. The field is signed, and no longer read.
    Open {
        loopback_only: bool,
    },
    /// Ends `Open` for good.
    Sealed,
    /// The unsigned registry entries that a node has brought along, except those on earlier lists.
    Inherited {
        key: String,
        hashes: BTreeSet<String>,
    },
}

impl Fact {
    /// The text that is signed.
    pub fn text(&self) -> String {
        match self {
            Self::Member { identity: Identity { node, instance, key }, signs_from } => {
                format!("member {}:{node} {}:{instance} {key} {signs_from}", node.len(), instance.len())
            }
            Self::Issuer { key } => format!("issuer {key}"),
            Self::Ejected { key } => format!("ejected {key}"),
            Self::Open { loopback_only } => format!("open {loopback_only}"),
            Self::Sealed => "sealed".to_owned(),
            Self::Inherited { key, hashes } => {
                let words = [key].into_iter().chain(hashes).map(|word| format!(" {}:{word}", word.len()));
                format!("inherited{}", words.collect::<String>())
            }
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Authority {
    pub key: String,
    pub certificate: String,
    /// The previous CA's signature; empty for the first.
    pub endorsement: String,
}

impl Authority {
    fn text(&self) -> String {
        format!("authority {}:{} {}", self.key.len(), self.key, self.certificate)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
struct Statement {
    fact: Fact,
    /// The index of the CA that signed.
    authority: usize,
    signature: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(from = "Stored", into = "Stored"))]
pub struct Membership {
    founder: Authority,
    successors: Vec<Authority>,
    /// Sorted by fact.
    statements: Vec<Statement>,
}

/// A membership on disk and between peers. An older version skips an unknown field, but fails on an unknown fact.
#[cfg(feature = "serde")]
#[derive(serde::Serialize, serde::Deserialize)]
struct Stored {
    founder: Authority,
    successors: Vec<Authority>,
    statements: Vec<Statement>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    inherited: Vec<Statement>,
}

#[cfg(feature = "serde")]
impl From<Membership> for Stored {
    fn from(Membership { founder, successors, statements }: Membership) -> Self {
        let (inherited, statements) = statements.into_iter().partition(|it| matches!(it.fact, Fact::Inherited { .. }));
        Self { founder, successors, statements, inherited }
    }
}

#[cfg(feature = "serde")]
impl From<Stored> for Membership {
    fn from(Stored { founder, successors, mut statements, inherited }: Stored) -> Self {
        statements.extend(inherited);
        statements.sort_by(|a, b| a.fact.cmp(&b.fact));
        Self { founder, successors, statements }
    }
}

impl Membership {
    pub fn new(founder: Authority) -> Self {
        Self { founder, successors: Vec::new(), statements: Vec::new() }
    }

    /// The key of the first CA, which identifies the mesh.
    pub fn mesh_id(&self) -> &str {
        &self.founder.key
    }

    /// All CAs, the current one last.
    pub fn authorities(&self) -> impl Iterator<Item = &Authority> {
        [&self.founder].into_iter().chain(&self.successors)
    }

    pub fn authority(&self) -> &Authority {
        self.successors.last().unwrap_or(&self.founder)
    }

    /// The index of the current CA.
    pub fn generation(&self) -> usize {
        self.successors.len()
    }

    pub fn facts(&self) -> impl Iterator<Item = &Fact> {
        self.statements.iter().map(|statement| &statement.fact)
    }

    /// All nodes that were ever admitted, by name, each with its `signs_from`.
    pub fn admitted(&self) -> impl Iterator<Item = (&Identity, u64)> {
        self.facts().filter_map(|fact| match fact {
            Fact::Member { identity, signs_from } => Some((identity, *signs_from)),
            _ => None,
        })
    }

    pub fn members(&self) -> impl Iterator<Item = &Identity> {
        self.admitted().map(|(identity, _)| identity).filter(|identity| !self.is_ejected(&identity.key))
    }

    pub fn issuers(&self) -> impl Iterator<Item = &Identity> {
        self.members().filter(|identity| self.is_issuer(&identity.key))
    }

    pub fn has_member(&self, node: &str) -> bool {
        self.admitted().any(|(identity, _)| identity.node == node && !self.is_ejected(&identity.key))
    }

    pub fn is_issuer(&self, key: &str) -> bool {
        self.holds(&Fact::Issuer { key: key.to_owned() })
    }

    pub fn is_ejected(&self, key: &str) -> bool {
        self.holds(&Fact::Ejected { key: key.to_owned() })
    }

    pub fn ejections(&self) -> usize {
        self.facts().filter(|fact| matches!(fact, Fact::Ejected { .. })).count()
    }

    /// Whether the mesh is still being secured in place.
    pub fn is_open(&self) -> bool {
        let open = |loopback_only| self.holds(&Fact::Open { loopback_only });
        (open(false) || open(true)) && !self.holds(&Fact::Sealed)
    }

    /// The current CA vouches for any node, since news of a join may still be on its way. A replaced CA vouches only
    /// for listed members.
    pub fn standing(&self, peer: &Presented) -> Standing {
        if self.is_ejected(&peer.identity.key) && !on(Mutation::EjectedServed) {
            Standing::Ejected
        } else if peer.authority != Some(self.generation()) && self.admitted().all(|(known, _)| *known != peer.identity)
        {
            Standing::Stranger
        } else if peer.authority.is_none() || peer.is_expired {
            Standing::Lapsed
        } else {
            Standing::Member
        }
    }

    /// Whether the peer may know the mesh's secrets.
    pub fn includes(&self, peer: &Presented) -> bool {
        matches!(self.standing(peer), Standing::Member | Standing::Lapsed)
    }

    /// Whether a node of that name signed the text. Its signatures outlast its ejection.
    pub fn is_signed_by(&self, node: &str, text: &[u8], signature: &str, verify: Verify) -> bool {
        self.admitted().any(|(identity, _)| identity.node == node && verify(&identity.key, text, signature))
    }

    /// Adds a fact. `sign` signs as the current CA.
    pub fn declare<E>(&mut self, fact: Fact, sign: impl Fn(&[u8]) -> Result<String, E>) -> Result<(), E> {
        if !self.is_current(&fact) {
            self.put(Statement { signature: sign(fact.text().as_bytes())?, authority: self.generation(), fact });
        }
        Ok(())
    }

    /// Whether an ejected node may hold the current CA's key.
    pub fn authority_is_exposed(&self) -> bool {
        self.facts().any(|fact| matches!(fact, Fact::Issuer { key } if self.is_ejected(key)))
    }

    /// Replaces the CA. `endorse` signs as the old one. The new one has to declare the [`Self::stale_facts`].
    pub fn succeed<E>(&mut self, next: Authority, endorse: impl Fn(&[u8]) -> Result<String, E>) -> Result<(), E> {
        self.successors.push(Authority { endorsement: endorse(next.text().as_bytes())?, ..next });
        let stays = |statement: &&Statement| !matches!(&statement.fact, Fact::Issuer { key } if self.is_ejected(key));
        self.statements = self.statements.iter().filter(stays).cloned().collect();
        Ok(())
    }

    /// Facts that only a replaced CA has signed. Peers don't accept them.
    pub fn stale_facts(&self) -> Vec<Fact> {
        self.facts().filter(|fact| !self.is_current(fact)).cloned().collect()
    }

    /// Whether the two have followed different successors of one CA.
    pub fn has_forked_from(&self, theirs: &Self) -> bool {
        self.authorities().zip(theirs.authorities()).any(|(own, other)| own.key != other.key)
    }

    /// A node never leaves a successor for another one, because an ejected issuer can endorse its own at any time.
    pub(super) fn merge(&mut self, theirs: &Self, verify: Verify) {
        for next in theirs.successors.iter().skip(self.generation()) {
            if !verify(&self.authority().key, next.text().as_bytes(), &next.endorsement) {
                break;
            }
            self.successors.push(next.clone());
            // Rights from the old CA may be the ejected issuer's work. So may ejections, but a false one only costs a
            // join, while a true one that is dropped lets a thief back in.
            self.statements.retain(|statement| matches!(statement.fact, Fact::Ejected { .. } | Fact::Sealed));
        }
        if self.authority().key != theirs.authority().key {
            return;
        }
        for statement @ Statement { fact, signature, .. } in &theirs.statements {
            if !self.is_current(fact) && verify(&self.authority().key, fact.text().as_bytes(), signature) {
                self.put(Statement { authority: self.generation(), ..statement.clone() });
            }
        }
    }

    fn holds(&self, fact: &Fact) -> bool {
        self.find(fact).is_ok()
    }

    fn is_current(&self, fact: &Fact) -> bool {
        self.find(fact).is_ok_and(|at| self.statements[at].authority == self.generation())
    }

    fn find(&self, fact: &Fact) -> Result<usize, usize> {
        self.statements.binary_search_by(|statement| statement.fact.cmp(fact))
    }

    fn put(&mut self, statement: Statement) {
        match self.find(&statement.fact) {
            Ok(at) => self.statements[at] = statement,
            Err(at) => self.statements.insert(at, statement),
        }
    }
}
