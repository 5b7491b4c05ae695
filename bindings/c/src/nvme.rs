//! Exports over NVMe/TCP.

use crate::border::{
    c_string, flags_of, given, guarded, list_of, optional_text, text, without_signals,
};
use crate::client::{OGEE_EXIST_OK, OGEE_FORCE, give, ogee_client};
use ogee_sdk::{NvmeExportChanges, NvmeExportInfo, NvmeExportOptions, NvmeGatewayInfo};
use std::ffi::{c_char, c_int, c_void};
use std::time::Duration;

/// Let several hosts write to an export. They must coordinate their writes themselves.
pub const OGEE_SHARED: u32 = 2048;
/// These hosts must prove a secret with DH-HMAC-CHAP. The cluster makes it.
pub const OGEE_CHAP: u32 = 4096;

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

/// An export. Later versions may add fields at the end.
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
    pub paths: *const ogee_nvme_path,
    /// Their number.
    pub path_count: usize,
    /// Whether several hosts may write.
    pub shared: bool,
    /// IO is possible, and the gateways know the last change.
    pub serving: bool,
    /// What is wrong, or empty.
    pub problem: *const c_char,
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

/// A host daemon that serves NVMe/TCP. Later versions may add fields at the end.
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

/// Allows and disallows hosts. Each list is "NQN,..." or NULL. Flags: OGEE_CHAP. Only a success
/// proves that no write of a disallowed host can land. It is safe to repeat. If a former host gets
/// the disk back from another, the export may get a new `nqn` and `uuid`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_nvme_change_hosts(
    client: Option<&ogee_client>,
    what: *const c_char,
    allow: *const c_char,
    disallow: *const c_char,
    flags: u32,
) -> c_int {
    guarded(|| {
        let [chap] = flags_of(flags, [OGEE_CHAP])?;
        let allow = list_of(allow)?;
        let changes =
            NvmeExportChanges { allow, chap, disallow: list_of(disallow)?, ..Default::default() };
        given(client)?.0.nvme_change(text(what)?, &changes).map(|_| 0)
    })
}

/// Says whether a volume may have several hosts. Disallow all but one before you end that.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_nvme_set_shared(
    client: Option<&ogee_client>,
    what: *const c_char,
    shared: bool,
) -> c_int {
    guarded(|| {
        let changes = NvmeExportChanges { shared: Some(shared), ..Default::default() };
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

fn with_info(export: &NvmeExportInfo, body: impl FnOnce(&ogee_nvme_info) -> c_int) -> c_int {
    let hosts = Vec::from_iter(export.hosts.iter().map(|host| host.nqn.as_str())).join(",");
    let [name, nqn, uuid, hosts, problem] =
        [&export.name(), &export.nqn, &export.uuid, &hosts, &export.problem].map(|it| c_string(it));
    let addresses: Vec<_> = export.paths.iter().map(|path| c_string(&path.address)).collect();
    let paths: Vec<_> = std::iter::zip(&export.paths, &addresses)
        .map(|(path, address)| ogee_nvme_path {
            address: address.as_ptr(),
            port: path.port,
            up: path.up,
            owner: path.owner,
        })
        .collect();
    body(&ogee_nvme_info {
        id: export.id,
        name: name.as_ptr(),
        nqn: nqn.as_ptr(),
        uuid: uuid.as_ptr(),
        hosts: hosts.as_ptr(),
        paths: paths.as_ptr(),
        path_count: paths.len(),
        shared: export.shared,
        serving: export.serving,
        problem: problem.as_ptr(),
    })
}

/// Shows the export of `what`, or all exports if that is NULL.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_list_nvme_exports(
    client: Option<&ogee_client>,
    what: *const c_char,
    callback: ogee_nvme_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        let callback = given(callback)?;
        let client = &given(client)?.0;
        let exports = match optional_text(what)? {
            Some(what) => vec![client.nvme_export_info(what)?],
            None => client.nvme_exports(0, usize::MAX)?,
        };
        let visit = |export| with_info(export, |info| callback(info, context));
        Ok(exports.iter().map(visit).find(|stop| *stop != 0).unwrap_or(0))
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
        let callback = given(callback)?;
        let visit = |NvmeGatewayInfo { name, address, port, up, exports, owned, .. }| {
            let texts = [c_string(&name), c_string(&address)];
            let [name, address] = texts.each_ref().map(|text| text.as_ptr());
            let gateway = ogee_nvme_gateway { name, address, port, up, exports, owned };
            callback(&raw const gateway, context)
        };
        let gateways = given(client)?.0.nvme_gateways()?;
        Ok(gateways.into_iter().map(visit).find(|stop| *stop != 0).unwrap_or(0))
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
