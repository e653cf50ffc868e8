//! Hosts whose `nsswitch.conf` names a module, such as myhostname or mdns4_minimal.

use std::fs;
use std::process::Command;

use crate::support::agent::BINARY;
use crate::support::{Place, Settings, Start as _, expect_words, until};

#[test]
#[ignore = "needs root"]
fn a_module_of_the_host_is_never_loaded_and_its_hosts_and_users_are_found() {
    let place = Place::new();
    let folder = place.file("host");
    fs::create_dir(&folder).unwrap();
    for (name, text) in [
        ("module.c", include_str!("name_service.c")),
        ("nsswitch.conf", "passwd: files test\nhosts: files test dns\n"),
        ("resolv.conf", "nameserver 127.0.0.99\n"),
        ("passwd", ""),
    ] {
        fs::write(folder.join(name), text).unwrap();
    }
    let compile = ["-shared", "-fPIC", "-o", "libnss_test.so.2", "module.c"];
    assert!(Command::new("cc").args(compile).current_dir(&folder).status().unwrap().success());
    let enter = r#"for file in resolv.conf passwd nsswitch.conf; do mount --bind "$0/$file" /etc/$file; done
        exec env -u HOME -u XDG_CONFIG_HOME LD_LIBRARY_PATH="$0" HOME_OF_ACCOUNT="$0" "$@""#;
    let wrapper = ["unshare", "--mount", "sh", "-ec", enter, folder.to_str().unwrap()].map(str::to_owned).to_vec();
    let run = |line: &str| {
        let output = Command::new(&wrapper[0]).args(&wrapper[1..]).arg(BINARY).args(line.split(' ')).output().unwrap();
        (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };

    let mut first = Settings::new(&place, "n1").set("EMBERMESH_LISTEN_NAMES", "peer.test").start();
    let seed = format!("--join=peer.test:{}", first.mesh_addr().port());
    let second = Settings { wrapper: wrapper.clone(), ..Settings::new(&place, "n2") };
    let mut second = second.arg("--join=nobody.test:1").arg(&seed).start();
    until("n2 has joined by name", || first.member_state("n2").as_deref() == Some("live"));

    let api = format!("http://peer.test:{}", first.settings.api.port());
    expect_words(&run(&format!("members --api {api}")).1, &["n1 (self)", "n2"]);
    let (code, said) = run("members --api http://nobody.test:1");
    assert!(code.is_some_and(|code| code != 0) && said.contains("nobody.test"), "{code:?}: {said}");
    let (_, said) = run(&format!("context set there --api {api}"));
    assert!(folder.join(".config/embermesh/contexts.toml").exists(), "{said}");
    second.stop();
    first.stop();
}
