//! Has a container's proxy run a command.

use std::fmt::Display;

use bytes::Bytes;
use embermesh_http::Stream;
use embermesh_http::exec::{Command, PROTOCOL};
use http::Request;
use http::header::{CONNECTION, HOST, UPGRADE};
use http_body_util::Full;
use hyper_util::rt::TokioIo;

use super::Container;
use crate::EngineError;
use crate::http::open_unix;

impl Container {
    pub(in crate::process) async fn exec(&self, command: &Command) -> Result<Box<dyn Stream>, EngineError> {
        let body = Full::new(Bytes::from(serde_json::to_vec(command).map_err(not_run)?));
        let request = Request::post("/exec").header(HOST, "container");
        let request = request.header(CONNECTION, "upgrade").header(UPGRADE, PROTOCOL).body(body).map_err(not_run)?;
        let socket = open_unix(&self.folder.socket()).await.map_err(not_run)?;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(socket)).await.map_err(not_run)?;
        let upgrade = async move { hyper::upgrade::on(sender.send_request(request).await?).await };
        let (upgraded, ()) = tokio::try_join!(upgrade, connection.with_upgrades()).map_err(not_run)?;
        Ok(Box::new(TokioIo::new(upgraded)))
    }
}

/// No `Refused`, since a server that works would be replaced for that.
fn not_run(error: impl Display) -> EngineError {
    EngineError::Indeterminate(format!("its container has not taken the command: {error}"))
}
