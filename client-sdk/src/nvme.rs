//! Exports volumes over NVMe/TCP, to hosts that have none of Ogee's software.
//!
//! Invariant: secrets appear only in an [`NvmeConnection`], and not in its `Debug`.

use crate::error::Context;
use crate::info::unless_empty;
use crate::tasks::POLL_INTERVAL;
use crate::{Client, Error, ErrorKind, Result, Selector, SnapshotInfo};
use ogee_common::clock;
use ogee_common::nvme::Nqn;
use ogee_proto::mds as m;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

/// A volume or snapshot that hosts may attach over NVMe/TCP: one subsystem with one namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[non_exhaustive]
pub struct NvmeExportInfo {
    /// The export's id. To select the export in a call, write `export:ID`.
    pub id: u64,
    /// The subsystem's name. No other export ever has it, not even one of the same volume. It may
    /// change, with `uuid`, when a former host is allowed again.
    pub nqn: String,
    /// The UUID of the NVMe namespace. On a host, the disk appears as
    /// `/dev/disk/by-id/nvme-uuid.UUID`.
    pub uuid: String,
    /// The present path of its volume.
    pub volume: String,
    /// The id of that volume.
    pub volume_id: u64,
    /// The snapshot's name, unless it exports the volume itself.
    pub snapshot: Option<String>,
    /// The id of that snapshot.
    pub snapshot_id: Option<u64>,
    /// The size of the disk.
    pub size_bytes: u64,
    /// True for a snapshot.
    pub read_only: bool,
    /// Whether several hosts may write.
    pub shared: bool,
    /// Whether hosts can do IO, and every running gateway knows the export's latest settings.
    pub serving: bool,
    /// What is wrong and what to do, or empty.
    pub problem: String,
    /// The gateway that serves the volume's IO. A snapshot has no owner, because all its gateways
    /// serve reads.
    pub owner: Option<String>,
    /// A host should connect to all of these.
    pub paths: Vec<NvmePath>,
    /// The hosts that may connect.
    pub hosts: Vec<NvmeHost>,
    /// When it was created.
    pub created_unix_ms: u64,
}

/// One gateway of an export.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[non_exhaustive]
pub struct NvmePath {
    /// The gateway's name.
    pub gateway: String,
    /// Its IP address, without brackets.
    pub address: String,
    /// Its TCP port.
    pub port: u16,
    /// Whether the gateway is in contact with the MDS.
    pub up: bool,
    /// Whether it does the IO of the volume.
    pub owner: bool,
}

/// A host that may connect to an export.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[non_exhaustive]
pub struct NvmeHost {
    /// What `nvme show-hostnqn` prints there.
    pub nqn: String,
    /// Whether it must prove a secret with DH-HMAC-CHAP.
    pub chap: bool,
    /// Whether it is connected to any gateway.
    pub connected: bool,
    /// The names of those gateways.
    pub connected_to: Vec<String>,
}

/// A host daemon that serves NVMe/TCP.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[non_exhaustive]
pub struct NvmeGatewayInfo {
    /// The gateway's id, which does not change when it restarts.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// Its IP address, without brackets.
    pub address: String,
    /// Its TCP port.
    pub port: u16,
    /// Whether the gateway is in contact with the MDS.
    pub up: bool,
    /// The number of exports that have a path here.
    pub exports: u32,
    /// How many of them it owns.
    pub owned: u32,
}

/// What one host needs to attach an export. With CHAP, keep it secret.
#[derive(Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[non_exhaustive]
pub struct NvmeConnection {
    /// The host's NQN.
    pub host: String,
    /// One line for a root shell on that host. It connects all paths that are missing, and
    /// succeeds if the host then has at least one.
    #[schema(format = Password)]
    pub command: String,
    /// For `nvme connect --dhchap-secret`.
    #[schema(format = Password)]
    pub secret: Option<String>,
    /// For `nvme connect --dhchap-ctrl-secret`.
    #[schema(format = Password)]
    pub controller_secret: Option<String>,
}

impl fmt::Debug for NvmeConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NvmeConnection").field("host", &self.host).finish_non_exhaustive()
    }
}

/// How to export a volume or snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct NvmeExportOptions {
    /// The NQNs of the hosts that may connect.
    pub hosts: Vec<String>,
    /// These hosts must prove a secret, which the MDS makes.
    pub chap: bool,
    /// Let a volume have more than one host. They must coordinate their writes themselves.
    pub shared: bool,
    /// The names of its gateways. Without any, the MDS chooses up to four.
    pub gateways: Vec<String>,
    /// Accept an existing export. It gains `hosts`, `shared` and `gateways`.
    pub exist_ok: bool,
}

/// Changes to an export. What is absent or empty stays as it is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct NvmeExportChanges {
    /// The NQNs of more hosts. One that is allowed already keeps its secrets.
    pub allow: Vec<String>,
    /// The hosts in `allow` must prove a secret, which the MDS makes.
    pub chap: bool,
    /// Hosts that lose the disk, even if they use it. Disconnect one before you allow it again,
    /// or it may not find the disk.
    pub disallow: Vec<String>,
    /// Whether a volume may have more than one host.
    pub shared: Option<bool>,
    /// Replaces its gateways. Hosts do not connect to new ones by themselves.
    pub gateways: Vec<String>,
}

fn socket_addr(text: &str) -> Result<SocketAddr> {
    let wrong = |_| Error::new(ErrorKind::Internal, format!("a gateway has the address {text:?}"));
    text.parse().map_err(wrong)
}

fn checked_nqn(text: &str) -> Result<String> {
    match text.parse::<Nqn>() {
        Ok(_) => Ok(text.to_owned()),
        Err(why) => Err(Error::new(ErrorKind::InvalidArgument, format!("host {text:?}: {why}"))),
    }
}

fn new_hosts(hosts: &[String], chap: bool) -> Result<Vec<m::NewNvmeHost>> {
    if chap && hosts.is_empty() {
        let text = "CHAP is set for each host; name the hosts that need it";
        return Err(Error::new(ErrorKind::InvalidArgument, text));
    }
    hosts.iter().map(|nqn| Ok(m::NewNvmeHost { nqn: checked_nqn(nqn)?, chap })).collect()
}

impl NvmeExportInfo {
    /// What it exports: `volume` or `volume@snapshot`.
    pub fn name(&self) -> String {
        match &self.snapshot {
            Some(snapshot) => format!("{}@{snapshot}", self.volume),
            None => self.volume.clone(),
        }
    }

    fn of(export: m::NvmeExport) -> Result<Self> {
        let path = |m::NvmePath { gateway, addr, up, owner }| {
            let addr = socket_addr(&addr)?;
            Ok(NvmePath { gateway, address: addr.ip().to_string(), port: addr.port(), up, owner })
        };
        let host = |m::NvmeHost { nqn, chap, connected_to }| NvmeHost {
            nqn,
            chap,
            connected: !connected_to.is_empty(),
            connected_to,
        };
        Ok(Self {
            id: export.id,
            nqn: export.nqn,
            uuid: export.uuid,
            volume: export.path,
            volume_id: export.volume,
            snapshot: unless_empty(export.snapshot_name),
            snapshot_id: unless_empty(export.snapshot),
            size_bytes: export.size_bytes,
            read_only: export.snapshot != 0,
            shared: export.shared,
            serving: export.serving,
            problem: export.problem,
            owner: export.paths.iter().find(|path| path.owner).map(|path| path.gateway.clone()),
            paths: export.paths.into_iter().map(path).collect::<Result<_>>()?,
            hosts: export.hosts.into_iter().map(host).collect(),
            created_unix_ms: export.created_unix_ms,
        })
    }

    /// Builds the shell command that connects a host to all paths of this export. It omits
    /// `--hostnqn`, because a second host on which the command was pasted would then pose as the
    /// first and become a second writer. The command continues after a path fails, even under
    /// `set -e`. Its exit code comes from checking sysfs, because `nvme connect` also fails for a
    /// path that is already connected.
    fn connect_command(&self, secrets: &m::NvmeSecrets) -> String {
        // Connect to gateways that are down last, because each attempt to reach a dead machine
        // blocks the command for minutes.
        let mut paths = Vec::from_iter(&self.paths);
        paths.sort_by_key(|path| (!path.up, !path.owner));
        let paths: Vec<_> = paths.iter().map(|it| format!("{}:{}", it.address, it.port)).collect();
        let mut line = format!(
            "modprobe nvme-tcp; for p in {}; do nvme connect -t tcp -a ${{p%:*}} -s ${{p##*:}} \
             -n {} --ctrl-loss-tmo=-1 --reconnect-delay=2",
            paths.join(" "),
            self.nqn
        );
        for (option, secret) in [("secret", &secrets.host), ("ctrl-secret", &secrets.controller)] {
            if !secret.is_empty() {
                line += &format!(" --dhchap-{option}={secret}");
            }
        }
        format!("{line} || :; done; grep -qs {} /sys/class/nvme/*/subsysnqn", self.nqn)
    }
}

impl SnapshotInfo {
    /// Fails if this snapshot is exported over NVMe. Ogee's own programs call it before a deletion
    /// of several objects, so that the deletion is not refused halfway.
    #[doc(hidden)]
    pub fn check_not_exported(&self) -> Result<()> {
        if self.nvme_export.is_none() {
            return Ok(());
        }
        let name = format!("{}@{}", self.volume, self.name);
        let advice = format!("disconnect its hosts, then: ogee nvme rm {name}");
        Err(Error::new(ErrorKind::Attached, format!("{name} is exported over NVMe; {advice}")))
    }
}

#[ogee_sdk_macros::calls("nvme")]
impl Client {
    /// Exports a volume, or a snapshot for reading. The volume is attached until
    /// [`Client::nvme_unexport`]. Hosts can connect after [`Client::wait_for_nvme_export`].
    ///
    /// # Errors
    /// [`ErrorKind::AlreadyExists`]; [`ErrorKind::Attached`] if it has a writer;
    /// [`ErrorKind::Limit`]. It also fails if no gateway may serve it.
    #[call(post = "/v1/nvme-exports/{export}", status = 201)]
    pub async fn nvme_export(
        &self,
        export: impl Into<Selector>,
        #[call(flatten)] options: &NvmeExportOptions,
    ) -> Result<NvmeExportInfo> {
        let what = export.into().either()?;
        let request = m::CreateNvmeExportRequest {
            path: what.path.to_string(),
            snapshot: what.snapshot.clone().unwrap_or_default(),
            hosts: new_hosts(&options.hosts, options.chap)?,
            shared: options.shared,
            gateways: options.gateways.clone(),
            exist_ok: options.exist_ok,
        };
        let made = self.mds()?.create_nvme_export(request).await;
        NvmeExportInfo::of(made.context(format!("export {what}"))?)
    }

    /// Looks up an export, by its id or by what it exports.
    #[call(get = "/v1/nvme-exports/{export}")]
    pub async fn nvme_export_info(&self, export: impl Into<Selector>) -> Result<NvmeExportInfo> {
        let export = export.into();
        let found = self.mds()?.stat_nvme_export(export.nvme_export()?).await;
        NvmeExportInfo::of(found.context(format!("look up {export}"))?)
    }

    /// Waits until an export is [serving](NvmeExportInfo::serving).
    ///
    /// # Errors
    /// [`ErrorKind::TimedOut`], with the reason. The export stays.
    #[call]
    pub async fn wait_for_nvme_export(
        &self,
        export: impl Into<Selector>,
        timeout: Duration,
    ) -> Result<NvmeExportInfo> {
        let start = clock::now();
        let mut info = self.nvme_export_info(export).await?;
        while !info.serving {
            if start.elapsed() >= timeout {
                let name = info.name();
                let why = unless_empty(info.problem).unwrap_or_else(|| {
                    "its gateways are slow; see: ogee nvme gateway ls".to_owned()
                });
                let text = format!("{name} is exported, but not served yet: {why}");
                return Err(Error::new(ErrorKind::TimedOut, text));
            }
            self.pause(POLL_INTERVAL).await?;
            info = self.nvme_export_info(&info).await?;
        }
        Ok(info)
    }

    /// Up to `limit` exports with ids above `after_id`, in that order.
    #[call]
    pub async fn nvme_exports(
        &self,
        #[call(default)] after_id: u64,
        #[call(default = usize::MAX)] limit: usize,
    ) -> Result<Vec<NvmeExportInfo>> {
        let mut found: Vec<m::NvmeExport> = vec![];
        while found.len() < limit {
            let start_after = found.last().map_or(after_id, |last| last.id);
            let page = self.mds()?.list_nvme_exports(m::ListNvmeExportsRequest { start_after });
            let page = page.await.context("list NVMe exports")?;
            found.extend(page.exports);
            if !page.more {
                break;
            }
        }
        found.into_iter().take(limit).map(NvmeExportInfo::of).collect()
    }

    /// Changes an export's hosts or gateways. It is safe to repeat. Once it has succeeded, no write
    /// of a disallowed host can land. If a former host gets the disk back from another, the result
    /// may have a new NQN and UUID.
    ///
    /// # Errors
    /// After [`ErrorKind::Unavailable`] such a host may still write, even if it is not listed.
    /// [`ErrorKind::InvalidArgument`] if you disallow a host that the export has never had.
    #[call(patch = "/v1/nvme-exports/{export}")]
    pub async fn nvme_change(
        &self,
        export: impl Into<Selector>,
        #[call(flatten)] changes: &NvmeExportChanges,
    ) -> Result<NvmeExportInfo> {
        let export = export.into();
        let request = m::ChangeNvmeExportRequest {
            export: Some(export.nvme_export()?),
            allow: new_hosts(&changes.allow, changes.chap)?,
            disallow: changes.disallow.iter().map(|it| checked_nqn(it)).collect::<Result<_>>()?,
            shared: changes.shared,
            gateways: changes.gateways.clone(),
        };
        let changed = self.mds()?.change_nvme_export(request).await;
        NvmeExportInfo::of(changed.context("change the export")?)
    }

    /// Ends an export permanently. Once it has succeeded, no write of its hosts can land.
    ///
    /// # Errors
    /// [`ErrorKind::InUse`] while a host is connected, unless you `force` it.
    #[call(delete = "/v1/nvme-exports/{export}")]
    pub async fn nvme_unexport(
        &self,
        export: impl Into<Selector>,
        #[call(default)] force: bool,
    ) -> Result<()> {
        let export = export.into();
        let request = m::DeleteNvmeExportRequest { export: Some(export.nvme_export()?), force };
        let deleted = self.mds()?.delete_nvme_export(request).await;
        deleted.context(format!("unexport {export}")).map(drop)
    }

    /// The command and the secrets with which an allowed `host`, an NQN, attaches an export.
    #[call(post = "/v1/nvme-exports/{export}/connection")]
    pub async fn nvme_connection(
        &self,
        export: impl Into<Selector>,
        host: &str,
    ) -> Result<NvmeConnection> {
        let host = checked_nqn(host)?;
        let info = self.nvme_export_info(export).await?;
        let export = Some(Selector::from(&info).nvme_export()?);
        let request = m::GetNvmeSecretsRequest { export, host: host.clone() };
        let secrets = self.mds()?.get_nvme_secrets(request).await;
        let secrets = secrets.context(format!("connect {}", info.name()))?;
        Ok(NvmeConnection {
            host,
            command: info.connect_command(&secrets),
            secret: unless_empty(secrets.host),
            controller_secret: unless_empty(secrets.controller),
        })
    }

    /// The gateways that the caller may use, by name.
    #[call(get = "/v1/nvme-gateways")]
    pub async fn nvme_gateways(&self) -> Result<Vec<NvmeGatewayInfo>> {
        let list = self.mds()?.list_nvme_gateways().await.context("list NVMe gateways")?;
        let gateway = |m::NvmeGateway { id, name, addr, up, exports, owned }| {
            let addr = socket_addr(&addr)?;
            let address = addr.ip().to_string();
            Ok(NvmeGatewayInfo { id, name, address, port: addr.port(), up, exports, owned })
        };
        list.gateways.into_iter().map(gateway).collect()
    }

    /// Takes a gateway that is gone permanently out of all exports. For admins.
    ///
    /// # Errors
    /// [`ErrorKind::InUse`] while it runs.
    #[call(delete = "/v1/nvme-gateways/{name}")]
    pub async fn forget_nvme_gateway(&self, name: &str) -> Result<()> {
        let request = m::ForgetNvmeGatewayRequest { name: name.to_owned() };
        let forgotten = self.mds()?.forget_nvme_gateway(request).await;
        forgotten.context(format!("forget gateway {name}")).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn export(addrs: [&str; 2]) -> Result<NvmeExportInfo> {
        let path = |addr: &str| m::NvmePath {
            addr: addr.to_owned(),
            owner: addr == addrs[0],
            ..Default::default()
        };
        let paths = addrs.map(path).into();
        NvmeExportInfo::of(m::NvmeExport { nqn: "nqn.x".into(), paths, ..Default::default() })
    }

    #[test]
    fn a_shell_tries_each_path_and_succeeds_if_the_host_has_one() {
        let export = export(["10.0.0.1:4420", "[fd00::2]:4421"]).expect("valid");
        let secrets = m::NvmeSecrets { host: "a+/=:".into(), controller: "b".into() };
        let line = export.connect_command(&secrets).replace("/sys/class/nvme/*/subsysnqn", "-");
        let run = |present: &str| {
            let tools = "modprobe() { :; }; nvme() { echo \"$*\"; false; }";
            let script = format!("{tools}; echo {present} | ({line})");
            std::process::Command::new("sh").args(["-ec", &script]).output().expect("sh")
        };
        assert!(!run("nqn.y").status.success());
        let done = run("nqn.x");
        let expected = ["10.0.0.1 -s 4420", "fd00::2 -s 4421"].map(|path| {
            format!(
                "connect -t tcp -a {path} -n nqn.x --ctrl-loss-tmo=-1 --reconnect-delay=2 \
                 --dhchap-secret=a+/=: --dhchap-ctrl-secret=b\n"
            )
        });
        assert_eq!(String::from_utf8_lossy(&done.stdout), expected.concat());
        assert!(done.status.success());
    }

    #[test]
    fn only_an_ip_address_of_a_gateway_reaches_the_shell() {
        assert!(export(["10.0.0.1:4420", "$(id):4420"]).is_err());
    }
}
