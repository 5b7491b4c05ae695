//! `ogee mirror policy`: which volumes a peer may pull. An option that is not given leaves its part
//! of the policy as it is.

use crate::confirm::Confirm;
use crate::output::{joined, span, table};
use crate::policy::{Removals, VolumeChoice, filter_text, policies_counted};
use crate::{Context, Result, names};
use clap::{Args, Subcommand};
use ogee_cli_support::duration::SECONDS;
use ogee_cli_support::fail;
use ogee_common::name::id_text;
use ogee_sdk::MirrorPolicy;

const INTERVAL_SECONDS_DEFAULT: u32 = 60;

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum MirrorPolicyCommand {
    /// Let a peer pull volumes, also those that are made later
    #[command(after_help = "Examples:
  ogee mirror policy create dr --peer west --folder prod
  ogee mirror policy create shop --peer west --label app=shop --together --every 10s

Select the parents of clones too, such as with --volume golden. Or send full copies: --flatten-clones")]
    Create {
        /// The new policy's name
        #[arg(value_parser = names::plain)]
        name: String,
        /// The cluster that gets the volumes
        #[arg(long, value_parser = names::plain)]
        peer: String,
        #[command(flatten)]
        settings: Settings,
    },
    /// Change a policy; what you do not name stays
    #[command(after_help = "Examples:
  ogee mirror policy set dr --every 5m
  ogee mirror policy set dr --volume wiki --remove-folder test

--folder, --volume and the labels add to what the policy has. The command asks before a change that
ends mirrors.")]
    Set {
        /// The policy
        name: String,
        #[command(flatten)]
        settings: Settings,
        #[command(flatten)]
        removals: Removals,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// List the policies
    #[command(after_help = "Example:\n  ogee mirror policy ls")]
    Ls,
    /// Remove a policy and end its mirrors; the peer keeps what it has
    #[command(after_help = "Example:\n  ogee mirror policy rm dr")]
    Rm {
        /// The policy
        name: String,
        #[command(flatten)]
        confirm: Confirm,
    },
}

#[derive(Debug, Clone, Args)]
pub(crate) struct Settings {
    #[command(flatten)]
    choice: VolumeChoice,
    /// The time between rounds, from 10s to 1d [default: 1m]
    #[arg(long, value_name = "DURATION", value_parser = SECONDS.parser::<u32>(10..=86_400))]
    every: Option<u32>,
    /// Take all volumes at one instant; the disks of one VM always are
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    together: Option<bool>,
    /// Send all clones as full copies, even if their parents are selected or shared
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    flatten_clones: Option<bool>,
}

impl Settings {
    async fn applied_to(
        self,
        context: &Context,
        removals: &Removals,
        old: MirrorPolicy,
    ) -> Result<MirrorPolicy> {
        let mut filter = old.filter.map(Into::into);
        let mut volumes = old.volumes;
        self.choice.apply(removals, &context.mds()?, &mut filter, &mut volumes).await?;
        Ok(MirrorPolicy {
            filter: filter.map(Into::into),
            volumes,
            interval_seconds: self.every.unwrap_or(old.interval_seconds),
            together: self.together.unwrap_or(old.together),
            flatten_clones: self.flatten_clones.unwrap_or(old.flatten_clones),
            ..old
        })
    }
}

pub(super) async fn run(context: &Context, command: MirrorPolicyCommand) -> Result<()> {
    let client = &context.client()?;
    match command {
        MirrorPolicyCommand::Create { name, peer, settings } => {
            settings.choice.require(&format!("create mirror policy {name}"))?;
            let interval_seconds = INTERVAL_SECONDS_DEFAULT;
            let new = MirrorPolicy { name, peer, interval_seconds, ..MirrorPolicy::default() };
            let new = settings.applied_to(context, &Removals::default(), new).await?;
            show_changed(context, &client.create_mirror_policy(&new).await?)
        }
        MirrorPolicyCommand::Set { name, settings, removals, confirm } => {
            let missing = format!("there is no mirror policy {name:?}; see: ogee mirror policy ls");
            let old = client.mirror_policies().await?.into_iter().find(|it| it.name == name);
            let old = old.ok_or_else(|| fail::not_found(missing))?;
            let new = &settings.applied_to(context, &removals, old).await?;
            let change = |yes| async move { Ok(client.replace_mirror_policy(new, yes).await?) };
            show_changed(context, &confirm.ask_if_needed(change).await?)
        }
        MirrorPolicyCommand::Ls => context.out.result(&client.mirror_policies().await?, |all| {
            format!("{}{}", listing(all), policies_counted(all.len()))
        }),
        MirrorPolicyCommand::Rm { name, confirm } => {
            let name = &name;
            let remove = |yes| async move { Ok(client.remove_mirror_policy(name, yes).await?) };
            confirm.ask_if_needed(remove).await?;
            let text = format!("removed mirror policy {name}; the peer keeps what it has");
            context.out.result(&serde_json::json!({"removed": name}), |_| text)
        }
    }
}

fn show_changed(context: &Context, policy: &MirrorPolicy) -> Result<()> {
    context.out.result(policy, |policy| listing(std::slice::from_ref(policy)))?;
    if policy.selected == 0 {
        context.out.warn("it mirrors no volume yet; is that what you meant?");
    }
    Ok(())
}

fn selection(policy: &MirrorPolicy) -> String {
    let filtered = policy.filter.iter().map(|filter| filter_text(&policy.name, filter));
    let parts = joined(filtered.chain(policy.volumes.iter().copied().map(id_text)), ", ");
    let together = if policy.together { " (together)" } else { "" };
    let flat = if policy.flatten_clones { " (clones flattened)" } else { "" };
    format!("{parts}{together}{flat}")
}

fn listing(all: &[MirrorPolicy]) -> String {
    table(all)
        .column("POLICY", |it| &it.name)
        .column("PEER", |it| &it.peer)
        .column("EVERY", |it| span(u64::from(it.interval_seconds) * 1000))
        .column("VOLUMES", |it| it.selected)
        .column("SELECTS", selection)
        .to_string()
}
