//! Mirrors volumes to and from peers. See ADR 0050, and `mirror.proto` for the order of the calls.
//!
//! | file | subject |
//! | --- | --- |
//! | `untrusted` | validates what comes from a peer |
//! | `link` | what the leader remembers about one peer, and the mirror states derived from it |
//! | `retention` | which syncs a secondary keeps |
//! | `steps` | notices when the wall clock steps back |
//! | `views` | that memory, catalogs, listings, and the inventory for status and metrics |
//! | `settings` | policies and the secondary's settings |
//! | `source` | offers syncs to a peer, and decides what it may read |
//! | `secondary` | plans, begins and commits syncs |
//! | `verification` | which part of which secondary is compared with its source next |
//! | `unmirrored` | which volumes a failover would leave behind |
//! | `changes` | promote, demote and the other actions |

pub(crate) mod changes;
mod link;
mod policies;
mod retention;
pub(crate) mod secondary;
pub(crate) mod settings;
pub(crate) mod source;
mod steps;
mod unmirrored;
mod untrusted;
mod verification;
pub(crate) mod views;

use crate::call::error::CallError;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::mirrors::clock::MirrorClockRow;
use ogee_mds_machine::mirrors::commands::MirrorCommand;
use ogee_mds_machine::mirrors::refusal::MirrorRefusal;
use ogee_mds_machine::refusal::CommandRefusal;

/// The maximum number of volumes that one peer may mirror to this site. A catalog that lists this
/// many volumes in each direction still fits into one message.
const SENT_MAX: u32 = 8192;

impl From<MirrorRefusal> for CallError {
    fn from(refusal: MirrorRefusal) -> Self {
        CommandRefusal::Mirror(refusal).into()
    }
}

fn command(command: MirrorCommand) -> Command {
    Command::Mirror(Box::new(command))
}

/// The present mirror time.
fn now_ms(clock: &MirrorClockRow) -> u64 {
    clock.mirror_ms(ogee_common::clock::unix_ms())
}

fn utc(unix_ms: u64) -> jiff::civil::DateTime {
    let time = jiff::Timestamp::from_millisecond(unix_ms.cast_signed()).unwrap_or_default();
    jiff::tz::TimeZone::UTC.to_datetime(time)
}

/// A time as part of a snapshot's name.
fn date(unix_ms: u64) -> String {
    utc(unix_ms).strftime("%Y%m%d-%H%M%S").to_string()
}
