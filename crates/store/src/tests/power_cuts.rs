//! The store on a disk that loses power.

use super::*;

/// A disk that fails on demand and loses its write cache in a crash.
#[derive(Debug, Clone, Default)]
struct Disk(Arc<std::sync::Mutex<DiskState>>);

#[derive(Debug, Clone, Default)]
struct DiskState {
    cached: Vec<u8>,
    durable: Vec<u8>,
    /// Writes since the last sync, in order: a crash may keep any of them.
    since: Vec<(usize, Vec<u8>)>,
    /// Writes and syncs that still work.
    left: Option<u32>,
    /// If wanted, the disk as it was at the beginning of each sync.
    at_syncs: Option<Vec<Disk>>,
}

impl Disk {
    fn fail_after(&self, calls: u32) {
        self.0.lock().unwrap().left = Some(calls);
    }

    fn of(state: DiskState) -> Self {
        Self(Arc::new(std::sync::Mutex::new(state)))
    }

    /// Disks that a crash may leave: all synced data, with none, all or some of the later writes. The file's length is
    /// metadata, which may reach the disk before the data or after it.
    fn crashed(&self) -> Vec<Self> {
        let state = self.0.lock().unwrap();
        let mut disks = Vec::new();
        for length in std::collections::BTreeSet::from([state.durable.len(), state.cached.len()]) {
            for kept in 0..5 {
                let mut image = state.durable.clone();
                for (number, (at, data)) in state.since.iter().enumerate() {
                    if [false, true, *at == 0, number % 2 == 0, number % 3 == 1][kept] {
                        image.resize(image.len().max(at + data.len()), 0);
                        image[*at..at + data.len()].copy_from_slice(data);
                    }
                }
                image.resize(length, 0);
                disks.push(Self::of(DiskState { cached: image.clone(), durable: image, ..DiskState::default() }));
            }
        }
        disks
    }

    /// The disk at the beginning of each sync since the last call.
    fn at_syncs(&self) -> Vec<Self> {
        self.0.lock().unwrap().at_syncs.replace(Vec::new()).unwrap_or_default()
    }

    fn open(&self) -> Result<RedbStore, StoreError> {
        RedbStore::on(self.clone())
    }
}

impl DiskState {
    fn may(&mut self) -> std::io::Result<()> {
        match &mut self.left {
            Some(0) => Err(std::io::Error::from(std::io::ErrorKind::StorageFull)),
            Some(left) => {
                *left -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }
}

impl redb::StorageBackend for Disk {
    fn len(&self) -> Result<u64, redb::BackendError> {
        Ok(self.0.lock().unwrap().cached.len() as u64)
    }
    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), redb::BackendError> {
        let at = usize::try_from(offset).unwrap();
        let state = self.0.lock().unwrap();
        let end = std::io::Error::from(std::io::ErrorKind::UnexpectedEof);
        out.copy_from_slice(state.cached.get(at..at + out.len()).ok_or(end)?);
        Ok(())
    }
    fn set_len(&self, len: u64) -> Result<(), redb::BackendError> {
        self.0.lock().unwrap().cached.resize(usize::try_from(len).unwrap(), 0);
        Ok(())
    }
    fn sync_data(&self) -> Result<(), redb::BackendError> {
        let mut state = self.0.lock().unwrap();
        state.may()?;
        if let Some(mut at_syncs) = state.at_syncs.take() {
            at_syncs.push(Self::of(state.clone()));
            state.at_syncs = Some(at_syncs);
        }
        state.durable = state.cached.clone();
        state.since.clear();
        Ok(())
    }
    fn write(&self, offset: u64, data: &[u8]) -> Result<(), redb::BackendError> {
        let at = usize::try_from(offset).unwrap();
        let mut state = self.0.lock().unwrap();
        state.may()?;
        let missing = (at + data.len()).saturating_sub(state.cached.len());
        let len = state.cached.len() + missing;
        state.cached.resize(len, 0);
        state.cached[at..at + data.len()].copy_from_slice(data);
        state.since.push((at, data.to_vec()));
        Ok(())
    }
}

#[test]
fn a_crash_at_any_write_keeps_what_was_committed_and_each_activation_is_owed_or_ended() {
    let mut failures = 0;
    for calls in 0..200 {
        let disk = Disk::default();
        let store = disk.open().unwrap();
        store.commit_journal(&[promise(1), promise(2), promise(3)]).unwrap();
        disk.fail_after(calls);
        // Activation 2 ends, then 4 is accepted while 1 ends. Every successful commit must survive.
        let mut committed = 0;
        for steps in [vec![end(2)], vec![promise(4), end(1)]] {
            match store.commit_journal(&steps) {
                Ok(()) => committed += 1,
                Err(_) => break,
            }
        }
        failures += u32::from(committed < 2);
        for (kept, crashed) in disk.crashed().iter().enumerate() {
            let after = crashed.open().unwrap();
            let owed = owed(&after);
            let ended = |id: u64| after.activation("guest", &format!("{id:032x}")).unwrap().is_some();
            let at = format!("failed after {calls} calls, crash {kept}, owed {owed:?}");
            for id in [1, 2] {
                assert_ne!(owed.contains(&u128::from(id)), ended(id), "{id} is owed or has ended, never both: {at}");
            }
            assert!(owed.contains(&3) && !ended(3), "{at}");
            assert!(committed < 1 || ended(2), "{at}");
            assert!(committed < 2 || (ended(1) && owed.contains(&4)), "{at}");
            assert_eq!(owed.contains(&4), ended(1), "one transaction: {at}");
        }
        drop(store);
        if committed == 2 {
            break;
        }
    }
    assert!(failures > 5, "only {failures} crash points were met");
}

#[test]
fn a_cut_at_any_sync_while_the_file_grows_keeps_all_that_was_acknowledged() {
    const BATCHES: u128 = 8;
    let disk = Disk::default();
    let store = disk.open().unwrap();
    disk.at_syncs();
    let mut resizes = Vec::new();
    let mut check_cuts = |either: [Vec<u128>; 2]| {
        for cut in disk.at_syncs() {
            for crashed in cut.crashed() {
                let after = crashed.open().unwrap();
                assert!(either.contains(&owed(&after)), "{:?} is none of {either:?}", owed(&after));
                after.commit_journal(&[promise(u128::MAX)]).unwrap();
            }
            let cut = cut.0.lock().unwrap();
            resizes.push(cut.cached.len().cmp(&cut.durable.len()));
        }
    };
    let ids = |batch: u128| batch * 20..(batch + 1) * 20;
    let accepted = (0..BATCHES).map(|batch| Vec::from_iter(ids(batch).map(promise)));
    let ended = (0..BATCHES).rev().map(|batch| Vec::from_iter(ids(batch).map(|id| end(id as u64))));
    for steps in accepted.chain(ended) {
        let before = owed(&store);
        store.commit_journal(&steps).unwrap();
        check_cuts([before, owed(&store)]);
    }
    drop(store);
    check_cuts([Vec::new(), Vec::new()]);
    assert!(resizes.iter().filter(|resize| resize.is_gt()).count() >= 3, "{resizes:?}");
}
