//! Who may send a pair's messages.

use embermesh_core::copies::FolderId;
use embermesh_core::trust::Identity;
use embermesh_proto::v1;

use super::wire::is_id_of_members;
use crate::security::peer_authorization::Sender;

impl Sender for v1::StandbyRequest {
    fn is_from(&self, caller: &Identity) -> bool {
        self.pair.as_ref().is_none_or(|pair| is_in_pair(caller, pair, &pair.primary))
    }
}

impl Sender for v1::CopyJournalRequest {
    fn is_from(&self, caller: &Identity) -> bool {
        self.pair.as_ref().is_some_and(|pair| is_in_pair(caller, pair, &pair.primary))
    }
}

impl Sender for v1::CopyCursorsRequest {
    fn is_from(&self, caller: &Identity) -> bool {
        self.pair.as_ref().is_some_and(|pair| is_in_pair(caller, pair, &pair.primary))
    }
}

impl Sender for v1::ClaimRequest {
    fn is_from(&self, caller: &Identity) -> bool {
        let is_a_side =
            |pair: &v1::Pair| is_in_pair(caller, pair, &pair.primary) || is_in_pair(caller, pair, &pair.backup);
        self.claimant == FolderId::of(&caller.instance).0 && self.pair.as_ref().is_some_and(is_a_side)
    }
}

/// Copies and votes are stored by the pair's id, so the id has to fit the members too.
fn is_in_pair(caller: &Identity, pair: &v1::Pair, place: &Option<v1::PairMember>) -> bool {
    let is_caller =
        |member: &v1::PairMember| member.node == caller.node && member.folder == FolderId::of(&caller.instance).0;
    place.as_ref().is_some_and(is_caller) && is_id_of_members(pair)
}
