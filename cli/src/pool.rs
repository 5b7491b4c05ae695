//! `ogee pool`: creates, lists, changes and removes pools.

use crate::output::{Output, counted, table};
use crate::pool_move::several;
use crate::{Context, Result, names};
use clap::{Subcommand, ValueEnum};
use ogee_cli_support::duration::timeout_seconds;
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_cli_support::work::Poller;
use ogee_client::MdsClient;
use ogee_common::clock::now;
use ogee_common::limits::REPLICAS_DEFAULT;
use ogee_common::size::ByteLen;
use ogee_proto::mds as m;
use ogee_sdk::PoolInfo;
use serde_json::json;
use std::time::Duration;

/// How long `pool create` waits for a new pool to serve.
const POOL_SERVES: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum PoolCommand {
    /// Create a pool from the chunkservers that name it in their configuration
    #[command(after_help = "Example:\n  ogee pool create default --replicas 3 --copysets 16")]
    Create {
        /// The pool
        #[arg(value_parser = names::plain)]
        name: String,
        /// Replicas of each chunk, each in a different zone; 1 survives no failure, 2 need an
        /// arbiter
        #[arg(long, default_value_t = REPLICAS_DEFAULT)]
        replicas: u32,
        /// Number of copysets; with 0 the MDS chooses, and adds more as the pool gains disks
        #[arg(long, value_name = "N", default_value_t = 0)]
        copysets: u32,
    },
    /// List the pools
    Ls,
    /// Show one pool
    #[command(after_help = "Example:\n  ogee pool show default --json")]
    Show {
        /// The pool
        name: String,
    },
    /// Change the replicas, the copysets or the compression while guests run
    #[command(
        after_help = "Examples:\n  ogee pool set default --replicas 3\n  ogee pool set default --copysets 64\n  ogee pool set default --compression zstd --compress-now\n  ogee pool set scratch --accept-risk"
    )]
    Set {
        /// The pool
        #[arg(value_parser = names::plain)]
        name: String,
        /// Replicas of each chunk, each in a different zone; 1 survives no failure, 2 need an
        /// arbiter
        #[arg(long, required_unless_present_any = ["copysets", "accept_risk", "no_accept_risk", "compression", "compress_after", "compress_now"])]
        replicas: Option<u32>,
        /// Number of copysets, which can only rise; with 0 it follows the number of disks
        #[arg(long, value_name = "N")]
        copysets: Option<u32>,
        /// Accept that a pool of one replica survives no failure: the status no longer reports it,
        /// and its IO may pause for the maintenance of a host
        #[arg(long)]
        accept_risk: bool,
        /// Undo --accept-risk
        #[arg(long, conflicts_with = "accept_risk")]
        no_accept_risk: bool,
        /// Compress the pages that have not been written for a while. While the pool is full,
        /// guests then cannot overwrite those pages
        #[arg(long, value_enum)]
        compression: Option<Compression>,
        /// How long a page must have gone unwritten before it is compressed [default: 6h]
        #[arg(long, value_name = "DURATION", value_parser = timeout_seconds)]
        compress_after: Option<u64>,
        /// Compress all pages now, however recent they are
        #[arg(long)]
        compress_now: bool,
    },
    /// Move all volumes of a pool to another one while guests run
    #[command(after_help = several::DRAIN_HELP)]
    Drain(several::DrainArgs),
    /// Remove a pool that has no volumes, not even in the trash
    #[command(after_help = "Example:\n  ogee pool rm scratch")]
    Rm {
        /// The pool
        #[arg(value_parser = names::plain)]
        name: String,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Compression {
    Zstd,
    Off,
}

/// Whether a pool is compressed, and what that has gained so far.
fn compression(pool: &PoolInfo) -> String {
    let setting = if pool.compress_after_seconds.is_some() { "zstd" } else { "off" };
    let running = if pool.compressing > 0 { ", running" } else { "" };
    if pool.stored_bytes == pool.logical_bytes {
        return format!("{setting}{running}");
    }
    let ratio = crate::space::ratio(pool.logical_bytes, pool.stored_bytes);
    let [logical, stored] = [pool.logical_bytes, pool.stored_bytes].map(ByteLen);
    format!("{setting}{running}: {logical} in {stored}, {ratio}")
}

/// What is down or still to do, or else whether the pool is fragile.
fn note(view: &PoolInfo) -> String {
    if view.zones_down > 0 {
        format!("disks are down in {}: ogee status", counted(view.zones_down, "zone"))
    } else if view.copysets_changing > 0 {
        let changing = counted(view.copysets_changing, "copyset");
        format!("{changing} still to change: ogee cluster moves --wait")
    } else if view.copysets_wanted > view.copysets {
        let wanted = view.copysets_wanted;
        format!("grows to {wanted} copysets when balanced: ogee cluster rebalance")
    } else if view.risk_accepted {
        "survives no failure (risk accepted)".to_owned()
    } else if view.failures_survived == 0 {
        "survives no failure".to_owned()
    } else if view.replicas == 2 {
        "survives 1 failure, with an arbiter".to_owned()
    } else {
        format!("survives {}", counted(view.failures_survived, "failure"))
    }
}

pub(crate) async fn run(context: &Context, command: PoolCommand) -> Result<()> {
    match command {
        PoolCommand::Create { name, replicas, copysets } => {
            let mds = context.mds()?;
            let request = m::CreatePoolRequest { name: name.clone(), replicas, copysets };
            let pool = mds.create_pool(request).await.context(format!("create pool {name}"))?;
            warn_if_fragile(context.out, &pool);
            wait_led(&mds, context.out, &pool).await;
            let text = |p: &PoolInfo| format!("created pool {name} with {} copysets", p.copysets);
            context.out.result(&look_up(context, &name).await?, text)
        }
        PoolCommand::Drain(args) => Box::pin(several::drain(context, args)).await,
        PoolCommand::Ls => list(context, None).await,
        PoolCommand::Show { name } => list(context, Some(&name)).await,
        PoolCommand::Set {
            name,
            replicas,
            copysets,
            accept_risk,
            no_accept_risk,
            compression: codec,
            compress_after,
            compress_now,
        } => {
            let request = m::SetPoolRequest {
                name: name.clone(),
                replicas,
                copysets,
                accept_risk: (accept_risk || no_accept_risk).then_some(accept_risk),
                compression: codec.map(|codec| codec == Compression::Zstd),
                compress_after_seconds: compress_after,
                compress_now,
            };
            let pool = context.mds()?.set_pool(request).await;
            let pool = pool.context(format!("change pool {name}"))?;
            warn_if_fragile(context.out, &pool);
            context.out.result(&look_up(context, &name).await?, |p| {
                let shape = format!("pool {name}: {}; {}", counted(p.replicas, "replica"), note(p));
                match p.compress_after_seconds.map(Duration::from_secs) {
                    Some(_) if compress_now => {
                        format!(
                            "{shape}\nall pages are being compressed; to follow that: ogee pool ls"
                        )
                    }
                    Some(age) => format!(
                        "{shape}\npages are compressed after {}; to see the gain: ogee pool ls",
                        humantime::format_duration(age)
                    ),
                    None if codec.is_some() => format!("{shape}\nno further pages become cold"),
                    None => shape,
                }
            })
        }
        PoolCommand::Rm { name } => {
            let request = m::RemovePoolRequest { name: name.clone() };
            context.mds()?.remove_pool(request).await.context(format!("remove pool {name}"))?;
            context.out.result(&json!({"removed": name}), |_| format!("removed pool {name}"))
        }
    }
}

async fn list(context: &Context, name: Option<&str>) -> Result<()> {
    let mut pools = context.client()?.pools().await?;
    if let Some(name) = name {
        pools.retain(|pool| pool.name == name);
        if pools.is_empty() {
            let text = format!("there is no pool {name:?}; see: ogee pool ls");
            return Err(ogee_cli_support::fail::not_found(text));
        }
    }
    context.out.one_or_all(&pools, name.is_some(), |pools| {
        table(pools)
            .column("NAME", |p| &p.name)
            .column("REPLICAS", |p| p.replicas)
            .column("COPYSETS", |p| p.copysets)
            .column("CHUNKSERVERS", |p| p.chunkservers)
            .column("ZONES", |p| p.zones)
            .column("AVAILABLE", |p| ByteLen(p.available_bytes))
            .column("USABLE", |p| ByteLen(p.usable_capacity_bytes))
            .column("RAW FREE", |p| ByteLen(p.raw_free_bytes))
            .column("RAW SIZE", |p| ByteLen(p.raw_capacity_bytes))
            .column("COMPRESSION", compression)
            .column("NOTE", note)
            .counted("pool")
    })
}

async fn look_up(context: &Context, name: &str) -> Result<PoolInfo> {
    let found = context.client()?.pools().await?.into_iter().find(|pool| pool.name == name);
    found.ok_or_else(|| fail::not_found(format!("pool {name} was removed meanwhile")))
}

fn warn_if_fragile(out: Output, pool: &m::Pool) {
    let why = match pool.replicas {
        _ if pool.risk_accepted => return,
        1 => "survives no failure: the data of a lost disk is gone",
        2 => "has only one copy while a disk is down, and needs MDS nodes on three machines",
        _ => return,
    };
    out.warn(&format!(
        "a pool with {} {why}; with three zones: ogee pool set {} --replicas 3",
        counted(pool.replicas, "replica"),
        pool.name
    ));
}

/// Waits until each copyset of a new pool has a leader: volumes can be used from then on.
async fn wait_led(mds: &MdsClient, out: Output, pool: &m::Pool) {
    let deadline = now() + POOL_SERVES;
    let mut poller = Poller::default();
    loop {
        let list = mds.list_copysets().await.unwrap_or_default();
        let is_ready = |c: &m::Copyset| {
            let mut states = c.replica_states.iter().copied().map(m::ReplicaState::from_wire);
            c.leader != 0
                && states.all(|s| matches!(s, m::ReplicaState::Current | m::ReplicaState::Silent))
        };
        let led = list.copysets.iter().filter(|c| c.pool == pool.id && is_ready(c)).count();
        if led >= pool.copysets as usize {
            return;
        }
        if now() >= deadline {
            let text = format!("{led} of its {} copysets have a leader so far", pool.copysets);
            return out.warn(&format!("{text}: ogee status shows when guests are served"));
        }
        poller.pause().await;
    }
}
