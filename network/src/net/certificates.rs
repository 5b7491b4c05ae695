//! Loads, validates and reloads a process's certificate files.
//!
//! Used by `tls.rs` (cluster connections) and `serve.rs` (other protocols). Invariants: only a
//! complete, consistent set of files is used. New connections pick up changes within
//! [`RELOAD_INTERVAL`]. If the new files are invalid, we log a warning and keep the old ones.

use ogee_common::clock::{self, Instant};
pub use ogee_proto::access::{CA_FILE, CERTIFICATE_FILE, KEY_FILE, TlsError};
use parking_lot::Mutex;
use rustls::RootCertStore;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::ParsedCertificate;
use std::fmt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// A new connection checks the files for changes if the last check is older than this.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// The contents of the three files.
#[derive(Debug)]
pub(super) struct Identity {
    pub(super) roots: Arc<RootCertStore>,
    /// The certificate, followed by any intermediates.
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) key: PrivateKeyDer<'static>,
}

impl Identity {
    pub(super) fn read(dir: &Path) -> Result<Self, TlsError> {
        let roots = roots(dir)?;
        let chain = certificates(dir, CERTIFICATE_FILE, "the certificate")?;
        let path = dir.join(KEY_FILE);
        let key = PrivateKeyDer::from_pem_file(&path);
        let key =
            key.map_err(|e| TlsError::File { what: "the private key", path, why: e.to_string() })?;
        Ok(Self { roots, chain, key })
    }
}

pub(super) fn roots(dir: &Path) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    for authority in certificates(dir, CA_FILE, "the authorities")? {
        roots.add(authority).map_err(|e| TlsError::unusable(dir, e))?;
    }
    Ok(Arc::new(roots))
}

fn certificates(
    dir: &Path,
    file: &str,
    what: &'static str,
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let path = dir.join(file);
    let fail = |why: String| TlsError::File { what, path: path.clone(), why };
    let list =
        CertificateDer::pem_file_iter(&path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let list = list.map_err(|e| fail(e.to_string()))?;
    if list.is_empty() { Err(fail("it holds no certificate in PEM".to_owned())) } else { Ok(list) }
}

/// Verifies that `chain` is a valid server certificate from one of the authorities in `roots`. The
/// server's name is not checked.
pub(super) fn verify_server(
    chain: &[CertificateDer<'_>],
    roots: &RootCertStore,
    provider: &CryptoProvider,
) -> Result<(), rustls::Error> {
    let (own, between) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
    let own = ParsedCertificate::try_from(own)?;
    let algorithms = provider.signature_verification_algorithms.all;
    verify_server_cert_signed_by_trust_anchor(&own, roots, between, UnixTime::now(), algorithms)
}

/// Modification time and inode of the three files; `None` where `stat` fails. The time alone is
/// too coarse for a file that is replaced right after it was written.
type FileStamps = [Option<(SystemTime, u64)>; 3];

fn stamps(dir: &Path) -> FileStamps {
    [CA_FILE, CERTIFICATE_FILE, KEY_FILE].map(|file| {
        let found = std::fs::metadata(dir.join(file)).ok()?;
        Some((found.modified().ok()?, found.ino()))
    })
}

#[derive(Debug)]
struct ReloadState<T> {
    loaded: Arc<T>,
    stamps: FileStamps,
    checked_at: Instant,
}

/// A value built from a directory's certificate files, and rebuilt when they change.
pub(super) struct Watched<T> {
    dir: PathBuf,
    read: fn(&Path) -> Result<T, TlsError>,
    state: Mutex<ReloadState<T>>,
}

impl<T> fmt::Debug for Watched<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watched").field("dir", &self.dir).finish_non_exhaustive()
    }
}

impl<T> Watched<T> {
    pub(super) fn load(
        dir: &Path,
        read: fn(&Path) -> Result<T, TlsError>,
    ) -> Result<Self, TlsError> {
        // Take the timestamps first, so that a change during the read triggers a reload.
        let stamps = stamps(dir);
        let state = ReloadState { loaded: Arc::new(read(dir)?), stamps, checked_at: clock::now() };
        Ok(Self { dir: dir.to_owned(), read, state: Mutex::new(state) })
    }

    /// The value to use for a new connection.
    pub(super) fn current(&self) -> Arc<T> {
        let mut state = self.state.lock();
        if state.checked_at.elapsed() >= RELOAD_INTERVAL {
            state.checked_at = clock::now();
            self.reload(&mut state);
        }
        state.loaded.clone()
    }

    /// Checks the files for changes now, and returns the current value.
    pub(super) fn refresh(&self) -> Arc<T> {
        let mut state = self.state.lock();
        state.checked_at = clock::now();
        self.reload(&mut state);
        state.loaded.clone()
    }

    fn reload(&self, state: &mut ReloadState<T>) {
        let now = stamps(&self.dir);
        if now == state.stamps {
            return;
        }
        match (self.read)(&self.dir) {
            Ok(loaded) => {
                tracing::info!(dir = %self.dir.display(), "reloaded the certificates");
                state.loaded = Arc::new(loaded);
                state.stamps = now;
            }
            Err(error) => {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(
                    error,
                    "the changed certificates are invalid; the old ones stay in use"
                );
            }
        }
    }
}
