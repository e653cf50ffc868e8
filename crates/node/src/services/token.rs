//! The token by which a client names its container. It is the container's number, encrypted and signed as in SIV.
//!
//! The key is derived from the service's name and from its owner's random instance and epoch, which all peers know. So a
//! token opens for one service and one owner only, and tells a client nothing. It is the same for all visitors of a
//! container, and so can't track them. An adopted container keeps its number, so the tokens of its earlier epochs stay valid.

use std::time::Duration;

use embermesh_core::{ActionId, ContainerId, Epoch, NodeId};
use embermesh_engine::MOST_EPOCHS;
use tokio::time::sleep;

use super::Services;

const JOIN_POLL: Duration = Duration::from_millis(20);
const TAG_BYTES: usize = 12;
const BYTES: usize = TAG_BYTES + size_of::<u64>();

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Token([u8; BYTES]);

struct Key([u8; blake3::KEY_LEN]);

impl Services {
    /// `None` if gossip has yet to describe the container's owner.
    pub(super) fn token_of(&self, service: &ActionId, container: &ContainerId) -> Option<Token> {
        let seal = |instance: &str| Some(Key::of(service, instance, container.epoch)?.seal(container.number));
        if container.owner == *self.context.id() {
            return seal(self.context.identity().instance());
        }
        self.membership.peers().find_map(|id, peer| (*id == container.owner).then(|| seal(&peer.about.instance))?)
    }

    /// `None` if the token is forged or of another service, or if its owner has restarted without its containers. A node that has just started
    /// waits for gossip to show the owner, since another container's answer would replace the client's token.
    pub(super) async fn container_of(&self, service: &ActionId, token: Token) -> Option<ContainerId> {
        let mut container = self.open(service, token);
        while container.is_none() && self.context.driver().look_now(|core| core.quotas().is_joining()) {
            sleep(JOIN_POLL).await;
            container = self.open(service, token);
        }
        container
    }

    fn open(&self, service: &ActionId, token: Token) -> Option<ContainerId> {
        let own = self.context.identity();
        let open = |is_earlier: bool| {
            let open_at = |owner: &NodeId, instance: &str, epoch: Epoch, earlier: &[u64]| {
                let epochs = if is_earlier { earlier } else { std::slice::from_ref(&epoch.0) };
                let mut keys = epochs.iter().take(MOST_EPOCHS).map(|epoch| Key::of(service, instance, Epoch(*epoch)));
                let number = keys.find_map(|key| key?.open(token))?;
                Some(ContainerId { owner: owner.clone(), epoch, number })
            };
            open_at(own.id(), own.instance(), own.epoch(), self.containers.table.earlier_epochs()).or_else(|| {
                let peers = self.membership.peers();
                peers.find_map(|id, peer| open_at(id, &peer.about.instance, peer.epoch, &peer.about.earlier_epochs))
            })
        };
        open(false).or_else(|| open(true))
    }
}

impl Token {
    pub(super) const DIGITS: usize = 2 * BYTES;

    pub(super) fn parse(digits: &[u8]) -> Option<Self> {
        let mut bytes = [0; BYTES];
        hex::decode_to_slice(digits, &mut bytes).ok().map(|()| Self(bytes))
    }

    pub(super) fn digits(self) -> String {
        hex::encode(self.0)
    }
}

impl Key {
    fn of(service: &ActionId, instance: &str, epoch: Epoch) -> Option<Self> {
        let mut hasher = blake3::Hasher::new();
        for part in ["sticky", instance, service.namespace(), service.name()] {
            hasher.update(part.as_bytes()).update(b"\0");
        }
        (!instance.is_empty()).then(|| Self(hasher.update(&epoch.0.to_le_bytes()).finalize().into()))
    }

    fn seal(&self, number: u64) -> Token {
        let mut bytes: [u8; BYTES] = self.digest(&number.to_le_bytes());
        let hidden = number ^ u64::from_le_bytes(self.digest(&bytes[..TAG_BYTES]));
        bytes[TAG_BYTES..].copy_from_slice(&hidden.to_le_bytes());
        Token(bytes)
    }

    fn open(&self, token: Token) -> Option<u64> {
        let (tag, hidden) = token.0.split_last_chunk()?;
        let number = u64::from_le_bytes(*hidden) ^ u64::from_le_bytes(self.digest(tag));
        (self.digest::<TAG_BYTES>(&number.to_le_bytes()) == tag).then_some(number)
    }

    fn digest<const N: usize>(&self, input: &[u8]) -> [u8; N] {
        let digest = blake3::keyed_hash(&self.0, input);
        std::array::from_fn(|at| digest.as_bytes()[at])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(service: &str, instance: &str, epoch: u64) -> Key {
        Key::of(&ActionId::new("guest", service), instance, Epoch(epoch)).expect("it has an instance")
    }

    #[test]
    fn a_token_opens_only_for_its_service_its_owner_and_that_epoch() {
        let token = key("web", "a", 1).seal(7);
        let keys = [key("web", "a", 1), key("shop", "a", 1), key("web", "b", 1), key("web", "a", 2)];
        assert_eq!(keys.map(|key| key.open(token)), [Some(7), None, None, None]);
    }

    #[test]
    fn a_token_with_any_byte_changed_does_not_open() {
        for at in 0..BYTES {
            let mut token = key("web", "a", 1).seal(7);
            token.0[at] ^= 1;
            assert_eq!(key("web", "a", 1).open(token), None);
        }
    }
}
