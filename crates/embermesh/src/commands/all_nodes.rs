//! `--node` and `--all-nodes`: one command for another member, or for each. The asked node passes the calls on.

use embermesh_types::mesh_api::{Member, Members};
use futures::stream::{self, StreamExt as _};
use serde::Serialize;
use serde_json::json;

use super::{CommandError, Exit};
use crate::commands::client::{Client, ClientError, encoded};
use crate::commands::output::{Output, table};

const CALLS_AT_ONCE: usize = 128;

/// The path of a command for a member, or for the asked node.
pub(super) fn path(node: Option<&str>, command: &str) -> String {
    match node {
        Some(node) => format!("/mesh/v1/nodes/{}/{command}", encoded(node)),
        None => format!("/mesh/v1/{command}"),
    }
}

/// The members that have not left.
pub(super) async fn members(client: &Client) -> Result<Vec<Member>, ClientError> {
    let Members { members } = client.get("/mesh/v1/members").await?.parse()?;
    Ok(members.into_iter().filter(|member| member.state != "left").collect())
}

/// What each member answered.
pub(super) struct Answers<T>(pub(super) Vec<(String, Result<T, ClientError>)>);

impl<T: Serialize> Answers<T> {
    pub(super) async fn gather<F>(members: Vec<Member>, command: &str, call: impl Fn(String) -> F) -> Self
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        let calls = members.into_iter().map(|member| {
            let answer = call(path(Some(&member.node_id), command));
            async move { (member.node_id, answer.await) }
        });
        Self(stream::iter(calls).buffered(CALLS_AT_ONCE).collect().await)
    }

    pub(super) fn successes(&self) -> impl Iterator<Item = (&String, &T)> {
        self.0.iter().filter_map(|(node, answer)| Some((node, answer.as_ref().ok()?)))
    }

    /// Prints a row for each answer and an error for each failure. The first failure gives the exit code.
    pub(super) fn print(
        &self,
        output: &mut Output<'_>,
        headings: &[&str],
        row: impl Fn(&T) -> Vec<String>,
    ) -> Result<Exit, CommandError> {
        let nodes = self.0.iter().map(|(node, answer)| match answer {
            Ok(result) => json!({"node_id": node, "result": result}),
            Err(error) => json!({"node_id": node, "error": error.to_string()}),
        });
        let json = json!({"nodes": nodes.collect::<Vec<_>>()}).to_string();
        let rows = self.successes().map(|(node, result)| [vec![node.clone()], row(result)].concat());
        output.answer(json.as_bytes(), || table(&[&["NODE"], headings].concat(), rows))?;
        let mut exit = None;
        for (node, answer) in &self.0 {
            if let Err(error) = answer {
                output.remark(&format!("error: {node}: {error}"));
                exit.get_or_insert(error.exit());
            }
        }
        Ok(exit.unwrap_or(Exit::Ok))
    }
}
