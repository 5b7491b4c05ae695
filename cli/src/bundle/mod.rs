//! `ogee cluster support-bundle`: collects what is needed for remote troubleshooting into one
//! archive.
//!
//! Invariants: only the sources named here go in, never a whole folder, and all of them pass
//! through [`Redactor`]. A source that fails or hangs is noted and skipped, because a bundle
//! matters most when the cluster is down.

mod redact;

use crate::connect::cluster_arguments;
use crate::error::ErrorKind;
use crate::output::{Progress, counted, date, joined};
use crate::{Context, Result};
use clap::Args;
use flate2::write::GzEncoder;
use futures_util::{StreamExt, stream};
use ogee_cli_support::duration;
use ogee_cli_support::fail::{OnFile, OrError};
use ogee_cli_support::work::unless_stopped;
use ogee_client::discovery::host_name;
use ogee_common::clock;
use ogee_common::size::ByteLen;
use ogee_dev::DevCluster;
use ogee_image::export::{PartialFile, Replace};
use ogee_os::signals::StopSignals;
use redact::Redactor;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;
use tokio::process::Command;

const CONFIG_DIR: &str = "/etc/ogee";
const MAPPINGS_DIR: &str = "/run/ogee/nbd";
/// The timeout for each collected command. An `ogee` command gives up on the MDS after 15 s, but
/// `df` on a hung disk never returns.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
const COMMANDS_AT_ONCE: usize = 4;
/// The newest part of each log file, and of the journal.
const LOG_BYTES_MAX: u64 = 16 << 20;
const JOURNAL_LINES_MAX: u32 = 200_000;

/// Each file in the bundle, with the arguments of the `ogee` command that produces it. None of the
/// commands prints the labels of volumes.
const OF_CLUSTER: &[(&str, &str)] = &[
    ("cluster/status.json", "status --json"),
    ("cluster/events.txt", "events --limit 10000"),
    ("cluster/versions.txt", "cluster upgrade"),
    ("cluster/mds.txt", "admin mds ls"),
    ("cluster/chunkservers.txt", "disk ls"),
    ("cluster/chunkservers.json", "disk ls --json"),
    ("cluster/disks.txt", "disk ls --drives"),
    ("cluster/hosts.txt", "host ls"),
    ("cluster/copysets.txt", "admin copysets"),
    ("cluster/pools.txt", "pool ls"),
    ("cluster/moves.txt", "cluster moves"),
    ("cluster/orphans.txt", "admin orphans"),
    ("cluster/scrubs.txt", "disk scrub status"),
    ("cluster/volumes.txt", "volume ls --recursive"),
    ("cluster/top.txt", "top --limit 100"),
    ("cluster/trash.txt", "trash ls"),
    ("cluster/tenants.txt", "tenant ls"),
    ("cluster/members.txt", "access ls"),
    ("cluster/policies.txt", "policy ls"),
    ("cluster/tasks.txt", "task ls"),
];

/// Each file in the bundle, with the command that produces it. None of the commands prints the
/// arguments or the environment of a process.
const OF_HOST: &[(&str, &str)] = &[
    ("host/kernel.txt", "uname -a"),
    ("host/system.txt", "cat /etc/os-release /proc/uptime /proc/loadavg /proc/meminfo"),
    ("host/disks.txt", "lsblk -o NAME,SIZE,TYPE,FSTYPE,RO,ROTA,MOUNTPOINT,MODEL,SERIAL"),
    ("host/file-systems.txt", "df -hlT"),
    ("host/network.txt", "ip -s address"),
    ("host/clock.txt", "timedatectl"),
    ("host/units.txt", "systemctl list-units --all --full ogee*"),
];

pub(crate) const HELP: &str = "\
Examples:
  sudo ogee cluster support-bundle
  ogee cluster support-bundle node2.tar.gz --logs-for 2h

Logs and configuration are those of this host, so run it on each host that is involved. It also works
while the cluster is down. The file has no data of guests, no keys and no tokens. It does have the
names of volumes, tenants, people and hosts, and their addresses. Nothing is sent anywhere.";

#[derive(Debug, Clone, Args)]
pub(crate) struct BundleArgs {
    /// The archive to create [default: ogee-support-HOST-TIME.tar.gz]
    file: Option<PathBuf>,
    /// How far back the journal goes: hours, or a duration such as 1w
    #[arg(long = "logs-for", value_name = "DURATION", default_value = "3d")]
    #[arg(value_parser = duration::HOURS.parser::<u64>(1..=u32::MAX))]
    since: u64,
    /// Replace the file if it exists
    #[arg(long)]
    force: bool,
}

struct Bundle {
    redactor: Redactor,
    progress: Progress,
    files: BTreeMap<String, String>,
    /// What is missing or incomplete, and why.
    gaps: BTreeMap<String, String>,
}

pub(crate) async fn run(context: &Context, args: BundleArgs) -> Result<()> {
    let now = date(clock::unix_ms());
    let host = host_name();
    let name = format!("ogee-support-{host}-{}", now.replace(['-', ':'], "").replace(' ', "T"));
    let path = args.file.unwrap_or_else(|| format!("{name}.tar.gz").into());
    let mut signals = StopSignals::listen()?;
    let partial = PartialFile::create(&path, if args.force { Replace::Yes } else { Replace::No })?;
    let mut bundle = Bundle {
        redactor: redactor_of_host(Path::new(CONFIG_DIR)),
        progress: Progress::counter("files", context.out.json),
        files: BTreeMap::new(),
        gaps: BTreeMap::new(),
    };
    let collect = async {
        bundle.add_cluster(context).await?;
        bundle.add_host(args.since).await;
        bundle.add_files(context);
        Ok(())
    };
    unless_stopped(&mut signals, collect).await?;
    let gaps = joined(bundle.gaps.iter().map(|(file, why)| format!("\n  {file}: {why}")), "");
    let gaps = if gaps.is_empty() { gaps } else { format!("\nmissing or incomplete:{gaps}") };
    let version = crate::args::VERSION;
    bundle.add("README.txt", Ok(format!("made by ogee {version} on {host} at {now}{gaps}")));
    bundle.progress.finish();
    let bytes = bundle.pack(&name, partial.handle()?).on_file("write", &path)?;
    partial.commit()?;
    let file = path.display().to_string();
    let files = Vec::from_iter(bundle.files.keys());
    let view =
        serde_json::json!({"file": file, "bytes": bytes, "files": files, "gaps": bundle.gaps});
    context.out.result(&view, |_| {
        format!(
            "wrote {file}: {}, {}{gaps}\nIt has the logs of this host only. It names volumes, \
             tenants and hosts: read it before you publish it.",
            counted(files.len(), "file"),
            ByteLen(bytes)
        )
    })
}

impl Bundle {
    fn add(&mut self, file: &str, text: io::Result<String>) {
        self.progress.advance(1);
        match text {
            Ok(text) => _ = self.files.insert(file.to_owned(), self.redactor.file(file, &text)),
            Err(error) => self.note_gap(file, &error.to_string()),
        }
    }

    fn note_gap(&mut self, file: &str, why: &str) {
        self.gaps.insert(file.to_owned(), self.redactor.line(why));
    }

    /// Adds a command's output even if it has failed, because it may still be useful. Its standard
    /// error is always examined, because journalctl succeeds even without access to the journal.
    fn add_output(&mut self, file: &str, output: io::Result<Output>) {
        let output = match output {
            Ok(output) => output,
            Err(error) => return self.add(file, Err(error)),
        };
        match String::from_utf8_lossy(&output.stderr).lines().next() {
            Some(complaint) => self.note_gap(file, complaint),
            None if !output.status.success() => self.note_gap(file, &output.status.to_string()),
            None => {}
        }
        if !output.stdout.is_empty() {
            self.add(file, Ok(String::from_utf8_lossy(&output.stdout).into_owned()));
        }
    }

    async fn add_outputs(&mut self, sources: &[(&str, &str)], command: impl Fn(&str) -> Command) {
        let outputs = stream::iter(sources).map(|(_, line)| output_of(command(line)));
        let mut outputs = outputs.buffered(COMMANDS_AT_ONCE).zip(stream::iter(sources));
        while let Some((output, (file, _))) = outputs.next().await {
            self.add_output(file, output);
        }
    }

    /// Runs this program, so that the files show exactly what an operator would see.
    async fn add_cluster(&mut self, context: &Context) -> Result<()> {
        let program = std::env::current_exe().or_failure("find this program")?;
        let ogee = |line: &str| {
            let mut command = Command::new(&program);
            command.args(line.split(' ')).args(cluster_arguments(&context.global));
            command.env_remove("OGEE_LOG");
            command
        };
        let status = output_of(ogee("status")).await;
        let code = status.as_ref().ok().and_then(|output| output.status.code());
        let hopeless = [ErrorKind::Unavailable, ErrorKind::Usage, ErrorKind::Denied];
        if hopeless.iter().any(|kind| code == Some(kind.exit_code().into())) {
            self.add_output("cluster", status);
        } else {
            self.add_output("cluster/status.txt", status);
            self.add_outputs(OF_CLUSTER, ogee).await;
        }
        Ok(())
    }

    async fn add_host(&mut self, hours: u64) {
        self.add_outputs(OF_HOST, command_of).await;
        let journals = [
            ("logs/journal.log", "--unit ogee*"),
            ("logs/kernel.log", "--priority warning _TRANSPORT=kernel"),
        ];
        for (file, selection) in journals {
            // Newest first, so that the limit cuts off the oldest lines.
            let line = format!(
                "journalctl --utc --output short-iso-precise --since=-{hours}h --reverse \
                 --lines {JOURNAL_LINES_MAX} {selection}"
            );
            self.add_output(file, output_of(command_of(&line)).await);
            if let Some(text) = self.files.get_mut(file) {
                *text = text.split_inclusive('\n').rev().collect();
            }
        }
    }

    fn add_files(&mut self, context: &Context) {
        let config = Path::new(CONFIG_DIR);
        self.add_configs("config", config);
        self.add_configs("config/chunkserver", &config.join("chunkserver"));
        for (name, path) in files_in(Path::new(MAPPINGS_DIR), ".log") {
            self.add(&format!("logs/nbd/{name}"), end_of(&path));
        }
        let dev = context.dev_cluster().and_then(|dir| DevCluster::open(&dir).ok());
        for daemon in dev.iter().flat_map(DevCluster::daemons) {
            self.add_configs(&format!("config/{}", daemon.name), &daemon.dir);
            self.add(&format!("logs/{}.log", daemon.name), end_of(&daemon.log()));
        }
    }

    /// Adds the configuration files. They are parsed and written out again, which drops the
    /// comments, where people keep old passwords.
    fn add_configs(&mut self, folder: &str, dir: &Path) {
        for (name, path) in files_in(dir, ".toml") {
            let parsed = end_of(&path).and_then(|text| {
                // Replace the parser's message, because it would quote the file.
                let table = text.parse().map_err(|_| io::Error::other("not valid TOML"))?;
                Ok(redact::settings(table).to_string())
            });
            self.add(&format!("{folder}/{name}"), parsed);
        }
    }

    /// Writes a tar.gz with one folder, and returns its size.
    fn pack(&self, folder: &str, file: File) -> io::Result<u64> {
        let mut archive = tar::Builder::new(GzEncoder::new(file, flate2::Compression::default()));
        for (name, text) in &self.files {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(clock::unix_ms() / 1000);
            archive.append_data(&mut header, format!("{folder}/{name}"), text.as_bytes())?;
        }
        archive.into_inner()?.finish()?.stream_position()
    }
}

/// Builds a redactor that knows the secrets in the configuration, in the files that it names, and
/// in our environment.
fn redactor_of_host(config: &Path) -> Redactor {
    let mut redactor = Redactor::default();
    let folders = ["", "chunkserver", "nbd"].map(|folder| config.join(folder));
    for (_, path) in folders.iter().flat_map(|folder| files_in(folder, "")) {
        let text = end_of(&path).unwrap_or_default();
        redactor.learn_file(&text);
        for named in redact::files_with_secrets(&text).filter(|named| named.is_file()) {
            redactor.learn_file(&end_of(named).unwrap_or_default());
        }
    }
    for (name, value) in std::env::vars_os() {
        redactor.learn(&name.to_string_lossy(), &value.to_string_lossy());
    }
    redactor
}

fn command_of(line: &str) -> Command {
    let mut words = line.split(' ');
    let mut command = Command::new(words.next().unwrap_or_default());
    command.args(words).env("LC_ALL", "C");
    command
}

async fn output_of(mut command: Command) -> io::Result<Output> {
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = tokio::time::timeout(COMMAND_TIMEOUT, output).await;
    let program = command.as_std().get_program().display();
    let output = output.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    output.map_err(|error| io::Error::other(format!("{program}: {error}")))
}

/// The names and paths of the regular files with this ending. A host may lack the folder.
fn files_in(dir: &Path, ending: &str) -> Vec<(String, PathBuf)> {
    let entries = dir.read_dir().into_iter().flatten().flatten();
    let named = entries.map(|entry| (entry.file_name().display().to_string(), entry.path()));
    named.filter(|(name, path)| name.ends_with(ending) && path.is_file()).collect()
}

/// The last complete lines of a file. A partial line is dropped, because it could hold a secret
/// without the word that identifies it as one.
fn end_of(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    let start = file.metadata()?.len().saturating_sub(LOG_BYTES_MAX);
    file.seek(SeekFrom::Start(start))?;
    let mut bytes = vec![];
    file.take(LOG_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).split_inclusive('\n').skip((start > 0).into()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_secrets_in_every_file_of_the_configuration_are_known() {
        let dir = tempfile::tempdir().expect("a folder");
        let root = dir.path().display();
        for folder in ["etc/nbd", "srv"] {
            std::fs::create_dir_all(dir.path().join(folder)).expect("made");
        }
        for (file, text) in [
            ("etc/tokens", "ann admin beef-0001#hers\n# the operator restarts it"),
            ("etc/snapclone.tokens", "bob viewer beef-0002 acme"),
            ("etc/nbd/vm1.conf", "VAULT_TOKEN=beef-0003"),
            ("etc/snapclone.toml", &format!("credentials = \"{root}/srv/s3\"")),
            ("srv/s3", "aws_access_key_id = beef-0004\naws_secret_access_key = beef-0005"),
            ("etc/console.conf", &format!("OPTIONS=--tokens={root}/srv/people")),
            ("srv/people", "eve operator beef-0006"),
        ] {
            std::fs::write(dir.path().join(file), text).expect("written");
        }
        let redactor = redactor_of_host(&dir.path().join("etc"));
        for n in 1..=6 {
            assert_eq!(redactor.line(&format!("beef-000{n} restarts")), "[removed] restarts");
        }
    }
}
