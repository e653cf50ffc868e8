//! Sequences whose caller hangs up, or whose node is cut off.

use embermesh_store::ActivationFilter;
use embermesh_types::name::EntityName;

use super::*;

#[test]
fn a_sequence_that_was_taken_over_starts_no_further_component_at_its_first_node() {
    with_journal(30, [256; 3], JournalSection { copies: Some(2), ..JournalSection::default() }, |mut mesh| {
        create_sequence(&mut mesh);
        let pending = begin_with(&mesh, N1, "twice", 10_000, Wait::No);
        let Ok(Invoked::Accepted { activation_id }) = mesh.end("the 202 comes", PROMPT, pending).unwrap() else {
            panic!("the sequence was not accepted");
        };
        mesh.pass(ADVERT).unwrap();
        mesh.isolate(N1, true);
        mesh.pass(Duration::from_secs(12)).unwrap();
        mesh.isolate(N1, false);
        mesh.until("the first node lets go", GOSSIP, |mesh| mesh.node(N1).unwrap().status().owed == 0).unwrap();
        assert_eq!(steps_recorded(&mut mesh), 1);
        let records = mesh.records_of(&activation_id);
        let is_indeterminate = |record: &ActivationRecord| record.annotations.iter().any(|a| a.key == "indeterminate");
        assert!(!records.is_empty() && records.iter().all(is_indeterminate), "{records:?}");
    });
}

#[test]
fn a_sequence_whose_caller_hangs_up_before_its_first_slot_does_not_run() {
    with_memory(31, [256], |mut mesh| {
        create_sequence(&mut mesh);
        let busy = begin(&mesh, N1, "step", 5_000);
        mesh.pass(ADVERT).unwrap();
        mesh.begin(N1, |node| async move {
            tokio::time::timeout(ADVERT, node.invoke(call_of("twice", 0), Wait::For(PATIENCE))).await.unwrap_err()
        });
        answer(&mut mesh, busy);
        mesh.pass(PROMPT).unwrap();
        assert_eq!(steps_recorded(&mut mesh), 1);
    });
}

pub(super) fn create_sequence(mesh: &mut World) {
    create(mesh, N1, "step", 1, false);
    let components = Some(vec![EntityName::new("guest", "step"); 2]);
    let change = ActionChange { kind: Some(Kind::Sequence), components, ..ActionChange::default() };
    let made =
        mesh.begin(N1, |node| async move { node.put_action("guest", "twice", change, None, false).await.map(drop) });
    mesh.end("the sequence is made", PROMPT, made).unwrap().unwrap();
}

fn steps_recorded(mesh: &mut World) -> u64 {
    let filter = ActivationFilter { name: Some("step".to_owned()), ..ActivationFilter::default() };
    let counted = mesh.begin(N1, |node| async move { node.activation_count("guest", filter).await });
    mesh.end("the records are counted", GOSSIP, counted).unwrap().unwrap()
}
