//! Compares the node's release with this command's. They work together as two nodes do, so no command needs a fallback.

use embermesh_node::peers::protocol::{Mismatch, Release};
use hyper::Method;

use super::CommandError;
use super::connect::CHECK_TIMEOUT;
use crate::commands::client::Client;

/// Passes if the node tells no version. The command's own request then shows what is wrong.
pub(super) async fn check(client: &Client) -> Result<(), CommandError> {
    let answer = client.current().send(Method::GET, "/", None::<&()>, CHECK_TIMEOUT.min(client.deadline())).await;
    let release = answer.and_then(|answer| answer.ok()?.parse::<Release>()).unwrap_or_default();
    let remedy = match release.mismatch().filter(|_| !release.version.is_empty()) {
        None => return Ok(()),
        Some(Mismatch::TooOld { install }) => {
            format!("use the command of the node's release, and install release {install} there first")
        }
        Some(Mismatch::TooNew) => "update this command".to_owned(),
    };
    Err(CommandError::Conflict(format!(
        "the node has version {}, which can't work with this command of version {}: {remedy}",
        release.version,
        embermesh_types::RELEASE
    )))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use embermesh_node::peers::protocol::PROTOCOL;
    use serde_json::{Value, json};

    use super::*;
    use crate::commands::client::test_server::{Reply, TestServer};

    async fn check_node(about: Value) -> Result<(), String> {
        let server = TestServer::describing(about, |_, _| Reply::Hang).await;
        check(&server.client(CHECK_TIMEOUT)).await.map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn a_command_refuses_a_node_that_is_two_releases_away_and_says_which_side_to_upgrade() {
        let node = |protocol: u32| check_node(json!({"version": "x", "protocol": protocol}));
        assert!(node(PROTOCOL - 2).await.unwrap_err().contains("install release"));
        assert!(node(PROTOCOL + 2).await.unwrap_err().contains("update this command"));
        assert_eq!([node(PROTOCOL - 1).await, node(PROTOCOL + 1).await], [Ok(()), Ok(())]);
    }

    #[tokio::test]
    async fn a_server_that_tells_no_version_is_left_to_the_command() {
        assert_eq!(check_node(json!({"description": "a proxy"})).await, Ok(()));
    }
}
