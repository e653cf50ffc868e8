//! Services and their hosts.

use std::assert_matches;

use embermesh_types::service::Service;

use super::*;

fn service(hosts: &[&str]) -> ActionChange {
    let service = Some(Service { hosts: hosts.iter().map(ToString::to_string).collect(), ..Service::default() });
    ActionChange { kind: Some(Kind::Service), image: Some("shop:3".to_owned()), service, ..ActionChange::default() }
}

#[test]
fn all_nodes_give_a_host_that_was_declared_twice_to_the_same_service_among_those_with_its_domain() {
    let [a, b] = ["n1", "n2"].map(registry_of);
    let services =
        [(&a, "early"), (&b, "late")].map(|(at, of)| at.create(of, "s", service(&["x.example"]), 1).unwrap());
    for registry in [&a, &b] {
        services.iter().for_each(|service| drop(take(registry, service)));
        let holder = || registry.service_at("x.example").map(|action| action.namespace.clone());
        assert_eq!(holder().unwrap(), "early");
        let third = registry.create("a", "s", ActionChange { is_import: true, ..service(&["x.example"]) }, 2);
        assert_matches!(third, Err(RegistryError::HostTaken { .. }));
        let elsewhere = Change::Limits { set: vec![pair("domains", json!(["y.example"]))], dropped: Vec::new() };
        registry.create("early", LIMITS_ENTRY, elsewhere, 2).unwrap();
        assert_eq!(holder().unwrap(), "late");
        registry.update("late", "s", echo(), false, 3).unwrap();
        assert_eq!(holder(), None);
    }
}

#[test]
fn services_with_similar_names_get_valid_hosts_of_their_own() {
    let registry = registry_of("n1");
    registry.create("c", "b", Change::Package(PackageChange::default()), 1).unwrap();
    for (namespace, name) in
        [("c", "a.b"), ("b.c", "a"), ("c", "b/a"), ("c", "ab"), ("c", "aB"), ("C", "ab"), ("c", "_")]
    {
        let made = as_action(&registry.create(namespace, name, service(&[]), 1).unwrap());
        let host = made.hosts().remove(0);
        assert_eq!(embermesh_types::service::host(&host).as_ref(), Ok(&host));
        assert_eq!(registry.all::<Action>(|other| other.hosts().contains(&host)), [made]);
    }
}

#[test]
fn a_service_is_refused_the_safeguards_of_functions_but_keeps_those_that_it_has_stored() {
    for (key, on, off) in [
        ("require-whisk-auth", json!("s3cret"), json!(false)),
        ("async-retries", json!(3), json!(0)),
        ("async-on-failure", json!("page-me"), json!("")),
    ] {
        let registry = registry_of("n1");
        let set = |value: &Value, is_import| {
            let metadata = Metadata::annotated(vec![pair(key, value.clone())]);
            registry.update("guest", "s", ActionChange { metadata, is_import, ..service(&[]) }, true, 1)
        };
        assert_matches!(set(&on, false), Err(RegistryError::BadService(why)) if why.contains(key));
        set(&on, true).unwrap();
        set(&on, false).unwrap();
        set(&off, false).unwrap();
    }
}
