//! Multiplexed runs: an owner reads the same run from a frame whether or not it has seen the lease before. Answers of any
//! shape end a caller's wait.

use std::future::{pending, ready};

use bytes::Bytes;
use embermesh_http::multiplex::{self, Answer, Caller};
use embermesh_http::{client, server};
use embermesh_node::peers::run_frame::Decoder;
use embermesh_proto::v1;
use prost::Message as _;

use crate::messages::deliver;

const ANSWER_BYTES: usize = 1 << 10;

pub(crate) fn check(input: &[u8]) {
    let mut decoder = Decoder::default();
    let run = |body: Bytes| {
        assert_eq!(decoder.decode(body.clone()).ok(), Decoder::default().decode(body).ok());
        ready(Answer::default())
    };
    deliver(input, 64, |stream| multiplex::serve_peer(server::Connection::new(stream), run, pending()));
    deliver(input, 64, |stream| async {
        let answer = Caller::to_peer(client::Connection::new(stream), ANSWER_BYTES).run(&Bytes::new()).await;
        assert!(answer.is_err() || answer.is_ok_and(|answer| answer.body.len() <= ANSWER_BYTES));
    });
}

pub(crate) fn samples() -> Vec<Vec<u8>> {
    let lease = v1::RunRequest {
        request: Some(v1::RequestId { holder: "n2".into(), epoch: 7, number: 0 }),
        owner_epoch: 5,
        container: Some(v1::ContainerId { owner: "n1".into(), epoch: 5, number: 1 }),
        fence: Some(v1::Fence { epoch: 5, counter: 1 }),
        action: Some(v1::ActionRef {
            namespace: "guest".into(),
            name: "a".into(),
            revision_counter: 1,
            revision_node: "n1".into(),
        }),
        ..v1::RunRequest::default()
    };
    let run = |number: u32| {
        let activation = v1::Activation { activation_id: vec![1; 16], body: "{}".into(), ..v1::Activation::default() };
        let lease = lease.encode_to_vec().into();
        let body = v1::RunFrame { lease, number: number.into(), open_from: 1, keep: 1, run: Some(activation) };
        assert!(Decoder::default().decode(body.encode_to_vec().into()).is_ok());
        frame(number - 1, &body.encode_to_vec())
    };
    vec![[run(1), run(2)].concat(), [frame(u32::MAX, b""), run(1), frame(u32::MAX - 1, b"")].concat()]
}

fn frame(id: u32, body: &[u8]) -> Vec<u8> {
    [&(body.len() as u32).to_le_bytes()[..], &id.to_le_bytes(), &[0; 8], body].concat()
}
