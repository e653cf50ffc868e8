//! What stays on the user's machine.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::process::Command;

use tempfile::TempDir;

use crate::commands::cli::deploy::PackArgs;
use crate::commands::folder::{Form, Listing};

struct Project {
    top: TempDir,
    args: PackArgs,
}

impl Project {
    fn ignoring(patterns: &str) -> Self {
        let project = Self { top: TempDir::new().unwrap(), args: PackArgs::default() };
        project.save(".gitignore", patterns.replace(' ', "\n"));
        project
    }

    fn save(&self, name: &str, content: impl AsRef<[u8]>) {
        let file = self.top.path().join(name);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, content).unwrap();
    }

    fn listing(&self, folder: &str) -> Listing {
        Listing::of(&self.top.path().join(folder), &self.args).unwrap()
    }

    /// Makes those of the files that are missing, and packs the folder.
    #[track_caller]
    fn expect(&self, folder: &str, packed: &str, at_home: &str) {
        for name in packed.split_whitespace().chain(at_home.split_whitespace()) {
            let name = format!("{folder}/{name}");
            if !self.top.path().join(&name).exists() {
                self.save(&name, "");
            }
        }
        let listing = self.listing(folder);
        let has = |name: &&str| listing.entries.iter().any(|it| it.form != Form::Folder && *it.name == **name);
        let missing = Vec::from_iter(packed.split_whitespace().filter(|name| !has(name)));
        let leaked = Vec::from_iter(at_home.split_whitespace().filter(has));
        assert!(missing.is_empty() && leaked.is_empty(), "missing {missing:?}, leaked {leaked:?}");
    }

    fn ask_for(&mut self, patterns: &str) {
        self.args.exclude = patterns.split(' ').map(str::to_owned).collect();
    }
}

/// Has the form of a key, and is none.
fn key() -> String {
    let label = "PRIVATE KEY";
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", "A".repeat(64))
}

#[test]
fn what_any_ignore_file_of_git_names_stays_at_home() {
    let project = Project::ignoring("*.sql /site/notes/ !schema.sql");
    project.save("clone/info/exclude", "mine");
    project.save("clone/worktrees/w/commondir", "../..\n");
    project.save(".git", "gitdir: clone/worktrees/w\n");
    project.save("site/a/.gitignore", b"# f\xfcr Ada\r\n/draft\r\n!kept.sql\r\n");
    project.expect("site", "a/kept.sql b/draft draft schema.sql", "a/draft b/kept.sql dump.sql mine notes/schema.sql");
}

#[test]
#[ignore = "needs git"]
fn a_tracked_file_is_packed_although_a_pattern_matches_unless_it_is_a_secret() {
    let project = Project::ignoring("*.sql data/");
    project.save(".dockerignore", "*.md\n*.csv");
    project.save("unwanted", "mine");
    for name in ["schema.sql", "data/seed/a.json", ".env", "help.md", "people.csv"] {
        project.save(name, "");
    }
    let line = "git init -q && git add -f . && git config core.excludesFile unwanted";
    assert!(Command::new("sh").args(["-c", line]).current_dir(project.top.path()).status().unwrap().success());
    project.expect(
        ".",
        "schema.sql data/seed/a.json help.md",
        "dump.sql data/seed/b.json .env todo.md people.csv mine",
    );
}

#[test]
fn what_was_built_or_installed_is_packed_without_the_data_in_it() {
    let project =
        Project::ignoring("dist/ /build/* .next node_modules vendor staticfiles *.sql *.js *.so logs old deps/ six*");
    project.save("virtualenv/.gitignore", "*");
    project.save("deps/a-1.dist-info/RECORD", "a/b.py,,");
    project.save("six-1.dist-info/RECORD", "six.py,,\nsix-1.dist-info/RECORD,,");
    project.expect(
        ".",
        "dist/a.js dist/logs/index.html build/a build/a.csv .next/BUILD_ID web/node_modules/a/logs/b.sql vendor/a/b.sql staticfiles/a \
         virtualenv/bin/a fast.so app.ts app.js deps/a/b.py six.py six-1.dist-info/RECORD",
        "dist/dump.sql logs/a config.js old/dist/a.js old/node_modules/a/b old/a.so",
    );
}

#[test]
fn a_folder_that_is_only_named_like_a_built_one_keeps_its_ignored_files_at_home() {
    let project = Project::ignoring("*.pdf public/avatars");
    project.expect(
        ".",
        "build/make.sh vendor/list.py public/a",
        "build/a.pdf vendor/acme/deal.pdf public/avatars/ada.png",
    );
}

#[test]
fn an_ignored_public_folder_is_packed_only_where_a_build_makes_it() {
    let project = Project::ignoring("public");
    project.expect(".", "public/a.png web/package.json web/public/a.png", "storage/app/public/a.png");
}

#[test]
fn a_program_that_has_a_key_is_found_unless_it_is_a_test() {
    let project = Project::ignoring("");
    project.save("test_login.py", key());
    assert_eq!(project.listing(".").program_with_key(), None);
    project.save("login.py", key());
    assert_eq!(project.listing(".").program_with_key(), Some("login.py"));
}

#[test]
fn a_folder_that_is_itself_ignored_is_packed_if_it_is_the_one_deployed() {
    for patterns in ["dist scratch *.js *.sql", "* *.sql", "dist/* scratch/** *.sql"] {
        let project = Project::ignoring(patterns);
        project.save(".git/HEAD", "");
        project.save("scratch/site/.gitignore", "notes");
        project.expect("dist", "index.html a/b.js", ".env dump.sql");
        project.expect("scratch/site", "index.html a/b.js", "notes dump.sql");
    }
}

#[test]
fn what_a_command_starts_is_packed_but_not_the_data_that_it_names() {
    let mut project = Project::ignoring("/server tmp gen www api *.db *.txt *.yaml cache .env");
    project.save("start.sh", "# see plan.txt\nrm -r cache pid.txt\nexec tmp/main");
    project.save("package.json", r#"{"scripts": {"start": "node api/main.js"}}"#);
    project.save("tmp/main", "");
    fs::set_permissions(project.top.path().join("tmp/main"), fs::Permissions::from_mode(0o755)).unwrap();
    project.args.commands =
        vec!["./server --config=a.yaml -d www app.db .env".into(), "sh start.sh; node gen/a.js".into()];
    project.expect(
        ".",
        "server a.yaml www/index.html www/a.png tmp/main gen/a.js gen/b.js api/main.js",
        "app.db .env b.yaml tmp/other plan.txt pid.txt cache/a",
    );
}

#[test]
fn a_dockerignore_is_read_as_docker_reads_it() {
    let project = Project::ignoring("");
    project.save(".dockerignore", "notes\n./data/\n!data/seed/*.json\n**/*.bak\nnode_modules\n");
    project.expect(".", "app/notes data/seed/a.json node_modules/a/b", "notes data/seed/a.txt data/b app/a.bak");
}

#[test]
fn secrets_stay_at_home_also_in_built_folders_but_a_module_keeps_its_own_keys() {
    let project = Project::ignoring("dist node_modules");
    for name in ["notes", "dist/tls.pem", "node_modules/a/test/key.pem", "node_modules/stray.pem", "lib/a/key.pem"] {
        project.save(name, key());
    }
    project.save("account.json", serde_json::json!({"private_key": key()}).to_string());
    project.save("parse.py", format!("pem = f'''{}'''", key().replace(&"A".repeat(64), "{body}")));
    project.save("jwt.key", key().replace("PRIVATE", "PUBLIC"));
    project.save("lib/a-1.dist-info/RECORD", "a/key.pem,,");
    project.expect(
        ".",
        ".env.example parse.py jwt.key truststore.jks node_modules/a/test/key.pem node_modules/process.env/a.js \
         vendor/a/b/test.p12 lib/a/key.pem",
        ".env a/.ENV.local prod.env .aws/config config/master.key notes account.json dist/.env dist/tls.pem \
         node_modules/a/.npmrc node_modules/stray.pem",
    );
}

#[test]
fn a_pattern_brings_back_what_it_names_and_no_secret_beside_it() {
    let mut project = Project::ignoring("data models *.sql .env");
    project.ask_for("!data !models/a/*.onnx !.env !.aws !keys/* !app");
    project.expect(
        ".",
        "data/a data/b.sql models/a/b.onnx .env .aws/config keys/list app/a",
        "data/a.key models/a/c keys/a.key app/dump.sql",
    );
}

#[test]
fn a_link_carries_nothing_private_along() {
    let mut project = Project::ignoring("");
    project.save("site/.gitignore", "*.sql");
    project.args.follow_links = true;
    project.expect(".", "site/a", ".aws/credentials site/.env site/dump.sql");
    for (link, target) in [("b", "a"), ("c", ".env"), ("d", "dump.sql"), ("e", "../.aws/credentials")] {
        symlink(target, project.top.path().join("site").join(link)).unwrap();
    }
    project.expect("site", "a b", "c d e");
}

#[test]
fn the_remarks_name_what_stays_at_home_and_a_pattern_that_brings_it_back() {
    let mut project = Project::ignoring("*.sqlite3 instance .env");
    project.expect(".", "a", "[1].sqlite3 instance/app.db .env a.key");
    let said = project.listing(".").remarks(".", false).join("\n");
    for words in [
        "left out what git ignores: [1].sqlite3, instance\n",
        "without the data of these databases, which stay on this machine: [1].sqlite3, instance/app.db\n",
        "may hold secrets: .env, a.key;",
        r"`!/\[1].sqlite3`",
    ] {
        assert!(said.contains(words), "{words}: {said}");
    }
    project.ask_for(r"!/\[1].sqlite3");
    project.expect(".", "[1].sqlite3", "");
}
