//! `ogee repo`: the backup repositories that the cluster knows by name (ADR 0057).
//!
//! | file | contents |
//! | --- | --- |
//! | `change.rs` | `repo add` and `repo set` |
//! | `settings.rs` | the options that say how to reach a repository |
//! | `recovery_file.rs` | the file that opens a repository without the cluster |
//! | `view.rs` | the output, which never has a secret |

mod change;
mod recovery_file;
mod settings;
mod view;

use self::view::RepoView;
use crate::backup::repo_args::repo_failed;
use crate::confirm::Confirm;
use crate::connect::{Context, Mds};
use crate::{Result, names};
use clap::Subcommand;
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_proto::mds as m;
use ogee_snapclone::RepoLocation;
use std::path::PathBuf;

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum RepoCommand {
    /// Add a backup repository to the cluster under a name, creating it if necessary
    #[command(after_help = "Examples:
  ogee repo add main s3://backup/ogee --endpoint https://s3.example.org --save main.toml
  ogee repo add nas file:///srv/backup --save nas.toml     # a folder that all storage hosts share
  ogee repo add main --from main.toml                      # on a new cluster, after a lost site

S3 credentials come from --credentials, from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or from
~/.aws/credentials. A new repository is encrypted with a new key. Keep the file of --save outside
this site, because the backups cannot be restored without it once the cluster is lost.")]
    Add(change::AddArgs),
    /// List the repositories, and whether the snapclone workers can access them
    #[command(after_help = "Example:\n  ogee repo ls")]
    Ls,
    /// Show a repository's settings, what depends on it, and its state on each host
    #[command(
        after_help = "Examples:\n  ogee repo show main\n  ogee repo show main --save main.toml"
    )]
    Show {
        /// The repository
        #[arg(value_parser = names::plain)]
        name: String,
        /// Also write the recovery file, which has the keys
        #[arg(long, value_name = "FILE")]
        save: Option<PathBuf>,
    },
    /// Change how hosts access a repository; settings that you omit are unchanged
    #[command(after_help = "Examples:
  ogee repo set main --credentials new-credentials --save main.toml
  ogee repo set main --endpoint https://s3.example.net --save main.toml
  ogee repo set main --from main.toml                      # after ogee admin mds recover

The command refuses settings with which it cannot open the same repository as before.")]
    Set(change::SetArgs),
    /// Make the cluster forget a repository and its keys; the backups stay where they are
    #[command(after_help = "Example:\n  ogee repo rm old")]
    Rm {
        /// The repository
        #[arg(value_parser = names::plain)]
        name: String,
        #[command(flatten)]
        confirm: Confirm,
    },
}

pub(crate) async fn run(context: &Context, command: RepoCommand) -> Result<()> {
    let mds = &context.mds()?;
    let out = context.out;
    match command {
        RepoCommand::Add(args) => {
            let action = format!("add repository {}", args.name);
            Box::pin(change::add(context, mds, args)).await.context(action)
        }
        RepoCommand::Set(args) => {
            let action = format!("change repository {}", args.name);
            Box::pin(change::set(context, mds, args)).await.context(action)
        }
        RepoCommand::Ls => {
            let views = Vec::from_iter(list(mds).await?.into_iter().map(RepoView::from));
            out.result(&views, |views| view::table_of(views))
        }
        RepoCommand::Show { name, save } => {
            let mut view = RepoView::from(find(mds, &name).await?);
            if let Some(path) = save {
                let location = stored_location(mds, &name).await?;
                // Test this host's own key files first. If they were wrong, the recovery file would
                // be useless.
                if location.key_file.is_some() || location.credentials.is_some() {
                    let opened = location.open().await.map_err(repo_failed);
                    opened.context(format!("check this host's keys for repository {name}"))?;
                }
                recovery_file::write(&path, &name, &location).await?;
                view.saved = Some(path);
            }
            out.result(&view, RepoView::text)
        }
        RepoCommand::Rm { name, confirm } => {
            let name = &name;
            require_added(find(mds, name).await?)?;
            let remove = |confirm| async move {
                let request = m::RemoveRepositoryRequest { name: name.clone(), confirm };
                mds.remove_repository(request).await.context(format!("remove repository {name}"))
            };
            confirm.ask_if_needed(remove).await?;
            out.result(&serde_json::json!({"removed": name}), |_| {
                format!("removed repository {name} from the cluster; its backups stay")
            })
        }
    }
}

pub(crate) async fn list(mds: &Mds) -> Result<Vec<m::ListedRepository>> {
    Ok(mds.list_repositories().await.context("list repositories")?.repositories)
}

/// Warns that a new task or policy cannot run. The MDS accepts an unknown name only while it knows
/// of neither a repository nor a snapclone, whose configuration might define that name.
pub(crate) async fn warn_if_unknown(context: &Context, mds: &Mds, name: &str) {
    // With --json there are no warnings, so the call would be wasted.
    if context.out.json || name.is_empty() {
        return;
    }
    if list(mds).await.is_ok_and(|known| known.iter().all(|it| it.name != name)) {
        context.out.warn(&format!(
            "the cluster has no repository {name:?}, so this waits until you add it (ogee repo add \
             --help), or start a snapclone whose configuration defines it"
        ));
    }
}

async fn find(mds: &Mds, name: &str) -> Result<m::ListedRepository> {
    let found = list(mds).await?.into_iter().find(|repository| repository.name == name);
    found.ok_or_else(|| {
        fail::not_found(format!("there is no repository {name:?}; see: ogee repo ls"))
    })
}

/// Fails for a repository that only the configuration files of snapclones define.
fn require_added(listed: m::ListedRepository) -> Result<m::ListedRepository> {
    match listed.checks.first().filter(|_| listed.spec.is_none()) {
        None => Ok(listed),
        Some(check) => Err(fail::conflict(format!(
            "repository {0} is defined in snapclone.toml on {1}; edit that file, or hand it to the \
             cluster: ogee repo add {0} --from /etc/ogee/snapclone.toml",
            listed.name, check.host
        ))),
    }
}

/// The cluster's settings and secrets of a repository.
async fn stored_location(mds: &Mds, name: &str) -> Result<RepoLocation> {
    let access = mds.get_repository_access(m::RepositoryRequest { name: name.to_owned() }).await;
    Ok(RepoLocation::of_cluster(&access.context("fetch its keys")?, None))
}
