//! `chaos inject`: injects faults into agents started with `--enable-fault-injection`.

use std::time::Duration;

use embermesh_chaos::fault::{Way, word};
use embermesh_types::fault_api::{Direction, FaultsRequest, FaultsView, LinkFaultView};
use hyper::StatusCode;

use super::error::HintOn;
use super::intent::confirm;
use super::{CommandError, Exit};
use crate::commands::cli::{ChaosCommand, Fault, InjectArgs};
use crate::commands::client::{Answer, Client};
use crate::commands::output::{Output, human_duration, table};
use crate::lab::chaos::{command, shrink, sweep};

const PATH: &str = "/mesh/v1/faults";

pub(super) async fn run(
    connect: impl Future<Output = Result<Client, CommandError>>,
    command: ChaosCommand,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    match command {
        ChaosCommand::Inject(args) => inject(&connect.await?, args, output).await,
        ChaosCommand::Run(args) => {
            let client = if args.running { Some(connect.await?) } else { None };
            command::run(args, client, output).await
        }
        ChaosCommand::Example { name, file } => command::example(&name, file.as_deref(), output),
        ChaosCommand::Sweep(args) => sweep::run(args, output).await,
        ChaosCommand::Compare { first, second } => command::compare(&[first, second], output),
        ChaosCommand::Shrink(args) => shrink::run(&args, output),
        ChaosCommand::Check(args) => super::check::run(&args, output),
    }
}

async fn inject(client: &Client, args: InjectArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let request = match args.fault {
        Fault::Show => return show(&client.get(PATH).await.hint_on(StatusCode::FORBIDDEN, hint)?, output),
        Fault::Heal => return heal(client, output).await,
        Fault::Partition { peers, way } => {
            let cut = Direction { cut: true, ..Direction::default() };
            FaultsRequest { links: peers.into_iter().map(|peer| link(peer, cut, way)).collect(), ..Default::default() }
        }
        Fault::Link { peer, delay, loss, duplicate, way } => {
            if way == Way::Receive && (!delay.is_zero() || duplicate > 0.0) {
                let why = "only the sender can delay or duplicate: use --way send at the link's other end";
                return Err(CommandError::Usage(why.to_owned()));
            }
            let delay_ms = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
            let worse = Direction { delay_ms, loss, duplicate, ..Direction::default() };
            let mut link = link(peer, worse, way);
            link.receive = Direction { delay_ms: 0, duplicate: 0.0, ..link.receive };
            FaultsRequest { links: vec![link], ..Default::default() }
        }
        Fault::Stall => FaultsRequest { engine_stalled: Some(true), ..Default::default() },
        Fault::Drift { ppm } => FaultsRequest { clock_drift_ppm: Some(ppm), ..Default::default() },
    };
    let answer = client.post(PATH, &request).await.hint_on(StatusCode::FORBIDDEN, hint)?;
    let shown = show(&answer, output)?;
    let Some(duration) = args.duration else { return Ok(shown) };
    output.remark(&format!("healed in {}; Ctrl-C leaves the faults as they are", human_duration(duration)));
    tokio::time::sleep(duration).await;
    heal(client, output).await
}

fn link(peer: String, direction: Direction, way: Way) -> LinkFaultView {
    let on = |this: Way| if way == Way::Both || way == this { direction } else { Direction::default() };
    LinkFaultView { peer, send: on(Way::Send), receive: on(Way::Receive) }
}

async fn heal(client: &Client, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let answer = client.delete(PATH).await;
    let answer = answer.hint_on(StatusCode::FORBIDDEN, hint)?;
    confirm(&answer, output, || "all faults are healed".to_owned())
}

fn show(answer: &Answer, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let view: FaultsView = answer.parse()?;
    output.answer(&answer.body, || faults_table(&view))?;
    Ok(Exit::Ok)
}

fn hint() -> String {
    "to inject faults, start the agent with --enable-fault-injection".to_owned()
}

fn faults_table(view: &FaultsView) -> String {
    let mut rows: Vec<Vec<String>> = Vec::new();
    for link in &view.links {
        for (way, direction) in [("to", link.send), ("from", link.receive)] {
            if direction != Direction::default() {
                rows.push(vec![format!("{way} {}", link.peer), direction_words(direction)]);
            }
        }
    }
    for fault in &view.messages {
        rows.push(vec![
            format!("{} to {}", word(fault.message), fault.peer),
            format!("{} {:.0}%", word(fault.how), fault.share * 100.0),
        ]);
    }
    rows.extend(view.traps.iter().map(|trap| vec![trap.on.says().to_owned(), word(trap.then)]));
    if view.engine_stalled {
        rows.push(vec!["engine".to_owned(), "stands still".to_owned()]);
    }
    for server in &view.servers {
        let container = server.container.as_deref().unwrap_or("the next container to get a request");
        rows.push(vec![format!("server {}", server.action), format!("{container} is broken")]);
    }
    if view.runtime_broken {
        rows.push(vec!["engine".to_owned(), "starts no container".to_owned()]);
    }
    rows.extend(view.clock_shift_s.map(|seconds| vec!["clock".to_owned(), format!("{seconds:+} s")]));
    if view.clock_drift_ppm != 0 {
        rows.push(vec!["clock".to_owned(), format!("{:+} ppm", view.clock_drift_ppm)]);
    }
    if rows.is_empty() { "no faults are injected".to_owned() } else { table(&["WHERE", "FAULT"], rows) }
}

fn direction_words(direction: Direction) -> String {
    let Direction { cut, closed, delay_ms, loss, duplicate, jitter_ms } = direction;
    let share = |name: &str, share: f64| (share > 0.0).then(|| format!("{name} {}%", (share * 100.0).round()));
    let time = |name: &str, ms| (ms > 0).then(|| format!("{name} {}", human_duration(Duration::from_millis(ms))));
    let words = [
        cut.then(|| "cut".to_owned()),
        closed.then(|| "port closed".to_owned()),
        time("delay", delay_ms),
        time("jitter", jitter_ms),
        share("loss", loss),
        share("twice", duplicate),
    ];
    words.into_iter().flatten().collect::<Vec<_>>().join(", ")
}
