//! Tells whether a program has all that it has acknowledged in its files. Many, such as Redis, save only when they stop.
//!
//! It does not read a database's configuration files.

use std::path::Path;
use std::{fs, io};

/// Without these options, the known databases write each transaction to their files before they acknowledge it.
const LAZY_COMMITS: [&str; 2] = ["synchronous_commit", "flush_log_at_trx_commit"];

/// `process` is its folder in `/proc`. Blocks.
pub(super) fn survives_kill(process: &Path) -> bool {
    let read = |file| fs::read_to_string(process.join(file)).unwrap_or_default();
    let arguments = read("cmdline").replace('-', "_");
    let logs_all = match read("comm").trim_end() {
        "postgres" => logs_all_tables(&process.join("cwd")).unwrap_or(false),
        "mariadbd" | "mysqld" => true,
        _ => false,
    };
    logs_all && !LAZY_COMMITS.iter().any(|option| arguments.contains(option))
}

/// PostgreSQL's recovery empties each unlogged table, which has a fork named `init`. A tablespace may have such tables too.
fn logs_all_tables(data: &Path) -> io::Result<bool> {
    for database in fs::read_dir(data.join("base"))? {
        for file in fs::read_dir(database?.path())? {
            if file?.file_name().as_encoded_bytes().ends_with(b"_init") {
                return Ok(false);
            }
        }
    }
    Ok(fs::read_dir(data.join("pg_tblspc"))?.next().is_none())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn survives(program: &str, arguments: &str, table: &str) -> bool {
        let process = tempfile::tempdir().unwrap();
        for folder in ["cwd/base/5", "cwd/pg_tblspc"] {
            fs::create_dir_all(process.path().join(folder)).unwrap();
        }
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
        assert!(!survives("postgres\n", "postgres\0", "../../pg_tblspc/16400"));
    }
}
