#![allow(clippy::unwrap_used)]

use super::*;
use crate::Time;

fn sign(key: &str) -> impl Fn(&[u8]) -> Result<String, ()> {
    move |text| Ok(format!("{key} signed {text:?}"))
}

fn verify(key: &str, text: &[u8], signature: &str) -> bool {
    sign(key)(text).unwrap() == signature
}

fn authority(key: &str) -> Authority {
    Authority { key: key.to_owned(), certificate: String::new(), endorsement: String::new() }
}

fn peer(name: &str) -> Presented {
    let identity = Identity { node: name.to_owned(), instance: String::new(), key: name.to_owned() };
    Presented { identity, authority: Some(0), is_expired: false }
}

fn member(name: &str) -> Fact {
    Fact::Member { identity: peer(name).identity, signs_from: 7 }
}

/// The members `a` to `d`, of which `a` and `b` are issuers.
fn mesh() -> TrustState {
    let mut membership = Membership::new(authority("ca"));
    let issuers = ["a", "b"].map(|key| Fact::Issuer { key: key.to_owned() });
    for fact in ["a", "b", "c", "d"].map(member).into_iter().chain(issuers) {
        membership.declare(fact, sign("ca")).unwrap();
    }
    let gossip_key = GossipKey { ejections: 0, generation: 0, secret: [0; 32] };
    TrustState { membership, gossip_key, renewals: 0, api_keys: Arc::default(), plaintext: None }
}

fn without(name: &str) -> TrustState {
    let mut state = mesh();
    state.membership.declare(Fact::Ejected { key: name.to_owned() }, sign("ca")).unwrap();
    state.rotate([name.as_bytes()[0]; 32]);
    if state.membership.authority_is_exposed() {
        let next = format!("ca without {name}");
        state.membership.succeed(authority(&next), sign("ca")).unwrap();
        for fact in state.membership.stale_facts() {
            state.membership.declare(fact, sign(&next)).unwrap();
        }
    }
    state
}

fn merged(mut own: TrustState, from: &str, theirs: TrustState) -> TrustState {
    own.merge(&[(peer(from), theirs)], verify);
    own
}

#[test]
fn concurrent_ejections_merge_alike_in_either_order_and_call_for_a_new_gossip_key() {
    let both = merged(without("c"), "b", without("d"));
    assert_eq!(both, merged(without("d"), "a", without("c")));
    assert_eq!(["c", "d"].map(|name| both.membership.standing(&peer(name))), [Standing::Ejected; 2]);
    assert!(both.gossip_key_is_exposed() && !without("c").gossip_key_is_exposed());
}

#[test]
fn rotations_that_missed_an_ejection_do_not_replace_its_gossip_key() {
    let mut away = mesh();
    (0..5).for_each(|_| away.rotate([255; 32]));
    assert_eq!(merged(without("c"), "d", away.clone()), without("c"));
    away.gossip_key.ejections = 9;
    assert_eq!(merged(without("c"), "d", away), without("c"));
}

#[test]
fn a_node_that_was_away_takes_nothing_from_a_peer_that_another_knows_as_ejected() {
    let mut away = mesh();
    away.merge(&[(peer("c"), TrustState { renewals: 9, ..mesh() }), (peer("d"), without("c"))], verify);
    assert_eq!(away, without("c"));
}

#[test]
fn a_member_that_is_no_issuer_can_neither_declare_facts_nor_replace_the_ca() {
    let mut forged = mesh();
    for fact in [member("x"), Fact::Issuer { key: "c".to_owned() }, Fact::Open { loopback_only: false }] {
        forged.membership.declare(fact, sign("c")).unwrap();
    }
    assert_eq!(merged(mesh(), "c", forged.clone()), mesh());
    forged.membership.succeed(authority("c"), sign("c")).unwrap();
    assert_eq!(merged(mesh(), "c", forged), mesh());
}

#[test]
fn an_ejected_issuer_admits_nobody_even_through_a_node_that_was_away() {
    let mut misled = mesh();
    misled.membership.declare(member("x"), sign("ca")).unwrap();
    assert_eq!(merged(without("b"), "c", misled.clone()), without("b"));
    assert_eq!(merged(misled, "a", without("b")), without("b"));
    assert_eq!(merged(without("b"), "c", without("a")).membership, without("b").membership);
    let standings = ["c", "x"].map(|name| without("b").membership.standing(&peer(name)));
    assert_eq!(standings, [Standing::Member, Standing::Stranger]);
}

#[test]
fn an_ejection_survives_a_concurrent_change_of_the_ca() {
    let state = merged(without("c"), "a", without("b"));
    assert_eq!(state.membership.stale_facts(), [Fact::Ejected { key: "c".to_owned() }]);
}

#[test]
fn an_expired_certificate_may_renew_unless_its_node_was_ejected() {
    let standing = |name| without("c").membership.standing(&Presented { is_expired: true, ..peer(name) });
    assert_eq!(["c", "d"].map(standing), [Standing::Ejected, Standing::Lapsed]);
}

/// A mesh that is being secured in place since that time, with open nodes at these hosts of 10.0.0.0/24.
fn open_to(hosts: &[u8], began_ms: u64) -> TrustState {
    let mut state = mesh();
    state.membership.declare(Fact::Open { loopback_only: false }, sign("ca")).unwrap();
    state.plaintext = Some(PlaintextWindow::new(hosts.iter().map(|host| ([10, 0, 0, *host], 7411).into()), began_ms));
    state
}

#[test]
fn a_mesh_that_was_open_takes_plaintext_only_from_its_known_peers_until_it_is_sealed() {
    let mut state = open_to(&[2], 0);
    let peers = ["10.0.0.2:7411", "[::ffff:10.0.0.2]:7411", "10.0.0.2:7412", "10.0.0.3:7411", "127.0.0.1:7411"];
    let peers = peers.map(|peer| peer.parse::<SocketAddr>().unwrap());
    assert_eq!(peers.map(|peer| state.allows_plaintext(peer)), [true, true, false, false, false]);
    assert_eq!(peers.map(|peer| state.allows_plaintext_from(peer.ip())), [true, true, true, false, false]);
    state.membership.declare(Fact::Sealed, sign("ca")).unwrap();
    assert!(!state.membership.is_open() && !state.allows_plaintext(peers[0]));
    assert_eq!([6, 7].map(|revision| state.membership.accepts_unsigned("a", revision, "hash")), [true, false]);
}

#[test]
fn no_merge_widens_or_prolongs_the_window_for_plaintext() {
    let narrowest = open_to(&[3], 5).plaintext;
    assert_eq!(merged(open_to(&[2, 3], 5), "c", open_to(&[3, 4], 9)).plaintext, narrowest);
    assert_eq!(merged(open_to(&[3, 4], 9), "c", open_to(&[2, 3], 5)).plaintext, narrowest);
    assert_eq!(merged(open_to(&[3], 5), "c", TrustState { plaintext: None, ..open_to(&[], 0) }).plaintext, narrowest);
    assert_eq!(merged(open_to(&[], 5), "c", open_to(&[3], 5)).plaintext_window(), None);
}

#[test]
fn a_token_admits_its_number_of_new_nodes_in_its_time() {
    let (mut tokens, state) = (Tokens::default(), mesh());
    let token = TokenRecord { secret_hash: "right".to_owned(), expires_ms: 10, uses: 2, joined: Vec::new() };
    assert!(tokens.add("id".to_owned(), token, &state.membership, 0));
    for (secret, name, state, now_ms, outcome) in [
        ("wrong", "x", &state, 0, Err(JoinRefusal::Unknown)),
        ("right", "x", &state, 10, Err(JoinRefusal::Expired)),
        ("right", "a", &state, 0, Err(JoinRefusal::NameTaken("a".to_owned()))),
        ("right", "x", &state, 0, Ok(())),
        ("right", "y", &without("x"), 0, Err(JoinRefusal::Exposed)),
        ("right", "y", &state, 9, Ok(())),
        ("right", "z", &state, 0, Err(JoinRefusal::Used)),
    ] {
        assert_eq!(tokens.redeem(("id", secret), &peer(name).identity, &state.membership, now_ms), outcome);
    }
}

#[test]
fn a_datagram_is_fresh_once_in_any_order_and_never_after_a_restart() {
    let (sender, own) = ([1; 16], [2; 16]);
    let mut windows = ReplayWindows::new(own);
    for counter in [5, 3, 200, 73, u64::MAX] {
        assert_eq!([(); 2].map(|()| windows.check(sender, counter, own)), [Freshness::Fresh, Freshness::Replayed]);
    }
    assert_eq!(windows.check(sender, 201, own), Freshness::Replayed, "older than the window");
    assert_eq!(ReplayWindows::new([3; 16]).check(sender, 5, own), Freshness::Misaddressed);
}

#[test]
fn strangers_exhaust_their_own_handshakes_and_not_those_of_members() {
    let (mut budget, address) = (HandshakeBudget::default(), |n: u32| IpAddr::from(n.to_be_bytes()));
    budget.expect_member(address(0));
    assert_eq!((0..1000).filter(|_| budget.admit(address(1), Time(0))).count(), 64);
    assert_eq!((2..100_000).filter(|n| budget.admit(address(*n), Time(0))).count(), 256 - 64);
    for _ in 0..1000 {
        assert!(budget.admit(address(0), Time(0)));
        budget.refund(address(0));
    }
    assert_eq!((0..1000).filter(|_| budget.admit(address(1), Time(1_000_000))).count(), 20);
}

#[test]
fn no_member_can_exhaust_the_counter_of_renewals() {
    let after = |renewals| merged(mesh(), "c", TrustState { renewals, ..mesh() }).renewals;
    assert_eq!([after(3), after(u64::MAX)], [3, MOST_AHEAD]);
}

#[test]
fn a_rotation_replaces_a_gossip_key_that_stated_the_highest_generation() {
    let gossip_key = GossipKey { ejections: 0, generation: u64::MAX, secret: [255; 32] };
    let misled = merged(mesh(), "c", TrustState { gossip_key, ..mesh() });
    let mut rotated = misled.clone();
    rotated.rotate([1; 32]);
    assert_eq!(merged(misled, "a", rotated).gossip_key.secret, [1; 32]);
}

#[test]
fn once_all_members_have_their_lists_only_listed_entries_need_no_signature() {
    let mut issuer = mesh();
    for name in ["a", "b", "c", "d"] {
        assert!(issuer.membership.accepts_unsigned("gone", 1, name));
        let list = issuer.membership.list_for(&peer(name).identity, &[name.to_owned()]).unwrap();
        issuer.membership.declare(list, sign("ca")).unwrap();
    }
    let membership = merged(mesh(), "a", issuer).membership;
    for (author, revision) in [("gone", 1), ("a", 6), ("a", 7)] {
        assert_eq!(["d", "forged"].map(|hash| membership.accepts_unsigned(author, revision, hash)), [true, false]);
    }
}
