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
        ("copies --connections 4", &["one copy", "two copies"], None),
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
    for (args, advice) in [
        ("reuse --rate 5", "leave out --rate"),
        ("noop --api 127.0.0.1:1", "leave out --api"),
        ("noop --nodes 2", "leave out --nodes"),
        ("pressure --functions 1,2", "one number each"),
    ] {
        let output = bench(args);
        assert!(
            output.status.code() == Some(2) && String::from_utf8_lossy(&output.stderr).contains(advice),
            "{output:?}"
        );
    }
}

mod deep {
    use super::*;

    #[test]
    #[ignore = "needs Python"]
    fn pressure_counts_cold_starts_and_sets_a_resumed_call_beside_a_warm_one() {
        let output = bench("pressure --nodes 2 --memory 4GiB --functions 3 --rate 10 --duration 1s --json");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        let (rows, pool) = (report["rows"].as_array().unwrap(), &report["pool"]);
        assert!(rows.iter().map(|row| &row["name"]).eq(&["zipf", "warm", "resumed"]), "{report}");
        assert!(rows.iter().map(|row| &row["calls"]).eq(&[10, 2, 2]), "{report}");
        assert!(pool["memory_mb"] == 4_096 && pool["functions_used"] == 3 && pool["refused"] == 0, "{report}");
        assert!((3..=10).contains(&pool["cold_starts"].as_u64().unwrap()), "{report}");
    }

    #[test]
    fn tenants_refuses_no_call_of_the_quiet_namespace_beside_any_flood() {
        let output = bench("tenants --duration 300ms --json");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        let rows = report["rows"].as_array().unwrap();
        assert!(rows.len() == 13 && rows.iter().all(|row| row["failed"] == 0 && row["calls"] != 0), "{report}");
    }

    #[test]
    #[ignore = "needs Python and Node.js"]
    fn first_and_warm_calls_are_measured_for_both_interpreters() {
        for (args, count) in [("first --functions 2", 6), ("interpreters --connections 8", 4)] {
            let output = bench(&format!("{args} --duration 200ms --json"));
            let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
            let rows = report["rows"].as_array().unwrap();
            assert!(rows.len() == count && rows.iter().all(|row| row["failed"] == 0 && row["calls"] != 0), "{report}");
        }
    }
}
