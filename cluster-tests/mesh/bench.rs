//! `embermesh bench`: its rows are those of calls that succeeded. No test here looks at a speed.

use std::process::Command;

use serde_json::Value;

fn bench(args: &str) -> std::process::Output {
    Command::new(env!("CARGO_BIN_EXE_embermesh")).arg("bench").args(args.split(' ')).output().unwrap()
}

#[test]
fn each_scenario_measures_its_calls_beside_a_limit() {
    for (args, names, limit) in [
        ("noop --connections 2 --rate 50", &["direct", "local"][..], Some(50.0)),
        ("async --connections 7", &["direct", "local"], Some(40.0)),
        ("tps --connections 10 --functions 3", &["direct", "local"], Some(500.0)),
        ("durable --connections 4", &["local", "durable"], None),
        ("lease --connections 16 --functions 2", &["local", "leased"], None),
        ("reuse", &["local", "held lease", "new lease", "cold"], None),
    ] {
        let output = bench(&format!("{args} --duration 300ms --json"));
        assert!(output.status.success(), "{args}: {}", String::from_utf8_lossy(&output.stderr));
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        let rows = report["rows"].as_array().unwrap();
        assert!(rows.iter().map(|row| &row["name"]).eq(names), "{report}");
        assert!(rows.iter().all(|row| row["failed"] == 0 && row["calls"] != 0), "{report}");
        assert!(
            rows[1]["limit"].is_object() && limit.is_none_or(|limit| rows[1]["limit"]["per_second"] == limit),
            "{report}"
        );
    }
}

#[test]
fn options_that_a_scenario_would_ignore_are_refused() {
    for (args, advice) in [("reuse --rate 5", "leave out --rate"), ("noop --api 127.0.0.1:1", "leave out --api")] {
        let output = bench(args);
        assert!(
            output.status.code() == Some(2) && String::from_utf8_lossy(&output.stderr).contains(advice),
            "{output:?}"
        );
    }
}
