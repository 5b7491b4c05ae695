//! Exports over NVMe/TCP.

use crate::border::{
    c_string, flags_of, given, guarded, limit_of, list_of, optional_struct, text, without_signals,
};
use crate::client::{OGEE_CHAP, OGEE_EXIST_OK, OGEE_FORCE, OGEE_SHARED, give, ogee_client};
use crate::results::{Arena, visit};
use ogee_sdk::{NvmeExportChanges, NvmeExportInfo, NvmeExportOptions};
use std::ffi::{c_char, c_int, c_void};
use std::time::Duration;

/// Changes to an export. What is NULL stays as it is.
#[repr(C)]
pub struct ogee_nvme_changes {
    /// Set by OGEE_INIT.
    pub struct_size: usize,
    /// More hosts: "NQN,...". One that is allowed already keeps its secrets.
    pub allow: *const c_char,
    /// Hosts that lose the disk, even if they use it: "NQN,...".
    pub disallow: *const c_char,
    /// Replaces its gateways: "NAME,...". Hosts do not connect to new ones by themselves.
    pub gateways: *const c_char,
    /// Whether a volume may have several hosts.
    pub shared: *const bool,
}

/// One gateway of an export.
#[repr(C)]
pub struct ogee_nvme_path {
    /// Its IP address, without brackets.
    pub address: *const c_char,
    /// Its TCP port.
    pub port: u16,
    /// Whether the cluster hears it.
    pub up: bool,
    /// Whether it does the IO of the volume.
    pub owner: bool,
}

/// An export.
#[repr(C)]
pub struct ogee_nvme_info {
    /// Calls take "export:ID" in the place of what is exported.
    pub id: u64,
    /// The volume or snapshot.
    pub name: *const c_char,
    /// The subsystem's name, which is never used again.
    pub nqn: *const c_char,
    /// A host has the disk at /dev/disk/by-id/nvme-uuid.UUID.
    pub uuid: *const c_char,
    /// The hosts that may connect: "NQN,...".
    pub hosts: *const c_char,
    /// A host should connect to all of these.
    pub paths: *const *const ogee_nvme_path,
    /// Their number.
    pub path_count: usize,
    /// Whether several hosts may write.
    pub shared: bool,
    /// IO is possible, and the gateways know the last change.
    pub serving: bool,
    /// What is wrong, or empty.
    pub problem: *const c_char,
    /// All that is known about it.
    pub json: *const c_char,
}

/// What one host needs to attach an export.
#[repr(C)]
pub struct ogee_nvme_connection {
    /// One line for a root shell on that host. It contains the secrets.
    pub command: *const c_char,
    /// For nvme connect --dhchap-secret, or empty.
    pub secret: *const c_char,
    /// For nvme connect --dhchap-ctrl-secret, or empty.
    pub controller_secret: *const c_char,
}

/// A host daemon that serves NVMe/TCP.
#[repr(C)]
pub struct ogee_nvme_gateway {
    /// Its name.
    pub name: *const c_char,
    /// Its IP address, without brackets.
    pub address: *const c_char,
    /// Its TCP port.
    pub port: u16,
    /// Whether the cluster hears it.
    pub up: bool,
    /// The number of exports that have a path here.
    pub exports: u32,
    /// How many of them it owns.
    pub owned: u32,
    /// All that is known about it.
    pub json: *const c_char,
}

/// Gets one gateway.
pub type ogee_nvme_gateway_callback =
    Option<unsafe extern "C" fn(gateway: *const ogee_nvme_gateway, context: *mut c_void) -> c_int>;

/// Gets one export.
pub type ogee_nvme_callback =
    Option<unsafe extern "C" fn(info: *const ogee_nvme_info, context: *mut c_void) -> c_int>;

/// Gets a host's command and secrets.
pub type ogee_nvme_connection_callback = Option<
    unsafe extern "C" fn(connection: *const ogee_nvme_connection, context: *mut c_void) -> c_int,
>;

/// Exports a volume over NVMe/TCP, or a snapshot for reading. `hosts` is "NQN,...". `gateways` is
/// "NAME,..."; without it the cluster chooses. Both, and `id`, may be NULL. Flags: OGEE_SHARED,
/// OGEE_CHAP, and OGEE_EXIST_OK, which adds all this to an existing export.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_nvme_export(
    client: Option<&ogee_client>,
    what: *const c_char,
    hosts: *const c_char,
    gateways: *const c_char,
    flags: u32,
    id: Option<&mut u64>,
) -> c_int {
    guarded(|| {
        let [shared, chap, exist_ok] = flags_of(flags, [OGEE_SHARED, OGEE_CHAP, OGEE_EXIST_OK])?;
        let hosts = list_of(hosts)?;
        let options =
            NvmeExportOptions { hosts, chap, shared, gateways: list_of(gateways)?, exist_ok };
        Ok(give(given(client)?.0.nvme_export(text(what)?, &options)?.id, id))
    })
}

/// Waits until the hosts of an export can connect. After the timeout this is -ETIMEDOUT.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_wait_for_nvme_export(
    client: Option<&ogee_client>,
    what: *const c_char,
    timeout_ms: u32,
) -> c_int {
    guarded(|| {
        let client = given(client)?;
        let what = text(what)?;
        let timeout = Duration::from_millis(timeout_ms.into());
        without_signals(|| client.0.wait_for_nvme_export(what, timeout)).map(|_| 0)
    })
}

/// Changes an export's hosts or gateways. Flags: OGEE_CHAP. Only a success proves that no write of
/// a disallowed host can land. It is safe to repeat. If a former host gets the disk back from
/// another, the export may get a new `nqn` and `uuid`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_nvme_change(
    client: Option<&ogee_client>,
    what: *const c_char,
    changes: *const ogee_nvme_changes,
    flags: u32,
) -> c_int {
    guarded(|| {
        let [chap] = flags_of(flags, [OGEE_CHAP])?;
        let changes = given(optional_struct(changes)?)?;
        let changes = NvmeExportChanges {
            allow: list_of(changes.allow)?,
            chap,
            disallow: list_of(changes.disallow)?,
            shared: changes.shared.as_ref().copied(),
            gateways: list_of(changes.gateways)?,
        };
        given(client)?.0.nvme_change(text(what)?, &changes).map(|_| 0)
    })
}

/// Ends an export for good. While a host is connected this is -EBUSY, unless with OGEE_FORCE.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_nvme_unexport(
    client: Option<&ogee_client>,
    what: *const c_char,
    flags: u32,
) -> c_int {
    guarded(|| {
        let [force] = flags_of(flags, [OGEE_FORCE])?;
        given(client)?.0.nvme_unexport(text(what)?, force).map(|()| 0)
    })
}

fn export_info(export: &NvmeExportInfo, arena: &mut Arena) -> ogee_nvme_info {
    let hosts = Vec::from_iter(export.hosts.iter().map(|host| host.nqn.as_str())).join(",");
    let paths = Vec::from_iter(export.paths.iter().map(|path| {
        let address = arena.text(&path.address);
        arena.one(ogee_nvme_path { address, port: path.port, up: path.up, owner: path.owner })
    }));
    ogee_nvme_info {
        id: export.id,
        name: arena.text(&export.name()),
        nqn: arena.text(&export.nqn),
        uuid: arena.text(&export.uuid),
        hosts: arena.text(&hosts),
        paths: arena.array(paths),
        path_count: export.paths.len(),
        shared: export.shared,
        serving: export.serving,
        problem: arena.text(&export.problem),
        json: arena.json(export),
    }
}

/// Looks up one export.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_stat_nvme_export(
    client: Option<&ogee_client>,
    what: *const c_char,
    callback: ogee_nvme_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        visit(&[given(client)?.0.nvme_export_info(text(what)?)?], callback, context, export_info)
    })
}

/// Lists the exports, oldest first.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_list_nvme_exports(
    client: Option<&ogee_client>,
    after_id: u64,
    limit: usize,
    callback: ogee_nvme_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        let all = given(client)?.0.nvme_exports(after_id, limit_of(limit))?;
        visit(&all, callback, context, export_info)
    })
}

/// Shows how an allowed host attaches an export. Returns what the callback returns.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_get_nvme_connection(
    client: Option<&ogee_client>,
    what: *const c_char,
    host: *const c_char,
    callback: ogee_nvme_connection_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        let callback = given(callback)?;
        let found = given(client)?.0.nvme_connection(text(what)?, text(host)?)?;
        let [command, secret, controller_secret] =
            [Some(found.command), found.secret, found.controller_secret]
                .map(|text| c_string(&text.unwrap_or_default()));
        let connection = ogee_nvme_connection {
            command: command.as_ptr(),
            secret: secret.as_ptr(),
            controller_secret: controller_secret.as_ptr(),
        };
        Ok(callback(&raw const connection, context))
    })
}

/// Lists the gateways that the caller may use.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_list_nvme_gateways(
    client: Option<&ogee_client>,
    callback: ogee_nvme_gateway_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        visit(&given(client)?.0.nvme_gateways()?, callback, context, |it, arena| {
            ogee_nvme_gateway {
                name: arena.text(&it.name),
                address: arena.text(&it.address),
                port: it.port,
                up: it.up,
                exports: it.exports,
                owned: it.owned,
                json: arena.json(it),
            }
        })
    })
}

/// Takes a gateway that is gone for good out of all exports; -EBUSY while it runs. For admins.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_forget_nvme_gateway(
    client: Option<&ogee_client>,
    name: *const c_char,
) -> c_int {
    guarded(|| given(client)?.0.forget_nvme_gateway(text(name)?).map(|()| 0))
}
