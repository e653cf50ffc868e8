//! The cases, grouped by topic. Each has its own engine.

mod interference;
mod life;
mod lives;
mod networks;
mod outages;
mod pulls;
mod starts;

use std::pin::Pin;
use std::time::Duration;

use crate::bench::Bench;

/// The time allowed to detect outside changes to a container. A second is enough unless the machine is busy.
const NOTICED: Duration = Duration::from_secs(5);

type Case = for<'a> fn(&'a Bench) -> Pin<Box<dyn Future<Output = ()> + 'a>>;

pub(crate) fn all() -> impl Iterator<Item = &'static (&'static str, Case)> {
    [life::ALL, networks::ALL, interference::ALL, pulls::ALL, starts::ALL, lives::ALL, outages::ALL]
        .into_iter()
        .flatten()
}
