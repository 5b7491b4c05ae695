//! `ogee tenant`: top folders with quotas.

use crate::output::table;
use crate::qos::LimitArgs;
use crate::{Context, Result, names};
use clap::{Args, Subcommand};
use ogee_cli_support::fail;
use ogee_common::size::{ByteLen, parse_size};
use ogee_sdk::{Limits, Quota, TenantInfo};
use std::fmt::Display;

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum TenantCommand {
    /// Create a tenant, which owns the top-level folder of the same name and everything in it
    #[command(after_help = "Example:\n  ogee tenant create acme --size 2T --volumes 100")]
    Create(Box<SetArgs>),
    /// Show a tenant, and what it uses of its quota
    #[command(after_help = "Example:\n  ogee tenant show acme")]
    Show {
        /// The tenant
        #[arg(value_parser = names::plain)]
        name: String,
    },
    /// Change the quota of a tenant
    #[command(
        after_help = "Examples:\n  ogee tenant set acme --size 2T --volumes 100 --snapshots \
         1000\n  \
        ogee tenant set acme --iops 2000 --mib 200\n  \
        ogee tenant set acme --volumes none\n\n\
        Limits that you omit are unchanged. The IO limits apply to each volume separately."
    )]
    Set(Box<SetArgs>),
    /// List tenants, and what they use of their quotas
    #[command(after_help = "Example:\n  ogee tenant ls --json")]
    Ls,
    /// Remove a tenant that has no volumes
    #[command(after_help = "Example:\n  ogee tenant rm acme")]
    Rm {
        /// The tenant
        #[arg(value_parser = names::plain)]
        name: String,
    },
}

#[derive(Debug, Clone, Args)]
pub(crate) struct SetArgs {
    /// The tenant, and its folder
    #[arg(value_parser = names::plain)]
    name: String,
    /// Maximum total size of the tenant's volumes, or none
    #[arg(long, value_parser = |text: &str| unless("none", text, parse_size))]
    size: Option<Limit>,
    /// Maximum number of volumes, or none
    #[arg(long, value_name = "N", value_parser = |text: &str| unless("none", text, str::parse))]
    volumes: Option<Limit>,
    /// Maximum number of snapshots, or none
    #[arg(long, value_name = "N", value_parser = |text: &str| unless("none", text, str::parse))]
    snapshots: Option<Limit>,
    /// Maximum data in the tenant's trash, above which the tenant can create nothing; `default` is
    /// the same as --size
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| unless("default", text, parse_size))]
    trash: Option<Limit>,
    /// Maximum number of unfinished backups and restores that the tenant has requested; `default`
    /// is 1000
    #[arg(long, value_name = "N", value_parser = |text: &str| unless("default", text, str::parse))]
    tasks: Option<Limit>,
    #[command(flatten)]
    ceiling: LimitArgs,
}

impl SetArgs {
    fn applied_to(&self, old: &Quota) -> Quota {
        let rates = self.ceiling.changes();
        Quota {
            bytes: self.size.map_or(old.bytes, |new| new.0),
            volumes: self.volumes.map_or(old.volumes, |new| new.0),
            snapshots: self.snapshots.map_or(old.snapshots, |new| new.0),
            trash_bytes: self.trash.map_or(old.trash_bytes, |new| new.0),
            tasks: self.tasks.map_or(old.tasks, |new| new.0),
            ceiling: Limits {
                iops: rates.iops.or(old.ceiling.iops),
                read_iops: rates.read_iops.or(old.ceiling.read_iops),
                write_iops: rates.write_iops.or(old.ceiling.write_iops),
                bytes: rates.bytes.or(old.ceiling.bytes),
                read_bytes: rates.read_bytes.or(old.ceiling.read_bytes),
                write_bytes: rates.write_bytes.or(old.ceiling.write_bytes),
            },
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct Limit(Option<u64>);

/// A number, unless the text is the word that unsets it.
fn unless<E: Display>(
    word: &str,
    text: &str,
    parse: fn(&str) -> Result<u64, E>,
) -> Result<Limit, String> {
    let number = (text != word).then(|| parse(text)).transpose();
    number.map(Limit).map_err(|error| format!("{error}; or give: {word}"))
}

pub(crate) async fn run(context: &Context, command: TenantCommand) -> Result<()> {
    let client = context.client()?;
    let find = async |name: &str| {
        client.tenants().await.map(|all| all.into_iter().find(|tenant| tenant.name == name))
    };
    let no_such_tenant =
        |name: &str| fail::not_found(format!("there is no tenant {name:?}; see: ogee tenant ls"));
    let must_be_new = matches!(command, TenantCommand::Create(_));
    match command {
        TenantCommand::Show { name } => {
            let tenant = find(&name).await?.ok_or_else(|| no_such_tenant(&name))?;
            context.out.one_or_all(&[tenant], true, listing)
        }
        TenantCommand::Create(args) | TenantCommand::Set(args) => {
            let old = find(&args.name).await?;
            let name = &args.name;
            if !must_be_new && old.is_none() {
                return Err(no_such_tenant(name));
            }
            if must_be_new && old.is_some() {
                return Err(fail::conflict(format!(
                    "tenant {name} exists already; to change its quota: ogee tenant set {name} --help"
                )));
            }
            let quota = args.applied_to(&old.map(|tenant| tenant.quota).unwrap_or_default());
            let tenant = client.set_tenant(&args.name, quota).await?;
            context.out.result(&tenant, |tenant| listing(std::slice::from_ref(tenant)))
        }
        TenantCommand::Ls => context.out.result(&client.tenants().await?, |all| listing(all)),
        TenantCommand::Rm { name } => {
            client.remove_tenant(&name).await?;
            let text = format!(
                "removed {name}; revoke its members before you use the name again: ogee access ls"
            );
            context.out.result(&serde_json::json!({"removed": name}), |_| text)
        }
    }
}

fn part<T: Display>(used: &T, limit: Option<T>) -> String {
    limit.map_or_else(|| used.to_string(), |limit| format!("{used} of {limit}"))
}

fn listing(all: &[TenantInfo]) -> String {
    table(all)
        .column("NAME", |it| it.name.clone())
        .column("SIZE", |it| part(&ByteLen(it.bytes), it.quota.bytes.map(ByteLen)))
        .column("VOLUMES", |it| part(&it.volumes, it.quota.volumes))
        .column("SNAPSHOTS", |it| part(&it.snapshots, it.quota.snapshots))
        .column("TRASH", |it| {
            part(&ByteLen(it.trash_bytes), it.quota.trash_bytes.or(it.quota.bytes).map(ByteLen))
        })
        .column("TASKS", |it| part(&it.tasks, it.quota.tasks))
        .column("CEILING", |it| it.quota.ceiling.to_string())
        .counted("tenant")
}
