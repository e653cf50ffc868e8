//! Cuts the power at each sync of a real agent. strace records what the agent does to its data folder and what it answers.
//! The test replays that on a disk that keeps only what POSIX promises, and starts an agent on what is left.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use embermesh_store::volumes::{Room, StoredVolume, UndoOutcome};
use serde_json::json;

use crate::services::Site;
use crate::support::api::{action_path, text};
use crate::support::{Agent, Place, Plan, Settings, Start as _, soon};

const CALLS: &str = "trace=/^(mkdir|open|rename|unlink)(at2?)?$,write,writev,sendto,pwrite64,ftruncate,fsync,fdatasync";
const VOLUMES: &str = "/mesh/v1/namespaces/guest/volumes";
const SECRETS: &str = "/mesh/v1/namespaces/guest/secrets";

/// Folders, and files with their content.
type Image = BTreeMap<PathBuf, Option<Vec<u8>>>;

/// What the page cache has, and what has been synced.
#[derive(Default)]
struct Cached<T> {
    now: T,
    synced: T,
}

#[derive(Default)]
struct Disk {
    /// A file's name leads to its place in `files`.
    names: Cached<BTreeMap<PathBuf, Option<usize>>>,
    files: Vec<Cached<Vec<u8>>>,
}

/// A line of strace's output.
struct Call<'a> {
    name: &'a str,
    line: &'a str,
    /// The arguments in quotes.
    strings: Vec<Vec<u8>>,
    /// The path of the last file descriptor, which may be the result.
    file: PathBuf,
}

#[test]
#[ignore = "needs strace"]
fn after_a_power_cut_at_any_sync_the_agent_starts_with_all_that_it_has_acknowledged() {
    let place = Place::new();
    let (root, trace) = (place.file("disk"), place.file("trace"));
    let (data_dir, log) = (root.join("lib/n1"), Some(place.file("n1.log")));
    let settings = Settings { data_dir, log, history: None, ..Settings::new(&place, "n1") };
    let settings = settings.set("EMBERMESH_ENGINE_CELL_MEMORY", "0");
    fs::create_dir(&root).unwrap();
    let mut agent = Settings { wrapper: strace(&trace), ..settings.clone() }.start();

    // Each answer has a word that no earlier one has, and promises a path whose answer has another.
    let instance = text(&agent.status(), "instance");
    let mut promises = vec![(instance.clone(), "/mesh/v1/status".to_owned(), instance)];
    agent.create("scripted", &json!({"exec": {"kind": "actionloop:1", "code": "#!/bin/sh\n# its-code\n"}}));
    promises.push(("scripted".into(), format!("{}?code=true", action_path("scripted")), "its-code".into()));
    agent.put(&format!("{SECRETS}/password"), &json!({"value": "hush"})).expect(200);
    agent.create_builtin("repeater", "echo", 1);
    promises.push(("repeater".into(), SECRETS.into(), "password".into()));
    for bytes in [10, 200_000] {
        let answer = agent.post(&action_path("repeater"), &json!({"text": "x".repeat(bytes)})).expect(202);
        let id = text(&answer, "activationId");
        promises.push((id.clone(), format!("/api/v1/namespaces/_/activations/{id}"), id.clone()));
        agent.record(&id);
    }
    let words = Vec::from_iter(promises.iter().map(|(word, ..)| word.as_str()));
    for (image, promised) in stop_and_cut(&mut agent, &trace, &root, &words) {
        restore(&root, &image);
        let mut agent = settings.clone().start();
        for (_, path, word) in &promises[..promised] {
            let answer = soon(path, || Some(agent.get(path)).filter(|answer| answer.status == 200)).json().to_string();
            assert!(answer.contains(word), "{path} lacks {word} with {:?}", image.keys());
        }
        agent.get("/mesh/v1/usage").expect(200);
        assert_eq!(agent.status()["incidents"], json!(null));
        agent.stop();
    }
}

#[test]
#[ignore = "needs strace and Python"]
fn after_a_power_cut_at_any_sync_of_a_move_the_volume_is_whole_and_of_its_generation() {
    let place = Place::new();
    let trace = place.file("trace");
    let traced = |node: Settings| if node.id == "n2" { Settings { wrapper: strace(&trace), ..node } } else { node };
    let mut site = Site::start(Plan::nodes(2).each(traced));
    site.deploy("--volume --prefer node=n1");
    let id = text(&site.mesh[1].get(VOLUMES).json()["volumes"][0], "id");
    // The trace lacks the program's own writes, so they are all made at the other node.
    for to in ["n2", "n1", "n2"] {
        if to == "n2" {
            site.about(1, "/count?bytes=40000");
        }
        site.mesh[2].post(&format!("{VOLUMES}/{id}/move"), &json!({"to": to})).expect(200);
    }
    let root = site.mesh[2].data_dir().join("volumes");
    let words = [r#""generation":1"#, r#""generation":2"#, r#""generation":3"#];
    for (image, moves) in stop_and_cut(site.mesh.agent(2), &trace, &root, &words) {
        restore(&root, &image);
        let Some(volume) = StoredVolume::all(&root).unwrap().pop().transpose().unwrap() else {
            assert_eq!(moves, 0);
            continue;
        };
        volume.apply_journal().unwrap();
        let generation = volume.title.term.generation as usize;
        let count = fs::read(root.join(&id).join("data/count")).unwrap_or_default();
        let sizes: [&[usize]; 4] = [&[0, 40_000], &[40_000], &[40_000, 80_000], &[80_000]];
        assert!(generation >= moves && sizes[generation].contains(&count.len()) && !count.contains(&0), "{volume:?}");
    }
}

#[test]
#[ignore = "needs strace and Python"]
fn after_a_power_cut_at_any_sync_of_a_fill_a_restore_or_an_undo_the_files_and_each_snapshot_are_whole() {
    let place = Place::new();
    let trace = place.file("trace");
    let mut site = Site::start(Plan::nodes(1).each(|node| Settings { wrapper: strace(&trace), ..node }));
    site.deploy("--volume");
    // The trace lacks the program's own writes, so the agent makes all that stay.
    let fill = |bytes| format!("yes | head -c {bytes} > count; tar -c count | embermesh volume fill web - --yes");
    let words = ["filled", "refilled", "restored", "undone"];
    for word in words {
        site.types(&match word {
            "filled" => fill(20_000),
            "refilled" => fill(40_000),
            "restored" => format!("embermesh volume restore web {} --yes", site.snapshots()[2]["id"]),
            _ => "! embermesh deploy web --run ': > $EMBERMESH_VOLUME/count; exit 1'".to_owned(),
        });
        site.mesh[1].put(&format!("{SECRETS}/{word}"), &json!({"value": "done"})).expect(200);
    }
    let root = site.mesh[1].data_dir().join("volumes");
    let mut undos = 0;
    for (image, steps) in stop_and_cut(site.mesh.agent(1), &trace, &root, &words) {
        restore(&root, &image);
        let Some(volume) = StoredVolume::all(&root).unwrap().pop().transpose().unwrap() else { continue };
        let sizes_of_snapshots = volume.kept_snapshots().unwrap().oldest_first.into_iter().map(|snapshot| {
            let (listing, mut packs) = volume.read_snapshot(snapshot.taken.at_ms).unwrap();
            packs.check(&listing.hashes().copied().collect()).unwrap();
            listing.bytes()
        });
        let sizes_of_snapshots = Vec::from_iter(sizes_of_snapshots);
        assert!([0, 0, 20_000, 40_000, 20_000, 0].starts_with(&sizes_of_snapshots), "{sizes_of_snapshots:?}");
        assert!(steps == 0 || sizes_of_snapshots.len() > steps, "{sizes_of_snapshots:?} after {steps} steps");
        if let Some(undo) = volume.pending_undo().unwrap() {
            undos += usize::from(steps == 3);
            match volume.undo(&undo, Room::default(), true, 0, 0).unwrap() {
                UndoOutcome::Undone(_) => {}
                // The first deployment has passed.
                UndoOutcome::Kept => assert!(undo.is_exposed && steps == 0),
                UndoOutcome::Failed(error) => panic!("{error}"),
            }
        }
        volume.apply_journal().unwrap();
        let count = fs::read(root.join(&volume.id).join("data/count")).unwrap_or_default();
        let sizes: [&[usize]; 5] = [&[0, 20_000], &[20_000, 40_000], &[40_000, 20_000], &[20_000], &[20_000]];
        assert!(
            sizes[steps].contains(&count.len()) && !count.contains(&0),
            "{} bytes after {steps} steps",
            count.len()
        );
    }
    assert!(undos > 0, "no cut has met the failed deployment");
}

#[test]
fn calls_that_strace_has_split_in_two_lines_are_replayed() {
    let trace = r#"
7 openat(AT_FDCWD<\x2f>, "\x2f\x66", O_RDWR|O_CREAT, 0666 <unfinished ...>
)   = 3<\x2f\x66>
8 +++ exited with 0 +++
7 pwrite64(3<\x2f\x66>, "\x61", 1, 1 <unfinished ...>
)   = 1
7 ftruncate(3<\x2f\x66>, 3 <unfinished ...>
)   = 0
7 fdatasync(3<\x2f\x66> <unfinished ...>
)   = 0
"#;
    let synced = Image::from([("/f".into(), Some(b"\0a\0".to_vec()))]);
    assert!(cut(trace, Path::new("/"), &[]).contains_key(&synced));
}

fn strace(trace: &Path) -> Vec<String> {
    ["strace", "-Dfqzyxx", "-bexecve", "-s9999999", "-Ao", trace.to_str().unwrap(), "-e", CALLS]
        .map(str::to_owned)
        .into()
}

fn stop_and_cut(agent: &mut Agent, trace: &Path, root: &Path, words: &[&str]) -> BTreeMap<Image, usize> {
    let end = format!("{:<5} +++ exited", agent.pid());
    agent.stop();
    let trace = soon("strace has ended", || fs::read_to_string(trace).ok().filter(|trace| trace.contains(&end)));
    let cuts = cut(&trace, root, words);
    assert_eq!(BTreeSet::from_iter(cuts.values().copied()), BTreeSet::from_iter(0..=words.len()));
    cuts
}

/// What a cut at each sync leaves under `root`, and how many of the answers with these words were sent by then.
fn cut(trace: &str, root: &Path, words: &[&str]) -> BTreeMap<Image, usize> {
    // Another thread's signal or exit splits a call in two lines. With `-z`, strace prints both when the call returns.
    let trace = trace.replace(" <unfinished ...>\n", "");
    let (mut disk, mut promised, mut cuts) = (Disk::default(), 0, BTreeMap::new());
    for call in trace.lines().filter_map(Call::parse) {
        if call.name.ends_with("sync") {
            cuts.extend(disk.after_a_cut(root).map(|image| (image, promised)));
        }
        let sent = String::from_utf8_lossy(&call.strings.concat()).into_owned();
        let is_promise = words.get(promised).is_some_and(|word| sent.contains(word));
        promised += usize::from(sent.starts_with("HTTP/1.1 20") && is_promise);
        disk.replay(&call, root);
    }
    cuts.extend(disk.after_a_cut(root).map(|image| (image, promised)));
    cuts
}

fn restore(root: &Path, image: &Image) {
    fs::remove_dir_all(root).and_then(|()| fs::create_dir(root)).unwrap();
    for (path, content) in image {
        content.as_ref().map_or_else(|| fs::create_dir_all(path), |content| fs::write(path, content)).unwrap();
    }
}

impl Disk {
    fn replay(&mut self, call: &Call<'_>, root: &Path) {
        let Cached { now: names, synced } = &mut self.names;
        let path = |at: usize| PathBuf::from(&*String::from_utf8_lossy(&call.strings[at]));
        let file = names.get(&call.file).copied().flatten().map(|number| &mut self.files[number]);
        match (call.name.trim_end_matches("at2").trim_end_matches("at"), file) {
            ("mkdir", _) if path(0).starts_with(root) => _ = names.insert(path(0), None),
            ("open", None) if call.line.contains("O_CREAT") && call.file.starts_with(root) => {
                names.insert(call.file.clone(), Some(self.files.len()));
                self.files.push(Cached::default());
            }
            ("open", Some(file)) if call.line.contains("O_TRUNC") => file.now.clear(),
            ("rename", _) => _ = names.remove(&path(0)).map(|file| names.insert(path(1), file)),
            ("unlink", _) => _ = names.remove(&call.file.join(path(0))),
            ("write" | "writev", Some(file)) => file.now.extend(call.strings.concat()),
            ("pwrite64", Some(file)) => {
                let (at, data) = (call.last_number(), &call.strings[0]);
                file.now.resize(file.now.len().max(at + data.len()), 0);
                file.now[at..][..data.len()].copy_from_slice(data);
            }
            ("ftruncate", Some(file)) => file.now.resize(call.last_number(), 0),
            ("fsync" | "fdatasync", Some(file)) => file.synced = file.now.clone(),
            ("fsync" | "fdatasync", None) => {
                let is_inside = |path: &PathBuf| path.parent() == Some(&call.file);
                synced.retain(|path, _| !is_inside(path));
                synced.extend(names.clone().into_iter().filter(|(path, _)| is_inside(path)));
            }
            _ => {}
        }
    }

    /// Only what was synced; and all names and overwritten bytes, in files of their synced lengths.
    fn after_a_cut(&self, root: &Path) -> [Image; 2] {
        let image = |names: &BTreeMap<PathBuf, Option<usize>>, content: fn(&Cached<Vec<u8>>) -> Vec<u8>| {
            let is_reachable = |path: &Path| path.ancestors().all(|up| root.starts_with(up) || names.contains_key(up));
            let reachable = names.iter().filter(|(path, _)| is_reachable(path));
            reachable.map(|(path, file)| (path.clone(), file.map(|file| content(&self.files[file])))).collect()
        };
        let overwritten = |file: &Cached<Vec<u8>>| {
            let shared = file.now.len().min(file.synced.len());
            [&file.now[..shared], &file.synced[shared..]].concat()
        };
        [image(&self.names.synced, |file| file.synced.clone()), image(&self.names.now, overwritten)]
    }
}

impl<'a> Call<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let bytes = |text: &str| -> Vec<u8> {
            text.split("\\x").filter_map(|digits| u8::from_str_radix(digits, 16).ok()).collect()
        };
        let name = line.split_once('(')?.0.split_whitespace().last()?;
        assert!(line.contains(" = "), "this call lacks its result, so it can't be replayed: {line}");
        let file = line.rsplit_once('<').and_then(|(_, rest)| rest.split_once('>')).unwrap_or_default().0;
        let strings = line.split('"').skip(1).step_by(2).map(bytes).collect();
        Some(Self { name, line, strings, file: String::from_utf8(bytes(file)).ok()?.into() })
    }

    fn last_number(&self) -> usize {
        self.line.rsplit_once(", ").unwrap().1.split_once(')').unwrap().0.parse().unwrap()
    }
}
