//! `forward`: passes each connection to a port of this machine on to a TCP service, through the API.

use std::io;
use std::net::Ipv4Addr;
use std::pin::pin;
use std::time::Duration;

use embermesh_engine::network::internal::Connection;
use embermesh_types::service::{FORWARD_PROTOCOL, Service};
use embermesh_types::stack::Stack;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use serde::Deserialize as _;
use serde_json::{Value, json};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::{CommandError, Exit};
use crate::commands::cli::forward::ForwardArgs;
use crate::commands::cli::values::ActionName;
use crate::commands::client::{Client, encoded};
use crate::commands::output::Output;

/// The longest that a container may take to start.
const START: Duration = Duration::from_hours(1);
/// The command tells of a connection that has waited for so long.
const LONG_WAIT: Duration = Duration::from_secs(5);
/// Further ones wait for their turn. Each takes two files.
const MOST_CONNECTIONS: usize = 400;

pub(super) async fn run(client: &Client, args: ForwardArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let ForwardArgs { name, port, far_port } = args;
    let (action, member) = find(client, &name).await?;
    let service = Service::deserialize(&action["exec"]["service"]).ok();
    let endpoint =
        service.ok_or("is no TCP service: only services are forwarded").and_then(|it| it.forwarded(member, far_port));
    let own_port = endpoint.map_err(|why| CommandError::Usage(format!("{name} {why}")))?.port;
    let port = port.unwrap_or(own_port);
    let unusable = |error: io::Error| {
        CommandError::Conflict(format!(
            "port {port} of this machine can't be used ({error}): give another after the name"
        ))
    };
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map_err(unusable)?;
    let address = listener.local_addr().map_err(unusable)?;
    let json = json!({"address": address}).to_string();
    output.answer_lines(json.as_bytes(), &[format!("{address} leads to {name}; Ctrl-C ends that")])?;
    let path = format!(
        "/mesh/v1/namespaces/{}/forward?service={}&port={own_port}",
        encoded(&name.namespace),
        encoded(&name.name)
    );
    let waits = Notify::new();
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            _ = tokio::signal::ctrl_c() => return Ok(Exit::Ok),
            accepted = listener.accept(), if connections.len() < MOST_CONNECTIONS => match accepted {
                Ok((stream, _)) => connections.push(pass_on(client, &path, stream, &waits)),
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(error) => return Err(unusable(error)),
            },
            () = waits.notified() => output.remark(&format!(
                "note: a connection has waited for {LONG_WAIT:?}: {name} is starting, or has all the {} connections that its \
                 --concurrency allows. `embermesh containers --all-nodes` shows which, and `embermesh exec` needs none",
                action["limits"]["concurrency"]
            )),
            Some(ended) = connections.next() => {
                if let Err(error) = ended {
                    error.report(output);
                }
            }
        }
    }
}

/// The action's JSON, and the member if the name is `STACK/MEMBER`.
async fn find(client: &Client, name: &ActionName) -> Result<(Value, Option<String>), CommandError> {
    let get = async |name: &ActionName| {
        client.get(&format!("{}?code=false", super::action::path(name))).await?.parse::<Value>()
    };
    if let Some((stack, member)) = name.name.split_once('/')
        && let Ok(action) = get(&ActionName { namespace: name.namespace.clone(), name: stack.to_owned() }).await
        && let Ok(stack) = Stack::deserialize(&action["exec"]["service"]["stack"])
    {
        stack.check_member(member).map_err(CommandError::Usage)?;
        return Ok((action, Some(member.to_owned())));
    }
    Ok((get(name).await?, None))
}

async fn pass_on(client: &Client, path: &str, stream: TcpStream, waits: &Notify) -> Result<(), CommandError> {
    let mut near = Connection::new(stream).map_err(CommandError::Output)?;
    // Finds a node that is up.
    client.get("/livez").await?;
    let mut upgrade = pin!(async { client.current().upgrade(path, FORWARD_PROTOCOL, Default::default(), START).await });
    let mut far = match timeout(LONG_WAIT, &mut upgrade).await {
        Ok(far) => far?,
        Err(_) => {
            waits.notify_one();
            upgrade.await?
        }
    };
    // The program at this end tells of a break.
    copy_bidirectional(&mut near, &mut far).await.ok();
    Ok(())
}
