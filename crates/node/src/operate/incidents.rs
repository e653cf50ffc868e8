//! What the node has outlived and its operator should know. `status` and `doctor` show it, and readiness ignores it.

use embermesh_host::supervision;
use embermesh_store::Rebuilt;
use embermesh_types::mesh_api::Problem;

use super::Operations;

impl Operations {
    pub(super) fn incidents(&self) -> Vec<Problem> {
        let (writer, mut incidents) = (self.records.writer(), Vec::new());
        let mut report = |found: String, mend: &str| incidents.push(Problem { found, mend: mend.to_owned() });
        if let panics @ 1.. = supervision::panics() {
            let mend = "report the messages in its log, and restart it to free what those tasks held";
            report(format!("{panics} of the agent's tasks panicked"), mend);
        }
        if let Some(Rebuilt { lost_records, damaged_file }) = writer.store().rebuilt() {
            report(
                format!("the store was damaged, and was rebuilt without {lost_records} of its activation records"),
                &format!("check the disk, then remove {}", damaged_file.display()),
            );
        }
        if let Some(trouble) = writer.trouble() {
            report("activation records could not be written, synced or removed recently".to_owned(), &trouble);
        }
        for lost in self.actions.registry().lost_changes(self.context.wall_ms()) {
            report(lost, "repeat the change that should hold");
        }
        incidents
    }
}
