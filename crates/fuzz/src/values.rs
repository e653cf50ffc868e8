//! Gossiped values and join tokens: what is read is written again as the same. A node takes any gossiped value.

use std::sync::Arc;

use embermesh_core::{Epoch, Input, Node, NodeId, Time, gossiped};
use embermesh_node::security::trust::{CaPin, Token};

pub(crate) fn check_gossip(input: &[u8]) {
    let (peer, epoch) = (NodeId::new("n2"), Epoch(1));
    let mut inputs = vec![Input::PeerUp { peer: peer.clone(), epoch }];
    for (slot, text) in String::from_utf8_lossy(input).lines().enumerate() {
        if let Some((draining, room)) = gossiped::facts(text) {
            assert_eq!(gossiped::facts(&gossiped::facts_text(draining, room)), Some((draining, room)));
            inputs.push(Input::PeerFacts { peer: peer.clone(), epoch, draining, room });
        }
        if let Some(hashes) = gossiped::page(text) {
            assert_eq!(gossiped::page(&gossiped::page_text(hashes.iter().copied())).as_ref(), Some(&hashes));
            inputs.push(Input::ListReceived { peer: peer.clone(), epoch, page: slot, hashes });
        }
        if let Some(quotes) = gossiped::prices(text) {
            assert_eq!(gossiped::prices(&String::from_iter(quotes.iter().map(ToString::to_string))), Some(quotes));
        }
        if let Some((hash, advert)) = gossiped::advert(text) {
            assert_eq!(gossiped::advert(&format!("{hash},{advert}")), Some((hash, advert)));
            inputs.push(Input::AdvertReceived { peer: peer.clone(), epoch, slot, hash, advert });
        }
        if let Some(notice) = gossiped::intent(peer.clone(), epoch, text) {
            assert_eq!(gossiped::intent(peer.clone(), epoch, &notice.to_string()).as_ref(), Some(&notice));
            inputs.push(Input::IntentReceived { notice });
        }
        if let Ok(profile) = serde_json::from_str(text) {
            inputs.push(Input::PeerProfile { peer: peer.clone(), epoch, profile });
        }
        if matches!(text, "left" | "gone") {
            inputs.push(Input::PeerLeft { peer: peer.clone(), epoch: Some(epoch), for_good: text == "gone" });
        }
    }
    // Each step of a debug build checks the node's invariants.
    let mut node = Node::new(NodeId::new("n1"), epoch, Arc::default(), 1);
    for (input, second) in inputs.into_iter().chain([Input::Tick]).zip(1..) {
        node.handle(Time(second * 1_000_000), input, &mut Vec::new());
    }
}

pub(crate) fn gossip_samples() -> Vec<Vec<u8>> {
    let hash = "001166ff";
    let profile = r#"{"memory_mb":512,"labels":["zone=a"],"dedication":{"label":"gpu","percent":50}}"#;
    vec![
        format!("0,256\n1,256,512,1024,9\n{hash}{hash}\n{hash},2,1,0,3\n4,{hash},2,r,1,100000,0\n").into(),
        format!("{profile}\n{hash},2,1,0,3\nleft\n{profile}\ngone\n").into(),
    ]
}

pub(crate) fn check_token(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    if let Ok(token) = text.parse::<Token>() {
        assert!(token.to_string().eq_ignore_ascii_case(&text.split_whitespace().collect::<String>()));
    }
    if let Some(pin) = text.parse::<CaPin>().ok().or_else(|| CaPin::of_pem(&text)) {
        assert_eq!(pin.to_string().parse(), Ok(pin));
    }
}

pub(crate) fn token_samples() -> Vec<Vec<u8>> {
    let (pin, id, secret) = ("aB".repeat(32), "01".repeat(6), "f0".repeat(16));
    let pem = "-----BEGIN CERTIFICATE-----\nMAowAKADAgECAgEB\n-----END CERTIFICATE-----\n";
    vec![format!("EMBER1-{pin}-\n {id}-{secret}").into(), pin.into(), pem.into()]
}
