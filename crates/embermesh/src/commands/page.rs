//! One page of a `list` command, and what it says about the entries that it does not show.

use serde::de::{DeserializeOwned, IgnoredAny};

use super::CommandError;
use crate::commands::cli::action::ListArgs;
use crate::commands::client::Client;
use crate::commands::output::{Output, table};

/// The page size of `--limit 0`.
const LARGEST_PAGE: u32 = 200;

pub(super) async fn list<T: DeserializeOwned>(
    client: &Client,
    (path, args): (&str, &ListArgs),
    headings: &[&str],
    row: impl Fn(T) -> Vec<String>,
    if_none: &str,
    output: &mut Output<'_>,
) -> Result<(), CommandError> {
    let path = |limit, skip| format!("{path}?limit={limit}&skip={skip}");
    let answer = client.get(&path(args.limit, args.skip)).await?;
    let rows = Vec::from_iter(answer.parse::<Vec<T>>()?.into_iter().map(row));
    let shown = rows.len();
    output.answer(&answer.body, || table(headings, rows))?;
    tell_the_rest(client, (args, shown), path, if_none, output).await;
    Ok(())
}

/// Says whether the list goes on after a page of `shown` entries, or why the page is empty. `path` makes the request for
/// a limit and a skip.
pub(super) async fn tell_the_rest(
    client: &Client,
    (args, shown): (&ListArgs, usize),
    path: impl Fn(u32, u32) -> String,
    if_none: &str,
    output: &mut Output<'_>,
) {
    let limit = if args.limit == 0 { LARGEST_PAGE } else { args.limit };
    let next = args.skip.saturating_add(limit);
    if shown == 0 && args.skip == 0 {
        output.remark(if_none);
    } else if shown == 0 {
        output.remark(&format!("--skip {} is beyond the end of the list", args.skip));
    } else if shown >= limit as usize {
        // Nodes of all versions answer this.
        let more = client.get(&path(1, next)).await.and_then(|answer| answer.parse::<Vec<IgnoredAny>>());
        if !more.is_ok_and(|more| more.is_empty()) {
            output.remark(&format!(
                "note: there are more than these {shown}: go on with --skip {next}, or raise --limit"
            ));
        }
    }
}
