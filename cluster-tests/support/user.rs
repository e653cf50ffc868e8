//! The commands that a user types.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::Mesh;

/// A shell in a home folder, in which `$n1`, `$n2`, … are the nodes' addresses.
pub(crate) struct User {
    pub(crate) home: PathBuf,
    pub(crate) variables: Vec<(String, String)>,
}

impl User {
    /// Commands go to the first node.
    pub(crate) fn of(mesh: &Mesh) -> Self {
        let mut user = Self::without_api(mesh);
        user.variables.push(("EMBERMESH_API".to_owned(), mesh[1].settings.api.to_string()));
        user
    }

    pub(crate) fn without_api(mesh: &Mesh) -> Self {
        let home = mesh.place.file("home");
        fs::create_dir_all(&home).unwrap();
        Self {
            home,
            variables: mesh.agents.iter().map(|node| (node.id().to_owned(), node.settings.api.to_string())).collect(),
        }
    }

    pub(crate) fn saves(&self, name: &str, content: &str) {
        let file = self.home.join(name);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, content).unwrap();
    }

    pub(crate) fn shell(&self, line: &str) -> Command {
        let programs = Path::new(env!("CARGO_BIN_EXE_embermesh")).parent().unwrap().display();
        let mut shell = Command::new("sh");
        shell.args(["-c", line]).current_dir(&self.home).stdin(Stdio::null()).env_clear().envs(self.variables.clone());
        shell.env("HOME", &self.home).env("PATH", format!("{programs}:{}", std::env::var("PATH").unwrap()));
        shell
    }

    /// Runs a line that must end with `code`, and returns all that it printed.
    #[track_caller]
    pub(crate) fn types(&self, code: i32, line: &str) -> String {
        let output = self.shell(line).output().unwrap();
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {said}");
        said
    }
}
