//! The Python and Node.js functions of the demo and the benchmarks.

use std::time::Duration;

use anyhow::ensure;
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::time::{Instant, timeout};

use super::{DEADLINE, LocalNode};
use crate::lab::harness::eventually;
use crate::lab::samples::Samples;

/// A node that has no stem cell by then gets the call without one.
const CELL_PATIENCE: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy)]
pub(crate) struct Interpreter {
    pub(crate) kind: &'static str,
    /// A function that says where it ran, as the built-in ones do.
    code: &'static str,
    /// Prints the real program, if its version runs actions. That on `PATH` may be a slow shim.
    locate: [&'static str; 3],
    do_nothing: [&'static str; 2],
}

pub(crate) const PYTHON: Interpreter = Interpreter {
    kind: "python:3",
    code: "import os
def main(args):
    return {'container': os.environ['__EMBERMESH_CONTAINER'], 'pid': os.getpid(), 'running': 1}",
    locate: ["python3", "-c", "import sys; assert sys.version_info >= (3, 8); print(sys.executable)"],
    do_nothing: ["-c", "pass"],
};

pub(crate) const NODEJS: Interpreter = Interpreter {
    kind: "nodejs:20",
    code: "exports.main = () => ({ container: process.env.__EMBERMESH_CONTAINER, pid: process.pid, running: 1 })",
    locate: ["node", "-p", "assert(parseInt(process.versions.node) >= 16); process.execPath"],
    do_nothing: ["-e", "0"],
};

impl Interpreter {
    pub(crate) fn action(self) -> Value {
        json!({"exec": {"kind": self.kind, "code": self.code, "binary": false}})
    }

    /// `None` if it is not installed.
    pub(crate) async fn program(self) -> Option<String> {
        let asked = Command::new(self.locate[0]).args(&self.locate[1..]).kill_on_drop(true).output();
        let output = timeout(DEADLINE, asked).await.ok()?.ok()?;
        let program = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        self.starts(&program).await.then_some(program)
    }

    /// Runs the bare interpreter. Like a container, it inherits no variables.
    async fn starts(self, program: &str) -> bool {
        let run = Command::new(program).env_clear().args(self.do_nothing).kill_on_drop(true).status();
        matches!(timeout(DEADLINE, run).await, Ok(Ok(status)) if status.success())
    }

    /// Samples first calls of new functions, and the start and end of the bare interpreter, in turns.
    pub(crate) async fn first_calls(self, node: &LocalNode, count: u32) -> anyhow::Result<Option<[Samples; 2]>> {
        let Some(program) = self.program().await else { return Ok(None) };
        let (of_others, [mut first, mut bare]) = (node.status().await?.cells, <[Samples; 2]>::default());
        let has_cell = async || node.status().await.is_ok_and(|status| status.cells > of_others);
        for _ in 0..count {
            node.put("first", &self.action()).await?;
            eventually(CELL_PATIENCE, has_cell).await;
            first.add(node.invoke("first", &json!({})).await?.took);
            node.delete("first").await?;
            eventually(CELL_PATIENCE, has_cell).await;
            let began = Instant::now();
            ensure!(self.starts(&program).await, "{program} does not start");
            bare.add(began.elapsed());
        }
        Ok(Some([first, bare]))
    }
}
