//! A restore or an import changes only the mesh, and the things in it, that it names.

use super::{BACKUP, Site};
use crate::support::{Plan, expect_words};

const RESTORE: &str = "embermesh restore saved --password-file password";

#[test]
fn restore_and_doctor_find_their_node_as_other_commands_do() {
    let (first, second) = (Site::start(Plan::nodes(1)), Site::of_other_name());
    let (api, folder) = (second.mesh[1].settings.api, second.mesh[1].data_dir().display());
    first.types(&format!("embermesh action create f builtin:echo; {BACKUP}; embermesh action delete f"));
    first.types(&format!("embermesh context set second --api {api}"));
    for naming in [
        format!("EMBERMESH_API=http://{api} {RESTORE}"),
        format!("{RESTORE} --api {api}"),
        format!("{RESTORE} --context second"),
        format!("EMBERMESH_API= {RESTORE}"),
        format!("{RESTORE} --data-dir {folder}"),
    ] {
        first.types(&format!("{naming} && ! embermesh action get f"));
        second.types("embermesh action delete f");
    }
    expect_words(&first.types(&format!("embermesh doctor --data-dir {folder} || true")), &["other is ready"]);
    let own = first.mesh[1].data_dir().display();
    expect_words(&first.user.types(2, &format!("{RESTORE} --data-dir {own} --context second")), &["name only one"]);
    // The ingress stands for a tunnel to another host's node.
    let elsewhere = format!("EMBERMESH_API={}", second.ingress(1));
    expect_words(&first.user.types(2, &format!("{elsewhere} {RESTORE}")), &["EMBERMESH_API names", "--data-dir"]);
    first.user.types(2, &format!("{elsewhere} embermesh restore identity"));
    first.types("! embermesh action get f");
}

#[test]
fn the_restore_of_one_service_leaves_alone_what_it_shares_with_another() {
    let site = Site::start(Plan::nodes(1));
    site.types(&format!(
        "set -e; echo old | embermesh secret set BOTH; echo old | embermesh secret set OWN; embermesh package create shop -p of old
         embermesh action create shop/a builtin:echo --secret BOTH --secret OWN -p own old
         embermesh action create shop/b builtin:echo --secret BOTH
         {BACKUP}
         echo new | embermesh secret set BOTH; echo new | embermesh secret set OWN
         embermesh package update shop -p of new; embermesh action update shop/a -p own new"
    ));
    let secrets = || {
        let all = site.mesh[1].get("/mesh/v1/backup").expect(200);
        let value = |name: &str| {
            all["secrets"].as_array().unwrap().iter().find(|it| it["name"] == name).unwrap()["value"].clone()
        };
        [value("BOTH"), value("OWN")]
    };
    let parameters =
        |path: &str| site.mesh[1].get(&format!("/api/v1/namespaces/guest/{path}?inherit=false")).expect(200);
    let state = || ["packages/shop", "actions/shop/a"].map(|path| parameters(path)["parameters"][0]["value"].take());
    let restore = format!("{RESTORE} --service shop/a --overwrite");
    expect_words(
        &site.user.types(4, &restore),
        &["/guest/BOTH differs", "package guest/shop differs", "guest/shop/b", "--yes"],
    );
    assert_eq!([secrets(), state()], [["new", "new"]; 2]);
    site.types(&format!("{restore} --yes"));
    assert_eq!([secrets(), state()], [["new", "old"]; 2]);
    expect_words(&site.types(&format!("{restore} --overwrite-shared")), &["and so also changes guest/shop/b"]);
    assert_eq!([secrets(), state()], [["old", "old"]; 2]);
}

#[test]
fn an_import_asks_before_it_changes_what_its_file_lacks() {
    let site = Site::start(Plan::nodes(1));
    site.types(
        "set -e; embermesh package create shop -p of old; embermesh trigger create sold -p of old; embermesh export all
         embermesh package update shop -p of new; embermesh trigger update sold -p of new
         embermesh action create shop/later builtin:echo; embermesh rule create tell sold shop/later",
    );
    let said = site.user.types(4, "embermesh import all --overwrite");
    expect_words(&said, &["package guest/shop, and so also changes guest/shop/later", "also changes guest/tell"]);
    expect_words(&site.types("embermesh import all --overwrite --yes"), &["imported 2,"]);
}
