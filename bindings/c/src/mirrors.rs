//! Mirrored volumes: their lag, failovers and rehearsals.

use crate::border::{
    array_of, flags_of, given, guarded, invalid, limit_of, optional_text, struct_of, text,
    without_signals,
};
use crate::client::{OGEE_ACCEPT_DAMAGE, OGEE_ALL, OGEE_DRY_RUN, OGEE_FORCE, give, ogee_client};
use crate::results::{Arena, visit};
use ogee_sdk::{MirrorAction, MirrorInfo, MirrorOptions, MirrorSelection, Result};
use std::ffi::{c_char, c_int, c_void};
use std::time::Duration;

/// Make standbys primary, once the other site is demoted and all its writes are here.
/// With OGEE_FORCE: at once, on the last whole round.
pub const OGEE_MIRROR_PROMOTE: u32 = 1;
/// Make primaries read-only. With OGEE_FORCE, take them from their writers.
pub const OGEE_MIRROR_DEMOTE: u32 = 2;
/// Let the other site's content replace that of demoted volumes, and of standbys that are known to
/// differ. Theirs stays as a snapshot. With OGEE_FORCE, copy all data, known to differ or not.
pub const OGEE_MIRROR_RESYNC: u32 = 3;
/// Run a round now, and wait for it.
pub const OGEE_MIRROR_SYNC: u32 = 4;
/// Clone the last whole round of standbys.
pub const OGEE_MIRROR_REHEARSE: u32 = 5;
/// Make them ordinary volumes. A mirror that has not ended needs OGEE_FORCE.
pub const OGEE_MIRROR_STOP: u32 = 6;
/// Compare standbys with their sources, and wait. The `json` of each has the result in
/// "verification".
pub const OGEE_MIRROR_VERIFY: u32 = 7;

/// A mirrored volume.
#[repr(C)]
pub struct ogee_mirror {
    /// Its path here.
    pub volume: *const c_char,
    /// Its id here.
    pub volume_id: u64,
    /// The other site.
    pub peer: *const c_char,
    /// "primary", "demoted" or "standby".
    pub role: *const c_char,
    /// A word as in `ogee mirror status`, such as "ok", "late" or "split-brain".
    pub state: *const c_char,
    /// For people: what is wrong. May be empty.
    pub detail: *const c_char,
    /// The age of the standby's last whole round, or UINT64_MAX if none is known.
    pub lag_ms: u64,
    /// Why a change did nothing to it. Otherwise empty.
    pub skipped: *const c_char,
    /// A rehearsal's clone, or the name of a resync's snapshot. Otherwise empty.
    pub made: *const c_char,
    /// All that is known about it.
    pub json: *const c_char,
}

/// Which mirrors a call means. A volume must meet every condition that is not NULL.
#[repr(C)]
pub struct ogee_mirror_selection {
    /// Set by OGEE_INIT.
    pub struct_size: usize,
    /// It is one of these volumes, or below one of these folders.
    pub paths: *const *const c_char,
    /// It is mirrored to or from this peer.
    pub peer: *const c_char,
    /// This policy of the source mirrors it.
    pub policy: *const c_char,
}

/// How to change mirrors.
#[repr(C)]
pub struct ogee_mirror_options {
    /// Set by OGEE_INIT.
    pub struct_size: usize,
    /// The name of a rehearsal. NULL is "rehearsal".
    pub rehearsal: *const c_char,
    /// OGEE_ALL, OGEE_FORCE, OGEE_DRY_RUN, OGEE_ACCEPT_DAMAGE.
    pub flags: u32,
    /// The longest wait for the other site; 0 is no limit. After -ETIMEDOUT nothing has changed.
    pub timeout_ms: u32,
    /// Point it at a 0, and a repeat after -ETIMEDOUT continues the wait. The call keeps there when
    /// the wait began, and 0 once it is done.
    pub since_unix_ms: *mut u64,
}

/// Gets one mirrored volume.
pub type ogee_mirror_callback =
    Option<unsafe extern "C" fn(mirror: *const ogee_mirror, context: *mut c_void) -> c_int>;

fn mirror_info(info: &MirrorInfo, arena: &mut Arena) -> ogee_mirror {
    ogee_mirror {
        volume: arena.text(&info.volume),
        volume_id: info.volume_id,
        peer: arena.text(&info.peer),
        role: arena.text(info.role.as_str()),
        state: arena.text(info.state.as_str()),
        detail: arena.text(&info.detail),
        lag_ms: info.lag_ms.unwrap_or(u64::MAX),
        skipped: c"".as_ptr(),
        made: c"".as_ptr(),
        json: arena.json(info),
    }
}

unsafe fn selection_of(which: *const ogee_mirror_selection, all: bool) -> Result<MirrorSelection> {
    let which = struct_of(which)?;
    let paths: Vec<String> = array_of(which.paths)?;
    if paths.is_empty() && !which.paths.is_null() {
        return Err(invalid("the array of paths is empty"));
    }
    let selection = MirrorSelection::new().all(all).paths(paths);
    Ok(selection.peer(optional_text(which.peer)?).policy(optional_text(which.policy)?))
}

/// Lists the selected mirrors by the ids of their volumes. With NULL, all.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_list_mirrors(
    client: Option<&ogee_client>,
    which: *const ogee_mirror_selection,
    after_id: u64,
    limit: usize,
    callback: ogee_mirror_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        let selection = selection_of(which, true)?;
        let all = given(client)?.0.list_mirrors(&selection, after_id, limit_of(limit))?;
        visit(&all, callback, context, mirror_info)
    })
}

/// Does one of the OGEE_MIRROR_ actions. All but a stop also apply to the rest of each group. Then
/// the callback, unless it is NULL, gets each volume as it was just before. Check its `skipped`.
/// `options` may be NULL, and with OGEE_ALL so may `which`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_change_mirrors(
    client: Option<&ogee_client>,
    action: u32,
    which: *const ogee_mirror_selection,
    options: *const ogee_mirror_options,
    callback: ogee_mirror_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        let action = match action {
            OGEE_MIRROR_PROMOTE => MirrorAction::Promote,
            OGEE_MIRROR_DEMOTE => MirrorAction::Demote,
            OGEE_MIRROR_RESYNC => MirrorAction::Resync,
            OGEE_MIRROR_SYNC => MirrorAction::Sync,
            OGEE_MIRROR_REHEARSE => MirrorAction::Rehearse,
            OGEE_MIRROR_STOP => MirrorAction::Stop,
            OGEE_MIRROR_VERIFY => MirrorAction::Verify,
            _ => return Err(invalid(format!("{action} is no OGEE_MIRROR_ action"))),
        };
        let client = given(client)?;
        let o = struct_of(options)?;
        let [all, force, dry_run, accept_damage] =
            flags_of(o.flags, [OGEE_ALL, OGEE_FORCE, OGEE_DRY_RUN, OGEE_ACCEPT_DAMAGE])?;
        let selection = selection_of(which, all)?;
        let options = MirrorOptions::new()
            .force(force)
            .dry_run(dry_run)
            .since(o.since_unix_ms.as_ref().copied().unwrap_or(0))
            .accept_damage(accept_damage)
            .name(optional_text(o.rehearsal)?.unwrap_or_default())
            .timeout((o.timeout_ms > 0).then(|| Duration::from_millis(o.timeout_ms.into())));
        let outcome =
            without_signals(|| client.0.try_change_mirrors(action, &selection, &options))?;
        // With an old time, the next sync would accept a round from before its call.
        let since = if outcome.waits_for.is_some() { outcome.since_unix_ms } else { 0 };
        give(since, o.since_unix_ms.as_mut());
        let changes = outcome.done()?;
        if callback.is_none() {
            return Ok(0);
        }
        visit(&changes, callback, context, |change, arena| ogee_mirror {
            skipped: arena.text(change.skipped.as_deref().unwrap_or_default()),
            made: arena.text(change.made.as_deref().unwrap_or_default()),
            ..mirror_info(&change.mirror, arena)
        })
    })
}

/// Moves the clones of a rehearsal to the trash. Flags: OGEE_FORCE.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_end_rehearsal(
    client: Option<&ogee_client>,
    name: *const c_char,
    flags: u32,
) -> c_int {
    guarded(|| {
        let [force] = flags_of(flags, [OGEE_FORCE])?;
        given(client)?.0.end_rehearsal(text(name)?, force).map(|_| 0)
    })
}
