//! Services and their volumes go to different nodes, and move until the mesh is even.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;

use super::{DEPLOY, Site};
use crate::support::faults::{cut, heal};
use crate::support::{Plan, SOON, at_once, soon, until, within};

/// How long a service has to be idle before it moves.
const IDLE: Duration = Duration::from_secs(60);

impl Site {
    fn deploy_as(&self, name: &str, options: &str) {
        self.user.types(0, &format!("{DEPLOY} --name {name} {options}"));
    }

    fn volumes(&self) -> Vec<Value> {
        serde_json::from_value(self.mesh[1].get("/mesh/v1/namespaces/guest/volumes").expect(200)["volumes"].take())
            .unwrap()
    }

    /// How many volumes each node has that has any.
    fn volumes_by_node(&self) -> Vec<usize> {
        let mut counts = BTreeMap::new();
        for volume in self.volumes() {
            *counts.entry(volume["node"].to_string()).or_default() += 1;
        }
        counts.into_values().collect()
    }

    fn containers_by_node(&self) -> Vec<usize> {
        self.mesh.agents.iter().map(|agent| agent.containers().len()).collect()
    }

    /// Adds one to the count in the service's volume.
    fn count_of(&self, name: &str) -> String {
        self.user
            .types(0, &format!("curl -sS -m 60 --connect-to ::{} http://{name}.guest.localhost/count", self.ingress(1)))
    }
}

#[test]
#[ignore = "needs Python"]
fn services_volumes_and_copies_are_spread_although_one_node_deploys_them_together() {
    let site = Site::start(Plan::nodes(3));
    at_once(3, |nth| site.deploy_as(&format!("kept{nth}"), "--volume"));
    assert_eq!(site.volumes_by_node(), [1, 1, 1]);
    at_once(3, |nth| site.deploy_as(&format!("plain{nth}"), ""));
    assert_eq!(site.containers_by_node(), [2, 2, 2]);

    for nth in 0..3 {
        site.deploy_as(&format!("plain{nth}"), "--env GREETING=new");
    }
    until("each new version has replaced the old one at its node", || site.containers_by_node() == [2, 2, 2]);
    let mut holders: Vec<String> = soon("each volume has a copy", || {
        site.volumes().iter().map(|volume| volume["copy"]["node"].as_str().map(str::to_owned)).collect()
    });
    holders.sort();
    assert_eq!(holders, ["n1", "n2", "n3"]);
}

#[test]
#[ignore = "needs Python"]
fn after_an_undrain_idle_services_move_with_their_data_and_a_busy_one_stays() {
    let site = Site::start(Plan::nodes(2));
    site.user.types(0, "embermesh drain --node n2");
    until("n1 knows of the drain", || site.mesh.sees(1, "n2", "draining"));
    site.deploy("--volume");
    site.deploy_as("kept", "--volume");
    site.deploy_as("plain", "");
    site.deploy_as("pinned", "--prefer node=n1");
    assert_eq!(site.count_of("kept"), "1");
    assert_eq!(site.containers_by_node(), [4, 0]);
    let busy = site.about(1, "/")["instance"].clone();
    assert!(busy.is_string());

    site.user.types(0, "embermesh undrain --api $n2");
    within(IDLE + SOON, "two services have moved", || {
        assert_eq!(site.about(1, "/")["instance"], busy);
        (site.containers_by_node() == [2, 2]).then_some(())
    });
    let mut moved = Vec::from_iter(site.mesh[2].containers().iter().map(|it| it["action"].to_string()));
    moved.sort();
    assert!(moved[0].contains("kept") && moved[1].contains("plain"), "{moved:?}");
    assert_eq!(site.count_of("kept"), "2");
}

#[test]
#[ignore = "needs Python"]
fn a_node_that_returns_from_a_partition_and_one_that_joins_get_their_share_of_the_idle_services() {
    let mut site = Site::start(Plan::nodes(3).arg("--enable-fault-injection"));
    ["n1", "n2"].into_iter().for_each(|peer| cut(&site.mesh[3], peer, true, true));
    until("n3 counts as dead", || site.mesh.sees(1, "n3", "dead") && site.mesh.sees(2, "n3", "dead"));
    (0..4).for_each(|nth| site.deploy_as(&format!("plain{nth}"), ""));
    assert_eq!(site.containers_by_node(), [2, 2, 0]);

    heal(&site.mesh);
    site.mesh.add("n4");
    within(IDLE + SOON, "two have moved", || (site.containers_by_node() == [1; 4]).then_some(()));
}
