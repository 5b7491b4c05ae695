//! Why a key is not available.

use ogee_proto::key::KEY_NAME_RULE;
use std::io;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::sync::Arc;

/// A key is missing, unusable or wrong. The messages omit the key's name, which the caller adds.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the variants and their fields")]
pub enum KeyError {
    #[error("invalid key name {name:?}: expected {KEY_NAME_RULE}")]
    Name { name: String },
    #[error("this program was not given that key")]
    NotGiven,
    #[error("there is no {path}; copy the key there, or see: ogee key --help")]
    NoFile { path: PathBuf },
    #[error("read {path}")]
    Read { path: PathBuf, source: io::Error },
    #[error("every user of this host has access to it; run: chmod o= {path}")]
    Exposed { path: PathBuf },
    #[error("{origin} is not a key: expected lines of 64 hexadecimal digits")]
    Malformed { origin: String },
    #[error("{origin} has another key ({found:016x}); add the right one there as a further line")]
    OtherVersion { origin: String, found: u64 },
    #[error(
        "the wrapped data key is damaged, or from a newer version; see: ogee volume rekey --help"
    )]
    Damaged,
    #[error("OpenSSL refuses AES-XTS with this data key")]
    Cipher(#[source] openssl::error::ErrorStack),
    #[error("run the key command")]
    Run(#[source] io::Error),
    #[error("the key command failed ({status}): {said}")]
    Command { status: ExitStatus, said: String },
    #[error("the key command did not end within {seconds} s")]
    TimedOut { seconds: u64 },
    /// An error from a run of the key command, shared by all callers that waited for the run.
    #[error(transparent)]
    Shared(Arc<Self>),
}
