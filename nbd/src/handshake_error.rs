//! Protocol violations that `handshake.rs` detects.
//!
//! Invariant: each closes the connection. Where the protocol allows an error reply, the server
//! sends that instead. Socket and TLS errors are in `connection.rs`.

use ogee_common::limits::{NBD_OPTION_BYTES_MAX, NBD_OPTIONS_MAX};

/// Why the connection must be closed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeError {
    /// Flags that the server did not offer.
    #[error("client flags {flags:#x} were not offered")]
    ClientFlags {
        /// The client's flags.
        flags: u32,
    },
    /// An option has the wrong magic: the stream is out of sync or not NBD.
    #[error("an option begins with {magic:#018x}, not with IHAVEOPT")]
    Magic {
        /// The value received.
        magic: u64,
    },
    /// Longer than `NBD_OPTION_BYTES_MAX`.
    #[error("option {option} has {len} bytes of data, at most {NBD_OPTION_BYTES_MAX} are taken")]
    OptionTooLong {
        /// The option.
        option: u32,
        /// The length received.
        len: u32,
    },
    /// More than `NBD_OPTIONS_MAX`.
    #[error("more than {NBD_OPTIONS_MAX} options")]
    TooManyOptions,
    /// EXPORT_NAME names an unknown export, and has no error reply.
    #[error("EXPORT_NAME asks for {name:?}, which is not exported")]
    UnknownExport {
        /// The name received, truncated.
        name: String,
    },
    /// EXPORT_NAME may not follow EXTENDED_HEADERS.
    #[error("EXPORT_NAME after EXTENDED_HEADERS")]
    ExportNameAfterExtended,
    /// EXPORT_NAME arrived before the required TLS, and has no error reply.
    #[error("EXPORT_NAME without TLS, which is demanded here")]
    ExportNameWithoutTls,
    /// Plaintext follows STARTTLS. A real client waits for the reply, so this is an attempt to
    /// inject data into the TLS session.
    #[error("{bytes} bytes in the clear behind STARTTLS")]
    ClearBehindStartTls {
        /// Number of plaintext bytes.
        bytes: usize,
    },
}
