//! How tests that need Docker behave without it.

use std::process::Command;

/// Runs the test below in a process that finds no engine. Returns whether it passed, and its output.
fn without_an_engine(required: Option<&str>) -> (bool, String) {
    let mut tests = Command::new(std::env::current_exe().unwrap());
    tests.args(["--ignored", "--exact", "skipping::needs_an_engine"]);
    tests.env("DOCKER_HOST", "unix:///nowhere/docker.sock").env_remove("EMBERMESH_REQUIRE_DOCKER");
    tests.envs(required.map(|value| ("EMBERMESH_REQUIRE_DOCKER", value)));
    let output = tests.output().unwrap();
    let said = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8(said).unwrap())
}

#[test]
fn a_test_without_its_engine_says_that_it_is_skipped_and_fails_where_one_is_required() {
    for (required, passes, says) in [(None, true, "SKIPPED"), (Some("1"), false, "EMBERMESH_REQUIRE_DOCKER is set")] {
        let (passed, said) = without_an_engine(required);
        assert!(passed == passes && said.contains(says), "{said}");
    }
}

#[test]
#[ignore = "run by the one above"]
fn needs_an_engine() {
    assert!(!crate::engine::is_here(), "there is one at unix:///nowhere/docker.sock");
}
