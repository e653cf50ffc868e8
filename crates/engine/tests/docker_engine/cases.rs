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
use crate::growth::{self, Grower};

/// The time allowed to detect outside changes to a container. A second is enough unless the machine is busy.
const NOTICED: Duration = Duration::from_secs(5);

type Case = for<'a> fn(&'a Bench) -> Pin<Box<dyn Future<Output = ()> + 'a>>;
type AnyCase = Box<dyn for<'a> Fn(&'a Bench) -> Pin<Box<dyn Future<Output = ()> + 'a>> + Send>;

pub(crate) fn all() -> impl Iterator<Item = (String, AnyCase)> {
    let own = [life::ALL, networks::ALL, interference::ALL, pulls::ALL, starts::ALL, lives::ALL, outages::ALL];
    let own = own.into_iter().flatten().map(|(name, case)| (name.to_string(), Box::new(case) as AnyCase));
    own.chain(growth::ALL.iter().map(|(name, case)| {
        let case: AnyCase = Box::new(move |bench| case(grower(bench)));
        (format!("growth::{name}"), case)
    }))
}

fn grower(bench: &Bench) -> Grower<'_> {
    Grower::new(&bench.engine, bench.spec(), "/run/embermesh".as_ref(), "/tmp".as_ref())
}
