//! `action requests`.

use embermesh_host::clock::utc;
use embermesh_types::requests::{RequestView, Requests};

use super::{CommandError, Exit};
use crate::commands::cli::action::RequestsArgs;
use crate::commands::client::{Client, encoded};
use crate::commands::output::{Output, human_us, table};

const HEADINGS: [&str; 8] = ["TIME", "ID", "REQUEST", "STATUS", "WAITED", "TOOK", "CONTAINER", "ANSWERED BY"];

pub(super) async fn run(client: &Client, args: &RequestsArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let RequestsArgs { name, failed, id, limit } = args;
    let id = id.as_deref().unwrap_or_default().trim();
    let query = format!("service={}&failed={failed}&limit={limit}&id={}", encoded(&name.name), encoded(id));
    let answer = client.get(&format!("/mesh/v1/namespaces/{}/requests?{query}", encoded(&name.namespace))).await?;
    let Requests { requests, errors } = answer.parse()?;
    if requests.is_empty() && !id.is_empty() {
        output.remark(&format!("no request has the id `{id}`: nodes keep only the latest ones, until they restart"));
    }
    output.answer(&answer.body, || table(&HEADINGS, requests.into_iter().map(row)))?;
    errors.iter().for_each(|error| output.remark(&format!("requests may be missing: {error}")));
    Ok(if errors.is_empty() { Exit::Ok } else { Exit::Unavailable })
}

fn row(request: RequestView) -> Vec<String> {
    let awaited = request.waited_for.map(|what| format!(" ({})", what.name())).unwrap_or_default();
    let why = request.why.map(|why| format!(": {why}")).unwrap_or_default();
    vec![
        utc(request.time_us / 1000),
        request.id,
        format!("{} {}", request.method, request.path),
        request.status.to_string(),
        human_us(request.waited_us) + &awaited,
        human_us(request.took_us),
        request.container.unwrap_or_else(|| "-".to_owned()),
        format!("{}{why}", request.answered_by.name()),
    ]
}
