//! Decides which options are allowed before TLS, and whether TLS can start. No IO.
//!
//! ```text
//!   Absent     no TLS here: STARTTLS is refused, everything else is answered
//!   Optional ──┐ STARTTLS
//!   Demanded ──┴────────> Begun    before it Demanded answers STARTTLS and ABORT alone; STARTTLS is refused now
//! ```
//!
//! Called by `handshake.rs` for each option. Source: proto.md, "TLS support" (NOTLS, OPTIONALTLS,
//! FORCEDTLS). SELECTIVETLS, where only some exports require TLS, is not supported.

use crate::wire::option;
use crate::wire::option_reply::{ERR_INVALID, ERR_TLS_REQD, ERR_UNSUP};

/// Whether the server offers TLS to a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsOffer {
    /// TLS is not available.
    Absent,
    /// The client may start TLS.
    Optional,
    /// The client must start TLS before it learns anything.
    Demanded,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protection {
    Clear(TlsOffer),
    Begun,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OptionVerdict {
    /// Handle the option normally.
    Answer,
    /// Reply with this error and message.
    Refuse(u32, &'static str),
    /// Close the connection, because the option has no error reply.
    Close,
    /// Acknowledge and start TLS.
    StartTls,
}

impl Protection {
    pub(crate) fn judge(self, code: u32, data: &[u8]) -> OptionVerdict {
        use OptionVerdict::{Answer, Close, Refuse, StartTls};
        use TlsOffer::{Absent, Demanded, Optional};
        match (code, self) {
            (option::STARTTLS, _) if !data.is_empty() => {
                Refuse(ERR_INVALID, "this option takes no data")
            }
            (option::STARTTLS, Self::Clear(Absent)) => Refuse(ERR_UNSUP, "TLS is not supported"),
            (option::STARTTLS, Self::Begun) => Refuse(ERR_INVALID, "TLS is already active"),
            (option::STARTTLS, Self::Clear(Optional | Demanded)) => StartTls,
            (option::ABORT, Self::Clear(Demanded)) => Answer,
            (option::EXPORT_NAME, Self::Clear(Demanded)) => Close,
            (_, Self::Clear(Demanded)) => Refuse(ERR_TLS_REQD, "TLS is required"),
            (_, Self::Clear(Absent | Optional) | Self::Begun) => Answer,
        }
    }
}
