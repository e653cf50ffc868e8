//! A transfer that takes several calls. A folder has one at a time.

use std::time::Duration;

use embermesh_core::volume::Term;
use embermesh_store::volumes::{Scan, Spool, TarWriter};
use tokio::time::Instant;
use uuid::Uuid;

use super::filling::Upload;
use super::{Error, LONGEST_JOB, VolumeKey, Volumes};
use crate::tenants::shared_room::Taken;

/// Each transfer but a copy takes memory and disk until it ends, or has been idle for so long.
pub(super) const AT_ONCE: u32 = 6;
pub(super) const OF_NAMESPACE: u32 = 4;
pub(super) const IDLE: Duration = Duration::from_secs(300);

pub(super) struct Session {
    number: u64,
    used_at: Instant,
    transfer: Transfer,
    place: Option<Taken>,
}

pub(super) enum Transfer {
    Copy { term: Term, present: Scan, spool: Spool },
    Save { writer: Box<TarWriter>, spool: Spool, offset: u64 },
    Fill(Upload),
}

impl Session {
    /// Ends the last one. Returns the number.
    pub(super) fn begin(open: &mut Option<Self>, transfer: Transfer, place: Option<Taken>) -> u64 {
        open.insert(Self { number: Uuid::new_v4().as_u64_pair().1, used_at: Instant::now(), transfer, place }).number
    }

    pub(super) fn find(open: &mut Option<Self>, number: u64) -> Option<&mut Transfer> {
        let session = open.as_mut().filter(|session| session.number == number)?;
        session.used_at = Instant::now();
        Some(&mut session.transfer)
    }

    pub(super) fn end(open: &mut Option<Self>, number: u64) -> Option<(Transfer, Option<Taken>)> {
        open.take_if(|session| session.number == number).map(|session| (session.transfer, session.place))
    }

    /// A primary may scan for long between two calls.
    pub(super) fn is_abandoned(&self) -> bool {
        self.used_at.elapsed() > if matches!(self.transfer, Transfer::Copy { .. }) { LONGEST_JOB } else { IDLE }
    }

    pub(super) fn lost() -> Error {
        Error::Other("the transfer was broken off by another one, or by a restart: begin it again".to_owned())
    }
}

impl Volumes {
    pub(super) fn place_for_transfer(&self, key: &VolumeKey) -> Result<Taken, Error> {
        let full = || Error::Other(format!("{OF_NAMESPACE} saves or fills are under way: try again in some minutes"));
        self.transfers.try_take_one(&key.namespace).ok_or_else(full)
    }
}

pub(super) fn check_offset(given: u64, next: u64) -> Result<(), Error> {
    if given == next { Ok(()) } else { Err(Error::Other(format!("the next part is at {next}, and not at {given}"))) }
}
