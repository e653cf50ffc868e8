//! The load generator: a closed loop, or an open one without coordinated omission.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use embermesh_engine::http::{Address, Client, Connecting};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, sleep_until};

use crate::lab::local_mesh::DEADLINE;
use crate::lab::samples::Samples;

pub(super) const BLOCKING: &str = "?blocking=true&result=true";

/// One request, and where it is sent.
pub(super) struct Target {
    pub(super) client: Rc<Client>,
    pub(super) path: String,
    pub(super) body: Bytes,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Load {
    pub(super) connections: u32,
    pub(super) duration: Duration,
    /// Calls a second in an open loop.
    pub(super) rate: Option<u32>,
}

#[derive(Debug, Default)]
pub(super) struct Measured {
    /// Of the calls that succeeded.
    pub(super) latencies: Samples,
    pub(super) per_second: f64,
    pub(super) failed: u64,
    pub(super) first_failure: Option<String>,
}

pub(super) fn client(address: Address) -> Rc<Client> {
    Rc::new(Client::new(address, usize::MAX, 1 << 20))
}

impl Measured {
    /// Adds one of so many turns of equal length.
    pub(super) fn add(&mut self, turn: Self, turns: u32) {
        self.latencies.merge(&turn.latencies);
        self.per_second += turn.per_second / f64::from(turns);
        self.failed += turn.failed;
        self.first_failure = self.first_failure.take().or(turn.first_failure);
    }
}

impl Target {
    pub(super) async fn call(&self) -> Result<(), String> {
        let answer = self.client.post(&self.path, self.body.clone(), DEADLINE, Connecting::Once).await;
        match answer.map_err(|error| error.to_string())?.reply {
            reply if reply.status < 300 => Ok(()),
            reply => Err(format!("{} {}", reply.status, String::from_utf8_lossy(&reply.body))),
        }
    }
}

impl Load {
    /// Measures two sets of targets. They alternate `turns` times, so that a change of the machine's speed affects both
    /// alike. Each turn begins with a warm-up, in which connections open and the other set's records are written.
    pub(super) async fn compare(self, sets: [&[Target]; 2], turns: u32) -> [Measured; 2] {
        let calls = sets.map(|targets| async |number: u64| targets[number as usize % targets.len()].call().await);
        self.alternate(&calls, turns).await
    }

    async fn alternate(self, calls: &[impl AsyncFn(u64) -> Result<(), String>; 2], turns: u32) -> [Measured; 2] {
        let turn = Self { duration: self.duration / turns, ..self };
        let warm_up = Self { duration: (turn.duration / 3).min(Duration::from_secs(1)), rate: None, ..self };
        let mut totals = <[Measured; 2]>::default();
        for _ in 0..turns {
            for (call, total) in calls.iter().zip(&mut totals) {
                warm_up.drive(call).await;
                total.add(turn.drive(call).await, turns);
            }
        }
        totals
    }

    pub(super) async fn drive(self, call: &impl AsyncFn(u64) -> Result<(), String>) -> Measured {
        let (start, next, measured) = (Instant::now(), Cell::new(0), RefCell::new(Measured::default()));
        let connection = async |_| {
            loop {
                let (number, now) = (next.replace(next.get() + 1), Instant::now());
                let mut due = self.rate.map_or(now, |rate| start + Duration::from_secs(number) / rate);
                // An open loop catches up with the calls that were due, for a while.
                if due - start >= self.duration || now - start >= self.duration + DEADLINE {
                    return;
                }
                if due > now {
                    // The lateness of the timer is the generator's own. The wait for a free connection is not.
                    sleep_until(due).await;
                    due = Instant::now();
                }
                match call(number).await {
                    Ok(()) => measured.borrow_mut().latencies.add(due.elapsed()),
                    Err(why) => {
                        measured.borrow_mut().failed += 1;
                        measured.borrow_mut().first_failure.get_or_insert(why);
                    }
                }
            }
        };
        // All connections share one task, whose budget would hold most of them back.
        unconstrained((0..self.connections).map(&connection).collect::<FuturesUnordered<_>>().count()).await;
        let mut measured = measured.take();
        let offered = (f64::from(self.rate.unwrap_or(0)) * self.duration.as_secs_f64()) as u64;
        if let unsent @ 1.. = offered.saturating_sub(measured.latencies.len() + measured.failed) {
            measured.failed += unsent;
            measured.first_failure.get_or_insert_with(|| "no connection became free: lower --rate".to_owned());
        }
        let seconds = start.elapsed().max(self.duration).as_secs_f64();
        Measured { per_second: measured.latencies.len() as f64 / seconds, ..measured }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stall_delays_one_call_of_a_closed_loop_and_all_that_were_due_in_an_open_one() {
        let stalls_once = async |number| {
            tokio::time::sleep(Duration::from_millis(if number == 0 { 2_000 } else { 1 })).await;
            if number == 1 { Err("refused".to_owned()) } else { Ok(()) }
        };
        let closed = Load { connections: 1, duration: Duration::from_secs(10), rate: None };
        let open = Load { rate: Some(100), ..closed }.drive(&stalls_once).await;
        let closed = closed.drive(&stalls_once).await;
        assert_eq!((closed.per_second.round(), closed.latencies.in_ms().p90), (800.0, 1.0));
        assert_eq!((open.per_second.round(), open.failed, open.first_failure.as_deref()), (100.0, 1, Some("refused")));
        assert!(open.latencies.in_ms().p90 > 1_000.0);
        let ends_stalled = Load { connections: 1, duration: Duration::from_secs(1), rate: Some(100) };
        assert_eq!(ends_stalled.drive(&stalls_once).await.latencies.len(), 99);
    }

    #[tokio::test(start_paused = true)]
    async fn a_machine_that_slows_down_halfway_spoils_a_ratio_unless_the_sets_take_turns() {
        for (turns, rates) in [(1, [1_000.0, 500.0]), (2, [750.0, 750.0])] {
            // With its warm-ups the comparison lasts eight seconds.
            let slow_from = Instant::now() + Duration::from_secs(4);
            let call = async |_| {
                tokio::time::sleep(Duration::from_millis(if Instant::now() < slow_from { 1 } else { 2 })).await;
                Ok(())
            };
            let load = Load { connections: 1, duration: Duration::from_secs(3), rate: None };
            let measured = load.alternate(&[call, call], turns).await;
            assert_eq!(measured.each_ref().map(|set| set.per_second.round()), rates);
            assert_eq!(measured.map(|set| set.latencies.len() as f64 / 3.0), rates);
        }
    }
}
