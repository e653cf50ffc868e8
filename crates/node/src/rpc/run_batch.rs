//! Runs on their way to one owner. Those that become ready in the same turn of the scheduler share one gRPC call.
//! A run never waits for a timer, and a single one leaves at once as a plain `Run`.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use embermesh_core::input::RemoteEnd;
use embermesh_proto::v1;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

use crate::boxed::boxed;
use crate::peers::{Client, never_sent};

pub(super) const MAX_RUNS: usize = 128;
const USUAL_RUNS: usize = 32;
/// A run with a larger body travels alone.
const MAX_BODY_BYTES: usize = 8 << 10;

#[derive(Debug)]
pub(crate) struct RunBatcher {
    client: Client,
    next: Mutex<Batch>,
    /// Each run in flight holds a clone.
    in_flight: Arc<()>,
    /// The owner's version has no `RunBatch`.
    is_unsupported: AtomicBool,
}

#[derive(Debug, Default)]
struct Batch {
    runs: Vec<v1::RunRequest>,
    callers: Vec<Option<Caller>>,
}

#[derive(Debug)]
struct Caller {
    delivery: oneshot::Sender<Delivery>,
    deadline: Instant,
}

/// What became of a run in a batch. Without one, its outcome is unknown.
#[derive(Debug)]
enum Delivery {
    Answered(v1::RunReply),
    NeverSent,
    /// The owner has not seen the run, which has to travel alone.
    Returned,
}

impl RunBatcher {
    pub(crate) fn new(client: Client) -> Arc<Self> {
        Arc::new(Self { client, next: Mutex::default(), in_flight: Arc::default(), is_unsupported: false.into() })
    }

    /// Sends the run that `request` makes, once, and waits for its reply for at most `longest`.
    pub(super) async fn run(
        self: &Arc<Self>,
        request: impl Fn() -> v1::RunRequest,
        longest: Duration,
    ) -> Result<v1::RunReply, RemoteEnd> {
        let is_alone = Arc::strong_count(&self.in_flight) == 1;
        let _in_flight = self.in_flight.clone();
        let deadline = Instant::now() + longest;
        if !is_alone && let Some(delivery) = self.enqueue(request(), deadline) {
            match delivery.await.map_err(|_| RemoteEnd::Unknown)? {
                Delivery::Answered(reply) => return Ok(reply),
                Delivery::NeverSent => return Err(RemoteEnd::NeverSent),
                Delivery::Returned => {}
            }
        }
        boxed(|| self.run_alone(request(), deadline)).await
    }

    async fn run_alone(&self, request: v1::RunRequest, deadline: Instant) -> Result<v1::RunReply, RemoteEnd> {
        match timeout_at(deadline, self.client.clone().run(request)).await {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            Ok(Err(status)) if never_sent(&status) => Err(RemoteEnd::NeverSent),
            Ok(Err(_)) | Err(_) => Err(RemoteEnd::Unknown),
        }
    }

    fn may_share(&self, request: &v1::RunRequest) -> bool {
        !self.is_unsupported.load(Ordering::Relaxed)
            && request.run.as_ref().is_some_and(|run| run.body.len() <= MAX_BODY_BYTES)
    }

    /// Adds a run to the next batch, unless it has to travel alone.
    fn enqueue(self: &Arc<Self>, request: v1::RunRequest, deadline: Instant) -> Option<oneshot::Receiver<Delivery>> {
        if !self.may_share(&request) {
            return None;
        }
        let ((caller, delivery), mut next) = (oneshot::channel(), self.next());
        if next.runs.is_empty() {
            next.runs.reserve(USUAL_RUNS);
            next.callers.reserve(USUAL_RUNS);
        }
        next.runs.push(request);
        next.callers.push(Some(Caller { delivery: caller, deadline }));
        if next.runs.len() == MAX_RUNS {
            tokio::spawn(self.clone().send(std::mem::take(&mut next)));
        } else if next.runs.len() == 1 {
            let batcher = self.clone();
            tokio::spawn(async move {
                tokio::task::yield_now().await;
                let batch = std::mem::take(&mut *batcher.next());
                batcher.send(batch).await;
            });
        }
        Some(delivery)
    }

    async fn send(self: Arc<Self>, Batch { runs, mut callers }: Batch) {
        if runs.is_empty() {
            return;
        }
        let mut client = self.client.clone();
        let mut call = pin!(client.run_batch(v1::RunBatchRequest { runs }));
        let mut replies = None;
        // The runs share one timer, which is set to the earliest of their deadlines.
        while let Some(earliest) = callers.iter().flatten().map(|caller| caller.deadline).min() {
            let exchange = async {
                let replies = match &mut replies {
                    Some(replies) => replies,
                    None => replies.insert(call.as_mut().await?.into_inner()),
                };
                while let Ok(Some(v1::RunBatchReply { index, reply })) = replies.message().await {
                    if let (Some(caller), Some(reply)) = (callers.get_mut(index as usize).and_then(Option::take), reply)
                    {
                        caller.delivery.send(Delivery::Answered(reply)).ok();
                    }
                }
                Ok::<_, Status>(())
            };
            let delivery = match timeout_at(earliest, exchange).await {
                Err(_) => {
                    callers.iter_mut().for_each(|caller| drop(caller.take_if(|caller| caller.deadline <= earliest)));
                    continue;
                }
                Ok(Err(status)) if status.code() == Code::Unimplemented => {
                    self.is_unsupported.store(true, Ordering::Relaxed);
                    || Delivery::Returned
                }
                Ok(Err(status)) if never_sent(&status) => || Delivery::NeverSent,
                Ok(_) => return,
            };
            return callers.into_iter().flatten().for_each(|caller| drop(caller.delivery.send(delivery())));
        }
    }

    fn next(&self) -> MutexGuard<'_, Batch> {
        self.next.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use bytes::Bytes;
    use http::{HeaderMap, Response};
    use prost::Message;
    use tokio::net::TcpListener;

    use super::*;
    use crate::net::HostNet;
    use crate::peers::connect;
    use crate::rpc::cluster;

    const PATIENCE: Duration = Duration::from_secs(20);

    fn reply(number: i32) -> v1::RunReply {
        v1::RunReply { end: Some(v1::run_reply::End::Refusal(number)) }
    }

    fn framed(message: &impl Message) -> Bytes {
        [&[0, 0, 0, 0, message.encoded_len() as u8][..], &message.encode_to_vec()].concat().into()
    }

    /// An owner that answers a plain run with 9, and a batch with these indexes or, without any, as an old version does.
    async fn owner(listener: TcpListener, indexes: Option<[u32; 2]>) {
        let mut connection = h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
        while let Some(Ok((request, mut respond))) = connection.accept().await {
            let messages = match indexes {
                _ if request.uri().path().ends_with("/Run") => vec![framed(&reply(9))],
                Some(indexes) => {
                    indexes.map(|index| framed(&v1::RunBatchReply { index, reply: Some(reply(index as i32)) })).into()
                }
                None => {
                    respond
                        .send_response(Response::builder().header("grpc-status", 12).body(()).unwrap(), true)
                        .unwrap();
                    continue;
                }
            };
            let mut stream = respond.send_response(Response::new(()), false).unwrap();
            messages.into_iter().for_each(|message| stream.send_data(message, false).unwrap());
            stream.send_trailers(HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())])).unwrap();
        }
    }

    fn batcher_for(owner: &TcpListener) -> Arc<RunBatcher> {
        RunBatcher::new(connect(Arc::new(HostNet), owner.local_addr().unwrap(), cluster::header_value("c")))
    }

    fn request() -> v1::RunRequest {
        v1::RunRequest { run: Some(v1::Activation::default()), ..v1::RunRequest::default() }
    }

    async fn four_at_once(serve: impl FnOnce(TcpListener)) -> Vec<Result<v1::RunReply, RemoteEnd>> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let batcher = batcher_for(&listener);
        serve(listener);
        futures::future::join_all((0..4).map(|_| batcher.run(request, PATIENCE))).await
    }

    #[tokio::test]
    async fn each_run_of_a_batch_gets_its_own_reply_and_one_without_a_reply_is_unknown() {
        let ends = four_at_once(|listener| drop(tokio::spawn(owner(listener, Some([2, 0]))))).await;
        assert_eq!(ends, [Ok(reply(9)), Ok(reply(0)), Err(RemoteEnd::Unknown), Ok(reply(2))]);
    }

    #[tokio::test]
    async fn a_run_that_gives_up_leaves_the_others_of_its_batch_waiting() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let batcher = batcher_for(&listener);
        let (gave_up, may_answer) = oneshot::channel();
        tokio::spawn(async move {
            may_answer.await.unwrap();
            owner(listener, Some([0, 1])).await;
        });
        let hasty = async {
            let end = batcher.run(request, Duration::from_millis(10)).await;
            gave_up.send(()).unwrap();
            end
        };
        // The first run travels alone.
        let ends = tokio::join!(batcher.run(request, PATIENCE), hasty, batcher.run(request, PATIENCE));
        assert_eq!(ends, (Ok(reply(9)), Err(RemoteEnd::Unknown), Ok(reply(1))));
    }

    #[tokio::test]
    async fn an_owner_of_an_older_version_gets_its_runs_one_by_one() {
        let ends = four_at_once(|listener| drop(tokio::spawn(owner(listener, None)))).await;
        assert_eq!(ends, vec![Ok(reply(9)); 4]);
    }

    #[tokio::test]
    async fn no_run_of_a_batch_that_finds_no_connection_was_sent() {
        assert_eq!(four_at_once(drop).await, vec![Err(RemoteEnd::NeverSent); 4]);
    }
}
