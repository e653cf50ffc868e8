//! Checks the sender that a message names against the certificate of its connection.
//!
//! Only members reach the gRPC server. Messages without an implementation of [`Sender`] name no sender and only read, so
//! any member may send them.
//!
//! Two things pass through third nodes, and carry their author's signature instead: registry entries
//! (`actions/registry/authorship.rs`), and a run that a backup asks for again in the name of its failed primary
//! (a mandate).

use embermesh_core::copies::FolderId;
use embermesh_core::message::Run;
use embermesh_core::mutations::{Mutation, on};
use embermesh_core::trust::Identity;
use embermesh_proto::v1;
use embermesh_proto::v1::journal_dispatch::Request as Dispatched;
use prost::Message as _;
use tonic::{Request, Status};

use super::trust::{Keyring, verify};
use crate::peers::net::Caller;
use crate::telemetry::metrics::security::Refusal;

/// Returns the message if its caller may send it. An open mesh has no keyring.
pub(crate) fn authorized<M: Sender>(keyring: Option<&Keyring>, request: Request<M>) -> Result<M, Status> {
    authorize(keyring, request.extensions().get(), request.get_ref()).map(|()| request.into_inner())
}

pub(crate) fn authorize(
    keyring: Option<&Keyring>,
    caller: Option<&Caller>,
    message: &impl Sender,
) -> Result<(), Status> {
    let Some(keyring) = keyring else { return Ok(()) };
    let is_authorized = match caller {
        Some(Caller::Member(peer)) => message.is_from(&peer.identity) || has_mandate(keyring, message),
        Some(Caller::Plaintext(host)) => keyring.current().state().allows_plaintext_from(*host),
        None => false,
    };
    if is_authorized || on(Mutation::WrongCertificate) {
        return Ok(());
    }
    keyring.metrics.refused(Refusal::WrongSender);
    Err(Status::permission_denied("the message names another node than the caller's certificate"))
}

/// A message that names its sender.
pub(crate) trait Sender {
    fn is_from(&self, caller: &Identity) -> bool;

    fn mandate(&self) -> Option<Mandate<'_>> {
        None
    }
}

/// Stands for a message that names no sender, on a connection that others than members might reach.
pub(crate) struct AnyMember;

impl Sender for AnyMember {
    fn is_from(&self, _: &Identity) -> bool {
        true
    }
}

/// A holder's permission to repeat one request.
pub(crate) struct Mandate<'a> {
    holder: &'a str,
    /// The request, without the fields that are not signed, such as those that a backup changes.
    text: Vec<u8>,
    signature: &'a str,
}

fn has_mandate(keyring: &Keyring, message: &impl Sender) -> bool {
    let Some(Mandate { holder, text, signature }) = message.mandate() else { return false };
    keyring.current().membership().is_signed_by(holder, &text, signature, verify)
}

/// Signs an own request before it is copied to the backup. A request that was taken over has its mandate already.
pub(crate) fn add_mandate(keyring: &Keyring, request: &mut Dispatched) -> Option<()> {
    let sign =
        |mandate: Mandate<'_>| mandate.signature.is_empty().then(|| keyring.current().sign(&mandate.text).ok())?;
    match request {
        Dispatched::Run(bytes) => {
            let run = v1::RunRequest::decode(bytes.as_slice()).ok()?;
            *bytes = v1::RunRequest { mandate: sign(run.mandate()?)?, ..run }.encode_to_vec();
        }
        Dispatched::Reserve(bytes) => {
            let reserve = v1::ReserveRequest::decode(bytes.as_slice()).ok()?;
            *bytes = v1::ReserveRequest { mandate: sign(reserve.mandate()?)?, ..reserve }.encode_to_vec();
        }
    }
    Some(())
}

impl Sender for v1::ReserveRequest {
    fn is_from(&self, caller: &Identity) -> bool {
        self.request.as_ref().is_some_and(|request| request.holder == caller.node)
    }

    fn mandate(&self) -> Option<Mandate<'_>> {
        let fixed = Self { run: None, slots: 0, demand: 0, waited_us: 0, mandate: String::new(), ..self.clone() };
        let text = [b"reserve ", &fixed.encode_to_vec()[..]].concat();
        Some(Mandate { holder: &self.request.as_ref()?.holder, text, signature: &self.mandate })
    }
}

impl Sender for v1::RunRequest {
    fn is_from(&self, caller: &Identity) -> bool {
        self.request.as_ref().is_some_and(|request| request.holder == caller.node)
    }

    fn mandate(&self) -> Option<Mandate<'_>> {
        let fixed = Self { run: None, mandate: String::new(), ..self.clone() };
        let text = [b"run ", &fixed.encode_to_vec()[..]].concat();
        Some(Mandate { holder: &self.request.as_ref()?.holder, text, signature: &self.mandate })
    }
}

impl Sender for Run {
    fn is_from(&self, caller: &Identity) -> bool {
        self.request.holder.as_str() == caller.node
    }
}

impl Sender for v1::ReleaseRequest {
    fn is_from(&self, caller: &Identity) -> bool {
        self.holder == caller.node
    }
}

impl Sender for v1::RecallRequest {
    fn is_from(&self, caller: &Identity) -> bool {
        self.owner == caller.node
    }
}

impl Sender for v1::IntentRequest {
    fn is_from(&self, caller: &Identity) -> bool {
        self.container.as_ref().is_some_and(|container| container.owner == caller.node)
    }
}

impl Sender for v1::VetoRequest {
    fn is_from(&self, caller: &Identity) -> bool {
        self.from == caller.node
    }
}

impl Sender for v1::RenewRequest {
    fn is_from(&self, caller: &Identity) -> bool {
        self.from == caller.node
    }
}

impl Sender for v1::FarewellRequest {
    fn is_from(&self, caller: &Identity) -> bool {
        self.from == caller.node
    }
}

impl Sender for v1::TakeoverRequest {
    fn is_from(&self, caller: &Identity) -> bool {
        self.from == caller.node
    }
}

impl Sender for v1::NominateRequest {
    fn is_from(&self, caller: &Identity) -> bool {
        self.from == caller.node
    }
}

impl Sender for v1::StartAheadRequest {
    fn is_from(&self, caller: &Identity) -> bool {
        self.from == caller.node && self.succeeds.as_ref().is_none_or(|container| container.owner == caller.node)
    }
}

impl Sender for v1::PausedRequest {
    fn is_from(&self, caller: &Identity) -> bool {
        self.server.as_ref().is_some_and(|server| server.owner == caller.node)
    }
}

impl Sender for v1::WakeRequest {
    fn is_from(&self, _: &Identity) -> bool {
        true
    }
}

impl Sender for v1::DemandRequest {
    fn is_from(&self, caller: &Identity) -> bool {
        self.from == caller.node
    }
}

impl Sender for v1::NoticeRequest {
    fn is_from(&self, caller: &Identity) -> bool {
        self.from == caller.node
    }
}

impl Sender for v1::KeepCodeRequest {
    fn is_from(&self, caller: &Identity) -> bool {
        self.from == caller.node
    }
}

impl Sender for v1::KeepBundleRequest {
    fn is_from(&self, caller: &Identity) -> bool {
        self.from == caller.node
    }
}

impl Sender for v1::KeepRecordsRequest {
    fn is_from(&self, caller: &Identity) -> bool {
        let folder = FolderId::of(&caller.instance).0;
        self.records.iter().all(|record| record.folders.contains(&folder))
    }
}
