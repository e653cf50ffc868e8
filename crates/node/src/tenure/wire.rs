//! The messages of `tenure.proto`, to and from the core's.

use std::collections::{BTreeMap, HashMap};

use embermesh_core::config::MOST_PEERS;
use embermesh_core::tenure::{Ballot, Farewell, Promise, Renewal, Stamp, Takeover};
use embermesh_core::{Epoch, NodeId};
use embermesh_proto::v1;
use tonic::Status;

use crate::peers::convert::node_id;

pub(crate) fn stamp_message(Stamp { epoch, number }: Stamp) -> v1::NominationStamp {
    v1::NominationStamp { epoch: epoch.0, number }
}

pub(crate) fn stamp(v1::NominationStamp { epoch, number }: v1::NominationStamp) -> Stamp {
    Stamp { epoch: Epoch(epoch), number }
}

pub(super) fn renew_request(Renewal { from, voided, wall_ms, settled, silent }: &Renewal) -> v1::RenewRequest {
    v1::RenewRequest {
        from: from.to_string(),
        voided: Some(stamp_message(*voided)),
        wall_ms: *wall_ms,
        settled: by_name(settled, stamp_message),
        silent: silent.iter().map(NodeId::to_string).collect(),
    }
}

pub(crate) fn renewal(request: v1::RenewRequest) -> Result<Renewal, Status> {
    let v1::RenewRequest { from, voided, wall_ms, settled, silent } = request;
    Ok(Renewal {
        from: node_id(&from, "from")?,
        voided: stamp(voided.unwrap_or_default()),
        wall_ms,
        settled: by_node(settled, stamp),
        silent: silent.iter().take(MOST_PEERS).map(|name| NodeId::new(name)).collect(),
    })
}

pub(crate) fn renew_reply(Promise { epoch, takeovers, lapsed_us, is_relied_on }: &Promise) -> v1::RenewReply {
    v1::RenewReply {
        epoch: epoch.0,
        takeovers: by_name(takeovers, stamp_message),
        lapsed_us: by_name(lapsed_us, |us| us),
        is_relied_on: *is_relied_on,
    }
}

pub(super) fn promise(v1::RenewReply { epoch, takeovers, lapsed_us, is_relied_on }: v1::RenewReply) -> Promise {
    Promise {
        epoch: Epoch(epoch),
        takeovers: by_node(takeovers, stamp),
        lapsed_us: by_node(lapsed_us, |us| us),
        is_relied_on,
    }
}

pub(super) fn farewell_request(Farewell { from, epoch }: &Farewell) -> v1::FarewellRequest {
    v1::FarewellRequest { from: from.to_string(), epoch: epoch.0 }
}

pub(crate) fn farewell(v1::FarewellRequest { from, epoch }: &v1::FarewellRequest) -> Result<Farewell, Status> {
    Ok(Farewell { from: node_id(from, "from")?, epoch: Epoch(*epoch) })
}

pub(super) fn takeover_request(Takeover { heir, primary, stamp }: &Takeover) -> v1::TakeoverRequest {
    v1::TakeoverRequest { from: heir.to_string(), primary: primary.to_string(), stamp: Some(stamp_message(*stamp)) }
}

pub(crate) fn takeover(request: &v1::TakeoverRequest) -> Result<Takeover, Status> {
    Ok(Takeover {
        heir: node_id(&request.from, "from")?,
        primary: node_id(&request.primary, "primary")?,
        stamp: stamp(request.stamp.unwrap_or_default()),
    })
}

pub(crate) fn takeover_reply(Ballot { voided, ran_until_ms }: Ballot) -> v1::TakeoverReply {
    v1::TakeoverReply { voided: Some(stamp_message(voided)), ran_until_ms }
}

/// A reply without a stamp voids all.
pub(super) fn ballot(v1::TakeoverReply { voided, ran_until_ms }: v1::TakeoverReply) -> Ballot {
    Ballot { voided: voided.map_or(Stamp { epoch: Epoch(u64::MAX), number: u64::MAX }, stamp), ran_until_ms }
}

fn by_name<T: Copy, M>(map: &BTreeMap<NodeId, T>, encode: impl Fn(T) -> M) -> HashMap<String, M> {
    map.iter().map(|(node, value)| (node.to_string(), encode(*value))).collect()
}

fn by_node<M, T>(map: HashMap<String, M>, decode: impl Fn(M) -> T) -> BTreeMap<NodeId, T> {
    map.into_iter().map(|(name, value)| (NodeId::new(&name), decode(value))).collect()
}
