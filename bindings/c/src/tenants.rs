//! Who may use what: tenants, invitations, hosts, owners and shared snapshots.

use crate::border::{array_of, given, guarded, invalid, optional_struct, struct_of, text};
use crate::client::ogee_client;
use crate::limits::{lend_limits, limits_of, ogee_limits};
use crate::results::visit;
use ogee_sdk::{Assigned, Owner, Quota, Result};
use std::ffi::{c_char, c_int, c_void};

/// The most that a tenant may have. NULL is no limit, unless a field says otherwise.
#[repr(C)]
pub struct ogee_quota {
    /// Set by OGEE_INIT.
    pub struct_size: usize,
    /// The sum of the volumes' sizes.
    pub bytes: *const u64,
    /// The number of volumes.
    pub volumes: *const u64,
    /// The number of snapshots.
    pub snapshots: *const u64,
    /// The data in its trash, without replicas. NULL is as much as `bytes`.
    pub trash_bytes: *const u64,
    /// The number of open tasks. NULL is 1,000.
    pub tasks: *const u64,
    /// Rate limits for each of its volumes, whatever limits they have themselves.
    pub ceiling: *const ogee_limits,
}

/// A top folder with a quota.
#[repr(C)]
pub struct ogee_tenant {
    /// The folder's name.
    pub name: *const c_char,
    /// Its limits.
    pub quota: *const ogee_quota,
    /// The sum of its volumes' sizes.
    pub bytes: u64,
    /// Its volumes. A deleted one counts while it has snapshots.
    pub volumes: u64,
    /// Its snapshots.
    pub snapshots: u64,
    /// All that is known about it.
    pub json: *const c_char,
}

/// Gets one tenant.
pub type ogee_tenant_callback =
    Option<unsafe extern "C" fn(info: *const ogee_tenant, context: *mut c_void) -> c_int>;

/// An invitation with which somebody can still join.
#[repr(C)]
pub struct ogee_invitation {
    /// For cancelling it. This is no secret.
    pub id: *const c_char,
    /// Whom the newcomer becomes, such as "operator:bob@acme".
    pub principal: *const c_char,
    /// When it stops working.
    pub expires_unix_ms: u64,
    /// All that is known about it.
    pub json: *const c_char,
}

/// Gets one invitation.
pub type ogee_invitation_callback =
    Option<unsafe extern "C" fn(info: *const ogee_invitation, context: *mut c_void) -> c_int>;

/// The owner of a volume. No other owner can attach that volume.
#[repr(C)]
pub struct ogee_owner {
    /// Set by OGEE_INIT.
    pub struct_size: usize,
    /// "vm" or "claim".
    pub kind: *const c_char,
    /// What identifies it for life, such as a libvirt domain's UUID.
    pub id: *const c_char,
    /// What people call it.
    pub name: *const c_char,
}

unsafe fn owner_of(owner: *const ogee_owner) -> Result<Option<Owner>> {
    let Some(owner) = optional_struct(owner)? else { return Ok(None) };
    let make = match text(owner.kind)? {
        "vm" => Owner::vm,
        "claim" => Owner::claim,
        _ => return Err(invalid("an owner's kind is vm or claim")),
    };
    Ok(Some(make(text(owner.id)?, text(owner.name)?)))
}

fn unconfirmed(assigned: &Assigned) -> c_int {
    assigned.unconfirmed.len().try_into().unwrap_or(c_int::MAX)
}

/// Lists all tenants, or the caller's own.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_list_tenants(
    client: Option<&ogee_client>,
    callback: ogee_tenant_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        visit(&given(client)?.0.tenants()?, callback, context, |tenant, arena| {
            let quota = ogee_quota {
                struct_size: size_of::<ogee_quota>(),
                bytes: arena.optional(tenant.quota.bytes),
                volumes: arena.optional(tenant.quota.volumes),
                snapshots: arena.optional(tenant.quota.snapshots),
                trash_bytes: arena.optional(tenant.quota.trash_bytes),
                tasks: arena.optional(tenant.quota.tasks),
                ceiling: lend_limits(&tenant.quota.ceiling, arena),
            };
            ogee_tenant {
                name: arena.text(&tenant.name),
                quota: arena.one(quota),
                bytes: tenant.bytes,
                volumes: tenant.volumes,
                snapshots: tenant.snapshots,
                json: arena.json(tenant),
            }
        })
    })
}

/// Makes a top folder a tenant, or replaces its whole quota. `quota` may be NULL. For admins.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_set_tenant(
    client: Option<&ogee_client>,
    name: *const c_char,
    quota: *const ogee_quota,
) -> c_int {
    guarded(|| {
        let quota = struct_of(quota)?;
        let quota = Quota {
            bytes: quota.bytes.as_ref().copied(),
            volumes: quota.volumes.as_ref().copied(),
            snapshots: quota.snapshots.as_ref().copied(),
            trash_bytes: quota.trash_bytes.as_ref().copied(),
            tasks: quota.tasks.as_ref().copied(),
            ceiling: limits_of(quota.ceiling)?,
        };
        given(client)?.0.set_tenant(text(name)?, quota).map(|_| 0)
    })
}

/// Removes a tenant; -EBUSY while it has volumes or snapshots, also in the trash. For admins.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_remove_tenant(
    client: Option<&ogee_client>,
    name: *const c_char,
) -> c_int {
    guarded(|| given(client)?.0.remove_tenant(text(name)?).map(|()| 0))
}

/// Lists the open invitations, oldest first. For admins.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_list_invitations(
    client: Option<&ogee_client>,
    callback: ogee_invitation_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        visit(&given(client)?.0.invitations()?, callback, context, |it, arena| ogee_invitation {
            id: arena.text(&it.id),
            principal: arena.text(&it.principal),
            expires_unix_ms: it.expires_unix_ms,
            json: arena.json(it),
        })
    })
}

/// Makes an invitation void; -ENOENT if it was used or cancelled before. For admins.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_cancel_invitation(
    client: Option<&ogee_client>,
    id: *const c_char,
) -> c_int {
    guarded(|| given(client)?.0.cancel_invitation(text(id)?).map(|()| 0))
}

/// Changes which hosts may attach a volume. "group:NAME" stands for a group. Both arrays may be
/// NULL. Returns how many chunkservers may still serve a removed host, until they reach the MDS.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_assign(
    client: Option<&ogee_client>,
    volume: *const c_char,
    add: *const *const c_char,
    remove: *const *const c_char,
) -> c_int {
    guarded(|| {
        let [add, remove] = [array_of(add)?, array_of(remove)?];
        Ok(unconfirmed(&given(client)?.0.assign_volume(text(volume)?, &add, &remove)?))
    })
}

/// Removes a host as ogee_assign does, and fences it if it has the volume attached. This takes
/// several steps, so repeat it until it succeeds.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_evict_host(
    client: Option<&ogee_client>,
    volume: *const c_char,
    host: *const c_char,
) -> c_int {
    guarded(|| Ok(unconfirmed(&given(client)?.0.evict_host(text(volume)?, text(host)?)?)))
}

/// Lets every tenant read and clone a snapshot, or ends that. Clones stay.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_share_snapshot(
    client: Option<&ogee_client>,
    snapshot: *const c_char,
    shared: bool,
) -> c_int {
    guarded(|| given(client)?.0.share_snapshot(text(snapshot)?, shared).map(|_| 0))
}

/// Gives a volume that is not attached another owner. With NULL, the next VM or claim that attaches
/// it gets it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_hand_over(
    client: Option<&ogee_client>,
    volume: *const c_char,
    to: *const ogee_owner,
) -> c_int {
    guarded(|| given(client)?.0.hand_over(text(volume)?, owner_of(to)?.as_ref()).map(|_| 0))
}

/// Like ogee_hand_over, but -EBUSY if it has another owner.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_ensure_owner(
    client: Option<&ogee_client>,
    volume: *const c_char,
    owner: *const ogee_owner,
) -> c_int {
    guarded(|| given(client)?.0.ensure_owner(text(volume)?, &given(owner_of(owner)?)?).map(|_| 0))
}
