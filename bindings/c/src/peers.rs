//! Sets mirrors up: peers, the source's policies and the standby's settings.

use crate::border::{
    c_string, flags_of, given, guarded, invalid, labels_of, list_of, optional_text, text,
    without_signals,
};
use crate::client::{OGEE_ALL, OGEE_REPLACE, ogee_client};
use ogee_sdk::{Keep, MirrorPolicy, StandbyChanges, VolumeFilter};
use std::ffi::{c_char, c_int, c_void};

/// Which volumes a peer may pull. A volume must meet every condition that is not NULL.
#[repr(C)]
pub struct ogee_mirror_policy {
    /// The peer. It cannot change.
    pub peer: *const c_char,
    /// It is in or below this folder.
    pub folder: *const c_char,
    /// It has all these labels.
    pub labels: *const *const c_char,
    /// It belongs to this tenant.
    pub tenant: *const c_char,
    /// The time between rounds, 10 to 86,400.
    pub interval_seconds: u32,
    /// All its volumes share one consistency point. The disks of one VM always do.
    pub together: bool,
    /// Clones arrive as full copies, so the peer cannot read what they were cloned from.
    pub flatten_clones: bool,
}

/// How many rounds a standby keeps: the newest ones, and one of each of so many periods.
#[repr(C)]
pub struct ogee_keep {
    /// The newest ones.
    pub last: u32,
    /// Hours.
    pub hourly: u32,
    /// Days.
    pub daily: u32,
    /// Weeks.
    pub weekly: u32,
    /// Months.
    pub monthly: u32,
    /// Years.
    pub yearly: u32,
}

/// Changes to what this site does with a peer's volumes. What is NULL stays as it is.
#[repr(C)]
pub struct ogee_standby_changes {
    /// Comes before their paths; may be empty.
    pub folder: *const c_char,
    /// For new volumes. If empty, the pool of the same name, or the only one.
    pub pool: *const c_char,
    /// Replaces all rules. The rounds that the new ones do not keep are deleted.
    pub keep: *const ogee_keep,
    /// Bytes per second on the link; 0 is no limit.
    pub bandwidth: *const u64,
    /// Whether this site pulls nothing.
    pub paused: *const bool,
}

/// Gets a secret token.
pub type ogee_token_callback =
    Option<unsafe extern "C" fn(token: *const c_char, context: *mut c_void) -> c_int>;

/// Makes a token for ogee_add_peer at the other cluster. It works once, within an hour.
/// `advertised` says where that cluster reaches this one: "HOST:PORT,...", or NULL for the
/// addresses of our snapclones. Returns what the callback returns. For admins.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_invite_peer(
    client: Option<&ogee_client>,
    name: *const c_char,
    advertised: *const c_char,
    callback: ogee_token_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        let callback = given(callback)?;
        let token = given(client)?.0.invite_peer(text(name)?, &list_of(advertised)?)?;
        Ok(callback(c_string(&token).as_ptr(), context))
    })
}

/// Pairs with the cluster that has made the token. `advertised` is as in ogee_invite_peer. After a
/// minute this is -EHOSTUNREACH, and the cluster keeps trying. For admins.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_add_peer(
    client: Option<&ogee_client>,
    name: *const c_char,
    token: *const c_char,
    advertised: *const c_char,
) -> c_int {
    guarded(|| {
        let client = given(client)?;
        let name = text(name)?;
        client.0.add_peer(name, text(token)?, &[], &list_of(advertised)?)?;
        without_signals(|| client.0.wait_for_peer(name)).map(|_| 0)
    })
}

/// Locks a peer out. Its mirrors stay, and go on after a new pairing. For admins.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_revoke_peer(
    client: Option<&ogee_client>,
    name: *const c_char,
) -> c_int {
    guarded(|| given(client)?.0.revoke_peer(text(name)?).map(|_| 0))
}

/// Forgets a peer. While a mirror or a policy needs it, this is -EBUSY. For admins.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_remove_peer(
    client: Option<&ogee_client>,
    name: *const c_char,
) -> c_int {
    guarded(|| given(client)?.0.remove_peer(text(name)?).map(|()| 0))
}

/// Creates a mirror policy, or with OGEE_REPLACE replaces one. Without a condition it needs
/// OGEE_ALL. For admins of the source.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_set_mirror_policy(
    client: Option<&ogee_client>,
    name: *const c_char,
    policy: Option<&ogee_mirror_policy>,
    flags: u32,
) -> c_int {
    guarded(|| {
        let [all, replace] = flags_of(flags, [OGEE_ALL, OGEE_REPLACE])?;
        let policy = given(policy)?;
        let folder = optional_text(policy.folder)?;
        let tenant = optional_text(policy.tenant)?;
        if [folder, tenant].contains(&Some("")) {
            return Err(invalid("the name of a folder or a tenant is empty"));
        }
        let filter = VolumeFilter {
            folders: folder.into_iter().map(String::from).collect(),
            labels: labels_of(policy.labels)?,
            tenant: tenant.unwrap_or_default().to_owned(),
            ..VolumeFilter::default()
        };
        if !all && filter == VolumeFilter::default() {
            return Err(invalid("select volumes by folder, labels or tenant, or give OGEE_ALL"));
        }
        let policy = MirrorPolicy {
            name: text(name)?.to_owned(),
            peer: text(policy.peer)?.to_owned(),
            filter: Some(filter),
            interval_seconds: policy.interval_seconds,
            together: policy.together,
            flatten_clones: policy.flatten_clones,
            ..MirrorPolicy::default()
        };
        let client = &given(client)?.0;
        if replace {
            client.replace_mirror_policy(&policy)?;
        } else {
            client.create_mirror_policy(&policy)?;
        }
        Ok(0)
    })
}

/// Ends the mirrors that no other policy selects. The peer keeps what it has. For admins.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_remove_mirror_policy(
    client: Option<&ogee_client>,
    name: *const c_char,
) -> c_int {
    guarded(|| given(client)?.0.remove_mirror_policy(text(name)?).map(|()| 0))
}

/// Changes what this site does with the volumes of a peer. For admins of the standby.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_set_standby(
    client: Option<&ogee_client>,
    peer: *const c_char,
    changes: Option<&ogee_standby_changes>,
) -> c_int {
    guarded(|| {
        let changes = given(changes)?;
        let keep = |keep: &ogee_keep| {
            let ogee_keep { last, hourly, daily, weekly, monthly, yearly } = *keep;
            Keep { last, hourly, daily, weekly, monthly, yearly }
        };
        let changes = StandbyChanges {
            folder: optional_text(changes.folder)?.map(String::from),
            pool: optional_text(changes.pool)?.map(String::from),
            keep: changes.keep.as_ref().map(keep),
            bandwidth: changes.bandwidth.as_ref().copied(),
            paused: changes.paused.as_ref().copied(),
        };
        given(client)?.0.set_standby(text(peer)?, &changes).map(|_| 0)
    })
}
