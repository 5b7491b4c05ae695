//! Certificates of a dev cluster created with `--tls`: `DIR/tls/{storage,service,host,admin}`.

use super::record::DevClusterRecord;
use crate::{DevCluster, Result, layout};
use ogee_cli_support::fail::OrError;
use ogee_client::discovery::dev_client_tls;
use ogee_network::net::{KEY_FILE, TlsConfig};
use ogee_proto::access::{Authority, CERTIFICATE_LIFE, Holder, Principal, Role, Scope};
use ogee_proto::mds::CertificateLife;
use std::path::{Path, PathBuf};

/// The folder of all certificates and keys.
pub(super) fn folder(root: &Path) -> PathBuf {
    root.join("tls")
}

fn folder_for(root: &Path, role: Role) -> PathBuf {
    folder(root).join(role.as_str())
}

/// A daemon's TLS configuration; `None` for a cluster without TLS.
pub(crate) fn daemon_tls(dev: &DevCluster, daemon: layout::Role) -> Option<TlsConfig> {
    let role = if daemon == layout::Role::Snapclone { Role::Service } else { Role::Storage };
    dev.record.tls.then(|| TlsConfig { dir: folder_for(&dev.root, role) })
}

/// The certificate of the gateways, if the cluster has TLS.
pub(crate) fn gateway_tls(root: &Path) -> Option<PathBuf> {
    Some(folder_for(root, Role::Host)).filter(|dir| dir.exists())
}

/// Creates the certificates if needed. The client key is written last, so it marks a complete set.
pub(crate) fn prepare(root: &Path, record: &DevClusterRecord) -> Result<()> {
    if !record.tls || dev_client_tls(root).dir.join(KEY_FILE).exists() {
        return Ok(());
    }
    let action = "make certificates";
    let authority = Authority::generate().or_failure(action)?;
    for role in [Role::Storage, Role::Service, Role::Host, Role::Admin] {
        let who = Principal { role, name: "dev".to_owned(), scope: Scope::All };
        let new =
            authority.issue(Holder::Member(who), &[], CertificateLife::from_now(CERTIFICATE_LIFE));
        new.and_then(|new| new.store(&folder_for(root, role))).or_failure(action)?;
    }
    Ok(())
}
