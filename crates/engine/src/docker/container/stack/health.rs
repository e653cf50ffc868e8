//! Finds out when a member that has started is up.
//!
//! Its health check runs only until it has passed once. So it decides about starts, and never keeps a stack from being idle.

use std::collections::VecDeque;
use std::time::Duration;

use bollard::exec::StartExecResults;
use bollard::models::{ExecConfig, HealthConfig};
use embermesh_types::stack::Health;
use embermesh_types::text::shortened;
use futures::StreamExt as _;
use nix::sys::signal::Signal;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::status::Phase;
use super::supervisor::Supervisor;
use crate::docker::api::{CHANGE, Failure, QUERY_TIMEOUT};
use crate::docker::meter::Meter;
use crate::process::freeze::signal_all;

const TICK: Duration = Duration::from_millis(50);
/// A member that does not listen has started when it computes less than `LEAST_WORK` in so many ticks.
const RESTING_TICKS: usize = 20;
const LEAST_WORK: Duration = Duration::from_millis(50);
/// A worker may be busy for good.
const LONGEST_START: Duration = Duration::from_secs(30);
/// Docker's defaults.
const USUAL_PERIOD: Duration = Duration::from_secs(30);
const USUAL_RETRIES: u32 = 3;
const MOST_QUOTED_BYTES: usize = 300;

/// A member's settings over those of its image.
#[derive(Debug, PartialEq, Eq)]
struct Check {
    command: Vec<String>,
    interval: Duration,
    timeout: Duration,
    /// The member is unhealthy if it fails after so long.
    patience: Duration,
}

impl Check {
    /// `None` if the member has none.
    fn of(own: &Health, image: Option<&HealthConfig>) -> Option<Self> {
        let image = image.cloned().unwrap_or_default();
        let test = match &own.test[..] {
            [] => image.test?,
            words => words.iter().map(|word| word.as_str().to_owned()).collect(),
        };
        let command = match test.split_first()? {
            (kind, words @ [_, ..]) if kind == "CMD" => words.to_vec(),
            (kind, words) if kind == "CMD-SHELL" => [&["/bin/sh".to_owned(), "-c".to_owned()], words].concat(),
            _ => return None,
        };
        let period = |own_ms: Option<u32>, image_ns: Option<i64>| {
            let of_image = image_ns.and_then(|ns| ns.try_into().ok()).map(Duration::from_nanos);
            own_ms.map(|ms| Duration::from_millis(ms.into())).into_iter().chain(of_image).find(|it| !it.is_zero())
        };
        let interval = period(own.interval_ms, image.interval).unwrap_or(USUAL_PERIOD);
        let retries = own.retries.into_iter().chain(image.retries.and_then(|it| it.try_into().ok())).find(|it| *it > 0);
        let start_period = period(own.start_period_ms, image.start_period).unwrap_or_default();
        Some(Self {
            command,
            interval,
            timeout: period(own.timeout_ms, image.timeout).unwrap_or(USUAL_PERIOD),
            patience: start_period.saturating_add(interval.saturating_mul(retries.unwrap_or(USUAL_RETRIES))),
        })
    }
}

impl Supervisor {
    /// Takes the member through its phases. One that `has_started` long ago only needs its check. Time counts only while the stack runs.
    pub(super) async fn until_up(&self, meter: &Meter, has_started: bool) {
        let check = Check::of(&self.settings().healthcheck, self.member().image.healthcheck.as_ref());
        let (mut age, mut checked_at) = (Duration::ZERO, Duration::ZERO);
        let (mut computed, mut phase) = (VecDeque::new(), Phase::Starting);
        loop {
            let tick = if phase == Phase::Starting { TICK } else { TICK.max(age / 20) };
            sleep(tick).await;
            self.until_thawed().await;
            age += tick;
            let (station, own) = (self.member().station.clone(), meter.clone());
            let look = move || (station.listeners().iter().any(|at| !at.ip().is_loopback()), own.processor_time());
            let Ok((listens, time)) = spawn_blocking(look).await else { return };
            computed.push_back(time);
            let earlier = if computed.len() > RESTING_TICKS { computed.pop_front() } else { None };
            let rests = earlier.is_some_and(|earlier| time.abs_diff(earlier) < LEAST_WORK);
            if phase == Phase::Starting && (has_started || listens || rests || age >= LONGEST_START) {
                phase = if check.is_some() { Phase::Checking } else { break };
                self.set(phase.clone());
            }
            let Some(check) = &check else { continue };
            // While images set their data up, a database may answer on its socket. Its check would pass too early then.
            let pause = if (listens || has_started) && phase == Phase::Checking {
                check.interval.min(age / 10)
            } else {
                check.interval
            };
            if age - checked_at < pause {
                continue;
            }
            let began = Instant::now();
            let outcome = self.run_check(check, meter).await.unwrap_or_else(|failure| Err(failure.to_string()));
            let Err(how) = outcome else { break };
            let is_late = age >= check.patience && !matches!(phase, Phase::Unhealthy(_));
            age += began.elapsed().min(check.timeout);
            checked_at = age;
            if is_late {
                phase = Phase::Unhealthy(format!("fails its healthcheck: {how}"));
                self.tell(&format!("is unhealthy: {how}"));
                self.set(phase.clone());
            }
        }
        self.set(Phase::Up);
    }

    /// The inner error says how the check has failed.
    async fn run_check(&self, check: &Check, meter: &Meter) -> Result<Result<(), String>, Failure> {
        let (api, docker) = (&self.engine.api, self.engine.api.docker());
        let cmd = Some(check.command.clone());
        let config = ExecConfig { attach_stdout: Some(true), attach_stderr: Some(true), cmd, ..ExecConfig::default() };
        let exec = api.within(QUERY_TIMEOUT, docker.create_exec(&self.member().docker_id, config)).await?.id;
        let mut said = Vec::new();
        let run = async {
            if let StartExecResults::Attached { mut output, .. } =
                api.within(CHANGE, docker.start_exec(&exec, None)).await?
            {
                while let Some(Ok(piece)) = output.next().await {
                    said.extend(piece.as_ref().iter().take(MOST_QUOTED_BYTES - said.len()));
                }
            }
            loop {
                let state = api.within(QUERY_TIMEOUT, docker.inspect_exec(&exec)).await?;
                match state.exit_code.filter(|_| state.running != Some(true)) {
                    Some(code) => return Ok::<_, Failure>(code),
                    None => sleep(TICK).await,
                }
            }
        };
        let code = tokio::select! {
            code = run => Some(code?),
            () = self.container.account.used.start_timeout(check.timeout).expiry() => None,
        };
        let Some(code) = code else {
            let pid = api.within(QUERY_TIMEOUT, docker.inspect_exec(&exec)).await?.pid;
            let own = Vec::from_iter(meter.processes().into_iter().filter(|own| Some(i64::from(*own)) == pid));
            signal_all(&own, Signal::SIGKILL);
            return Ok(Err(format!("it takes longer than {:?}", check.timeout)));
        };
        let said = String::from_utf8_lossy(&said).trim().replace('\n', " | ");
        Ok(if code == 0 {
            Ok(())
        } else {
            Err(format!("it ends with status {code}, and says \"{}\"", shortened(&said, MOST_QUOTED_BYTES)))
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_check_takes_from_the_image_what_the_member_leaves_out() {
        let image =
            serde_json::from_value(json!({"Test": ["CMD-SHELL", "ping"], "Interval": 5_000_000_000_u64})).unwrap();
        let check = |own| Check::of(&serde_json::from_value(own).unwrap(), Some(&image));
        let inherited = check(json!({"retries": 4, "start_period_ms": 1000})).unwrap();
        assert_eq!((inherited.command.join(" "), inherited.patience.as_secs()), ("/bin/sh -c ping".to_owned(), 21));
        assert_eq!(check(json!({"test": ["CMD", "true"]})).unwrap().command, ["true"]);
        assert_eq!(check(json!({"test": ["NONE"]})), None);
        assert_eq!(Check::of(&Health::default(), None), None);
    }
}
