//! Decides which options are allowed before TLS, and whether TLS can start. No IO.
//!
//! ```text
//!   None       no TLS here: STARTTLS is refused, everything else is answered
//!   Offered  ──┐ STARTTLS
//!   Demanded ──┴────────> Begun    before it Demanded answers STARTTLS and ABORT alone; STARTTLS is refused now
//! ```
//!
//! Called by `handshake.rs` for each option. Source: proto.md, "TLS support" (NOTLS, OPTIONALTLS,
//! FORCEDTLS). SELECTIVETLS, where only some exports require TLS, is not supported.

use crate::wire::{option, option_reply};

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

/// A connection's TLS state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protection {
    None,
    Offered,
    Demanded,
    Begun,
}

impl From<TlsOffer> for Protection {
    fn from(offer: TlsOffer) -> Self {
        match offer {
            TlsOffer::Absent => Self::None,
            TlsOffer::Optional => Self::Offered,
            TlsOffer::Demanded => Self::Demanded,
        }
    }
}

/// What to do with an option.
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
        match (code, self) {
            (option::STARTTLS, _) if !data.is_empty() => {
                OptionVerdict::Refuse(option_reply::ERR_INVALID, "this option takes no data")
            }
            (option::STARTTLS, Self::None) => {
                OptionVerdict::Refuse(option_reply::ERR_UNSUP, "this server has no TLS")
            }
            (option::STARTTLS, Self::Begun) => {
                OptionVerdict::Refuse(option_reply::ERR_INVALID, "TLS has begun already")
            }
            (option::STARTTLS, Self::Offered | Self::Demanded) => OptionVerdict::StartTls,
            (option::ABORT, Self::Demanded) => OptionVerdict::Answer,
            (option::EXPORT_NAME, Self::Demanded) => OptionVerdict::Close,
            (_, Self::Demanded) => {
                OptionVerdict::Refuse(option_reply::ERR_TLS_REQD, "this server wants TLS")
            }
            (_, Self::None | Self::Offered | Self::Begun) => OptionVerdict::Answer,
        }
    }
}
