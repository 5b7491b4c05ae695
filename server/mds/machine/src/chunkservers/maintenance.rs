//! Tracks the hosts in maintenance, which the operator may stop at any moment. Hosts have no ids,
//! so the rows are keyed by host name. A disk that moves to another host is therefore no longer in
//! maintenance.
//!
//! Invariant: a maintenance does not begin if another one has begun since the leader checked it.

use crate::Step;
use crate::chunkservers::rows::{ChunkserverRow, MaintenanceRow};
use crate::outcome::CommandOutcome;
use crate::refusal::CommandRefusal;
use crate::tx::Tx;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MaintenanceCommand {
    /// Puts a host in maintenance for `seconds` from now, or changes the end of its maintenance.
    /// `known` lists the hosts that were in maintenance when the leader checked that this is safe.
    /// The command fails if another host has entered maintenance since.
    Begin {
        host: String,
        seconds: u32,
        known: Vec<String>,
    },
    End {
        host: String,
    },
    /// Ends every maintenance whose time has run out.
    Expire,
    /// Begins the shutdown of all hosts that have a chunkserver.
    BeginShutdown {
        seconds: u32,
    },
}

/// Carries out a command. Fails with `PlanOutdated`.
pub fn run(tx: &mut Tx<'_>, command: &MaintenanceCommand, now_unix_ms: u64) -> Step {
    let present = tx.all::<MaintenanceRow>()?;
    let after = |seconds: u32| now_unix_ms.saturating_add(u64::from(seconds) * 1000);
    match command {
        MaintenanceCommand::Begin { host, seconds, known } => {
            if present.iter().any(|(other, _)| other != host && !known.contains(other)) {
                return Err(CommandRefusal::PlanOutdated.into());
            }
            let is_shutdown = is_shutting_down(tx, host)?;
            tx.put(host, &MaintenanceRow { until_unix_ms: after(*seconds), is_shutdown });
        }
        MaintenanceCommand::BeginShutdown { seconds } => {
            let row = MaintenanceRow { until_unix_ms: after(*seconds), is_shutdown: true };
            for (_, disk) in tx.all::<ChunkserverRow>()? {
                tx.put(&disk.host, &row);
            }
        }
        MaintenanceCommand::End { host } => tx.delete::<MaintenanceRow>(host),
        MaintenanceCommand::Expire => {
            for (host, _) in present.iter().filter(|(_, row)| row.until_unix_ms <= now_unix_ms) {
                tx.delete::<MaintenanceRow>(host);
            }
        }
    }
    Ok(CommandOutcome::Done)
}

/// Whether a host is part of a shutdown, and has not started again yet.
pub fn is_shutting_down(tx: &Tx<'_>, host: &String) -> Step<bool> {
    Ok(tx.get::<MaintenanceRow>(host)?.is_some_and(|row| row.is_shutdown))
}

/// Ends the shutdown of a host, because one of its chunkservers has started.
pub(crate) fn note_start(tx: &mut Tx<'_>, host: &String) -> Step<()> {
    if is_shutting_down(tx, host)? {
        tx.delete::<MaintenanceRow>(host);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recovery;
    use crate::row::Row as _;

    #[test]
    fn a_recovery_brings_no_maintenance_back() {
        assert!(!recovery::is_taken(MaintenanceRow::TABLE.number));
    }
}
