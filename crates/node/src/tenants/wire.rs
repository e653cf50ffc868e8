//! Converts the messages about permits between the core's types and `quota.proto`.

use embermesh_core::Epoch;
use embermesh_core::quota::{Allowance, Amount, Body, GiveWay, Grant, Line, Message, Need, Report, Resource, Want};
use embermesh_core::trust::Identity;
use embermesh_proto::v1;
use embermesh_proto::v1::quota_message::Body as WireBody;
use embermesh_types::name::PATH_MAX_BYTES;
use tonic::Status;

use crate::peers::convert::node_id;
use crate::security::peer_authorization::Sender;

impl Sender for v1::QuotaMessage {
    fn is_from(&self, caller: &Identity) -> bool {
        self.from == caller.node
    }
}

pub(crate) fn encode(Message { namespace, from, epoch, body }: Message) -> v1::QuotaMessage {
    let body = match body {
        Body::Report(report) => WireBody::Report(encode_report(report)),
        Body::Grant(grant) => WireBody::Grant(encode_grant(grant)),
        Body::Poll(table) => WireBody::Poll(encode_serial(table)),
    };
    v1::QuotaMessage { namespace: namespace.to_string(), from: from.to_string(), epoch: epoch.0, body: Some(body) }
}

pub(crate) fn decode(v1::QuotaMessage { namespace, from, epoch, body }: v1::QuotaMessage) -> Result<Message, Status> {
    let body = match body.filter(|_| (1..=PATH_MAX_BYTES).contains(&namespace.len())) {
        Some(WireBody::Report(report)) => Body::Report(decode_report(report)?),
        Some(WireBody::Grant(grant)) => Body::Grant(decode_grant(grant)),
        Some(WireBody::Poll(table)) => Body::Poll(decode_serial(table)),
        None => return Err(Status::invalid_argument("the message needs a `namespace` and a `body`")),
    };
    Ok(Message { namespace: namespace.into(), from: node_id(&from, "from")?, epoch: Epoch(epoch), body })
}

fn encode_report(Report { number, table, view, silent, lines, wants, mb_ms }: Report) -> v1::QuotaReport {
    let line = |(resource, Line { most, amount, needed, desired, frees_in_us, idle_us })| {
        let (resource, Amount { held, kept, leaving }) = (encode_resource(resource), amount);
        v1::QuotaLine { resource, most, held, kept, leaving, needed, desired, frees_in_us, idle_us }
    };
    let want = |Want { action, need: Need { memory_mb, starts, starves, instances, .. }, waited_us }| {
        let action = action.to_string();
        v1::QuotaWant { action, memory_mb, starts, starves, instances, waited_us }
    };
    let (lines, wants) = (lines.into_iter().map(line).collect(), wants.into_iter().map(want).collect());
    let silent = silent.iter().map(ToString::to_string).collect();
    v1::QuotaReport { number, table: table.map(encode_serial), view, silent, lines, wants, mb_ms }
}

fn decode_report(report: v1::QuotaReport) -> Result<Report, Status> {
    let v1::QuotaReport { number, table, view, silent, lines, wants, mb_ms } = report;
    let line = |v1::QuotaLine { resource, most, held, kept, leaving, needed, desired, frees_in_us, idle_us }| {
        let amount = Amount { held, kept, leaving };
        Some((decode_resource(&resource)?, Line { most, amount, needed, desired, frees_in_us, idle_us }))
    };
    let want = |v1::QuotaWant { action, memory_mb, starts, starves, instances, waited_us }| {
        let need = Need { memory_mb, starts, starves, instances, was_held: false };
        Want { action: action.into(), need, waited_us }
    };
    let (lines, wants) = (lines.into_iter().filter_map(line).collect(), wants.into_iter().map(want).collect());
    let silent = silent.iter().map(|peer| node_id(peer, "silent")).collect::<Result<_, _>>()?;
    Ok(Report { number, table: table.map(decode_serial), view, silent, lines, wants, mb_ms })
}

fn encode_grant(Grant { report, ttl_us, allowances, granted, give_way, is_complete }: Grant) -> v1::QuotaGrant {
    let allowance = |(resource, Allowance { most, total, cap, exhausted_for_us, reason })| {
        let (resource, reason) = (encode_resource(resource), reason.map(|reason| reason.to_string()));
        v1::QuotaAllowance { resource, most, total, cap, exhausted_for_us, reason }
    };
    v1::QuotaGrant {
        report: Some(encode_serial(report)),
        ttl_us,
        allowances: allowances.into_iter().map(allowance).collect(),
        granted: granted.iter().map(ToString::to_string).collect(),
        least_idle_us: give_way.as_ref().map_or(0, |order| order.least_idle_us),
        give_way: give_way.map(|order| encode_resource(order.resource)).unwrap_or_default(),
        is_complete,
    }
}

fn decode_grant(grant: v1::QuotaGrant) -> Grant {
    let v1::QuotaGrant { report, ttl_us, allowances, granted, give_way, least_idle_us, is_complete } = grant;
    let allowance = |v1::QuotaAllowance { resource, most, total, cap, exhausted_for_us, reason }| {
        let reason = reason.map(Into::into);
        Some((decode_resource(&resource)?, Allowance { most, total, cap, exhausted_for_us, reason }))
    };
    Grant {
        report: decode_serial(report.unwrap_or_default()),
        ttl_us,
        allowances: allowances.into_iter().filter_map(allowance).collect(),
        granted: granted.into_iter().map(Into::into).collect(),
        give_way: decode_resource(&give_way).map(|resource| GiveWay { resource, least_idle_us }),
        is_complete,
    }
}

fn encode_serial((epoch, number): (Epoch, u64)) -> v1::Serial {
    v1::Serial { epoch: epoch.0, number }
}

fn decode_serial(v1::Serial { epoch, number }: v1::Serial) -> (Epoch, u64) {
    (Epoch(epoch), number)
}

fn encode_resource(resource: Resource) -> String {
    match resource {
        Resource::Instances(action) => format!("/{action}"),
        other => other.limit().name().to_owned(),
    }
}

fn decode_resource(text: &str) -> Option<Resource> {
    let of_action = text.strip_prefix('/').map(|action| Resource::Instances(action.into()));
    of_action.or_else(|| Resource::OF_NAMESPACES.into_iter().find(|resource| resource.limit().name() == text))
}
