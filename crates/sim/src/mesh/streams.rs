//! Runs of services that last. Models the part of the driver that reports them, obeys a cut, and passes a hang-up on.

use embermesh_core::input::{RemoteEnd, RunEnd};
use embermesh_core::time::MS;
use embermesh_core::{Input, RunId, StreamId};

use super::engine::EngineEvent;
use super::network::{Call, CallId};
use super::world::{Event, World};
use crate::effect::remote_end;

#[derive(Clone, Copy)]
pub(crate) struct PeerStream {
    container: u64,
    run: RunId,
    renewed_us: u64,
    /// The head has reached the origin.
    pub(crate) has_head: bool,
}

impl World {
    pub(crate) fn stream_moves(&mut self, host: usize, container: u64, run: RunId) {
        let driver = &self.hosts[host].driver;
        if !driver.containers.get(&container).is_some_and(|there| there.runs.contains_key(&run)) {
            return;
        }
        let (calls, renewed_us) =
            driver.runs_for_peers.get(&run).map(|run| (run.calls.clone(), run.renewed_us)).unwrap_or_default();
        for call in calls {
            self.calls[call].stream.get_or_insert(PeerStream { container, run, renewed_us, has_head: false });
            self.reply(call, Input::Streamed(StreamId::Leased { request: self.calls[call].request.id.number }));
        }
        self.deliver(host, Input::Streamed(StreamId::Local { container, run }));
        // Some pauses are long enough for a cut.
        let pause = self.random.below(1_800 * MS);
        self.engine_after(host, pause, EngineEvent::Streams { container, run });
        if pause.is_multiple_of(4) {
            // The program begins a job, perhaps when it is idle again.
            self.engine_after(host, pause, EngineEvent::JobBegins { container });
            self.engine_after(host, 2 * pause + MS, EngineEvent::JobEnds { container });
        }
    }

    pub(crate) fn stream_arrives(&mut self, call: CallId, report: Input) {
        self.note("stream on a lease");
        self.calls[call].stream.iter_mut().for_each(|stream| stream.has_head = true);
        self.deliver(self.calls[call].from, report);
    }

    pub(crate) fn cut_stream(&mut self, host: usize, stream: StreamId) {
        match stream {
            StreamId::Local { container, run } => {
                let there = self.hosts[host]
                    .node
                    .as_ref()
                    .and_then(|node| node.containers().find(|view| view.id.number == container));
                self.note(match there.map(|view| view.container) {
                    Some(there) if there.gives_way() => "stream gave way",
                    Some(there) if there.is_ending() => "stream cut in a retiring container",
                    _ => "stream cut by its owner",
                });
                self.engine_after(host, 0, EngineEvent::Answers { container, run });
            }
            StreamId::Leased { request } => {
                self.note("stream cut by its origin");
                self.hang_up_on(|call| call.from == host && call.request.id.number == request);
            }
        }
    }

    pub(crate) fn hang_up_on(&mut self, is_such: impl Fn(&Call) -> bool) {
        for call in 0..self.calls.len() {
            if self.calls[call].stream.is_some() && is_such(&self.calls[call]) {
                self.after(0, Event::HangsUp { call });
            }
        }
    }

    /// The owner notices it late, or leaves the stream to its core.
    pub(crate) fn hang_up(&mut self, id: CallId) {
        let call = &self.calls[id];
        let Some(PeerStream { container, run, renewed_us, has_head }) = call.stream.filter(|_| !call.done) else {
            return;
        };
        let (from, host, epoch, request) = (call.from, call.to, call.request.owner_epoch, call.request.id.clone());
        let is_awaited = self.is_awaited(call);
        self.calls[id].done = true;
        self.note(if is_awaited { "stream given up" } else { "stream's origin went down" });
        if is_awaited {
            let end = if has_head { remote_end(RunEnd::Answered, renewed_us) } else { RemoteEnd::Unknown };
            self.deliver(from, Input::RunAnswered { request, end });
        }
        if !self.chance(200) {
            let delay = self.random.below(300 * MS);
            self.after(delay, Event::Engine { host, epoch, event: EngineEvent::Answers { container, run } });
        }
    }
}
