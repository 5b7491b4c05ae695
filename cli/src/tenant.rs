//! `ogee tenant`: top folders with quotas.

use crate::output::table;
use crate::{Context, Result, names};
use clap::Subcommand;
use ogee_common::size::{ByteLen, parse_bytes};
use ogee_sdk::{Quota, TenantInfo};
use std::fmt::Display;

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum TenantCommand {
    /// Make a top folder a tenant, or change its quota
    #[command(
        after_help = "Examples:\n  ogee tenant set acme --size 2T --volumes 100 --snapshots \
         1000\n  \
        ogee tenant set acme --volumes none\n\n\
        Limits that are not named stay as they are. What is in the trash counts too."
    )]
    Set {
        /// The tenant, and its folder
        #[arg(value_parser = names::plain)]
        name: String,
        /// The most for the sizes of all its volumes together, or none
        #[arg(long, value_parser = limit)]
        size: Option<Limit>,
        /// The most volumes, or none
        #[arg(long, value_name = "N", value_parser = limit)]
        volumes: Option<Limit>,
        /// The most snapshots, or none
        #[arg(long, value_name = "N", value_parser = limit)]
        snapshots: Option<Limit>,
    },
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

#[derive(Debug, Clone, Copy)]
pub(crate) struct Limit(Option<u64>);

fn limit(text: &str) -> Result<Limit, Box<dyn std::error::Error + Send + Sync>> {
    Ok(Limit((text != "none").then(|| parse_bytes(text)).transpose()?))
}

pub(crate) async fn run(context: &Context, command: TenantCommand) -> Result<()> {
    let client = context.client()?;
    match command {
        TenantCommand::Set { name, size, volumes, snapshots } => {
            let old = client.tenants().await?.into_iter().find(|tenant| tenant.name == name);
            let old = old.map(|tenant| tenant.quota).unwrap_or_default();
            let quota = Quota {
                bytes: size.map_or(old.bytes, |new| new.0),
                volumes: volumes.map_or(old.volumes, |new| new.0),
                snapshots: snapshots.map_or(old.snapshots, |new| new.0),
            };
            let tenant = client.set_tenant(&name, quota).await?;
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
        .counted("tenant")
}
