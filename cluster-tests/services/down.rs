//! A lost node keeps some services down, and the mesh says which.

use super::Site;
use crate::support::user::User;
use crate::support::{Mesh, Plan, expect_words, until};

const RECOVER: &str = "`embermesh volume recover web --namespace guest`";

impl Site {
    /// The first of two nodes had the volume of `web`, and is dead. The user turns to the second, which has a copy.
    pub(crate) fn with_lost_volume() -> Self {
        let mut site = Self::with_volume(Plan::nodes(2));
        site.await_copy();
        site.lose_first();
        site
    }

    fn lose_first(&mut self) {
        self.mesh.agent(1).kill();
        self.user.variables.extend([("EMBERMESH_API".into(), self.mesh[2].settings.api.to_string())]);
        until("the node counts as dead", || self.mesh.sees(2, "n1", "dead"));
    }

    fn series_of_down_services(&self) -> Vec<String> {
        let metrics = String::from_utf8(self.mesh[2].get("/metrics").body).unwrap();
        metrics.lines().filter(|line| line.starts_with("embermesh_service_down{")).map(str::to_owned).collect()
    }
}

#[test]
#[ignore = "needs Python"]
fn doctor_the_overview_a_metric_and_the_503_name_the_service_of_a_lost_node_until_it_is_recovered() {
    let site = Site::with_lost_volume();
    let words = ["/guest/web is down: its volume is on node n1", "The copy on n2 has the writes up to 20", RECOVER];
    expect_words(&site.user.types(1, "embermesh doctor"), &words);
    let overview = site.mesh[2].get("/mesh/v1/overview").expect(200);
    assert_eq!(overview["functions"][0]["load"]["health"], "failing", "although no call has failed");
    assert_eq!(overview["down"][0]["copy"]["node"], "n2");
    assert_eq!(site.mesh[2].get("/mesh/v1/overview?namespace=other").expect(200).get("down"), None);
    let labels = r#"{namespace="guest",action="web",node="n1",cause="volume",copy="n2",copy_as_of="20"#;
    expect_words(&site.series_of_down_services().concat(), &[labels]);
    let refusal = site.curl(2, 0, "/ -i");
    expect_words(&refusal, &[" 503 "]);
    expect_words(&refusal, &words);

    site.user.types(0, "embermesh volume recover web --yes");
    assert_eq!(site.series_of_down_services(), [""; 0]);
    until("doctor no longer names it", || !site.user.types(0, "embermesh doctor || true").contains("is down"));
}

#[test]
#[ignore = "needs Python"]
fn a_service_is_still_named_when_its_node_is_forgotten() {
    let site = Site::with_lost_volume();
    expect_words(&site.user.types(0, "embermesh forget n1"), &["have forgotten n1", "/guest/web is down", RECOVER]);
    expect_words(&site.user.types(1, "embermesh doctor"), &["/guest/web is down", RECOVER]);
}

#[test]
#[ignore = "needs Python"]
fn a_lost_volume_without_a_copy_is_named_with_the_way_to_a_backup() {
    let mut site = Site::start(Plan::nodes(2).memory_of(2, "128MiB"));
    site.deploy("--volume --memory 256");
    site.lose_first();
    let said = site.user.types(1, "embermesh doctor");
    expect_words(&said, &["/guest/web is down", "No live node has a copy", "embermesh restore --service"]);
}

#[test]
#[ignore = "needs Python"]
fn of_services_without_a_volume_only_one_that_requires_the_lost_node_is_named() {
    let mut site = Site::start(Plan::nodes(2));
    site.user.types(0, &format!("{} --name free", super::DEPLOY));
    site.deploy("--require node=n1");
    site.mesh.await_action("free");
    site.lose_first();
    let words = ["/guest/web is down: it requires node n1", "--require node=OTHER"];
    expect_words(&site.user.types(1, "embermesh doctor"), &words);
    expect_words(&site.curl(2, 0, "/"), &words);
    assert_eq!(site.series_of_down_services().len(), 1);
}

#[test]
fn one_command_forgets_several_nodes_unless_one_of_them_is_live() {
    let mut mesh = Mesh::of(3);
    for (number, node) in [(2, "n2"), (3, "n3")] {
        mesh.agent(number).kill();
        until("the node counts as dead", || mesh.sees(1, node, "dead"));
    }
    let user = User::of(&mesh);
    let members = || mesh[1].get("/mesh/v1/members").expect(200)["members"].as_array().unwrap().len();
    expect_words(&user.types(4, "embermesh forget n2 n1"), &["n1 is live"]);
    assert_eq!(members(), 3);
    let said = user.types(3, "embermesh forget n2 n9 n3 n2");
    expect_words(&said, &["have forgotten n2", "no node `n9` is known", "have forgotten n3"]);
    assert_eq!(members(), 1);
}
