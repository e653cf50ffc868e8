//! The join tokens of one issuer. Only the node that made a token redeems it, so no consensus is needed.

use std::collections::BTreeMap;

use super::{Identity, Membership};
use crate::mutations::{Mutation, on};

/// Nodes that a mesh admits in its life. Ejected ones count, since they are remembered.
const MOST_ADMITTED: usize = 10_000;

#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct TokenRecord {
    pub secret_hash: String,
    /// Unix time by the issuer's clock.
    pub expires_ms: u64,
    pub uses: usize,
    pub joined: Vec<Identity>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinRefusal {
    #[error("the token is unknown or revoked: join at the node that made it, or run `embermesh token create` there")]
    Unknown,
    #[error("the token has expired: make a new one with `embermesh token create`")]
    Expired,
    #[error("the token has been used: make a new one with `embermesh token create`")]
    Used,
    #[error("a node that knew the token was ejected: make a new one with `embermesh token create`")]
    Exposed,
    #[error("the mesh has a member `{0}`: choose another --node-id, or run `embermesh eject {0}` if that node is gone")]
    NameTaken(String),
    #[error("the mesh has admitted {MOST_ADMITTED} nodes, which is its limit: make a new mesh")]
    Full,
}

impl TokenRecord {
    fn check(&self, membership: &Membership, now_ms: u64) -> Result<(), JoinRefusal> {
        if self.joined.len() >= self.uses && !on(Mutation::TokenUsedTwice) {
            Err(JoinRefusal::Used)
        } else if now_ms >= self.expires_ms {
            Err(JoinRefusal::Expired)
        } else if self.joined.iter().any(|identity| membership.is_ejected(&identity.key)) {
            Err(JoinRefusal::Exposed)
        } else {
            Ok(())
        }
    }
}

/// Tokens by id.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Tokens(BTreeMap<String, TokenRecord>);

impl Tokens {
    pub const MOST: usize = 1024;

    /// Returns false if there is no room. Spent tokens stay until their room is needed, so that a refusal can say why.
    pub fn add(&mut self, id: String, token: TokenRecord, membership: &Membership, now_ms: u64) -> bool {
        if self.0.len() >= Self::MOST {
            self.0.retain(|_, token| token.check(membership, now_ms).is_ok());
        }
        let has_room = self.0.len() < Self::MOST;
        self.0.extend(has_room.then_some((id, token)));
        has_room
    }

    pub fn revoke(&mut self, id: &str) -> bool {
        self.0.remove(id).is_some()
    }

    pub fn usable(&self, membership: &Membership, now_ms: u64) -> impl Iterator<Item = (&String, &TokenRecord)> {
        self.0.iter().filter(move |(_, token)| token.check(membership, now_ms).is_ok())
    }

    /// Spends one use. A refusal spends none.
    pub fn redeem(
        &mut self,
        (id, secret_hash): (&str, &str),
        joiner: &Identity,
        membership: &Membership,
        now_ms: u64,
    ) -> Result<(), JoinRefusal> {
        let token = self.0.get_mut(id).filter(|token| token.secret_hash == secret_hash).ok_or(JoinRefusal::Unknown)?;
        token.check(membership, now_ms)?;
        if let Some(member) = membership.members().find(|member| member.node == joiner.node || member.key == joiner.key)
        {
            return Err(JoinRefusal::NameTaken(member.node.clone()));
        }
        if membership.admitted().count() >= MOST_ADMITTED {
            return Err(JoinRefusal::Full);
        }
        token.joined.push(joiner.clone());
        Ok(())
    }
}
