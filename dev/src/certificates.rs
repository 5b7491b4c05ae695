//! Certificates of a dev cluster created with `--tls`: `DIR/tls/{authority,daemon,client}`.
//!
//! All daemons share one certificate for the loopback addresses. TLS is enabled even on loopback.

use super::record::DevClusterRecord;
use crate::Result;
use ogee_cli_support::fail::OnFile;
use ogee_client::discovery::dev_client_tls;
use ogee_proto::net::{KEY_FILE, TlsConfig};
use ogee_setup::tls::{self, Holder};
use std::path::{Path, PathBuf};

const DAYS: u32 = 3650;

/// The folder of all certificates and keys.
pub(super) fn folder(root: &Path) -> PathBuf {
    root.join("tls")
}

fn folder_for(root: &Path, who: &str) -> PathBuf {
    folder(root).join(who)
}

/// The daemons' TLS configuration; `None` for a cluster without TLS.
pub(crate) fn daemon_tls(root: &Path, record: &DevClusterRecord) -> Option<TlsConfig> {
    record.tls.then(|| TlsConfig { dir: folder_for(root, "daemon"), loopback: true })
}

/// Creates the certificates if needed. The client key is written last, so it marks a complete set.
pub(crate) fn prepare(root: &Path, record: &DevClusterRecord) -> Result<()> {
    if !record.tls || dev_client_tls(root).dir.join(KEY_FILE).exists() {
        return Ok(());
    }
    let all = folder(root);
    if all.exists() {
        // Left by a run that was killed; no daemon has started yet.
        std::fs::remove_dir_all(&all).on_file("remove", &all)?;
    }
    std::fs::create_dir(&all).on_file("create", &all)?;
    let addresses = ["127.0.0.1", "::1", "localhost"].map(str::to_owned);
    let authority = folder_for(root, "authority");
    tls::authority(&authority)?;
    tls::issue(&authority, &folder_for(root, "daemon"), Holder::Daemon(&addresses), DAYS)?;
    tls::issue(&authority, &dev_client_tls(root).dir, Holder::Client("dev"), DAYS)
}
