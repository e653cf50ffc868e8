//! Kills or pauses a Docker container without its agent's knowledge.

use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use bollard::query_parameters::{KillContainerOptions, ListContainersOptionsBuilder};
use bollard::{API_DEFAULT_VERSION, Docker};
use embermesh_chaos::fault::How;
use embermesh_host::rng::Rng;
use tokio::time::{Instant, sleep};

/// All containers may be paused for a moment, or the agent may pause the chosen one first.
const RETRY_FOR: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const ANSWERS_WITHIN_SECS: u64 = 10;
/// The length of a container id in `docker ps`.
const SHORT_ID: usize = 12;

/// Kills or pauses a running container of one of `nodes`. Returns the container's id and its node.
pub(super) async fn disturb(
    socket: &Path,
    cluster: &str,
    nodes: &[&String],
    how: Option<How>,
    rng: &mut Rng,
) -> anyhow::Result<(String, String)> {
    let docker = Docker::connect_with_unix(&socket.display().to_string(), ANSWERS_WITHIN_SECS, API_DEFAULT_VERSION);
    let docker = docker.context("the Docker engine can't be reached")?.negotiate_version().await?;
    let filters = HashMap::from([
        ("label".to_owned(), vec![format!("embermesh.cluster={cluster}")]),
        ("status".to_owned(), vec!["running".to_owned()]),
    ]);
    let running = ListContainersOptionsBuilder::new().filters(&filters).build();
    let began = Instant::now();
    loop {
        let listed = docker.list_containers(Some(running.clone())).await?.into_iter();
        let owned = listed.filter_map(|container| Some((container.id?, container.labels?.remove("embermesh.node")?)));
        let theirs: Vec<(String, String)> = owned.filter(|(_, owner)| nodes.contains(&owner)).collect();
        let failed = match rng.pick(&theirs) {
            Some((id, owner)) => {
                let done = match how {
                    Some(How::Kill) => docker.kill_container(id, None::<KillContainerOptions>).await,
                    _ => docker.pause_container(id).await,
                };
                match done {
                    Ok(()) => return Ok((id.chars().take(SHORT_ID).collect(), owner.clone())),
                    Err(error) => error.into(),
                }
            }
            None => anyhow!("no container was running"),
        };
        if began.elapsed() >= RETRY_FOR {
            return Err(failed);
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::UnixListener;

    use super::*;

    /// A mock engine with one container for each of three nodes. It refuses the first pause.
    async fn engine(listener: UnixListener) {
        let list = r#"[{"Id":"c1","Labels":{"embermesh.node":"n1"}},{"Id":"c2","Labels":{"embermesh.node":"n2"}},
            {"Id":"c3","Labels":{"embermesh.node":"n3"}}]"#;
        let mut pauses = 0;
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let mut stream = BufReader::new(stream);
            let (mut asked, mut line) = (String::new(), String::new());
            while stream.read_line(&mut line).await.unwrap() > 2 {
                asked.push_str(&line);
                line.clear();
            }
            pauses += u32::from(asked.contains("/pause"));
            let (status, body) = match &asked {
                asked if asked.contains("/version") => (200, r#"{"ApiVersion":"1.43"}"#),
                asked if asked.contains("/containers/json") => (200, list),
                asked if asked.contains("/containers/c2/pause") && pauses > 1 => (204, ""),
                _ => (409, r#"{"message":"it is paused"}"#),
            };
            let length = body.len();
            let head = format!("HTTP/1.1 {status} X\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n");
            stream.write_all((head + body).as_bytes()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn where_a_container_was_paused_by_its_agent_just_now_another_try_is_made() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("docker.sock");
        let serving = tokio::spawn(engine(UnixListener::bind(&socket).unwrap()));
        let node = "n2".to_owned();
        let done = disturb(&socket, "mesh", &[&node], Some(How::Pause), &mut Rng::new(1)).await;
        assert_eq!(done.unwrap(), ("c2".to_owned(), node), "others have some, too");
        serving.abort();
    }
}
