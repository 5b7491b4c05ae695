//! `ogee daemon chunkserver`.

use super::{DaemonArgs, allow_many_files, on_one_thread};
use crate::Result;
use clap::Args;
use ogee_chunkserver::daemon::{DaemonError, DaemonErrorKind};
use ogee_chunkserver::{ChunkserverConfig, StartOptions};
use ogee_cli_support::fail::OrError;
use ogee_dev::NEW_DISK_VARIABLE;
use ogee_os::process::detach_if_asked;
use ogee_setup::refuse_root_on;

#[derive(Debug, Clone, Args)]
pub(crate) struct ChunkserverArgs {
    #[command(flatten)]
    daemon: DaemonArgs,
    /// Confirm that the data folder is empty because the disk is new, not unmounted, and start a
    /// new chunkserver in place of the old one. Needed only once
    #[arg(long)]
    new_disk: bool,
    /// Accept a disk restored from an older copy when the other replicas have no working majority.
    /// Writes made after the copy are lost. Needed only once
    #[arg(long)]
    accept_older_copy: bool,
}

/// The command to start this chunkserver by hand. It switches to the systemd unit's user, if any,
/// who owns the data.
fn own_command(file: &str, unit_user: Option<String>) -> String {
    let command = format!("ogee daemon chunkserver --config {file}");
    unit_user.map_or_else(|| command.clone(), |user| format!("runuser -u {user} -- {command}"))
}

/// Runs a chunkserver until SIGINT or SIGTERM. The runtime is single-threaded, so a request never
/// changes threads.
pub(super) fn run(args: &ChunkserverArgs) -> Result<()> {
    detach_if_asked();
    allow_many_files();
    let file = &args.daemon.config;
    let action = format!("chunkserver {}", file.display());
    let unit_user = std::env::var_os("NOTIFY_SOCKET").and(std::env::var("USER").ok());
    let options = StartOptions {
        new_disk: args.new_disk || std::env::var_os(NEW_DISK_VARIABLE).is_some(),
        accept_older_copy: args.accept_older_copy,
        command: own_command(&file.display().to_string(), unit_user),
    };
    let config = ChunkserverConfig::load(file).or_usage(&action)?;
    let flags = [(args.new_disk, " --new-disk"), (args.accept_older_copy, " --accept-older-copy")];
    let flags: String = flags.iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| *flag).collect();
    let command = format!("ogee daemon chunkserver --config {}{flags}", file.display());
    refuse_root_on(&config.data_dir, &command)?;
    ogee_network::busy_poll::set_micros(config.busy_poll_us);
    let is_final = |error: &DaemonError| {
        matches!(error.kind, DaemonErrorKind::DeclaredLost | DaemonErrorKind::Config)
    };
    on_one_thread(action, is_final, async |mut signals| {
        ogee_chunkserver::run_with(config, options, async move { signals.wait().await }).await
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_leaves_the_data_to_their_user() {
        assert_eq!(own_command("a.toml", None), "ogee daemon chunkserver --config a.toml");
        let of_unit = own_command("a.toml", Some("ogee".to_owned()));
        assert_eq!(of_unit, "runuser -u ogee -- ogee daemon chunkserver --config a.toml");
    }
}
