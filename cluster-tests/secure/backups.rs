//! A secured mesh comes back on other hosts from its backup.

use std::fs;

use super::{all_live, secured};
use crate::support::hosts::Hosts;
use crate::support::{expect_words, until};

const INGRESS: &str = "--ingress 127.0.0.1:8080";
const VISIT: &str = "curl -sS --connect-to ::127.0.0.1:8080 http://web.guest.localhost";

#[test]
#[ignore = "needs root and Python"]
fn one_command_beside_join_brings_the_keys_secrets_and_data_of_a_lost_mesh_to_other_hosts() {
    let hosts = Hosts::new(4);
    let [first, second, restored, joiner] = hosts.all() else { unreachable!() };
    let made = secured(&hosts.all()[..2]);
    let folder = first.data_dir().with_file_name("web");
    fs::create_dir(&folder).and_then(|()| fs::write(folder.join("server.py"), crate::services::SERVER)).unwrap();
    first.sh("echo hush | embermesh secret set WORD
              embermesh deploy web --run 'exec python3 server.py' --volume --public --secret GREETING=WORD --prefer node=host2
              embermesh exec web -- sh -c 'printf xxx > $EMBERMESH_VOLUME/count'");
    expect_words(&second.fails(4, &["backup", "../saved", "--password-file", "../password"]), &["no issuer"]);
    first.ok(&["backup", "../saved", "--password-file", "../password"]);
    [first, second].iter().for_each(|host| host.stop());

    let said = restored.sh(&format!("embermesh restore ../saved --password-file ../password {INGRESS} 2>&1"));
    joiner.sh(&format!("{} {INGRESS}", said.lines().find(|line| line.contains("embermesh join")).unwrap()));
    all_live(&hosts.all()[2..]);
    until("the joiner knows the service", || joiner.ok(&["action", "list"]).contains("web"));
    assert_eq!(joiner.sh(&format!("{VISIT}/count")), "4");
    expect_words(&joiner.sh(&format!("{VISIT}/")), &["\"hush\""]);
    let (key, pin) = (made["api_key"].as_str().unwrap(), made["ca_pin"].as_str().unwrap());
    let api = format!("https://{}", restored.api_addr());
    expect_words(&joiner.ok(&["volume", "list", "--api", &api, "--auth", key, "--ca", pin]), &["web"]);
    joiner.fails(6, &["backup", "stolen", "--password-file", "word", "--api", &api, "--auth", key, "--ca", pin]);
    restored.ok(&["eject", "host1", "--yes"]);
    restored.ok(&["backup", "../saved", "--password-file", "../password"]);
}
