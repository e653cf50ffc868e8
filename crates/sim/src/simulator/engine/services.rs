//! Requests and connections to simulated services.

use std::path::PathBuf;

use async_trait::async_trait;
use embermesh_chaos::counter;
use embermesh_chaos::stream::Script;
use embermesh_engine::service::{Body, Work};
use embermesh_engine::{EngineError, Services};
use embermesh_http::Stream;
use embermesh_http::exec::Command;
use embermesh_types::ports::Endpoint;
use futures::stream;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::{Request, Response};
use tokio::io::{AsyncBufReadExt as _, BufReader, DuplexStream};
use tokio::sync::watch;
use tokio::time::sleep;

use super::{POLL_EVERY, SimulatedEngine};
use crate::simulator::stack;

#[async_trait]
impl Services for SimulatedEngine {
    async fn request(&self, id: &str, request: Request<Body>) -> Result<Response<Body>, EngineError> {
        self.await_lease(id).await;
        let table = self.table();
        let container = table.containers.get(id).ok_or_else(|| EngineError::Unknown(id.to_owned()))?;
        if let Some(folder) = container.volume.as_ref().and_then(|volume| volume.folders.last()) {
            return Ok(counter::response(folder, id));
        }
        let script =
            Script::of_path(request.uri().path()).ok_or_else(|| EngineError::Refused("no script".to_owned()))?;
        let (life, name) = (container.requests.subscribe(), format!("stream {}", script.n));
        self.observer.ran(&name, script.n, id, container.judge_arrival(id, &name, ""));
        Ok(script.response().map(|body| until_death(body, life)))
    }

    async fn connect(&self, id: &str, _endpoint: Option<&Endpoint>) -> Result<Box<dyn Stream>, EngineError> {
        self.await_lease(id).await;
        let table = self.table();
        let container = table.containers.get(id).ok_or_else(|| EngineError::Unknown(id.to_owned()))?;
        container.judge_arrival(id, "a connection", "").into_iter().for_each(|wrong| self.observer.fail(wrong));
        let (near, far) = tokio::io::duplex(64);
        match container.volume.as_ref().and_then(|volume| volume.folders.last()) {
            Some(folder) => drop(tokio::spawn(self.clone().count(id.to_owned(), folder.clone(), far))),
            None => drop(tokio::spawn(stack::answer(self.clone(), id.to_owned(), far, self.observer.clone()))),
        }
        Ok(Box::new(near))
    }

    async fn exec(&self, _: &str, _: &Command) -> Result<Box<dyn Stream>, EngineError> {
        Err(EngineError::lacks("commands"))
    }

    /// A simulated program stays ready. The node's own fault table breaks servers.
    async fn check_ready(&self, _: &str) -> Result<(), EngineError> {
        Ok(())
    }

    async fn while_frozen(&self, _: &str, work: Work) -> Result<(), EngineError> {
        work();
        Ok(())
    }

    async fn release_volume(&self, volume: &str, _: Option<&str>) -> Result<(), EngineError> {
        self.table().release(volume);
        Ok(())
    }

    /// A simulated program has nothing to finish.
    async fn stop(&self, _: &str, _: bool) {}
}

impl SimulatedEngine {
    async fn count(self, id: String, folder: PathBuf, connection: DuplexStream) -> Option<()> {
        let mut connection = BufReader::new(connection);
        connection.fill_buf().await.ok()?;
        while self.is_paused(Some(&id))? {
            sleep(POLL_EVERY).await;
        }
        counter::answer_connection(connection, &folder, &id).await.ok()
    }
}

/// Breaks the body off when its container ends.
fn until_death(body: Body, life: watch::Receiver<()>) -> Body {
    Body::new(StreamBody::new(stream::unfold((body, life), |(mut body, mut life)| async move {
        let frame = tokio::select! {
            biased;
            _ = life.changed() => Err("the container ended".into()),
            frame = body.frame() => frame?,
        };
        Some((frame, (body, life)))
    })))
}
