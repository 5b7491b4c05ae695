//! Renews a process's certificate, and maintains its list of revoked names.
//!
//! A process that can read the authority's key renews without the MDS, so storage hosts rejoin by
//! themselves however long they were switched off. Invariant: only a certificate that the same
//! authority has signed is renewed, because root also renews the folders of less trusted users.
//!
//! A revoked name is an empty file in the folder `revoked`. The daemons of a host share this
//! folder, and it survives a recovery of the metadata.

use super::certificates::roots;
use super::tls::{Source, Tls};
use super::{Address, Network, TlsError};
use futures_util::future::BoxFuture;
use ogee_common::sim;
use ogee_proto::access::{Authority, Certificate, Holder, Role, store_certificate};
use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const REVOKED_FOLDER: &str = "revoked";
/// How often a running process checks its certificate folder.
pub const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);

impl Tls {
    /// Reloads the certificates and revoked names, and renews the certificate if that is due and
    /// the authority's key is available.
    pub(super) fn tend(&self) -> Result<(), TlsError> {
        let Source::Folder(dir, files) = &self.source else { return Ok(()) };
        let loaded = files.refresh();
        self.sessions.follow(&loaded);
        let revoked = fs::read_dir(dir.join(REVOKED_FOLDER)).into_iter().flatten().flatten();
        let revoked: Vec<_> =
            revoked.filter_map(|file| file.file_name().into_string().ok()).collect();
        self.sessions.revoke(revoked);

        let own = &loaded.own.content;
        let mut next = own.renewed();
        next.hosts
            .extend(self.hosts.lock().iter().filter(|host| !own.hosts.contains(host)).cloned());
        let is_needed = own.life.is_due() || next.hosts != own.hosts;
        let storage = if loaded.authority.is_some() {
            dir.clone()
        } else {
            dir.with_file_name(Role::Storage.as_str())
        };
        if is_needed
            && matches!(own.holder, Holder::Member(_))
            && let Ok(authority) = Authority::load(&storage)
            && loaded.own.is_from(&roots(&storage)?)
        {
            store_certificate(dir, &authority.sign(&next)?)?;
            files.refresh();
        }
        Ok(())
    }
}

impl Network {
    /// What this process's certificate says; `None` without TLS.
    pub fn certificate(&self) -> Option<Arc<Certificate>> {
        Some(self.tls.as_ref()?.current().own.content.clone())
    }

    /// The cluster's authority, if this is a storage daemon with TLS.
    pub fn authority(&self) -> Option<Arc<Authority>> {
        self.tls.as_ref()?.current().authority.clone()
    }

    /// The folder of the certificate.
    pub fn tls_dir(&self) -> Option<&Path> {
        match &self.tls.as_ref()?.source {
            Source::Folder(dir, _) => Some(dir),
            Source::Invitation(_) => None,
        }
    }

    /// Extends this daemon's certificate to cover both its name `own` and the address `addr` on
    /// which it listens, because peers connect to either.
    pub fn serve_as(&self, own: &Address, addr: SocketAddr) -> Result<(), TlsError> {
        let (Some(tls), Some(dir)) = (&self.tls, self.tls_dir()) else { return Ok(()) };
        if self.authority().is_none() {
            return Err(TlsError::NotStorage { dir: dir.to_owned() });
        }
        let mut hosts = vec![addr.ip().to_canonical().to_string()];
        hosts.extend(own.is_name().then(|| own.host()));
        tls.hosts.lock().clone_from(&hosts);
        let tended = tls.tend();
        // Ignore a failed renewal if the certificate is still usable, so that a full system disk
        // does not keep the daemon from starting.
        let now = &tls.current().own.content;
        let is_good =
            hosts.iter().all(|host| now.hosts.contains(host)) && !now.life.left().is_zero();
        if is_good { Ok(()) } else { tended }
    }

    /// Reloads the certificate folder if it has changed. Also renews the certificate if that is due
    /// and this process has the authority's key, so that it needs no MDS.
    pub fn tend(&self) -> BoxFuture<'_, Result<(), TlsError>> {
        Box::pin(async move {
            let Some(tls) = self.tls.clone() else { return Ok(()) };
            // Treat a cancelled task as success, because that happens only when the process exits.
            sim::spawn_blocking(move || tls.tend()).await.unwrap_or(Ok(()))
        })
    }

    /// Closes the connections of these names and refuses new ones. After an error, the revocation
    /// is in effect but may not survive a restart.
    pub fn revoke(&self, names: Vec<String>) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let (Some(tls), Some(dir)) = (&self.tls, self.tls_dir()) else { return Ok(()) };
            tls.sessions.revoke(names.clone());
            let dir = dir.to_owned();
            let store = move || {
                let folder = dir.join(REVOKED_FOLDER);
                for path in names.iter().map(|name| folder.join(name)).filter(|path| !path.exists())
                {
                    fs::create_dir_all(&folder)?;
                    File::create(path)?.sync_all()?;
                    File::open(&folder)?.sync_all()?;
                    File::open(&dir)?.sync_all()?;
                }
                Ok(())
            };
            sim::spawn_blocking(store).await.map_err(io::Error::other)?
        })
    }

    /// The names that this process knows as revoked.
    pub fn revoked(&self) -> Vec<String> {
        self.tls.as_ref().map(|tls| tls.sessions.revoked()).unwrap_or_default()
    }
}
