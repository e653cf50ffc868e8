//! `embermesh demo`: starts a mesh of real agents on this machine and demonstrates its guarantees.

pub(crate) mod echo;
mod failover;
mod figures;
mod live;
mod offer;
mod replay;
pub(crate) mod service;
pub(crate) mod steps;
mod volume;

use std::io::Write as _;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::commands::cli::DemoArgs;
use crate::commands::output::{human_ms, table, with_causes};
use crate::lab::harness::interruption;
use crate::lab::local_mesh::interpreter::PYTHON;
use crate::lab::local_mesh::{LocalMesh, Setup};

use crate::lab::samples::Quantiles;
use figures::Figures;

pub(crate) fn run(args: DemoArgs) -> ExitCode {
    // A single thread keeps the client's cross-thread wakeups out of the measurements.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.context("the async runtime can't be started").and_then(|r| r.block_on(show(&args))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: the demo failed: {}", with_causes(&error));
            ExitCode::FAILURE
        }
    }
}

async fn show(args: &DemoArgs) -> anyhow::Result<()> {
    if let Some(file) = &args.replay {
        return replay::show(args, file).await;
    }
    if args.ui {
        return live::show(args).await;
    }
    let began = Instant::now();
    let took_ms = || u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
    // Install the handlers first, so that an interrupt at any point still cleans up.
    let mut interrupted = std::pin::pin!(interruption()?);
    let progress = Progress { quiet: args.json };
    let step = progress.begin("start", &format!("{} agents on loopback, joined by gossip", args.nodes));
    let mut mesh = tokio::select! {
        started = start(args) => started?,
        error = &mut interrupted => return Err(error),
    };
    step.end("the mesh has formed");
    let engine = if args.docker { "docker" } else { "process" };
    let mut figures = Figures { nodes: args.nodes, engine, ..Figures::default() };
    let shown = tokio::select! {
        shown = all_steps(&mut mesh, &mut figures, &progress) => shown,
        error = interrupted => Err(error),
    };
    if shown.is_ok() && args.keep {
        mesh.revive().await?;
        figures.took_ms = took_ms();
        let how = mesh.keep();
        print_figures(args, &figures)?;
        // Keep the instructions out of the JSON on standard output.
        eprintln!("\n{how}");
        return Ok(());
    }
    let step = progress.begin("stop", "the agents leave");
    let stopped = mesh.stop().await;
    if stopped.is_ok() {
        step.end("nothing is left running");
    }
    shown?;
    stopped?;
    figures.took_ms = took_ms();
    if cfg!(debug_assertions) && !args.json {
        eprintln!("note: this build is not optimised; `cargo run --release -- demo` shows far shorter times");
    }
    print_figures(args, &figures)
}

/// Starts the agents and waits until the mesh has formed.
async fn start(&DemoArgs { nodes, docker, keep: kept, .. }: &DemoArgs) -> anyhow::Result<LocalMesh> {
    let (memory, args) = ("4GiB".to_owned(), vec!["--ingress=127.0.0.1:0".into()]);
    let mut mesh =
        LocalMesh::new(Setup { name: "demo", nodes, docker, memory, args, kept, ..Setup::default() }).await?;
    mesh.start().await?;
    Ok(mesh)
}

async fn all_steps(mesh: &mut LocalMesh, figures: &mut Figures, progress: &Progress) -> anyhow::Result<()> {
    let step = progress.begin("reuse", "one cold start, then calls at every node");
    step.end(&steps::reuse(mesh, figures).await.context("step `reuse`")?);
    let step = progress.begin("latency", "local, on leases, cold, and a bare gRPC echo");
    step.end(&steps::latencies(mesh, figures).await.context("step `latency`")?);
    if !mesh.docker && PYTHON.program().await.is_some() {
        let step = progress.begin("python", "first calls of new functions");
        step.end(&steps::python(mesh, figures).await.context("step `python`")?);
    }
    let step = progress.begin("turns", "one call after the other, each at the next node");
    step.end(&steps::turns(mesh, figures).await.context("step `turns`")?);
    if mesh.docker {
        let step = progress.begin("pause", "first answers of paused containers");
        step.end(&steps::resumed(mesh, figures).await.context("step `pause`")?);
    }
    let step = progress.begin("concurrency", "200 activations at once");
    step.end(&steps::concurrency(mesh, figures).await.context("step `concurrency`")?);
    let step = progress.begin("herd", "first calls at all nodes in the same moment");
    step.end(&steps::herd(mesh, figures).await.context("step `herd`")?);
    // The Docker engine runs only images as services.
    if !mesh.docker {
        let step = progress.begin("stream", "one request to an HTTP server, through a peer");
        step.end(&steps::stream(mesh, figures).await.context("step `stream`")?);
        let step = progress.begin("volume", "a server that moves with its data, under writes");
        step.end(&volume::show(mesh).await.context("step `volume`")?);
    }
    let step = progress.begin("intents", "a removal with a veto, and one without");
    step.end(&steps::intents(mesh, figures).await.context("step `intents`")?);
    if !mesh.docker {
        let step = progress.begin("offer", "a full node, and an empty one that joins it");
        step.end(&offer::show(figures).await.context("step `offer`")?);
        let step = progress.begin("failover", "SIGKILL for a node that has a server's volume");
        step.end(&failover::show().await.context("step `failover`")?);
    }
    let step = progress.begin("recovery", "SIGKILL for a node that holds slots");
    step.end(&steps::recovery(mesh, figures).await.context("step `recovery`")?);
    Ok(())
}

fn print_figures(args: &DemoArgs, figures: &Figures) -> anyhow::Result<()> {
    if args.json {
        return print(&serde_json::to_string_pretty(figures)?);
    }
    // The overhead of a remote call beyond a local call plus one round trip.
    let beyond = |q: Quantiles| {
        let beyond = q.p50 - figures.local_warm_us.p50 - figures.grpc_echo_us.p50;
        format!("{} samples; p50: local + echo {beyond:+.0} µs", figures.samples)
    };
    let quantiles = |name: &str, q: Quantiles, unit: &str, note: String| {
        vec![name.to_owned(), format!("{:.1} {unit}", q.p50), format!("{:.1} {unit}", q.p99), note]
    };
    let samples = format!("{} samples", figures.samples);
    let mut times = vec![
        quantiles("bare gRPC echo, 1 KB", figures.grpc_echo_us, "µs", "baseline".to_owned()),
        quantiles("local warm, over HTTP", figures.local_warm_us, "µs", samples),
        quantiles("remote, held lease", figures.remote_held_lease_us, "µs", beyond(figures.remote_held_lease_us)),
        quantiles("remote, new lease", figures.remote_new_lease_us, "µs", beyond(figures.remote_new_lease_us)),
        quantiles("cold start", figures.cold_start_ms, "ms", format!("{} samples", figures.cold_samples)),
    ];
    if let Some(bare) = figures.bare_start_ms {
        times.push(quantiles("  Docker's create and start alone", bare, "ms", "baseline".to_owned()));
    }
    if let Some(resumed) = figures.resumed_ms {
        times.push(quantiles("call of a paused container", resumed, "ms", format!("{} samples", steps::PAUSES)));
    }
    let times = table(&["TIME", "P50", "P99", ""], times);
    let row = |what: &str, value: String| vec![what.to_owned(), value];
    let (together, alone) = (&figures.concurrent, &figures.sequential);
    let turns = figures.turns.iter().map(|turns| {
        let pause = format!("{} ms", turns.pause_ms);
        vec![pause, turns.calls.to_string(), turns.containers.to_string(), format!("{:.1} ms", turns.slowest_ms)]
    });
    let turns = table(&["ROUND-ROBIN PAUSE", "CALLS", "CONTAINERS", "SLOWEST WARM CALL"], turns);
    let facts = table(
        &["PROMISE", "SEEN"],
        [
            row("calls at other nodes, served by the first node's container", figures.reused_remotely.to_string()),
            row("cold starts for these calls", figures.cold_starts.to_string()),
            row(
                "200 at once, concurrency 200",
                format!("{} ms, {} container, {} together", together.took_ms, together.containers, together.peak),
            ),
            row(
                "200 at once, concurrency 1",
                format!("{} ms, {} containers, {} together", alone.took_ms, alone.containers, alone.peak),
            ),
            row("cold starts for first calls at all nodes at once", figures.herd_cold_starts.to_string()),
            row("removals vetoed by a peer in need", figures.vetoed.to_string()),
            row("removals that nobody opposed, committed", figures.committed.to_string()),
            row(
                "slots of a killed holder usable again",
                format!("{} after {} ms", figures.slots_recovered, figures.recovered_after_ms),
            ),
            row("all of this, on this machine", human_ms(figures.took_ms)),
        ],
    );
    print(&format!("\n{times}\n{turns}\n{facts}"))
}

pub(crate) fn print(text: &str) -> anyhow::Result<()> {
    match writeln!(std::io::stdout(), "{text}") {
        // The reader closed the pipe.
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        printed => printed.context("the figures can't be printed"),
    }
}

/// Shows live progress on standard error. Without a terminal, prints one plain line per step.
struct Progress {
    quiet: bool,
}

struct Step {
    bar: ProgressBar,
    name: String,
    quiet: bool,
}

impl Progress {
    fn begin(&self, name: &str, what: &str) -> Step {
        let bar = ProgressBar::with_draw_target(
            None,
            if self.quiet { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr() },
        );
        if let Ok(style) = ProgressStyle::with_template("{spinner} {prefix:<12} {msg} ({elapsed})") {
            bar.set_style(style);
        }
        bar.set_prefix(name.to_owned());
        bar.set_message(what.to_owned());
        bar.enable_steady_tick(Duration::from_millis(100));
        Step { bar, name: name.to_owned(), quiet: self.quiet }
    }
}

impl Step {
    fn end(self, seen: &str) {
        self.bar.finish_and_clear();
        if !self.quiet {
            writeln!(std::io::stderr(), "✔ {:<12} {seen}", self.name).ok();
        }
    }
}

impl Drop for Step {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
