//! Says what still refers to an entity that is gone, or that can no longer be used as before. The node finds the references.

use embermesh_node::actions::registry::{Referrer, Referrers, Role};

use super::deploy;
use crate::commands::cli::values::ActionName;
use crate::commands::client::Client;
use crate::commands::output::{Output, visible};

/// Call this after a deletion. `noun` reads like `action`.
pub(super) async fn tell_of_deleted(client: &Client, noun: &str, name: &ActionName, output: &mut Output<'_>) {
    tell(client, name, &format!("{noun} {name} is deleted"), |_| true, output).await;
}

/// Warns of the referrers that the `news` about an entity breaks. The change is done, so a failure here is no error.
pub(super) async fn tell(
    client: &Client,
    name: &ActionName,
    news: &str,
    breaks: impl Fn(&Referrer) -> bool,
    output: &mut Output<'_>,
) {
    match client.get(&deploy::path("referrers", name)).await.and_then(|answer| answer.parse()) {
        Ok(Referrers { referrers, hidden }) => {
            let hidden = (hidden > 0).then(|| format!("{hidden} in other namespaces"));
            warn(news, referrers.iter().filter(|referrer| breaks(referrer)).map(words).chain(hidden), output);
        }
        Err(error) => output.remark(&format!("warning: can't tell what still refers to {name}: {error}")),
    }
}

/// Says nothing if there are no referrers.
pub(super) fn warn(news: &str, referrers: impl Iterator<Item = String>, output: &mut Output<'_>) {
    let referrers = Vec::from_iter(referrers).join(", ");
    if !referrers.is_empty() {
        output.remark(&visible(&format!("warning: {news}, but these still refer to it: {referrers}")));
    }
}

fn words(Referrer { role, namespace, name }: &Referrer) -> String {
    let role = match role {
        Role::Sequence => "sequence",
        Role::FailureHandler => "--on-failure of action",
        Role::Binding => "binding",
        Role::Feed => "the feed of trigger",
        Role::Rule => "rule",
        Role::Schedule => "schedule",
        Role::Other => "entity",
    };
    format!("{role} {namespace}/{name}")
}
