#![allow(clippy::unwrap_used)]

use super::*;

fn stack(members: Value) -> Result<Stack, String> {
    let stack: Stack =
        serde_json::from_value(json!({"front": "web", "members": members})).map_err(|it| it.to_string())?;
    stack.check().map(|()| stack)
}

fn refusal(fields: Value) -> String {
    let mut web = fields;
    web["image"] = "web".into();
    stack(json!({"web": web})).unwrap_err()
}

#[test]
fn a_field_that_is_not_on_the_list_is_refused_by_its_name() {
    for field in ["privileged", "cap_add", "devices", "network_mode", "security_opt", "pid"] {
        assert!(refusal(json!({field: true})).contains(&format!("unknown field `{field}`")));
    }
}

#[test]
fn a_mount_leads_neither_out_of_the_volume_nor_to_its_records() {
    for kept in [
        "/etc",
        "volumes/../..",
        "volumes",
        "volumes/",
        "volumes/a:/b",
        ".shipped/a",
        "folders//a",
        "members/web",
        "members/web/a/b",
        "",
    ] {
        assert!(refusal(json!({"mounts": {"/data": {"kept": kept}}})).contains("no place"), "{kept}");
    }
    for entry in ["..", "a/b", "/etc", ""] {
        let mounts = json!({"/data": {"content": {"shipped": entry}}});
        let mut stack: Stack =
            serde_json::from_value(json!({"members": {"web": {"image": "web", "mounts": mounts}}})).unwrap();
        stack.files = Some(BundleRef::default());
        assert_eq!(stack.faults().len(), 1, "{entry}");
    }
    for path in ["/proc/sys", "/run/embermesh", "/", "data", "/a/../proc"] {
        assert!(refusal(json!({"mounts": {path: {"kept": "volumes/a"}}})).contains("can't be mounted"), "{path}");
    }
}

#[test]
fn values_that_would_concern_the_host_are_refused_with_their_keys() {
    assert!(refusal(json!({"sysctls": {"kernel.shmmax": "1"}})).starts_with("web: sysctls: `kernel.shmmax`"));
    assert!(refusal(json!({"ulimits": {"rtprio": {"soft": 9, "hard": 9}}})).starts_with("web: ulimits: `rtprio`"));
    assert!(refusal(json!({"tmpfs": {"/run": "size=1m,dev"}})).starts_with("web: tmpfs: `dev`"));
    assert!(refusal(json!({"pids_limit": -1})).contains("no amount"));
    assert!(refusal(json!({"extra_hosts": [["a\n10.0.0.1 b", "10.0.0.2"]]})).contains("no host name"));
}

#[test]
fn members_start_after_their_dependencies_and_stop_within_the_sum_of_the_steps() {
    let waits_for = |other: &str| json!({"image": "a", "depends_on": {other: {}}});
    let db = json!({"image": "a", "stop_grace_period_ms": 60_000});
    let shop = stack(json!({"web": waits_for("db"), "worker": waits_for("db"), "db": db})).unwrap();
    assert_eq!(shop.order(), [vec!["db"], vec!["web", "worker"]]);
    assert_eq!(shop.stop_timeout_ms(), 70_000 + 2 * STOP_STEP_MS);
    assert!(stack(json!({"web": waits_for("db"), "db": waits_for("web")})).unwrap_err().contains("circle"));
    assert!(stack(json!({"web": waits_for("db")})).unwrap_err().contains("`db` is no member"));
}

#[test]
fn changes_name_members_and_keys_but_no_values() {
    let web = |password: &str| json!({"image": "web", "environment": {"A": "1", "PASSWORD": {"kept": password}}});
    let before = stack(json!({"web": web("one"), "old": {"image": "a"}})).unwrap();
    let after = stack(json!({"web": web("two"), "new": {"image": "a"}})).unwrap();
    assert_eq!(
        after.changes_since(&before),
        ["member new added", "member old removed; its data stays in the volume", "member web: environment (PASSWORD)"]
    );
    assert_eq!(after.changes_since(&after), [""; 0]);
}

#[test]
fn a_secret_text_is_not_printed() {
    let shop = stack(json!({"web": {"image": "web", "command": ["--key", {"secret": "hunter2"}]}})).unwrap();
    assert!(shop.has_open_secrets() && !format!("{shop:?}").contains("hunter2"));
}

#[test]
fn a_member_is_unchanged_unless_its_keys_its_secret_files_or_the_firewall_differ() {
    let upload = json!({"bundle": BundleRef::default(), "id": "a", "arch": "a", "source_id": "a"});
    let plain = json!({"image": "a", "upload": upload});
    let db = json!({"image": "a", "upload": upload, "mounts": {"/pin": {"content": {"shipped": "entry"}}}});
    let members = json!({"web": plain, "db": db, "pulled": {"image": "a"}});
    let before = json!({"members": members, "secret_files": {"entry/pin": {"content": {"kept": "one"}}}});
    let unchanged = |change: &dyn Fn(&mut Value)| {
        let mut after = before.clone();
        change(&mut after);
        let [before, after] = [&before, &after].map(|it| Stack::deserialize(it).unwrap());
        Vec::from_iter(after.unchanged_since(&before)).join(" ")
    };
    assert_eq!(unchanged(&|it| it["members"]["admin"] = plain.clone()), "db web");
    assert_eq!(unchanged(&|it| it["members"]["web"]["upload"]["id"] = "b".into()), "db");
    assert_eq!(unchanged(&|it| it["secret_files"]["entry/pin"]["content"]["kept"] = "two".into()), "web");
    assert_eq!(unchanged(&|it| it["members"]["pulled"]["is_offline"] = true.into()), "");
}
