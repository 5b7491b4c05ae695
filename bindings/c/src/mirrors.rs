//! Mirrored volumes: their lag, failovers and rehearsals.

use crate::border::{
    c_string, flags_of, given, guarded, invalid, optional_text, text, without_signals,
};
use crate::client::{OGEE_ACCEPT_DAMAGE, OGEE_ALL, OGEE_DRY_RUN, OGEE_FORCE, ogee_client};
use ogee_sdk::{MirrorAction, MirrorChange, MirrorInfo, MirrorOptions, MirrorSelection};
use std::ffi::{c_char, c_int, c_void};
use std::time::Duration;

/// Make standbys primary, once the other site is demoted and all its writes are here.
/// With OGEE_FORCE: at once, on the last whole round.
pub const OGEE_MIRROR_PROMOTE: u32 = 1;
/// Make primaries read-only. With OGEE_FORCE, take them from their writers.
pub const OGEE_MIRROR_DEMOTE: u32 = 2;
/// Let the other site's content replace that of demoted volumes. Theirs stays as a snapshot.
pub const OGEE_MIRROR_RESYNC: u32 = 3;
/// Run a round now, and wait for it.
pub const OGEE_MIRROR_SYNC: u32 = 4;
/// Clone the last whole round of standbys.
pub const OGEE_MIRROR_REHEARSE: u32 = 5;
/// Make them ordinary volumes. A mirror that has not ended needs OGEE_FORCE.
pub const OGEE_MIRROR_STOP: u32 = 6;

/// A mirrored volume. Later versions may add fields at the end.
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
}

/// Which mirrors to change, and how. A volume must meet every condition that is not NULL.
#[repr(C)]
pub struct ogee_mirror_options {
    /// It is this volume, or below this folder.
    pub path: *const c_char,
    /// It is mirrored to or from this peer.
    pub peer: *const c_char,
    /// This policy of the source mirrors it.
    pub policy: *const c_char,
    /// The name of a rehearsal. NULL is "rehearsal".
    pub rehearsal: *const c_char,
    /// OGEE_ALL, OGEE_FORCE, OGEE_DRY_RUN, OGEE_ACCEPT_DAMAGE.
    pub flags: u32,
    /// The longest wait for the other site; 0 is no limit. After -ETIMEDOUT nothing has changed.
    pub timeout_ms: u32,
}

/// Gets one mirrored volume.
pub type ogee_mirror_callback =
    Option<unsafe extern "C" fn(mirror: *const ogee_mirror, context: *mut c_void) -> c_int>;

/// Calls `body` with a mirror as C reads it.
fn with_mirror(
    info: &MirrorInfo,
    change: Option<&MirrorChange>,
    body: impl FnOnce(&ogee_mirror) -> c_int,
) -> c_int {
    let skipped = change.and_then(|change| change.skipped.as_deref()).unwrap_or_default();
    let made = change.and_then(|change| change.made.as_deref()).unwrap_or_default();
    body(&ogee_mirror {
        volume: c_string(&info.volume).as_ptr(),
        volume_id: info.volume_id,
        peer: c_string(&info.peer).as_ptr(),
        role: c_string(info.role.as_str()).as_ptr(),
        state: c_string(info.state.as_str()).as_ptr(),
        detail: c_string(&info.detail).as_ptr(),
        lag_ms: info.lag_ms.unwrap_or(u64::MAX),
        skipped: c_string(skipped).as_ptr(),
        made: c_string(made).as_ptr(),
    })
}

/// Lists the mirror of a volume, or those below a folder. With NULL, all.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_list_mirrors(
    client: Option<&ogee_client>,
    path: *const c_char,
    callback: ogee_mirror_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        let callback = given(callback)?;
        let selection = MirrorSelection::new().all(true).paths(optional_text(path)?);
        let all = given(client)?.0.mirrors(&selection)?;
        let visit = |info| with_mirror(info, None, |mirror| callback(mirror, context));
        Ok(all.iter().map(visit).find(|stop| *stop != 0).unwrap_or(0))
    })
}

/// Does one of the OGEE_MIRROR_ actions. All but a stop also apply to the rest of each group. Then
/// the callback, unless it is NULL, gets each volume as it was just before. Check its `skipped`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_change_mirrors(
    client: Option<&ogee_client>,
    action: u32,
    options: Option<&ogee_mirror_options>,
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
            _ => return Err(invalid(format!("{action} is no OGEE_MIRROR_ action"))),
        };
        let client = given(client)?;
        let o = given(options)?;
        let [all, force, dry_run, accept_damage] =
            flags_of(o.flags, [OGEE_ALL, OGEE_FORCE, OGEE_DRY_RUN, OGEE_ACCEPT_DAMAGE])?;
        let selection = MirrorSelection::new()
            .all(all)
            .paths(optional_text(o.path)?)
            .peer(optional_text(o.peer)?)
            .policy(optional_text(o.policy)?);
        let options = MirrorOptions::new()
            .force(force)
            .dry_run(dry_run)
            .accept_damage(accept_damage)
            .name(optional_text(o.rehearsal)?.unwrap_or_default())
            .timeout((o.timeout_ms > 0).then(|| Duration::from_millis(o.timeout_ms.into())));
        let changes = without_signals(|| client.0.change_mirrors(action, &selection, &options))?;
        let Some(callback) = callback else { return Ok(0) };
        let visit = |change: &MirrorChange| {
            with_mirror(&change.mirror, Some(change), |mirror| callback(mirror, context))
        };
        Ok(changes.iter().map(visit).find(|stop| *stop != 0).unwrap_or(0))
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
