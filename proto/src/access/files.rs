//! The files of a certificate folder, and what can be wrong with them.

use std::path::{Path, PathBuf};

/// PEM file of the trusted certificate authorities.
pub const CA_FILE: &str = "ca.pem";
/// PEM file of this process's certificate and any intermediates.
pub const CERTIFICATE_FILE: &str = "cert.pem";
/// PEM file of this process's private key.
pub const KEY_FILE: &str = "key.pem";

/// Why the certificate files cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file is unreadable or lacks the expected content.
    #[error("read {what} from {path}: {why}")]
    File {
        /// The expected content.
        what: &'static str,
        /// The file.
        path: PathBuf,
        /// The cause.
        why: String,
    },
    /// The files are inconsistent, e.g. the key belongs to another certificate.
    #[error("use the certificate in {dir}")]
    Unusable {
        /// The directory.
        dir: PathBuf,
        /// The cause.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// A file cannot be written.
    #[error("write {path}")]
    Write {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// A key or a name is not valid.
    #[error("make a certificate")]
    Issue(#[from] rcgen::Error),
    /// An MDS node or a chunkserver was given the folder of another role.
    #[error("the certificate in {dir} is not for the role storage; see: ogee setup --help")]
    NotStorage {
        /// The directory.
        dir: PathBuf,
    },
    /// The certificate is valid only for clients, so every client would reject it from a server.
    #[error("the certificate in {dir} is for clients, not for servers")]
    ForClients {
        /// The directory.
        dir: PathBuf,
    },
}

impl TlsError {
    /// The files in `dir` can be read, but not used for this reason.
    pub fn unusable(
        dir: &Path,
        source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> Self {
        Self::Unusable { dir: dir.to_owned(), source: source.into() }
    }
}
