//! Invalid input is refused with a reason before anything starts.

use super::tool::{Tool, expect_exit};

#[test]
fn an_unknown_kind_of_fault_is_named_with_the_near_one() {
    let tool = Tool::new();
    expect_exit(tool.refused(&["run", "--faults", "kill,partitoin"]), 2, &["'partitoin'", "'partition'"]);
    expect_exit(
        scenario(&tool, "duration='9s'\n[[faults]]\nkind='kil'\nat='1s'\nfor='1s'\nnodes=['n1']\n"),
        2,
        &["`kil`", "did you mean `kill`?"],
    );
    tool.expect_nothing_left();
}

#[test]
fn an_unknown_key_is_named_with_the_near_one_wherever_it_stands() {
    let tool = Tool::new();
    for (text, wrong, near) in [
        ("durration='9s'\n", "durration", "duration"),
        ("duration='9s'\n[workload]\nrates=3\n", "rates", "rate"),
        ("duration='9s'\n[expect]\nhealed_in='3s'\n", "healed_in", "healed_within"),
        ("duration='9s'\n[mesh.settings.protocol]\nttll='1s'\n", "ttll", "ttl"),
        ("duration='9s'\n[[faults]]\nkind='kill'\nat='1s'\nfor='1s'\nnode=['n1']\n", "node", "nodes"),
    ] {
        let (code, said) = scenario(&tool, text);
        let named = said.contains(&format!("`{wrong}`")) && said.contains(&format!("did you mean `{near}`?"));
        assert!(code == Some(2) && named, "{said}");
    }
    tool.expect_nothing_left();
}

#[test]
fn an_impossible_scenario_is_refused_with_every_reason_before_anything_starts() {
    let tool = Tool::new();
    let fault = |rest: &str| format!("duration='10s'\n[mesh]\nnodes=3\n[[faults]]\nat='2s'\nfor='2s'\n{rest}\n");
    let service = |streams, rest| format!("duration='10s'\nworkload.actions=[{{name='a', streams={streams}}}]\n{rest}");
    for (text, reason) in [
        (fault("kind='kill'\nnodes=['n4']"), "there is no node `n4`: the mesh has n1 to n3"),
        (fault("kind='wipe'\nnodes=['n1','n2','n3']"), "no node would be left"),
        (service("{hang_up=0.6, stall=0.6}", ""), "give shares that add up to at most 1"),
        (service("{}", "workload.schedule='1s'"), "put another one first"),
        (service("{}", "workload.namespace='A_b'"), "make its host name"),
        (service("{}", "mesh.secured=true"), "or give --simulate"),
        (fault("kind='message'"), "give `how` as one of drop, drop-reply"),
        (fault("kind='message'\nhow='throttle'"), "`bandwidth`"),
        (fault("kind='disk'\nnodes=['n1']\non='grant'"), "`on` does not apply"),
        (fault("kind='kill'\nnodes=['n1']\nhow='term'"), "--simulate"),
        (fault("kind='kill'\nnodes=['n1']\nhow='reload'\non='seal'"), "`on` does not apply"),
        (service("{}, tcp=true", ""), "add `volume = {}`"),
        (service("{}, worker=true", ""), "its own program for `worker`"),
        (fault("kind='partition'\nnodes=['n1','n2','n3']"), "no node is left for the other end of the links"),
        (fault("kind='kill'\nnodes=['n1']\nppm=5"), "`ppm` does not apply to this kind"),
        (fault("kind='clock'\nnodes=['n1']"), "give `ppm`"),
        (fault("kind='loss'\nnodes=['n1']\nloss=1.5"), "a share from 0 to 1"),
        (fault("kind='engine'\nnodes=['n1']\nhow='kill'"), "\"docker\""),
        (
            fault(
                "kind='clock'\nppm=5000\nnodes=['n1']\n[[faults]]\nkind='clock'\nppm=-5000\nat='3s'\nfor='2s'\nnodes=['n1']",
            ),
            "clock at 2s and clock at 3s both concern n1",
        ),
        (
            fault("kind='kill'\nnodes=['n1']\n[[faults]]\nkind='stop'\nat='3s'\nfor='2s'\nnodes=['n1']"),
            "kill at 2s and stop at 3s both concern n1",
        ),
        (
            fault("kind='kill'\nnodes=['n1']").replace("for='2s'", "for='9s'"),
            "the fault lasts until 11s, after the end at 10s",
        ),
        (
            fault("kind='stop'\nnodes=['n1']").replace("for='2s'", "for='40s'").replace("'10s'", "'50s'"),
            "`for` is 40s: give up to 30s",
        ),
        ("duration='10s'\n[mesh]\nnodes=1\n".to_owned(), "`mesh.nodes` is 1"),
        ("duration='10s'\n[mesh]\nmemory='many'\n".to_owned(), "`mesh.memory`: `many`"),
        ("duration='10s'\n[workload]\nrate=0\n".to_owned(), "`workload.rate` is 0"),
        ("duration='10s'\n[mesh.settings.listen]\napi='0.0.0.0:1'\n".to_owned(), "`listen` is decided by the run"),
        ("duration='10s'\n[mesh.settings.protocol]\nwindow='1ms'\n".to_owned(), "mesh.settings"),
    ] {
        let (code, said) = scenario(&tool, &text);
        assert!(code == Some(2) && said.contains(reason), "{text}: {said}");
    }
    let (_, said) = scenario(&tool, &fault("kind='kill'\nnodes=['n8','n9']"));
    assert!(said.contains("`n8`") && said.contains("`n9`"), "all reasons at once: {said}");
    assert!(!tool.path("report").exists(), "nothing was begun");
    tool.expect_nothing_left();
}

#[test]
fn a_report_that_exists_is_not_touched() {
    let tool = Tool::new();
    let folder = tool.path("report");
    std::fs::create_dir(&folder).unwrap();
    std::fs::write(folder.join("precious"), "mine").unwrap();
    expect_exit(
        tool.refused(&["run", "--seed=1", "--duration=10s", "--report=report"]),
        4,
        &["exists already", "report"],
    );
    let left: Vec<_> = std::fs::read_dir(&folder).unwrap().map(|e| e.unwrap().file_name()).collect();
    assert_eq!(left, ["precious"]);
    tool.expect_nothing_left();
}

#[test]
fn a_time_that_has_no_room_for_a_fault_and_options_that_exclude_a_scenario_are_refused() {
    let tool = Tool::new();
    expect_exit(tool.refused(&["run", "--seed=1", "--duration=2s"]), 2, &["longer --duration"]);
    expect_exit(tool.refused(&["run", "--scenario", "x.toml", "--nodes", "3"]), 2, &["--scenario"]);
    expect_exit(tool.refused(&["run", "--scenario", "nowhere.toml"]), 2, &["nowhere.toml"]);
    // The size is checked before faults are generated for four billion nodes or a thousand hours.
    for (option, value, told) in [("--nodes", "4000000000", "4000000000: give 2 to"), ("--duration", "1000h", "1s to")]
    {
        expect_exit(tool.refused(&["run", "--seed=1", option, value]), 2, &[told]);
    }
}

fn scenario(tool: &Tool, text: &str) -> (Option<i32>, String) {
    tool.file("scenario.toml", text);
    tool.refused(&["run", "--scenario", "scenario.toml", "--report", "report"])
}
