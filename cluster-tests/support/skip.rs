//! Skips a test whose host lacks something. With `EMBERMESH_REQUIRE_DOCKER=1` the test fails instead.

use std::io::{self, Write as _};
use std::process::{Command, Stdio};
use std::thread;

/// Writes the reason directly to standard error, because the harness hides the output of passing tests.
#[track_caller]
pub(crate) fn skipped(missing: &str) {
    let required = std::env::var("EMBERMESH_REQUIRE_DOCKER").as_deref() == Ok("1");
    assert!(!required, "EMBERMESH_REQUIRE_DOCKER is set, and {missing}");
    let test = thread::current().name().unwrap_or_default().to_owned();
    writeln!(io::stderr(), "SKIPPED {test}: {missing}").ok();
}

#[track_caller]
pub(crate) fn docker_is_here() -> bool {
    let asked = Command::new("docker").arg("version").stdout(Stdio::null()).stderr(Stdio::null()).status();
    let here = asked.is_ok_and(|status| status.success());
    if !here {
        skipped("`docker version` finds no engine");
    }
    here
}
