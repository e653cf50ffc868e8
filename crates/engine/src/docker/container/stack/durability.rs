//! Tells whether a program has all that it has acknowledged in its files. Many, such as Redis, save only when they stop.

use std::fs;
use std::path::Path;

/// These write each transaction to their files before they acknowledge it.
const DATABASES: [&str; 3] = ["postgres", "mariadbd", "mysqld"];
/// The options with which they may not.
const LAZY_COMMITS: [&str; 2] = ["synchronous_commit", "flush_log_at_trx_commit"];

/// `process` is its folder in `/proc`. Blocks.
pub(super) fn survives_kill(process: &Path) -> bool {
    let read = |file| fs::read_to_string(process.join(file)).unwrap_or_default();
    let arguments = read("cmdline").replace('-', "_");
    DATABASES.contains(&read("comm").trim_end())
        && !LAZY_COMMITS.iter().any(|option| arguments.contains(option))
        && !has_unlogged_tables(&process.join("cwd"))
}

/// PostgreSQL empties those in a recovery, from their forks named `init`.
fn has_unlogged_tables(data: &Path) -> bool {
    let list = |folder: &Path| fs::read_dir(folder).into_iter().flatten().flatten();
    let mut files = list(&data.join("base")).flat_map(|database| list(&database.path()));
    files.any(|file| file.file_name().as_encoded_bytes().ends_with(b"_init"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn survives(program: &str, arguments: &str, table: &str) -> bool {
        let process = tempfile::tempdir().unwrap();
        fs::create_dir_all(process.path().join("cwd/base/5")).unwrap();
        for (file, text) in [("comm", program), ("cmdline", arguments), (&format!("cwd/base/5/{table}"), "")] {
            fs::write(process.path().join(file), text).unwrap();
        }
        survives_kill(process.path())
    }

    #[test]
    fn only_a_database_that_logs_each_commit_at_once_survives_a_kill() {
        assert!(survives("postgres\n", "postgres\0", "16384") && survives("mariadbd\n", "mariadbd\0", "16384"));
        assert!(!survives("redis-server\n", "redis-server\0", "16384"));
        assert!(!survives("postgres\n", "postgres\0-c\0synchronous_commit=off\0", "16384"));
        assert!(!survives("mysqld\n", "mysqld\0--innodb-flush-log-at-trx-commit=0\0", "16384"));
        assert!(!survives("postgres\n", "postgres\0", "16384_init"));
    }
}
