//! How a new revision takes the place of the one that serves.
//!
//! | file | subject |
//! | --- | --- |
//! | `trials` | containers of revisions that are not published yet |
//! | `switches` | updates of services that must never run twice |

pub(super) mod switches;
pub(super) mod trials;
