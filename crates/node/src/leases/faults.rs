//! Injected faults on single messages, which their sender applies.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::NodeId;
use embermesh_core::history::Fact;
use embermesh_host::rng::Rng;
use embermesh_types::fault_api::{Message, MessageFault, Mishap};
use futures::future::{BoxFuture, FutureExt as _};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};

use super::Leases;
use crate::peers::Client;

/// A throttled message is lost if it would have to wait longer for its turn.
const LONGEST_QUEUE: Duration = Duration::from_secs(10);
/// While so many messages wait or have stray copies, the next such message is lost.
const MAX_HELD: usize = 4096;
/// Nobody waits for the reply to a stray copy. The owner goes on with a run whose caller has left.
const STRAY_TIMEOUT: Duration = Duration::from_secs(10);
/// Lets the sender of a delayed message wake before its stand-in.
const STAND_IN_LAG: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(crate) struct MessageFaults(Mutex<Table>);

#[derive(Debug)]
struct Table {
    faults: Vec<Entry>,
    rng: Rng,
    places: Arc<Semaphore>,
}

#[derive(Debug, Clone)]
struct Entry {
    fault: MessageFault,
    /// When its throttled messages will have left.
    free_at: Instant,
    has_hit: bool,
}

/// What becomes of one message.
#[derive(Default)]
pub(super) struct Fate {
    /// How long the sender waits, before it sends or gives up.
    wait: Duration,
    is_lost: bool,
    /// The delays of copies whose replies nobody gets.
    strays: Vec<Duration>,
    effects: Vec<String>,
    /// Shared with the stray copies.
    place: Option<Arc<OwnedSemaphorePermit>>,
    /// A copy that arrives in place of a delayed message, if the sender gives up during its wait.
    stand_in: Option<AbortHandle>,
}

impl MessageFaults {
    pub(crate) fn new(seed: u64) -> Self {
        Self(Mutex::new(Table { faults: Vec::new(), rng: Rng::new(seed), places: Arc::new(Semaphore::new(MAX_HELD)) }))
    }

    pub(crate) fn set(&self, faults: Vec<MessageFault>) {
        let mut table = self.0.lock();
        let entry = |fault: MessageFault| match table.faults.iter().find(|old| old.fault == fault) {
            Some(old) => old.clone(),
            None => Entry { fault, free_at: Instant::now(), has_hit: false },
        };
        table.faults = faults.into_iter().map(entry).collect();
    }

    pub(crate) fn all(&self) -> Vec<MessageFault> {
        self.0.lock().faults.iter().map(|entry| entry.fault.clone()).collect()
    }

    /// The faults that have hit no message yet.
    pub(crate) fn idle(&self) -> Vec<MessageFault> {
        self.0.lock().faults.iter().filter(|entry| !entry.has_hit).map(|entry| entry.fault.clone()).collect()
    }

    fn fate(&self, message: Message, to: &NodeId, bytes: usize) -> Fate {
        let (Table { faults, rng, places }, mut fate) = (&mut *self.0.lock(), Fate::default());
        for Entry { fault, free_at, has_hit } in faults {
            let applies = fault.message == message && fault.peer == to.as_str();
            if !applies || fate.is_lost || rng.fraction() >= fault.share {
                continue;
            }
            *has_hit = true;
            let delay = Duration::from_millis(fault.delay_ms + rng.between(0, fault.jitter_ms));
            let queue = free_at.saturating_duration_since(Instant::now());
            let (wait, is_lost, stray, effect) = match fault.how {
                Mishap::Drop => (delay, true, None, "is dropped".to_owned()),
                Mishap::DropReply => (delay, true, Some(Duration::ZERO), "loses its reply".to_owned()),
                Mishap::Reset => (Duration::ZERO, true, (rng.fraction() < 0.5).then_some(delay), "is reset".to_owned()),
                Mishap::Duplicate => (Duration::ZERO, false, Some(delay), "is sent twice".to_owned()),
                Mishap::Delay => (delay, false, None, format!("is delayed by {} ms", delay.as_millis())),
                Mishap::Throttle if queue > LONGEST_QUEUE => {
                    (LONGEST_QUEUE, true, None, "finds the link full".to_owned())
                }
                Mishap::Throttle => {
                    let wait = queue
                        + Duration::from_secs_f64(bytes as f64 / fault.bytes_per_second as f64).min(LONGEST_QUEUE);
                    *free_at = Instant::now() + wait;
                    (wait, false, None, format!("is throttled for {} ms", wait.as_millis()))
                }
            };
            fate.strays.extend(stray.map(|delay| fate.wait + delay));
            (fate.wait, fate.is_lost) = (fate.wait + wait, is_lost);
            fate.effects.push(format!("its {message:?} to {to} {effect}"));
        }
        if !fate.wait.is_zero() || !fate.strays.is_empty() {
            let Ok(place) = Arc::clone(places).try_acquire_owned() else {
                let effects = vec![format!("its {message:?} to {to} finds the link full")];
                return Fate { is_lost: true, effects, ..Fate::default() };
            };
            fate.place = Some(Arc::new(place));
        }
        fate
    }
}

impl Leases {
    /// Draws the fate of a message that is about to leave, and sends its stray copies.
    pub(super) fn disturb<M: prost::Message + Clone, F: Future + Send + 'static>(
        &self,
        kind: Message,
        to: &NodeId,
        message: &M,
        send: impl Fn(Client, M) -> F,
    ) -> Fate {
        let Some(faults) = &self.faults else { return Fate::default() };
        let mut fate = faults.fate(kind, to, message.encoded_len());
        for effect in fate.effects.drain(..) {
            self.context.record_history(Fact::Injected { peer: Some(to.clone()), effect });
        }
        let stray = |delay| {
            let (client, place) = (self.client_for(to, message.encoded_len())?, fate.place.clone());
            Some(spawn_stray(delay, send(client, message.clone()).map(move |_| drop(place)).boxed()))
        };
        for delay in &fate.strays {
            stray(*delay);
        }
        if !fate.is_lost && !fate.wait.is_zero() {
            fate.stand_in = stray(fate.wait + STAND_IN_LAG);
        }
        fate
    }
}

impl Fate {
    /// A copy may arrive although the message itself finds no connection, so its sender must not take it for never sent.
    pub(super) fn is_copied(&self) -> bool {
        !self.strays.is_empty()
    }

    /// If this returns `true`, the caller must not send the message, and must take its outcome for unknown.
    pub(super) async fn loses(self) -> bool {
        if !self.wait.is_zero() {
            sleep(self.wait).await;
        }
        self.stand_in.inspect(AbortHandle::abort);
        self.is_lost
    }
}

fn spawn_stray(delay: Duration, sent: BoxFuture<'static, ()>) -> AbortHandle {
    tokio::spawn(async move {
        sleep(delay).await;
        timeout(STRAY_TIMEOUT, sent).await.ok();
    })
    .abort_handle()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn table(how: Mishap) -> MessageFaults {
        let (faults, peer) = (MessageFaults::new(1), "n2".to_owned());
        faults.set(vec![MessageFault {
            peer,
            message: Message::Run,
            how,
            share: 1.0,
            delay_ms: 7,
            jitter_ms: 0,
            bytes_per_second: 1000,
        }]);
        faults
    }

    #[test]
    fn a_fault_hits_only_its_kind_of_message_to_its_peer() {
        for (how, expected) in [
            (Mishap::Drop, (7 * MS, true, vec![])),
            (Mishap::DropReply, (7 * MS, true, vec![Duration::ZERO])),
            (Mishap::Delay, (7 * MS, false, vec![])),
            (Mishap::Duplicate, (Duration::ZERO, false, vec![7 * MS])),
        ] {
            let fate = |message, to| table(how).fate(message, &NodeId::new(to), 1);
            let Fate { wait, is_lost, strays, .. } = fate(Message::Run, "n2");
            assert_eq!((wait, is_lost, strays), expected, "{how:?}");
            for Fate { wait, is_lost, strays, effects, .. } in [fate(Message::Veto, "n2"), fate(Message::Run, "n3")] {
                assert_eq!((wait, is_lost, strays, effects), (Duration::ZERO, false, vec![], vec![]), "{how:?}");
            }
        }
    }

    #[test]
    fn a_fault_is_idle_until_it_hits_and_a_new_table_keeps_that() {
        let faults = table(Mishap::Drop);
        faults.fate(Message::Veto, &NodeId::new("n2"), 1);
        assert_eq!(faults.idle(), faults.all());
        faults.fate(Message::Run, &NodeId::new("n2"), 1);
        faults.set(faults.all());
        assert_eq!(faults.idle(), []);
    }

    #[test]
    fn a_message_is_lost_while_too_many_are_held_back() {
        for faults in [Mishap::Delay, Mishap::Duplicate].map(table) {
            let next = || faults.fate(Message::Run, &NodeId::new("n2"), 1);
            let mut held: Vec<_> = std::iter::repeat_with(next).take(MAX_HELD).collect();
            assert!(held.iter().all(|fate| !fate.is_lost) && next().is_lost);
            held.pop();
            assert!(!next().is_lost);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_delayed_message_has_a_stand_in_only_if_its_sender_gives_up() {
        for (patience, stands_in) in [(5 * MS, true), (9 * MS, false)] {
            let (arrive, arrived) = tokio::sync::oneshot::channel();
            let stand_in = Some(spawn_stray(7 * MS + STAND_IN_LAG, async { arrive.send(()).unwrap_or(()) }.boxed()));
            timeout(patience, Fate { wait: 7 * MS, stand_in, ..Fate::default() }.loses()).await.ok();
            assert_eq!(arrived.await.is_ok(), stands_in);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn throttled_messages_queue_up_to_a_bound() {
        let faults = table(Mishap::Throttle);
        let fates = [(); 4].map(|()| faults.fate(Message::Run, &NodeId::new("n2"), 4000));
        assert_eq!(
            fates.map(|fate| (fate.wait.as_secs(), fate.is_lost)),
            [(4, false), (8, false), (12, false), (10, true)]
        );
    }
}
