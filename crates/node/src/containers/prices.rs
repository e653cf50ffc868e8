//! Saves the actions' prices in the data folder. They are hints, so a missing or damaged file costs only new measurements.
//!
//! The file has two lines in the format of gossip: the quotes of which this node is the source, and all others.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use embermesh_core::price::Quote;
use embermesh_core::{ActionId, Input, gossiped};
use embermesh_host::data_dir::write_durably;
use embermesh_types::overview::Price;

use crate::context::Context;

const SAVE_EVERY: Duration = Duration::from_secs(5);

/// `None` before the action's first start.
pub(crate) fn of(context: &Context, namespace: &str, name: &str) -> Option<Price> {
    let key = ActionId::new(namespace, name).price_key();
    let price = context.driver().look(|core| core.prices().get(key))?;
    let measured = |figure: u64| (figure > 0).then_some(figure);
    Some(Price {
        start_ms: price.start_us.div_ceil(1_000),
        resume_ms: measured(price.resume_us.div_ceil(1_000)),
        held_mb: measured(price.held_mb),
        capacity: measured(price.capacity.into()),
    })
}

pub(crate) fn recall(context: &Context) {
    let text = fs::read_to_string(file(context)).unwrap_or_default();
    let [own, others] = [0, 1].map(|line| text.lines().nth(line).and_then(gossiped::prices).unwrap_or_default());
    context.step(Input::PricesRecalled { own, others });
}

/// Keeps the file up to date, and writes it a last time when the node stops.
pub(crate) async fn save_periodically(context: &Context) {
    let (mut saved, mut has_stopped) = (0, false);
    while !has_stopped {
        has_stopped = tokio::time::timeout(SAVE_EVERY, context.lifecycle().stopped()).await.is_ok();
        let changes = context.driver().look(|core| core.prices().changes());
        if changes == saved {
            continue;
        }
        let (file, quotes) =
            (file(context), context.driver().look(|core| [true, false].map(|own| core.prices().quotes(own))));
        let line = |quotes: Vec<Quote>| String::from_iter(quotes.iter().map(Quote::to_string)) + "\n";
        match context
            .lifecycle()
            .blocking()
            .run(move || write_durably(&file, quotes.map(line).concat().as_bytes()))
            .await
        {
            Ok(Ok(())) => saved = changes,
            Ok(Err(error)) => tracing::debug!(%error, "could not save the prices"),
            Err(_) => return,
        }
    }
}

fn file(context: &Context) -> PathBuf {
    context.identity().data_dir().join("prices")
}
