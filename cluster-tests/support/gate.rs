//! An action whose runs block until the test releases them. On a slow machine, a run of fixed length could end before
//! the test observes it.

use std::fs;
use std::path::PathBuf;

use serde_json::{Value, json};

use super::Mesh;

/// A file that runs wait for.
#[derive(Debug)]
pub(crate) struct Gate(PathBuf);

impl Gate {
    /// Creates the action at the first node, with the gate open. A run returns its container and node.
    #[track_caller]
    pub(crate) fn of(mesh: &Mesh, name: &str, mut action: Value) -> Self {
        let gate = Self(mesh.place.file(&format!("{name}.gate")));
        gate.open();
        let script = format!(
            r#"#!/bin/sh
while IFS= read -r line; do
  [ -e {0} ] || echo >> {0}-arrivals
  until [ -e {0} ]; do sleep 0.05; done
  echo "{{\"container\":\"$__EMBERMESH_CONTAINER\",\"node\":\"$__EMBERMESH_NODE\"}}" >&3
done
"#,
            gate.0.display()
        );
        action["exec"] = json!({"kind": "actionloop:1", "code": script, "binary": false});
        mesh[1].create(name, &action);
        gate
    }

    pub(crate) fn open(&self) {
        fs::write(&self.0, "").unwrap();
    }

    /// How many runs have found the gate shut. Unlike a node's `running`, this counts none that is still on its way.
    pub(crate) fn arrivals(&self) -> u64 {
        fs::metadata(self.0.with_extension("gate-arrivals")).map_or(0, |file| file.len())
    }

    pub(crate) fn shut(&self) {
        fs::remove_file(&self.0).unwrap();
    }
}
