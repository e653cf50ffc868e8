//! The text encoding of adverts, lists, prices, room and intents in gossip. Malformed text parses to `None`. Newer versions append their
//! fields, and the parser ignores those.

use std::cmp::Reverse;
use std::fmt;
use std::sync::Arc;

use crate::ids::{ActionHash, ContainerId, Epoch, NodeId};
use crate::output::{Advert, IntentKind, IntentNotice, LocalData, Room};
use crate::pressure::{Paging, Pressure};
use crate::price::{Price, Quote};
use crate::time::MS;

/// The pages of a node's list. An action's hash decides its page, so a start or a removal changes only one.
pub const LIST_PAGES: usize = 64;
/// The most actions on a page, which then fills one gossip value.
pub const PAGE_ACTIONS: usize = 128;
const HASH_DIGITS: usize = 8;
/// By their numbers in gossip.
const PRESSURES: [Pressure; 3] = [Pressure::Moderate, Pressure::Idle, Pressure::Saturated];

/// `warm,paused,starting,bucket[,run,cap[,failing,unready[,local data[,outdated,ending,losing]]]]`; the action's hash stands before it.
impl fmt::Display for Advert {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Advert { warm, paused, starting, free_bucket, run_ms, cap, failing, unready, outdated, ending, .. } = *self;
        let local_data = self.local_data as u8;
        let is_losing = u8::from(self.is_losing);
        let tells_of_crew = outdated > 0 || ending > 0 || self.is_losing;
        let tells_of_data = local_data > 0 || tells_of_crew;
        write!(f, "{warm},{paused},{starting},{free_bucket}")?;
        if run_ms > 0 || cap > 0 || failing > 0 || tells_of_data {
            write!(f, ",{run_ms},{cap}")?;
        }
        if failing > 0 || tells_of_data {
            write!(f, ",{failing},{unready}")?;
        }
        if tells_of_data {
            write!(f, ",{local_data}")?;
        }
        if tells_of_crew { write!(f, ",{outdated},{ending},{is_losing}") } else { Ok(()) }
    }
}

/// The owner and its epoch are omitted: they are those of the gossiping node.
impl fmt::Display for IntentNotice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            IntentKind::Pause => 'p',
            IntentKind::Remove => 'r',
        };
        let (urgent, last) = (u8::from(self.urgent), u8::from(self.last_copy));
        let IntentNotice { container, hash, round, window_us, .. } = self;
        write!(f, "{},{hash},{round},{kind},{urgent},{window_us},{last}", container.number)
    }
}

/// Whether the node drains, and its room.
pub fn facts_text(draining: bool, room: Room) -> String {
    let Room { ready_mb, unused_mb, total_mb, idle_s, costly_mb, pressure, paging, swaps } = room;
    let pressure = PRESSURES.iter().position(|known| *known == pressure).unwrap_or(0) as u64;
    let rest = costly_mb.into_iter().chain([pressure, paging.level.into(), paging.excess.into(), swaps.into()]);
    let rest = String::from_iter(rest.map(|number| format!(",{number}")));
    let rest = rest.trim_end_matches(",0");
    format!("{},{ready_mb},{unused_mb},{total_mb},{idle_s}{rest}", u8::from(draining))
}

pub fn facts(text: &str) -> Option<(bool, Room)> {
    let mut parts = text.split(',');
    let draining = parts.next()? == "1";
    let mut number = || parts.next()?.parse().ok();
    let small = |number: Option<u64>| u8::try_from(number.unwrap_or(0)).unwrap_or(u8::MAX);
    let room = Room {
        ready_mb: number()?,
        unused_mb: number()?,
        total_mb: number()?,
        idle_s: number()?,
        costly_mb: std::array::from_fn(|_| number().unwrap_or(0)),
        pressure: number().and_then(|code| PRESSURES.get(code as usize).copied()).unwrap_or_default(),
        paging: Paging { level: small(number()), excess: small(number()) },
        swaps: number() == Some(1),
    };
    Some((draining, room))
}

/// A page of a list: its hashes, without separators.
pub fn page_text(hashes: impl IntoIterator<Item = ActionHash>) -> String {
    hashes.into_iter().map(|hash| hash.to_string()).collect()
}

pub fn page(text: &str) -> Option<Arc<[ActionHash]>> {
    let digits = text.split(',').next()?.as_bytes();
    digits.chunks(HASH_DIGITS).map(|hash| str::from_utf8(hash).ok()?.parse().ok()).collect()
}

/// `key,version,revision,start,resume,run,MB[,capacity];`, with times in milliseconds.
impl fmt::Display for Quote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Quote { key, version, revision, price: Price { start_us, resume_us, run_us, held_mb, capacity } } = self;
        write!(f, "{key},{version},{revision},{},{},{},{held_mb}", start_us / MS, resume_us / MS, run_us / MS)?;
        if *capacity > 0 { write!(f, ",{capacity};") } else { f.write_str(";") }
    }
}

/// A page of prices: as many as fill one gossip value, the dearest first.
pub fn prices_text(mut quotes: Vec<Quote>) -> String {
    quotes.sort_unstable_by_key(|quote| Reverse(quote.price));
    let mut text = String::new();
    for quote in quotes.iter().map(Quote::to_string) {
        if text.len() + quote.len() > PAGE_ACTIONS * HASH_DIGITS {
            break;
        }
        text += &quote;
    }
    text
}

pub fn prices(text: &str) -> Option<Vec<Quote>> {
    let quote = |text: &str| {
        let mut parts = text.split(',');
        let (key, version, revision) =
            (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
        let mut number = || parts.next()?.parse::<u32>().ok().map(u64::from);
        let price = Price {
            start_us: number()? * MS,
            resume_us: number()? * MS,
            run_us: number()? * MS,
            held_mb: number()?,
            capacity: number().unwrap_or(0) as u32,
        };
        Some(Quote { key, version, revision, price })
    };
    text.split_terminator(';').map(quote).collect()
}

/// Reads an advert behind its action's hash.
pub fn advert(text: &str) -> Option<(ActionHash, Advert)> {
    let mut parts = text.split(',');
    let hash = parts.next()?.parse().ok()?;
    let mut number = || parts.next()?.parse::<u32>().ok();
    let (warm, paused, starting) = (number()?, number()?, number()?);
    let free_bucket = u8::try_from(number()?).ok().filter(|b| *b <= 3)?;
    let [run_ms, cap, failing, unready, local_data, outdated, ending, losing] =
        std::array::from_fn(|_| number().unwrap_or(0));
    let local_data = match local_data {
        0 => LocalData::None,
        1 => LocalData::Unused,
        _ => LocalData::Used,
    };
    let advert = Advert { warm, paused, starting, free_bucket, run_ms, cap, failing, unready, ..Advert::EMPTY };
    Some((hash, Advert { local_data, outdated, ending, is_losing: losing > 0, ..advert }))
}

/// Reads an intent that its owner gossips.
pub fn intent(owner: NodeId, epoch: Epoch, text: &str) -> Option<IntentNotice> {
    let parts: Vec<&str> = text.split(',').collect();
    let [number, hash, round, kind, urgent, window, last, ..] = parts.as_slice() else { return None };
    Some(IntentNotice {
        container: ContainerId { owner, epoch, number: number.parse().ok()? },
        hash: hash.parse().ok()?,
        round: round.parse().ok()?,
        kind: match *kind {
            "p" => IntentKind::Pause,
            "r" => IntentKind::Remove,
            _ => return None,
        },
        urgent: *urgent == "1",
        window_us: window.parse().ok()?,
        last_copy: *last == "1",
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_intent_survives_the_ring() {
        let notice = IntentNotice {
            container: ContainerId { owner: NodeId::new("n1"), epoch: Epoch(7), number: 3 },
            hash: ActionHash(12345),
            round: 2,
            kind: IntentKind::Remove,
            urgent: true,
            window_us: 1_000_000,
            last_copy: false,
        };
        assert_eq!(intent(NodeId::new("n1"), Epoch(7), &notice.to_string()), Some(notice));
    }

    #[test]
    fn what_a_newer_version_adds_behind_an_advert_or_an_intent_is_left_out() {
        let text = "00000001,1,2,3,1";
        assert!(advert(text).is_some());
        assert_eq!(advert(&format!("{text},0,0,0,0,0,0,0,0,9,new")), advert(text));
        let text = "3,00000001,2,r,1,1000000,0";
        let read = |text| intent(NodeId::new("n1"), Epoch(7), text);
        assert!(read(text).is_some());
        assert_eq!(read(&format!("{text},new")), read(text));
    }

    #[test]
    fn facts_are_read_as_far_as_they_are_known() {
        let room = Room {
            ready_mb: 1,
            unused_mb: 2,
            total_mb: 3,
            idle_s: 4,
            costly_mb: [0; 6],
            pressure: Pressure::Saturated,
            paging: Paging { level: 2, excess: 10 },
            swaps: true,
        };
        assert_eq!(facts(&facts_text(true, room)), Some((true, room)));
        assert_eq!(facts(&(facts_text(false, room) + ",x")), Some((false, room)));
        assert_eq!(facts(&facts_text(false, Room::default())), Some((false, Room::default())));
        assert_eq!((facts("1,640"), facts("1,"), facts("")), (None, None, None));
    }

    #[test]
    fn a_page_survives_gossip_and_a_full_one_fits_a_value() {
        let hashes: Vec<_> = (0..PAGE_ACTIONS as u64).map(|n| ActionHash(n << 30)).collect();
        let text = page_text(hashes.iter().copied());
        assert_eq!((text.len(), page(&text).as_deref()), (1024, Some(&hashes[..])));
        assert_eq!(page("").as_deref(), Some(&[][..]));
        assert_eq!((page("0000001"), page("0000000é")), (None, None));
    }

    #[test]
    fn what_can_not_be_read_is_no_advert() {
        let read = Advert {
            warm: 1,
            paused: 0,
            starting: 2,
            free_bucket: 3,
            run_ms: 64,
            cap: 9,
            failing: 2,
            unready: 1,
            ..Advert::EMPTY
        };
        for read in [
            read,
            Advert { local_data: LocalData::Unused, ..read },
            Advert { local_data: LocalData::Used, ..Advert::EMPTY },
            Advert { outdated: 5, ending: 2, ..read },
            Advert { is_losing: true, ..Advert::EMPTY },
        ] {
            assert_eq!(advert(&format!("{},{read}", ActionHash(1))), Some((ActionHash(1), read)));
        }
        for text in ["", "00000001,1,2,3", "00000001,1,2,3,4", "1,0,0,0,0", "00000001,-1,0,0,0"] {
            assert_eq!(advert(text), None, "{text}");
        }
        assert_eq!(intent(NodeId::new("n1"), Epoch(1), "3,zzzz,x"), None);
    }
}
