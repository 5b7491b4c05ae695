//! What the operator can do. Each feature has one file, and lists its actions in [`ACTIONS`].
//!
//! An action applies to one VM, and must leave the VM's timeline up to date. It may be skipped when
//! it makes no sense at the moment, or when the MDS refuses it for a reason that users are told
//! about, such as a snapshot that still has clones.

mod backups;
mod clones;
mod compression;
mod delays;
mod hardware;
mod mirrors;
mod moves;
mod nvme;
mod restarts;
mod volumes;

pub(super) use mirrors::require_equal_sites;
pub(super) use moves::start_move;
pub(super) use nvme::{export, unexport};
pub(super) use restarts::require_running;
pub(super) use volumes::grow_fully;

use super::features::Feature::{self, *};
use super::features::Mix;
use super::operator::Operator;
use anyhow::Result;
use futures_util::future::LocalBoxFuture;
use ogee_client::MdsCallError;
use ogee_proto::MdsErrorKind;
use rand::RngExt;
use rand::rngs::StdRng;

pub(super) enum Outcome {
    Done,
    Skipped,
}

pub(super) struct Action {
    pub(super) name: &'static str,
    feature: Feature,
    /// The share of the seeds with its feature in which the action is taken at all.
    share: f64,
    /// Its usual frequency, relative to the other actions.
    weight: u32,
    pub(super) run: fn(&mut Operator, usize) -> LocalBoxFuture<'_, Result<Outcome>>,
}

macro_rules! action {
    ($feature:ident, $share:literal, $weight:literal, $module:ident::$function:ident) => {
        Action {
            name: stringify!($function),
            feature: $feature,
            share: $share,
            weight: $weight,
            run: |operator, vm| Box::pin($module::$function(operator, vm)),
        }
    };
}

const ACTIONS: &[Action] = &[
    action!(Volumes, 0.9, 2, volumes::snapshot),
    action!(Volumes, 0.8, 3, volumes::roll_back),
    action!(Volumes, 0.8, 3, volumes::grow),
    action!(Volumes, 0.5, 2, volumes::delete_snapshot),
    action!(Volumes, 0.3, 1, volumes::shut_down),
    action!(Volumes, 0.2, 1, volumes::rename),
    action!(Trash, 0.8, 2, volumes::recover_snapshot),
    action!(Trash, 0.5, 1, volumes::purge_trash),
    action!(Clones, 0.8, 2, clones::clone_snapshot),
    action!(Clones, 0.8, 2, clones::clone_live),
    action!(Clones, 0.6, 2, clones::flatten),
    action!(Clones, 0.6, 1, clones::delete_vm),
    action!(PoolMoves, 1.0, 4, moves::start_move),
    action!(PoolMoves, 0.4, 2, moves::move_siblings),
    action!(PoolMoves, 0.3, 1, moves::cancel_move),
    action!(Mirrors, 1.0, 3, mirrors::sync),
    action!(Mirrors, 0.8, 2, mirrors::planned_failover),
    action!(Mirrors, 0.5, 1, mirrors::forced_failover),
    action!(Mirrors, 0.5, 2, mirrors::limit_bandwidth),
    action!(Mirrors, 0.3, 1, mirrors::break_link),
    action!(Mirrors, 0.4, 1, mirrors::verify),
    action!(Mirrors, 0.3, 1, mirrors::repair),
    action!(Backups, 1.0, 3, backups::back_up),
    action!(Backups, 0.5, 2, backups::run_policy),
    action!(Backups, 0.4, 1, backups::edit_repository),
    action!(Backups, 0.7, 2, backups::restore),
    action!(Backups, 0.7, 2, backups::restore_in_place),
    action!(Hardware, 0.7, 1, hardware::declare_loss),
    action!(Hardware, 0.7, 1, hardware::set_replicas),
    action!(Hardware, 0.5, 1, hardware::power_cycle),
    action!(Hardware, 0.8, 3, hardware::corrupt_pages),
    action!(FullDisks, 1.0, 2, hardware::fill_disks),
    action!(Compression, 0.7, 1, compression::change_compression),
    action!(Delays, 0.8, 2, delays::slow_metadata),
    action!(Delays, 0.5, 2, delays::slow_disk),
    action!(Delays, 0.5, 2, delays::hang_guest),
    action!(Delays, 0.5, 2, delays::hang_worker),
    action!(Restarts, 0.7, 1, restarts::kill_hypervisor),
    action!(Restarts, 0.7, 1, restarts::cut_off_hypervisor),
    action!(Restarts, 0.6, 1, restarts::hang_host_daemon),
    action!(Restarts, 0.6, 1, restarts::lose_mds),
    action!(Restarts, 0.5, 1, restarts::restart_daemons),
    action!(Restarts, 0.4, 1, restarts::power_guest_off),
    action!(Restarts, 0.9, 1, restarts::fail_after_start),
    action!(Restarts, 0.6, 1, restarts::kill_after_migration),
    action!(Restarts, 0.5, 1, restarts::protect_cut_off_guest),
];

/// The names of all actions, under which a run's summary counts those that were carried out.
pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    ACTIONS.iter().map(|action| action.name)
}

/// The actions of one seed, with their weights. There is always at least one.
pub(super) fn draw(mix: &Mix, rng: &mut StdRng) -> Vec<(&'static Action, u32)> {
    let mut chosen = vec![(&ACTIONS[0], 1)];
    for action in ACTIONS {
        if mix.has(action.feature) && rng.random_bool(action.share) {
            chosen.push((action, action.weight * rng.random_range(1..=4)));
        }
    }
    chosen
}

/// Prepares the sites for the seed's features, and creates the first VM.
pub(super) async fn set_up(operator: &mut Operator) -> Result<()> {
    if operator.mix.has(Tenant) {
        volumes::create_tenant(operator).await?;
    }
    if operator.mix.has(Backups) {
        backups::create_repository(operator).await?;
    }
    if operator.mix.has(Delays) {
        ogee_common::sim::set_stall_share(operator.mix.stall_share);
    }
    if operator.mix.has(Compression) {
        compression::switch_on(operator).await?;
    }
    if operator.mix.has(Restarts) {
        restarts::create_protected_vm(operator).await?;
    }
    let vm = volumes::create_vm(operator).await?;
    operator.boot(vm).await?;
    volumes::snapshot(operator, vm).await?;
    if operator.mix.has(Mirrors) {
        mirrors::pair_sites(operator).await?;
        mirrors::sync(operator, vm).await?;
    }
    Ok(())
}

/// The answer to a call that the MDS may refuse because something else is using the object.
fn unless_in_use<T>(operator: &Operator, answer: Result<T, MdsCallError>) -> Result<Option<T>> {
    match answer {
        Err(error) if error.kind == MdsErrorKind::InUse => {
            operator.control.log(format_args!("refused: {}", error.message));
            Ok(None)
        }
        answer => Ok(Some(answer?)),
    }
}

/// Like [`unless_in_use`], for a call about something that retention may have deleted just now, or
/// that an earlier attempt whose reply was lost has already removed.
fn unless_gone<T>(operator: &Operator, answer: Result<T, MdsCallError>) -> Result<Option<T>> {
    match answer {
        Err(error) if error.kind == MdsErrorKind::NotFound => {
            operator.control.log(format_args!("not found: {}", error.message));
            Ok(None)
        }
        answer => unless_in_use(operator, answer),
    }
}

impl<T> From<Option<T>> for Outcome {
    fn from(answer: Option<T>) -> Self {
        if answer.is_some() { Self::Done } else { Self::Skipped }
    }
}
