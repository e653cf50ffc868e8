#![allow(clippy::unwrap_used)]

use std::sync::Mutex;

use embermesh_proto::v1;
use futures::stream;
use tonic::Status;

use super::*;

const CODE: &[u8] = b"abcdefghijklmnopqrstuvwxyz0123456789";

/// Each peer behaves as its name says.
struct Peers {
    names: &'static [&'static str],
    asked: Mutex<Vec<String>>,
}

impl Senders for Peers {
    fn in_order(&self) -> Vec<NodeId> {
        self.names.iter().copied().map(NodeId::new).collect()
    }

    fn ask(&self, peer: &NodeId, from: u64) -> Option<Chunks> {
        self.asked.lock().unwrap().push(format!("{peer} {from}"));
        let chunk = |data, offset| Ok(v1::CodeChunk { data: Bytes::from_static(data), offset });
        let rest = CODE[from as usize..].chunks(3).zip((from..).step_by(3)).map(|(data, offset)| chunk(data, offset));
        let (rest, error) = (stream::iter(Vec::from_iter(rest)), stream::iter([Err(Status::unavailable(""))]));
        Some(match peer.as_str() {
            "good" => rest.boxed(),
            "slow" | "slow too" => rest.then(|chunk| async { (sleep(Duration::from_secs(7)).await, chunk).1 }).boxed(),
            "hangs" => rest.take(2).chain(stream::pending()).boxed(),
            "breaks" if from < 24 => rest.take(4).chain(error).boxed(),
            "breaks" => rest.boxed(),
            "dies" if from == 0 => rest.take(2).chain(error).boxed(),
            "lacks" => stream::iter([Err(Status::not_found(""))]).boxed(),
            _ => error.boxed(),
        })
    }
}

/// Returns the requests that brought the whole code, and the seconds that passed.
async fn fetch(names: &'static [&'static str]) -> (Result<String, Unavailable>, u64) {
    let (peers, began) = (Peers { names, asked: Mutex::default() }, Instant::now());
    let (mut transfer, mut code) = (Transfer::new(&peers), Vec::new());
    loop {
        match transfer.next().await {
            Ok(bytes) if bytes.is_empty() => break,
            Ok(bytes) => code.extend(bytes),
            Err(error) => return (Err(error), began.elapsed().as_secs()),
        }
    }
    assert_eq!(code, CODE);
    (Ok(peers.asked.lock().unwrap().join(", ")), began.elapsed().as_secs())
}

#[tokio::test(start_paused = true)]
async fn another_peer_goes_on_where_one_has_died_or_fallen_silent() {
    assert_eq!(fetch(&["dies", "lacks", "good"]).await, (Ok("dies 0, lacks 6, good 6".into()), 0));
    assert_eq!(fetch(&["hangs", "good"]).await, (Ok("hangs 0, good 6".into()), 2));
}

#[tokio::test(start_paused = true)]
async fn the_only_peer_is_asked_for_the_rest_whenever_its_connection_breaks() {
    assert_eq!(fetch(&["breaks"]).await, (Ok("breaks 0, breaks 12, breaks 24".into()), 2));
}

#[tokio::test(start_paused = true)]
async fn a_slow_transfer_takes_its_time_and_soon_stops_asking_others() {
    assert_eq!(fetch(&["slow", "slow too"]).await, (Ok("slow 0, slow too 0, slow too 3".into()), 84));
}

#[tokio::test(start_paused = true)]
async fn code_that_nobody_has_is_missed_at_once_and_a_transfer_that_has_begun_after_a_minute() {
    assert_eq!(fetch(&["lacks"]).await, (Err(Unavailable::Nowhere), 0));
    assert_eq!(fetch(&["away", "lacks"]).await, (Err(Unavailable::Unanswered(NodeId::new("away"))), 0));
    assert_eq!(fetch(&["dies"]).await, (Err(Unavailable::Stalled { bytes: 6 }), 60));
}
