//! Reads pip's requirements for the local files that they name, and makes editable requirements ordinary ones: pip would
//! install only their path, which no node has.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

use embermesh_types::text;
use percent_encoding::percent_decode_str;

use super::Job;
use super::inputs::Input;
use crate::commands::folder::unreadable;

const MOST_NESTED: usize = 16;
const ONLY_PACKAGES: [&str; 4] = ["*", "!*.whl", "!*.tar.gz", "!*.zip"];

struct Reader<'a, 'b> {
    job: &'a mut Job<'b>,
    /// Those of all files, in a form that holds in any folder.
    lines: Vec<String>,
    has_editable: bool,
}

/// Returns the file for pip. That is the user's own if it can be, because pip's errors name it.
pub(super) fn prepare(file: &Path, job: &mut Job<'_>) -> io::Result<PathBuf> {
    let mut reader = Reader { job, lines: Vec::new(), has_editable: false };
    reader.read(file, 0)?;
    let Reader { lines, has_editable, .. } = reader;
    for (variable, without) in [("PIP_CONSTRAINT", &[][..]), ("PIP_FIND_LINKS", &ONLY_PACKAGES)] {
        for name in env::var(variable).unwrap_or_default().split_whitespace() {
            job.record.inputs.note_path(&job.project.join(local_path(name)), without);
        }
    }
    if !has_editable {
        return Ok(file.to_owned());
    }
    let rewritten = job.scratch.join("not-editable.txt");
    fs::write(&rewritten, lines.join("\n")).map(|()| rewritten)
}

/// The file's lines, with those of the files that it includes. `None` if it can't be read.
pub(super) fn with_included(file: &Path, job: &mut Job<'_>) -> Option<Vec<String>> {
    // Its local packages count only if pip gets the file.
    let packages = job.record.packages.len();
    let mut reader = Reader { job, lines: Vec::new(), has_editable: false };
    let lines = reader.read(file, 0).ok().map(|()| reader.lines);
    job.record.packages.truncate(packages);
    lines
}

/// One for each requirement or option.
pub(super) fn lines(text: &str) -> Vec<String> {
    let joined = Vec::from_iter(text.lines().map(without_comment)).join("\n").replace("\\\n", "");
    joined.lines().map(str::trim).filter(|line| !line.is_empty()).map(str::to_owned).collect()
}

/// `None` for an option, a path or a URL.
pub(super) fn name_in_index(line: &str) -> Option<&str> {
    let is_named = line.starts_with(char::is_alphanumeric) && !line.contains(['/', '@']);
    line.split(|c: char| !c.is_alphanumeric() && !"-_.".contains(c)).next().filter(|_| is_named)
}

pub(super) fn extras(line: &str) -> impl Iterator<Item = &str> {
    line.split(['[', ']']).nth(1).into_iter().flat_map(|list| list.split(',')).map(str::trim)
}

/// The form in which the names of packages are compared.
pub(super) fn normalized(name: &str) -> String {
    name.to_ascii_lowercase().replace(['_', '.'], "-")
}

impl Reader<'_, '_> {
    fn read(&mut self, file: &Path, depth: usize) -> io::Result<()> {
        if depth > MOST_NESTED {
            return Err(io::Error::other(format!("`{}` includes itself: remove that -r", file.display())));
        }
        if !file.starts_with(&self.job.scratch) {
            self.job.record.inputs.note_path(file, &[]);
        }
        let bytes = fs::read(file).map_err(unreadable(file))?;
        let text = text::decode(bytes.clone()).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into_owned());
        for line in lines(&text) {
            let line = self.expanded(&line);
            let beside = |short, long| {
                let path = file.with_file_name("").join(local_path(option(&line, short, long)?));
                path.exists().then_some(path)
            };
            if let Some(included) = beside("-r", "--requirement") {
                self.read(&included, depth + 1)?;
            } else if let Some(constraints) = beside("-c", "--constraint") {
                self.add_option("-c", &constraints, &[]);
            } else if let Some(wheels) = beside("-f", "--find-links") {
                self.add_option("-f", &wheels, &ONLY_PACKAGES);
            } else if let Some(package) = option(&line, "-e", "--editable") {
                self.has_editable = true;
                self.add_package(&not_editable(package));
            } else {
                self.add_package(&line);
            }
        }
        Ok(())
    }

    /// Replaces `${VARIABLE}`, as pip does.
    fn expanded(&mut self, line: &str) -> String {
        let names = line.split("${").skip(1).filter_map(|rest| Some(rest.split_once('}')?.0));
        names.fold(line.to_owned(), |line, name| {
            self.job.record.inputs.note(Input::Variable(name.to_owned()));
            env::var(name).map(|value| line.replace(&format!("${{{name}}}"), &value)).unwrap_or(line)
        })
    }

    fn add_option(&mut self, option: &str, path: &Path, without: &[&str]) {
        self.job.record.inputs.note_path(path, without);
        self.lines.push(format!("{option} \"{}\"", path.display()));
    }

    fn add_package(&mut self, line: &str) {
        let place = line.find("file:").map_or(line, |at| &line[at..]);
        let place = place.split(" --").flat_map(|place| place.split([';', '[', '#'])).next().unwrap_or(place).trim();
        let path = self.job.project.join(local_path(place));
        if place.contains(['/', '.', ':']) && path.exists() {
            self.job.record.note_package(&path);
        }
        self.lines.push(line.to_owned());
    }
}

fn without_comment(line: &str) -> &str {
    let mut starts = line.match_indices('#').map(|(at, _)| &line[..at]);
    starts.find(|before| before.is_empty() || before.ends_with(char::is_whitespace)).unwrap_or(line)
}

fn option<'a>(line: &'a str, short: &str, long: &str) -> Option<&'a str> {
    let value = line.strip_prefix(long).or_else(|| line.strip_prefix(short))?;
    Some(text::unquoted(value.trim_start_matches('=')))
}

/// Without `-e`, pip takes a bare name for that of a package in its index.
fn not_editable(package: &str) -> String {
    if package.contains(':') {
        return package.to_owned();
    }
    Path::new(".").join(package.split_once("#egg=").map_or(package, |(path, _)| path)).display().to_string()
}

fn local_path(path_or_url: &str) -> String {
    let url = ["file://localhost", "file://", "file:"].iter().find_map(|scheme| path_or_url.strip_prefix(scheme));
    url.map_or_else(|| path_or_url.to_owned(), |url| percent_decode_str(url).decode_utf8_lossy().into_owned())
}
