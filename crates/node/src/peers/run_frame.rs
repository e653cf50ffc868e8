//! The body of a multiplexed run. Most of a `RunRequest` is the same for all runs on a lease, so the holder encodes that
//! part once, and the owner decodes it once.

use std::collections::HashMap;

use bytes::Bytes;
use embermesh_core::Fence;
use embermesh_core::message::Run;
use embermesh_proto::v1;
use foldhash::fast::FixedState;
use prost::Message as _;
use tonic::Status;

use super::convert;

/// With this many leases known, an end forgets them all.
const MOST_LEASES: usize = 1024;

/// For the runs that one incarnation of a holder sends to one owner.
#[derive(Debug, Default)]
pub(super) struct Encoder(HashMap<Fence, Bytes, FixedState>);

#[derive(Debug, Default)]
pub struct Decoder(HashMap<Box<[u8]>, Run, FixedState>);

impl Encoder {
    pub(super) fn encode(&mut self, run: &Run, activation: v1::Activation) -> Bytes {
        if self.0.len() == MOST_LEASES && !self.0.contains_key(&run.fence) {
            self.0.clear();
        }
        let lease = self.0.entry(run.fence).or_insert_with(|| lease_part(run)).clone();
        let (number, open_from, keep) = (run.request.number, run.open_from, run.keep);
        v1::RunFrame { lease, number, open_from, keep, run: Some(activation) }.encode_to_vec().into()
    }
}

#[cold]
fn lease_part(run: &Run) -> Bytes {
    let mut lease = convert::run_message(run, v1::Activation::default());
    (lease.open_from, lease.keep, lease.run) = (0, 0, None);
    lease.request.get_or_insert_default().number = 0;
    lease.encode_to_vec().into()
}

impl Decoder {
    pub fn decode(&mut self, body: Bytes) -> Result<(Run, v1::Activation), Status> {
        let frame = v1::RunFrame::decode(body).map_err(|_| convert::bad("frame", "a RunFrame"))?;
        match (self.0.get(&frame.lease[..]), frame) {
            (Some(earlier), v1::RunFrame { number: number @ 1.., open_from, keep, run: Some(activation), .. }) => {
                let mut run = Run { open_from, keep, attempt: convert::attempt(&activation)?, ..earlier.clone() };
                run.request.number = number;
                Ok((run, activation))
            }
            (_, frame) => self.decode_whole(frame),
        }
    }

    #[cold]
    fn decode_whole(&mut self, frame: v1::RunFrame) -> Result<(Run, v1::Activation), Status> {
        let v1::RunFrame { lease, number, open_from, keep, run } = frame;
        let mut request = v1::RunRequest::decode(&lease[..]).map_err(|_| convert::bad("lease", "a RunRequest"))?;
        request.request.get_or_insert_default().number = number;
        let (run, activation) = convert::run(v1::RunRequest { open_from, keep, run, ..request })?;
        if self.0.len() == MOST_LEASES {
            self.0.clear();
        }
        self.0.insert(lease[..].into(), run.clone());
        Ok((run, activation))
    }
}

#[cfg(test)]
pub(super) mod tests {
    #![allow(clippy::unwrap_used)]

    use embermesh_core::output::Attempt;
    use embermesh_core::{ActionId, ActivationId, ContainerId, Epoch, NodeId, RequestId, Revision};

    use super::*;

    /// Each field differs between leases, or between runs.
    pub(crate) fn run(lease: u64, number: u64) -> (Run, v1::Activation) {
        let (owner, epoch) = (NodeId::new("n1"), Epoch(5));
        let activation = v1::Activation {
            activation_id: u128::from(number).to_be_bytes().to_vec(),
            attempt: number as u32 % 3,
            body: format!("[{number}]").into(),
            transaction_id: format!("t{number}"),
            traceparent: format!("p{number}"),
            max_result_bytes: number as u32,
        };
        let run = Run {
            request: RequestId { holder: NodeId::new("n2"), epoch: Epoch(7), number },
            owner_epoch: epoch,
            open_from: number / 2,
            container: ContainerId { owner: owner.clone(), epoch, number: lease },
            fence: Fence { epoch, counter: lease },
            action: ActionId::new("guest", &format!("a{lease}")),
            revision: Revision { counter: lease, node: owner },
            keep: number as u32 % 4,
            attempt: Attempt { activation: ActivationId(number.into()), attempt: activation.attempt },
        };
        (run, activation)
    }

    #[test]
    fn each_run_arrives_as_it_was_sent_however_many_leases_there_are() {
        let (mut encoder, mut decoder) = (Encoder::default(), Decoder::default());
        let leases = (0..2 * MOST_LEASES as u64).flat_map(|lease| [lease, 0, lease]);
        for (sent, activation) in leases.zip(1..).map(|(lease, number)| run(lease, number)) {
            assert_eq!(decoder.decode(encoder.encode(&sent, activation.clone())).unwrap(), (sent, activation));
            assert!(encoder.0.len() <= MOST_LEASES && decoder.0.len() <= MOST_LEASES);
        }
    }

    #[test]
    fn a_malformed_frame_is_refused_whether_or_not_its_lease_is_known() {
        let (sent, activation) = run(1, 1);
        let whole = v1::RunFrame::decode(Encoder::default().encode(&sent, activation)).unwrap();
        let mut decoder = Decoder::default();
        for _ in ["unknown", "known"] {
            for (frame, field) in [
                (v1::RunFrame { number: 0, ..whole.clone() }, "`request`"),
                (v1::RunFrame { run: None, ..whole.clone() }, "`run`"),
                (v1::RunFrame { run: Some(v1::Activation::default()), ..whole.clone() }, "`activation_id`"),
                (v1::RunFrame { lease: "rubbish".into(), ..whole.clone() }, "`lease`"),
            ] {
                let refusal = decoder.decode(frame.encode_to_vec().into()).unwrap_err();
                assert!(refusal.message().starts_with(field), "{refusal}");
            }
            decoder.decode(whole.encode_to_vec().into()).unwrap();
        }
    }
}
