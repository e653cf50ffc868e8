//! Which processes are in a container, read from /proc.
//!
//! A container with a PID namespace consists of that namespace and those nested in it. Any other container consists of
//! its supervisor's descendants and session. One pass over /proc serves any number of containers.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use embermesh_host::pace;

/// Bounds the walk up the process tree, because PID reuse during the walk could create a cycle.
const MOST_GENERATIONS: usize = 100;
/// Bounds the walk down the process tree, which may grow meanwhile.
const MOST_WALKED: usize = 1000;

/// What makes a process a member.
#[derive(Debug, Clone)]
pub(super) enum Scope {
    /// The target of a member's `ns/pid` link, such as `pid:[4026532000]`. The open file keeps the namespace alive, so
    /// that the kernel can't reuse its number.
    Namespace { link: OsString, _held: Arc<File> },
    /// The descendants and the session of this process, excluding the process itself. Valid only until shortly after
    /// the process is reaped, because its PID may be reused.
    Supervisor(i32),
}

impl Scope {
    /// The narrowest scope for what `supervisor` has started.
    pub(super) fn of(supervisor: i32) -> Scope {
        Self::namespace_below(supervisor).unwrap_or(Scope::Supervisor(supervisor))
    }

    /// `None` if the supervisor's children share its namespace.
    fn namespace_below(supervisor: i32) -> Option<Scope> {
        let own = fs::read_link(format!("/proc/{supervisor}/ns/pid")).ok()?;
        let children = format!("/proc/{supervisor}/ns/pid_for_children");
        let held = Arc::new(File::open(&children).ok()?);
        let link = fs::read_link(&children).ok()?;
        (link != own).then(|| Scope::Namespace { link: link.into_os_string(), _held: held })
    }
}

/// The members of `scope` at this moment, zombies included.
pub(super) fn members(scope: &Scope) -> io::Result<Vec<i32>> {
    Ok(members_of(&[scope])?.pop().unwrap_or_default())
}

/// The descendants of `supervisor`, without a pass over all of /proc. Orphans stay among them, because the container's
/// first process or the supervisor adopts them. The list is exact only while they are stopped. `None` if the kernel does
/// not list children.
pub(super) fn walk(supervisor: i32) -> Option<Vec<i32>> {
    let numbers = |list: String| list.split_ascii_whitespace().filter_map(|pid| pid.parse().ok()).collect::<Vec<i32>>();
    let mut found = numbers(fs::read_to_string(format!("/proc/{supervisor}/task/{supervisor}/children")).ok()?);
    let mut next = 0;
    while let Some(pid) = found.get(next).filter(|_| next < MOST_WALKED) {
        let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
        found.extend(
            threads.filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok()).flat_map(numbers),
        );
        next += 1;
    }
    (next < MOST_WALKED).then_some(found)
}

/// The members of each scope, in their order.
pub(super) fn members_of(scopes: &[&Scope]) -> io::Result<Vec<Vec<i32>>> {
    let mut found = vec![Vec::new(); scopes.len()];
    let namespaces: HashMap<&OsString, usize> = scopes
        .iter()
        .enumerate()
        .filter_map(|(index, scope)| match scope {
            Scope::Namespace { link, .. } => Some((link, index)),
            Scope::Supervisor(_) => None,
        })
        .collect();
    let by_tree = namespaces.len() < scopes.len();
    let mut tree = Vec::new();
    let own = fs::read_link("/proc/self/ns/pid").ok().map(PathBuf::into_os_string);
    let mut elsewhere = HashSet::new();
    for entry in fs::read_dir("/proc")? {
        pace::give_way();
        let Some(pid) = entry?.file_name().to_str().and_then(|name| name.parse::<i32>().ok()) else { continue };
        if !namespaces.is_empty()
            && let Ok(link) = fs::read_link(format!("/proc/{pid}/ns/pid")).map(PathBuf::into_os_string)
        {
            match namespaces.get(&link) {
                Some(index) => found[*index].push(pid),
                None if own.as_ref() != Some(&link) => drop(elsewhere.insert(pid)),
                None => {}
            }
        }
        if by_tree && let Some(stat) = Stat::read(pid) {
            tree.push((pid, stat));
        }
    }
    add_nested(&mut found, elsewhere);
    for (index, scope) in scopes.iter().enumerate() {
        if let Scope::Supervisor(supervisor) = scope {
            found[index] = descendants(*supervisor, &tree);
        }
    }
    Ok(found)
}

/// Adds processes in other namespaces that descend from a member.
fn add_nested(found: &mut [Vec<i32>], elsewhere: HashSet<i32>) {
    let members: HashMap<i32, usize> =
        found.iter().enumerate().flat_map(|(index, pids)| pids.iter().map(move |pid| (*pid, index))).collect();
    for pid in &elsewhere {
        let mut above = *pid;
        for _ in 0..MOST_GENERATIONS {
            let Some(parent) = Stat::read(above).map(|stat| stat.parent) else { break };
            if let Some(index) = members.get(&parent) {
                found[*index].push(*pid);
            }
            if !elsewhere.contains(&parent) {
                break;
            }
            above = parent;
        }
    }
}

/// What the kernel says about one process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stat {
    pub(super) state: u8,
    parent: i32,
    session: i32,
}

impl Stat {
    /// `None` if the process no longer exists.
    pub(super) fn read(pid: i32) -> Option<Stat> {
        Self::parse(&fs::read(format!("/proc/{pid}/stat")).ok()?)
    }

    pub(super) fn is_stopped(self) -> bool {
        self.state == b'T'
    }

    fn parse(line: &[u8]) -> Option<Stat> {
        // The name comes in brackets, and may hold brackets and spaces itself.
        let after_name = line.iter().rposition(|byte| *byte == b')')? + 1;
        let mut fields = std::str::from_utf8(&line[after_name..]).ok()?.split_ascii_whitespace();
        Some(Stat {
            state: *fields.next()?.as_bytes().first()?,
            parent: fields.next()?.parse().ok()?,
            session: fields.nth(1)?.parse().ok()?,
        })
    }
}

fn descendants(supervisor: i32, tree: &[(i32, Stat)]) -> Vec<i32> {
    let mut members: HashSet<i32> = HashSet::from([supervisor]);
    members.extend(tree.iter().filter(|(_, stat)| stat.session == supervisor).map(|(pid, _)| *pid));
    // Children usually have larger PIDs than their parents and come later. Repeat to find the others.
    loop {
        let before = members.len();
        for (pid, stat) in tree {
            if members.contains(&stat.parent) {
                members.insert(*pid);
            }
        }
        if members.len() == before {
            break;
        }
    }
    members.remove(&supervisor);
    members.into_iter().collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_name_with_brackets_and_spaces_does_not_shift_the_fields() {
        let stat = Stat::parse(b"12 (a) b) c) S 7 12 9 0 -1").unwrap();
        assert_eq!((stat.state, stat.parent, stat.session), (b'S', 7, 9));
    }

    #[test]
    fn rubbish_is_no_stat() {
        for line in [&b""[..], b"12", b"12 (a", b"12 (a) S", b"12 (a) S x 1 2"] {
            assert_eq!(Stat::parse(line), None);
        }
    }

    #[test]
    fn descendants_are_found_in_any_order_and_by_session() {
        let stat = |parent, session| Stat { state: b'S', parent, session };
        let tree = [(3, stat(9, 3)), (9, stat(20, 9)), (20, stat(1, 20)), (21, stat(1, 20)), (30, stat(1, 30))];
        let mut found = descendants(20, &tree);
        found.sort_unstable();
        assert_eq!(found, [3, 9, 21]);
    }

    #[test]
    #[ignore = "needs root"]
    fn a_namespace_within_a_containers_is_part_of_it() {
        let nested = ["--pid", "--fork", "--kill-child", "unshare", "--pid", "--fork", "--kill-child", "sleep", "60"];
        let mut outer = std::process::Command::new("unshare").args(nested).spawn().unwrap();
        let supervisor = outer.id().cast_signed();
        let began = std::time::Instant::now();
        let all = loop {
            // The child namespace appears shortly after the process starts.
            let found = Scope::namespace_below(supervisor).map_or_else(Vec::new, |scope| members(&scope).unwrap());
            let over = outer.try_wait().unwrap().is_some() || began.elapsed().as_secs() > 10;
            if found.len() == 2 || over {
                break found;
            }
            std::thread::yield_now();
        };
        outer.kill().ok();
        outer.wait().unwrap();
        assert_eq!(all.len(), 2, "{all:?}");
    }

    #[test]
    fn this_process_is_a_member_of_its_own_namespace() {
        let own = fs::read_link("/proc/self/ns/pid").unwrap().into_os_string();
        let pid = std::process::id().cast_signed();
        let held = Arc::new(File::open("/proc/self/ns/pid").unwrap());
        assert!(members(&Scope::Namespace { link: own, _held: held }).unwrap().contains(&pid));
    }
}
