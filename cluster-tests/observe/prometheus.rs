//! The alert rules and the dashboard of `deploy/monitoring`, with a real Prometheus.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};

use super::{builtin, create, with_front_door};
use crate::support::agent::free_address;
use crate::support::{Background, until};

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/monitoring");

fn promtool(args: &[&str]) -> Result<String, String> {
    let output = Command::new("promtool").args(args).current_dir(FOLDER).output().expect("promtool is installed");
    let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    if output.status.success() { Ok(said) } else { Err(said) }
}

#[test]
#[ignore = "needs Prometheus"]
fn each_alert_fires_for_its_trouble_and_not_below_it() {
    promtool(&["test", "rules", "alerts.test.yml"]).unwrap();
}

#[test]
#[ignore = "needs Prometheus"]
fn every_query_of_the_rules_and_the_dashboard_finds_its_series_in_a_real_mesh() {
    let (mesh, folder, address) = (with_front_door().start(), tempfile::tempdir().unwrap(), free_address());
    create(&mesh, "fail", builtin("fail"));
    let job = json!({"job_name": "embermesh", "scrape_interval": "1s", "static_configs": [{"targets": [mesh[1].settings.api, mesh[2].settings.api]}]});
    fs::write(folder.path().join("prometheus.yml"), json!({"scrape_configs": [job]}).to_string()).unwrap();
    let options = [
        "--config.file=prometheus.yml",
        "--storage.tsdb.path=data",
        "--log.level=error",
        &format!("--web.listen-address={address}"),
    ];
    let _server = Background::start(Command::new("prometheus").args(options).current_dir(&folder));

    let [rules, dashboard] =
        ["alerts.yml", "dashboard.json"].map(|name| fs::read_to_string(format!("{FOLDER}/{name}")).unwrap());
    // With `bool`, a comparison keeps the series that don't meet it.
    let of_rules = rules
        .lines()
        .filter_map(|line| line.trim().strip_prefix("expr: "))
        .map(|rule| rule.replace(" > ", " > bool ").replace(" < ", " < bool "));
    let dashboard: Value =
        serde_json::from_str(&dashboard.replace("$__rate_interval", "1m").replace("$namespace", ".*")).unwrap();
    let targets = dashboard["panels"].as_array().unwrap().iter().flat_map(|panel| panel["targets"].as_array().unwrap());
    let queries = Vec::from_iter(of_rules.chain(targets.map(|target| target["expr"].as_str().unwrap().to_owned())));
    assert_eq!(queries.len(), rules.matches("- alert:").count() + dashboard.to_string().matches("refId").count());
    for query in queries {
        until(&query, || {
            mesh[2].invoke("fail", &json!({}));
            promtool(&["query", "instant", &format!("http://{address}"), &query])
                .is_ok_and(|found| found.contains("=>") && !found.contains("NaN"))
        });
    }
}
