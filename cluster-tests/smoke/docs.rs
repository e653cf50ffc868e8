//! Checks the manual's links, and the parts of it that are rendered from the code.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use crate::support::Plan;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const PROTOCOL: &str = include_str!("../../docs/internals/protocol.md");
const LIST: &str = include_str!("../../crates/core/src/history/invariants.rs");
const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../core/src/history/invariants");
const HEADER: &str = "| invariant | statement |\n| --- | --- |\n";

/// Renders the two string literals that a module passes to `Invariant::named`.
fn row(module: &str) -> String {
    let source = std::fs::read_to_string(format!("{FOLDER}/{module}.rs")).unwrap();
    let arguments = source.split_once("Invariant::named(").unwrap().1.replace("\\\"", "&quot;");
    let mut literals = arguments.split('"').skip(1).step_by(2);
    let name = literals.next().unwrap();
    let statement: String = literals.next().unwrap().split("\\\n").map(str::trim_start).collect();
    format!("| {name} | {statement} |\n")
}

#[test]
fn the_protocol_lists_the_invariants_as_the_code_states_them() {
    let rows: String = LIST.lines().filter_map(|line| line.trim().strip_suffix("::INVARIANT,")).map(row).collect();
    assert!(!rows.is_empty(), "found no entry of INVARIANTS in invariants.rs");
    let after_header = PROTOCOL.split_once(HEADER).unwrap_or_default().1;
    let listed: String = after_header.split_inclusive('\n').take_while(|line| line.starts_with('|')).collect();
    assert!(listed == rows, "replace the table of invariants in docs/internals/protocol.md with:\n\n{HEADER}{rows}");
}

#[test]
fn the_table_of_metrics_has_those_of_a_node_and_no_other() {
    let scraped = String::from_utf8(Plan::nodes(1).start()[1].get("/metrics").body).unwrap();
    let real = BTreeSet::from_iter(scraped.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()));
    let page = prose(&Path::new(ROOT).join("docs/reference/metrics.md"));
    let first_cells = page.iter().filter_map(|line| line.split('|').nth(1));
    let listed =
        first_cells.flat_map(|cell| cell.split(['`', '{'])).filter(|word| word.starts_with("embermesh_")).collect();
    let differing = Vec::from_iter(real.symmetric_difference(&listed));
    assert!(differing.is_empty(), "only the node or only the manual has {differing:?}");
}

#[test]
fn every_relative_link_in_a_markdown_file_leads_somewhere() {
    let (mut checked, mut broken) = (0, Vec::new());
    for page in files(Path::new(ROOT), "md") {
        for line in prose(&page) {
            let outside_code: String = line.split('`').step_by(2).collect();
            let links = outside_code.split("](").skip(1).filter_map(|rest| rest.split([')', ' ']).next());
            for link in links.filter(|link| !link.contains(':')) {
                let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
                let target = if path.is_empty() { page.clone() } else { page.with_file_name(path) };
                checked += 1;
                if !exists(&target, anchor) {
                    broken.push(format!("{}: {link}", page.strip_prefix(ROOT).unwrap().display()));
                }
            }
        }
    }
    assert!(checked > 0, "found no link");
    assert!(broken.is_empty(), "these links lead nowhere:\n{}", broken.join("\n"));
}

#[test]
fn every_page_that_a_rust_source_names_exists() {
    const PAGE_OF_REDB: &str = "docs/design.md";
    let (mut checked, mut broken) = (0, Vec::new());
    for source in files(Path::new(ROOT), "rs") {
        let text = std::fs::read_to_string(&source).unwrap();
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"/._-#:".contains(c));
        let paths = words.filter(|word| !word.contains("://")).filter_map(|word| word.get(word.find("docs/")?..));
        for link in paths.map(|path| path.trim_end_matches(['.', ':'])) {
            let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
            if path.ends_with(".md") && path != PAGE_OF_REDB {
                checked += 1;
                if !exists(&Path::new(ROOT).join(path), anchor) {
                    broken.push(format!("{}: {link}", source.strip_prefix(ROOT).unwrap().display()));
                }
            }
        }
    }
    assert!(checked > 0, "found no page's name");
    assert!(broken.is_empty(), "these pages or headings don't exist:\n{}", broken.join("\n"));
}

/// The files below `folder` with this extension, without hidden folders and those that builds make.
fn files(folder: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).unwrap().map(Result::unwrap) {
        let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
        if name.starts_with('.') || name == "target" || name == "node_modules" {
            continue;
        }
        if entry.file_type().unwrap().is_dir() {
            found.extend(files(&path, extension));
        } else if path.extension().is_some_and(|its| its == extension) {
            found.push(path);
        }
    }
    found
}

/// The lines of a Markdown file outside its code blocks.
fn prose(page: &Path) -> Vec<String> {
    let text = std::fs::read_to_string(page).unwrap();
    text.split("```").step_by(2).flat_map(str::lines).map(str::to_owned).collect()
}

/// Whether the file exists and, unless `anchor` is empty, has a heading to which GitHub gives that anchor.
fn exists(file: &Path, anchor: &str) -> bool {
    let has_anchor = |line: &String| {
        let title = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        line.starts_with('#') && title.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).eq(anchor.chars())
    };
    file.exists() && (anchor.is_empty() || prose(file).iter().any(has_anchor))
}
