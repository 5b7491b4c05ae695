//! Sets mirrors up: peers, the source's policies and the standby's settings.

use crate::border::{
    array_of, c_string, flags_of, given, guarded, invalid, labels_of, list_of, optional_struct,
    optional_text, start_of, struct_of, text, without_signals,
};
use crate::client::{
    OGEE_ALL, OGEE_CONFIRM, OGEE_FLATTEN_CLONES, OGEE_REPLACE, OGEE_TOGETHER, ogee_client,
    ogee_text_callback,
};
use crate::results::{Arena, visit};
use ogee_sdk::{Keep, MirrorPolicy, Result, StandbyChanges, VolumeFilter};
use std::ffi::{c_char, c_int, c_void};
use std::ptr::null;

/// Another cluster.
#[repr(C)]
pub struct ogee_peer {
    /// What this cluster calls it.
    pub name: *const c_char,
    /// "invited", "joining", "paired" or "unpaired".
    pub state: *const c_char,
    /// Where we connect: "HOST:PORT,...".
    pub addresses: *const c_char,
    /// Of both keys, so both sites show the same.
    pub fingerprint: *const c_char,
    /// Whether our last connection to it has worked.
    pub reachable: bool,
    /// Why not.
    pub error: *const c_char,
    /// All that is known about it.
    pub json: *const c_char,
}

/// Gets one peer.
pub type ogee_peer_callback =
    Option<unsafe extern "C" fn(info: *const ogee_peer, context: *mut c_void) -> c_int>;

/// Which volumes a peer may pull: those in `volume_ids`, and those that meet every condition.
/// Without a condition, OGEE_ALL selects all volumes.
#[repr(C)]
pub struct ogee_mirror_policy {
    /// Set by OGEE_INIT.
    pub struct_size: usize,
    /// Its name.
    pub name: *const c_char,
    /// The peer. It cannot change.
    pub peer: *const c_char,
    /// Condition: it is in or below one of these.
    pub folders: *const *const c_char,
    /// Condition: it has all of these.
    pub labels: *const *const c_char,
    /// Condition: it has none of these.
    pub except_labels: *const *const c_char,
    /// Condition: it belongs to this tenant.
    pub tenant: *const c_char,
    /// Volumes that it selects whatever the conditions say.
    pub volume_ids: *const u64,
    /// Their number.
    pub volume_count: usize,
    /// The time between rounds, 10 to 86,400.
    pub interval_seconds: u32,
    /// OGEE_ALL, OGEE_TOGETHER, OGEE_FLATTEN_CLONES.
    pub flags: u32,
    /// In a listing: how many volumes it mirrors now.
    pub selected: u64,
}

/// Gets one policy.
pub type ogee_mirror_policy_callback =
    Option<unsafe extern "C" fn(policy: *const ogee_mirror_policy, context: *mut c_void) -> c_int>;

/// How many rounds a standby keeps: the newest ones, and one of each of so many periods.
#[repr(C)]
pub struct ogee_keep {
    /// Set by OGEE_INIT.
    pub struct_size: usize,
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
    /// Set by OGEE_INIT.
    pub struct_size: usize,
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

/// What this site does with a peer's volumes. See ogee_standby_changes.
#[repr(C)]
pub struct ogee_standby {
    /// The peer's name.
    pub peer: *const c_char,
    /// Comes before their paths.
    pub folder: *const c_char,
    /// For new volumes.
    pub pool: *const c_char,
    /// The rounds that stay as snapshots.
    pub keep: *const ogee_keep,
    /// Bytes per second on the link.
    pub bandwidth: u64,
    /// Whether this site pulls nothing.
    pub paused: bool,
    /// All that is known about it.
    pub json: *const c_char,
}

/// Gets one peer's settings.
pub type ogee_standby_callback =
    Option<unsafe extern "C" fn(info: *const ogee_standby, context: *mut c_void) -> c_int>;

/// Lists the peers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_list_peers(
    client: Option<&ogee_client>,
    callback: ogee_peer_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        visit(&given(client)?.0.peers()?, callback, context, |peer, arena| ogee_peer {
            name: arena.text(&peer.name),
            state: arena.text(peer.state.as_str()),
            addresses: arena.text(&peer.addresses.join(",")),
            fingerprint: arena.text(&peer.fingerprint),
            reachable: peer.reachable,
            error: arena.text(&peer.error),
            json: arena.json(peer),
        })
    })
}

/// Makes a secret token for ogee_add_peer at the other cluster. It works once, within an hour.
/// `advertised` says where that cluster reaches this one: "HOST:PORT,...", or NULL for the
/// addresses of our snapclones. Returns what the callback returns. For admins.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_invite_peer(
    client: Option<&ogee_client>,
    name: *const c_char,
    advertised: *const c_char,
    callback: ogee_text_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        let callback = given(callback)?;
        let token = given(client)?.0.invite_peer(text(name)?, &list_of(advertised)?)?;
        Ok(callback(c_string(&token).as_ptr(), context))
    })
}

/// Starts to pair with the cluster that has made the token. `addresses`, unless NULL, replace those
/// in the token. `advertised` is as in ogee_invite_peer. For admins.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_add_peer(
    client: Option<&ogee_client>,
    name: *const c_char,
    token: *const c_char,
    addresses: *const c_char,
    advertised: *const c_char,
) -> c_int {
    guarded(|| {
        let [addresses, advertised] = [list_of(addresses)?, list_of(advertised)?];
        given(client)?.0.add_peer(text(name)?, text(token)?, &addresses, &advertised).map(|_| 0)
    })
}

/// Waits until a peer is paired. A used or expired token is -EACCES. After a minute this is
/// -EHOSTUNREACH, and the cluster keeps trying.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_wait_for_peer(
    client: Option<&ogee_client>,
    name: *const c_char,
) -> c_int {
    guarded(|| {
        let client = given(client)?;
        let name = text(name)?;
        without_signals(|| client.0.wait_for_peer(name)).map(|_| 0)
    })
}

/// Changes where we reach a peer, and where it reaches us: "HOST:PORT,...". NULL changes nothing,
/// and "" means automatic. For admins.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_set_peer(
    client: Option<&ogee_client>,
    name: *const c_char,
    addresses: *const c_char,
    advertised: *const c_char,
) -> c_int {
    guarded(|| {
        let change = |list| match optional_text(list)? {
            None => Ok(None),
            Some("") => Ok(Some(vec![])),
            Some(_) => list_of(list).map(Some),
        };
        let [addresses, advertised] = [change(addresses)?, change(advertised)?];
        given(client)?
            .0
            .set_peer(text(name)?, addresses.as_deref(), advertised.as_deref())
            .map(|_| 0)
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

unsafe fn policy_of(policy: &ogee_mirror_policy) -> Result<MirrorPolicy> {
    let [all, together, flatten_clones] =
        flags_of(policy.flags, [OGEE_ALL, OGEE_TOGETHER, OGEE_FLATTEN_CLONES])?;
    let folders: Vec<String> = array_of(policy.folders)?;
    let tenant = optional_text(policy.tenant)?;
    if tenant == Some("") || folders.iter().any(String::is_empty) {
        return Err(invalid("the name of a folder or a tenant is empty"));
    }
    let filter = VolumeFilter {
        folders,
        labels: labels_of(policy.labels)?,
        tenant: tenant.unwrap_or_default().to_owned(),
        except_labels: labels_of(policy.except_labels)?,
    };
    let filter = (all || filter != VolumeFilter::default()).then_some(filter);
    let count = policy.volume_count;
    if filter.is_none() && count == 0 {
        return Err(invalid("select volumes by a condition or by ids, or give OGEE_ALL"));
    }
    Ok(MirrorPolicy {
        name: text(policy.name)?.to_owned(),
        peer: text(policy.peer)?.to_owned(),
        filter,
        volumes: std::slice::from_raw_parts(start_of(policy.volume_ids, count)?, count).to_vec(),
        interval_seconds: policy.interval_seconds,
        together,
        flatten_clones,
        selected: 0,
    })
}

fn policy_info(policy: &MirrorPolicy, arena: &mut Arena) -> ogee_mirror_policy {
    let filter = policy.filter.clone().unwrap_or_default();
    let flag = |flag, is_set| if is_set { flag } else { 0 };
    ogee_mirror_policy {
        struct_size: size_of::<ogee_mirror_policy>(),
        name: arena.text(&policy.name),
        peer: arena.text(&policy.peer),
        folders: arena.texts(&filter.folders),
        labels: arena.labels(&filter.labels),
        except_labels: arena.labels(&filter.except_labels),
        tenant: if filter.tenant.is_empty() { null() } else { arena.text(&filter.tenant) },
        volume_ids: arena.array(policy.volumes.clone()),
        volume_count: policy.volumes.len(),
        interval_seconds: policy.interval_seconds,
        flags: flag(OGEE_ALL, policy.filter == Some(VolumeFilter::default()))
            | flag(OGEE_TOGETHER, policy.together)
            | flag(OGEE_FLATTEN_CLONES, policy.flatten_clones),
        selected: policy.selected.into(),
    }
}

/// Lists the mirror policies, by name.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_list_mirror_policies(
    client: Option<&ogee_client>,
    callback: ogee_mirror_policy_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| visit(&given(client)?.0.mirror_policies()?, callback, context, policy_info))
}

/// Creates a mirror policy, or with OGEE_REPLACE replaces one. For admins of the source.
/// A change that ends mirrors needs OGEE_CONFIRM.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_set_mirror_policy(
    client: Option<&ogee_client>,
    policy: *const ogee_mirror_policy,
    flags: u32,
) -> c_int {
    guarded(|| {
        let policy = policy_of(&struct_of(policy)?)?;
        match flags_of(flags, [OGEE_REPLACE, OGEE_CONFIRM])? {
            [true, confirm] => given(client)?.0.replace_mirror_policy(&policy, confirm)?,
            [false, _] => given(client)?.0.create_mirror_policy(&policy)?,
        };
        Ok(0)
    })
}

/// Ends the mirrors that no other policy selects. The peer keeps what it has. For admins.
/// It needs OGEE_CONFIRM if there are such mirrors.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_remove_mirror_policy(
    client: Option<&ogee_client>,
    name: *const c_char,
    flags: u32,
) -> c_int {
    guarded(|| {
        let [confirm] = flags_of(flags, [OGEE_CONFIRM])?;
        given(client)?.0.remove_mirror_policy(text(name)?, confirm).map(|()| 0)
    })
}

/// Changes what this site does with the volumes of a peer. For admins of the standby.
/// Lowering a rule of `keep` needs OGEE_CONFIRM.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_set_standby(
    client: Option<&ogee_client>,
    peer: *const c_char,
    changes: *const ogee_standby_changes,
    flags: u32,
) -> c_int {
    guarded(|| {
        let [confirm] = flags_of(flags, [OGEE_CONFIRM])?;
        let changes = struct_of(changes)?;
        let keep = |keep: &ogee_keep| {
            let ogee_keep { last, hourly, daily, weekly, monthly, yearly, .. } = *keep;
            Keep { last, hourly, daily, weekly, monthly, yearly }
        };
        let changes = StandbyChanges {
            folder: optional_text(changes.folder)?.map(String::from),
            pool: optional_text(changes.pool)?.map(String::from),
            keep: optional_struct(changes.keep)?.as_ref().map(keep),
            bandwidth: changes.bandwidth.as_ref().copied(),
            paused: changes.paused.as_ref().copied(),
        };
        given(client)?.0.set_standby(text(peer)?, &changes, confirm).map(|_| 0)
    })
}

/// Lists what this site does with the volumes of each peer.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_list_standby_settings(
    client: Option<&ogee_client>,
    callback: ogee_standby_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        visit(&given(client)?.0.standby_settings()?, callback, context, |it, arena| {
            let Keep { last, hourly, daily, weekly, monthly, yearly } = it.keep;
            let struct_size = size_of::<ogee_keep>();
            let keep = ogee_keep { struct_size, last, hourly, daily, weekly, monthly, yearly };
            ogee_standby {
                peer: arena.text(&it.peer),
                folder: arena.text(&it.folder),
                pool: arena.text(&it.pool),
                keep: arena.one(keep),
                bandwidth: it.bandwidth,
                paused: it.paused,
                json: arena.json(it),
            }
        })
    })
}
