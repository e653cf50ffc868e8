//! Both ends of a multiplexed connection, against each other and against raw bytes.
#![allow(clippy::unwrap_used)]

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use embermesh_http::client::{self, Error};
use embermesh_http::multiplex::{self, Answer, Caller, MAX_RUN_BYTES};
use embermesh_http::{Stream, UnixSocket, server};
use futures::future::join_all;
use futures::poll;
use proptest::prelude::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio::net::UnixStream;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::{Instant, advance, sleep, timeout};

const LIMIT: usize = 1 << 20;
const MAX_RUNS: usize = 1024;
const HEAD_BYTES: usize = 16;
/// On a paused clock it passes as soon as no task can go on.
const PATIENCE: Duration = Duration::from_secs(600);

fn caller(stream: impl Stream + 'static) -> Caller {
    Caller::new(client::Connection::new(stream), LIMIT)
}

fn serve<F>(stream: impl Stream + 'static, run: impl Fn(Bytes) -> F + Send + Sync + 'static)
where
    F: Future<Output = Answer> + Send + 'static,
{
    tokio::spawn(multiplex::serve(server::Connection::new(stream), run));
}

fn ok(body: impl Into<Bytes>) -> Answer {
    Answer { status: 200, body: body.into(), ..Answer::default() }
}

fn frame(id: u32, status: u16, body: &str) -> Vec<u8> {
    [&(body.len() as u32).to_le_bytes()[..], &id.to_le_bytes(), &status.to_le_bytes(), &[0; 6], body.as_bytes()]
        .concat()
}

async fn outcome(caller: &Caller, body: impl Into<Bytes>) -> Result<Bytes, &'static str> {
    match timeout(PATIENCE, caller.run(&body.into())).await.unwrap() {
        Ok(answer) => Ok(answer.body),
        Err(Error::NotSent(_)) => Err("not sent"),
        Err(Error::Lost(_)) => Err("lost"),
        Err(Error::TooLarge) => Err("too large"),
    }
}

fn answers() -> impl Strategy<Value = Answer> {
    (any::<u16>(), any::<Option<u32>>(), any::<bool>(), any::<u8>(), prop_oneof![0..40usize, 0..40_000usize]).prop_map(
        |(status, log_lines, not_begun, byte, bytes)| Answer {
            status,
            log_lines,
            not_begun,
            body: vec![byte; bytes].into(),
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn each_run_gets_its_own_answer_in_any_order_and_through_any_buffer(
        runs in prop::collection::vec((0..4u64, 0..4u64, answers()), 1..20),
        buffer in prop_oneof![15..100usize, 100..100_000usize],
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let ((near, far), known) = (duplex(buffer), runs.clone());
            serve(far, move |body| {
                let (_, takes_ms, answer) = known[usize::from(body[0])].clone();
                async move {
                    sleep(Duration::from_millis(takes_ms)).await;
                    answer
                }
            });
            let caller = &caller(near);
            let calls = runs.iter().zip(0..).map(async |((begins_ms, _, answer), number)| {
                sleep(Duration::from_millis(*begins_ms)).await;
                assert_eq!(&caller.run(&vec![number; 1 + answer.body.len() % MAX_RUN_BYTES].into()).await.unwrap(), answer);
            });
            timeout(PATIENCE, join_all(calls)).await.unwrap();
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn many_threads_share_a_socket_that_is_full_in_both_directions() {
    let (near, far) = UnixStream::pair().unwrap();
    serve(UnixSocket::new(far).unwrap(), async |body| ok(body.repeat(8)));
    let caller = Arc::new(caller(UnixSocket::new(near).unwrap()));
    let tasks = (0..32).map(|number| {
        let (caller, body) = (caller.clone(), vec![number; MAX_RUN_BYTES >> (number % 3)]);
        tokio::spawn(async move {
            for _ in 0..20 {
                // The connection may be full for a moment.
                let mut answer = Err("not sent");
                while answer == Err("not sent") && !caller.is_broken() {
                    tokio::task::yield_now().await;
                    answer = outcome(&caller, body.clone()).await;
                }
                assert!(answer.unwrap() == body.repeat(8));
            }
        })
    });
    timeout(PATIENCE, join_all(tasks)).await.unwrap().into_iter().for_each(Result::unwrap);
}

#[tokio::test(start_paused = true)]
async fn a_run_leaves_at_once_unless_it_closely_follows_another() {
    let (near, mut far) = duplex(LIMIT);
    let (caller, mut arrived) = (caller(near), [0; 1_000]);
    let mut runs = ["a", "b", "c", "d"].map(|body| Box::pin(outcome(&caller, body)));
    for run in &mut runs[..3] {
        assert!(poll!(run).is_pending());
    }
    for expected in [frame(0, 0, "a"), [frame(1, 0, "b"), frame(2, 0, "c")].concat()] {
        let bytes = far.read(&mut arrived).await.unwrap();
        assert_eq!(arrived[..bytes], expected);
    }
    advance(Duration::from_millis(1)).await;
    assert!(poll!(&mut runs[3]).is_pending());
    assert!(poll!(Box::pin(far.read(&mut arrived))).is_ready());
}

#[tokio::test(start_paused = true)]
async fn when_the_container_closes_only_runs_of_which_no_byte_has_left_are_not_sent() {
    // Room for two frames and one byte.
    let (near, mut far) = duplex(2 * (HEAD_BYTES + 1) + 1);
    let caller = caller(near);
    let container = async move {
        sleep(Duration::from_secs(1)).await;
        far.write_all(&frame(1, 200, "B")).await.unwrap();
    };
    let (outcomes, ()) = tokio::join!(join_all(["a", "b", "c", "d"].map(|body| outcome(&caller, body))), container);
    assert_eq!(outcomes, [Err("lost"), Ok("B".into()), Err("lost"), Err("not sent")]);
    assert!(caller.is_broken());
    assert_eq!(outcome(&caller, "e").await, Err("not sent"));
}

#[tokio::test]
async fn a_run_that_finds_the_socket_closed_is_not_sent_and_an_earlier_answer_still_arrives() {
    let (near, far) = UnixStream::pair().unwrap();
    let caller = caller(UnixSocket::new(near).unwrap());
    let mut first = Box::pin(outcome(&caller, "a"));
    assert!(poll!(&mut first).is_pending());
    std::io::Write::write_all(&mut far.into_std().unwrap(), &frame(0, 200, "A")).unwrap();
    assert_eq!([outcome(&caller, "b").await, first.await], [Err("not sent"), Ok("A".into())]);
}

#[tokio::test(start_paused = true)]
async fn the_late_answer_to_an_abandoned_run_reaches_no_other_run() {
    let (near, far) = duplex(LIMIT);
    serve(far, async |body| {
        sleep(Duration::from_secs(2)).await;
        ok(body)
    });
    let caller = caller(near);
    assert!(timeout(Duration::from_secs(1), outcome(&caller, "abandoned")).await.is_err());
    assert_eq!(outcome(&caller, "next").await, Ok("next".into()));
}

#[tokio::test(start_paused = true)]
async fn an_answer_over_the_limit_fails_only_its_own_run() {
    let (near, far) = duplex(10_000);
    serve(far, async |body| ok(vec![0; str::from_utf8(&body).unwrap().parse().unwrap()]));
    let caller = caller(near);
    let outcomes = join_all([LIMIT + 1, 9 * LIMIT, LIMIT].map(|bytes| outcome(&caller, bytes.to_string()))).await;
    assert!(outcomes == [Err("too large"), Err("too large"), Ok(vec![0; LIMIT].into())]);
}

#[tokio::test(start_paused = true)]
async fn an_answer_to_no_run_or_one_without_bounds_ends_the_connection_and_a_large_one_fails_at_its_head() {
    let head = |length: usize| [&(length as u32).to_le_bytes(), &frame(0, 200, "")[4..]].concat();
    let strays = [7, u32::MAX].map(|id| (frame(id, 200, ""), "lost"));
    for (bytes, failure) in strays.into_iter().chain([(head(49 * LIMIT), "lost"), (head(LIMIT + 1), "too large")]) {
        let (near, mut far) = duplex(LIMIT);
        let caller = caller(near);
        far.write_all(&bytes).await.unwrap();
        assert_eq!((outcome(&caller, "a").await, caller.is_broken()), (Err(failure), failure == "lost"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_caller_takes_no_run_beyond_its_bounds() {
    let large = "x".repeat(MAX_RUN_BYTES);
    for (body, taken) in [("", MAX_RUNS), (&large[HEAD_BYTES..], LIMIT / MAX_RUN_BYTES), (&format!("{large}x"), 0)] {
        let (near, _deaf) = duplex(1);
        let caller = caller(near);
        let mut runs: Vec<_> = (0..=taken).map(|_| Box::pin(outcome(&caller, body.to_owned()))).collect();
        let last = runs.pop().unwrap();
        for run in &mut runs {
            assert!(poll!(run).is_pending());
        }
        assert_eq!((last.await, caller.is_broken()), (Err("not sent"), false));
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_cuts_off_a_caller_that_sends_too_many_runs_and_its_runs_outlive_the_connection() {
    let ((mut near, far), may_end) = (duplex(LIMIT), Arc::new(Semaphore::new(0)));
    let held = may_end.clone();
    serve(far, move |_| {
        let held = held.clone();
        async move {
            held.acquire().await.unwrap().forget();
            ok("")
        }
    });
    near.write_all(&frame(0, 0, "").repeat(MAX_RUNS + 1)).await.unwrap();
    sleep(PATIENCE).await;
    // Each run has a handle, and the server has dropped its own.
    assert_eq!(Arc::strong_count(&may_end) - 1, MAX_RUNS);
    assert_eq!(timeout(PATIENCE, near.read(&mut [0])).await.unwrap().unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn dropping_the_caller_closes_the_connection() {
    let (near, mut far) = duplex(1);
    drop(caller(near));
    assert_eq!(timeout(PATIENCE, far.read(&mut [0])).await.unwrap().unwrap(), 0);
}

fn peer(stream: impl Stream + 'static) -> Caller {
    Caller::to_peer(client::Connection::new(stream), LIMIT)
}

/// An owner that echoes each run after `takes`.
fn owner(
    stream: impl Stream + 'static,
    takes: Duration,
    stop: impl Future<Output = ()> + Send + 'static,
) -> JoinHandle<()> {
    let echo = move |body| async move {
        sleep(takes).await;
        ok(body)
    };
    tokio::spawn(multiplex::serve_peer(server::Connection::new(stream), echo, stop))
}

#[tokio::test(start_paused = true)]
async fn pings_keep_a_peers_connection_open_while_it_is_full_of_long_runs() {
    let (near, far) = duplex(LIMIT);
    owner(far, PATIENCE / 2, pending());
    let caller = peer(near);
    assert_eq!(join_all((0..MAX_RUNS).map(|_| outcome(&caller, "a"))).await, vec![Ok("a".into()); MAX_RUNS]);
}

#[tokio::test(start_paused = true)]
async fn a_silent_peer_gets_no_run_after_two_seconds_and_loses_its_runs_after_four() {
    let ((near, _deaf), began) = (duplex(LIMIT), Instant::now());
    let caller = peer(near);
    let later = async {
        sleep(Duration::from_millis(2_001)).await;
        (outcome(&caller, "b").await, caller.is_broken())
    };
    assert_eq!(tokio::join!(outcome(&caller, "a"), later), (Err("lost"), (Err("not sent"), false)));
    assert_eq!((began.elapsed().as_secs(), caller.is_broken()), (4, true));
}

#[tokio::test(start_paused = true)]
async fn a_peers_connection_closes_half_a_minute_after_its_last_run() {
    let (near, far) = duplex(LIMIT);
    let (owner, caller) = (owner(far, Duration::ZERO, pending()), peer(near));
    for _ in 0..3 {
        sleep(Duration::from_millis(20_500)).await;
        assert_eq!(outcome(&caller, "a").await, Ok("a".into()));
    }
    let last = Instant::now();
    timeout(PATIENCE, owner).await.unwrap().unwrap();
    assert_eq!((last.elapsed().as_secs(), outcome(&caller, "b").await), (30, Err("not sent")));
}

#[tokio::test(start_paused = true)]
async fn an_owner_that_stops_answers_the_runs_on_their_way_and_gets_no_others() {
    let ((near, far), began) = (duplex(LIMIT), Instant::now());
    let caller = peer(near);
    let mut first = Box::pin(outcome(&caller, "a"));
    let owner = owner(far, Duration::from_secs(3), async {});
    assert!(poll!(&mut first).is_pending());
    sleep(Duration::from_millis(1)).await;
    assert_eq!([outcome(&caller, "b").await, first.await], [Err("not sent"), Ok("a".into())]);
    owner.await.unwrap();
    assert_eq!(began.elapsed().as_secs(), 3);
}

#[tokio::test(start_paused = true)]
async fn an_owner_closes_the_connection_of_a_silent_holder() {
    let ((mut near, far), began) = (duplex(LIMIT), Instant::now());
    owner(far, PATIENCE, pending());
    near.write_all(&frame(0, 0, "a")).await.unwrap();
    assert_eq!((near.read(&mut [0]).await.unwrap(), began.elapsed().as_secs()), (0, 10));
}

#[tokio::test(start_paused = true)]
async fn large_answers_on_a_slow_link_are_no_silence() {
    let ((near, holders_side), (owners_side, far)) = (duplex(10_000), duplex(10_000));
    let ((mut from_holder, mut to_holder), (mut from_owner, mut to_owner)) =
        (tokio::io::split(holders_side), tokio::io::split(owners_side));
    tokio::spawn(async move { tokio::io::copy(&mut from_holder, &mut to_owner).await });
    tokio::spawn(async move {
        let mut chunk = [0; 10_000];
        while let Ok(bytes @ 1..) = from_owner.read(&mut chunk).await {
            to_holder.write_all(&chunk[..bytes]).await.ok();
            sleep(Duration::from_millis(500)).await;
        }
    });
    tokio::spawn(multiplex::serve_peer(server::Connection::new(far), async |_| ok(vec![0; LIMIT]), pending()));
    let caller = peer(near);
    assert!(join_all(["a"; 3].map(|body| outcome(&caller, body))).await == vec![Ok(vec![0; LIMIT].into()); 3]);
}
