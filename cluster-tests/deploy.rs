//! What a deployment rests on: the text of its files, and how the program is linked.

use elf::abi::{DF_BIND_NOW, DT_FLAGS, PT_GNU_RELRO};
use elf::{ElfBytes, endian::AnyEndian};

const COMPOSE: &str = include_str!("../deploy/compose/docker-compose.yml");

/// From a network of their own they would not reach images that actions name: Docker lets no bridge talk to another.
#[test]
fn agents_of_the_compose_file_use_their_hosts_network_and_listen_on_loopback() {
    let (common, services) = COMPOSE.split_once("\nservices:\n").unwrap();
    assert!(common.lines().any(|line| line == "  network_mode: host"), "{common}");
    let agents: Vec<&str> = services.split("    <<: *agent\n").skip(1).collect();
    assert_eq!(agents.len(), 3, "{services}");
    for agent in agents {
        assert!(agent.contains("--mesh 127.0.0.1:") && agent.contains("--api 127.0.0.1:"), "{agent}");
        assert!(!agent.contains("network") && !agent.contains("ports:"), "{agent}");
    }
}

#[test]
fn the_program_is_linked_with_full_relro() {
    let bytes = std::fs::read(env!("CARGO_BIN_EXE_embermesh")).unwrap();
    let program = ElfBytes::<AnyEndian>::minimal_parse(&bytes).unwrap();
    assert!(program.segments().unwrap().iter().any(|segment| segment.p_type == PT_GNU_RELRO));
    let flags = program.dynamic().unwrap().unwrap().iter().find(|entry| entry.d_tag == DT_FLAGS).unwrap();
    assert_ne!(flags.d_val() & DF_BIND_NOW as u64, 0);
}

#[test]
fn the_program_names_its_commit_and_makes_its_man_pages_and_completions() {
    let folder = tempfile::tempdir().unwrap();
    let says = |args: &[&str]| {
        let ran = std::process::Command::new(env!("CARGO_BIN_EXE_embermesh")).args(args).current_dir(&folder).output();
        String::from_utf8(ran.unwrap().stdout).unwrap()
    };
    assert!(says(&["--version"]).contains(env!("BUILT_FROM")));
    assert!(["bash", "zsh", "fish"].iter().all(|shell| says(&["completions", shell]).contains("rollback")));
    says(&["__manual"]);
    assert!(std::fs::read_to_string(folder.path().join("embermesh-action-rollback.1")).unwrap().contains("force"));
}
