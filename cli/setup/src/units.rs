//! Starts and stops the systemd units, and remembers which of them run with old settings.
//!
//! Invariant: a unit is recorded as outdated before its configuration file changes. The record
//! names one invocation of the unit, so any restart invalidates it, and repeating
//! `ogee setup --start` completes an interrupted run.

use crate::Result;
use ogee_cli_support::fail::{self, ErrorContext, OrError};
use ogee_cli_support::text::read_if_exists;
use ogee_network::net::Address;
use std::path::Path;
use std::process::Command;

/// Each line has a unit, where it listens, and systemd's id of that run.
const OUTDATED_FILE: &str = "run/ogee-setup.outdated";

pub(crate) fn has_systemd(root: &Path) -> bool {
    root.join("run/systemd/system").is_dir()
}

/// Whether the admin has ruled a service out with `systemctl mask`.
pub(crate) fn is_masked(root: &Path, unit: &str) -> bool {
    let link = root.join(format!("etc/systemd/system/{unit}.service")).read_link();
    link.is_ok_and(|target| target == Path::new("/dev/null"))
}

/// Runs systemctl, and returns its output once the daemon is ready or has exited.
pub(crate) fn systemctl(verb: &str, unit: &str) -> Result<String> {
    let command = format!("systemctl {verb} {unit}");
    let done =
        Command::new("systemctl").args(verb.split(' ')).arg(unit).output().or_failure(&command)?;
    if done.status.success() {
        return Ok(String::from_utf8_lossy(&done.stdout).trim().to_owned());
    }
    let text = format!("{command} failed; see: journalctl -n 5 -u {unit}");
    Err(fail::failure(text))
}

/// The id that systemd has given the unit's current run. Empty if the unit has not run.
fn invocation(unit: &str) -> Result<String> {
    systemctl("show --value --property=InvocationID", unit)
}

/// Those of `units` that still run with the settings from before an earlier `ogee setup`, and where
/// they listen.
pub(crate) fn outdated(root: &Path, units: &[String]) -> Result<Vec<(String, Address)>> {
    let mut found = vec![];
    for line in read_if_exists(&root.join(OUTDATED_FILE))?.unwrap_or_default().lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        if let [unit, addr, run] = words[..]
            && let Ok(addr) = addr.parse::<Address>()
            && units.iter().any(|known| known == unit)
            && invocation(unit)? == run
        {
            found.push((unit.to_owned(), addr));
        }
    }
    Ok(found)
}

/// Replaces the notes that [`outdated`] reads.
pub(crate) fn note_outdated(root: &Path, restarts: &[(String, Address)]) -> Result<()> {
    if restarts.is_empty() || !has_systemd(root) {
        return Ok(());
    }
    let mut lines = vec![];
    for (unit, addr) in restarts {
        lines.push(format!("{unit} {addr} {}\n", invocation(unit)?));
    }
    crate::replace(&root.join(OUTDATED_FILE), &lines.concat())
}

/// Stops `restarts`, and then starts all `units`. It continues after a failure, so that the other
/// units are not left stopped, and returns the first error. A unit in `bystanders` that it has not
/// stopped is allowed to fail, because a new disk often replaces a dead one. Returns those that
/// failed.
pub(crate) fn start(
    units: &[String],
    restarts: &[String],
    bystanders: &[String],
    mut systemctl: impl FnMut(&str, &str) -> Result<String>,
) -> Result<Vec<String>> {
    let stops =
        units.iter().rev().filter(|unit| restarts.contains(unit)).map(|unit| ("stop", unit));
    // Start sequentially, so that chunkserver ids follow the order of the disks.
    let starts = units.iter().map(|unit| ("enable --now", unit));
    let mut result = Ok(());
    let mut running = vec![];
    let mut failed = vec![];
    for (verb, unit) in stops.chain(starts) {
        let done = systemctl(verb, unit).map(drop);
        if done.is_ok() && verb != "stop" {
            running.push(&unit[..]);
        }
        if done.is_err() && bystanders.contains(unit) && !restarts.contains(unit) {
            failed.push(unit.clone());
        } else {
            result = result.and(done);
        }
    }
    let result = result.map(|()| failed);
    if running.is_empty() {
        result
    } else {
        result.context(format!("started only {}", running.join(" ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dead_disk_does_not_leave_the_others_stopped() {
        let units = ["dead", "good"].map(str::to_owned);
        let mut calls = vec![];
        let result = start(&units, &units, &units, |verb, unit| {
            calls.push(format!("{verb} {unit}"));
            if unit == "dead" { Err(fail::failure("no disk")) } else { Ok(String::new()) }
        });
        assert_eq!(result.expect_err("one has failed").chain(), "started only good: no disk");
        assert_eq!(calls, ["stop good", "stop dead", "enable --now dead", "enable --now good"]);
    }

    #[test]
    fn a_dead_disk_fails_only_a_command_that_is_about_it() {
        let units = ["dead", "new"].map(str::to_owned);
        let systemctl = |_: &str, unit: &str| match unit {
            "dead" => Err(fail::failure("no disk")),
            _ => Ok(String::new()),
        };
        assert_eq!(start(&units, &[], &units[..1], systemctl).expect("started"), ["dead"]);
        assert!(start(&units, &[], &units[1..], systemctl).is_err());
    }
}
