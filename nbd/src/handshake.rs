//! The fixed newstyle handshake as a state machine without IO: bytes in, bytes out.
//!
//! ```text
//!            client flags             EXPORT_NAME, GO of a known export
//!   Flags ─────────────────> Options ───────────────────────────────────> Transmission
//!     │                       │    ^│
//!     │ unknown flags         │    ├┘ any other option: replied to, refused ones too
//!     v                       │    └── STARTTLS: StartTls; then Options again, under TLS, from the beginning
//!   error <───────────────────┤ bad magic, too long, too many, unknown name in EXPORT_NAME, bytes behind STARTTLS
//!                             └──> Aborted (ABORT)
//! ```
//!
//! Called by `connection.rs` and the fuzz target. Invariants: no input causes a panic. Each call
//! consumes at most one complete option, so the caller can reply before the next. A refused option
//! changes nothing, except that SET_META_CONTEXT clears the selection, as proto.md requires.
//! STARTTLS discards all plaintext input and negotiated options; `protection.rs` decides what is
//! allowed before it. The oldstyle handshake is not supported.

use crate::context::{self, Contexts};
use crate::limits::{NBD_OPTION_BYTES_MAX, NBD_STRING_BYTES_MAX};
use crate::option;
use crate::protection::{OptionVerdict, Protection, TlsOffer};
use crate::wire::{
    self, Fields, INIT_MAGIC, OPTION_HEAD_BYTES, OPTION_MAGIC, OPTION_REPLY_MAGIC, handshake_flag,
    option_reply,
};
use bytes::{Buf, BufMut, BytesMut};

/// Options of one NBD handshake; clients need about ten.
const NBD_OPTIONS_MAX: u32 = 1024;

/// The export details that clients can query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExportInfo {
    /// The export's name; at most `NBD_STRING_BYTES_MAX` bytes.
    pub name: String,
    /// A human-readable description.
    pub description: String,
    /// Size in bytes, a multiple of 512.
    pub size_bytes: u64,
    /// Whether writes are refused.
    pub read_only: bool,
    /// Names of its `qemu:dirty-bitmap:` contexts; at most `NBD_CHANGED_CONTEXTS_MAX`.
    pub contexts: Vec<String>,
    /// The logical sector size: 512 or 4,096 bytes.
    pub sector_bytes: u32,
}

/// Form of requests and replies after the handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Framing {
    /// 32-bit requests, simple replies.
    Simple,
    /// 32-bit requests; structured replies for data, extents and errors.
    Structured,
    /// 64-bit requests, extended replies.
    Extended,
}

/// The result of a successful handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Agreement {
    /// Index of the export.
    pub export: usize,
    /// Form of requests and replies.
    pub framing: Framing,
    /// The metadata contexts selected for this export.
    pub contexts: Contexts,
    /// The size reported to the client, in bytes.
    pub size_bytes: u64,
    /// Whether the export was reported as read-only.
    pub read_only: bool,
    /// The logical sector size in bytes.
    pub sector_bytes: u32,
}

/// What the caller of [`Handshake::advance`] must do next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// Read at least this many more bytes.
    NeedBytes(usize),
    /// Send the output and call again.
    Replied,
    /// Send the output, start TLS, and continue with decrypted input. No plaintext input remains.
    StartTls,
    /// Send the output. The remaining input holds requests.
    Transmission(Agreement),
    /// Send the output and close: the client aborted.
    Aborted,
}

/// A protocol violation that closes the connection. Where the protocol allows an error reply, the
/// server sends that instead. Socket and TLS errors are in `connection.rs`.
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
    #[error("option {option} has {len} bytes of data, at most {NBD_OPTION_BYTES_MAX} are allowed")]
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
    #[error("EXPORT_NAME without TLS, which is required")]
    ExportNameWithoutTls,
    /// Plaintext follows STARTTLS. A real client waits for the reply, so this is an attempt to
    /// inject data into the TLS session.
    #[error("{bytes} unencrypted bytes after STARTTLS")]
    ClearBehindStartTls {
        /// Number of plaintext bytes.
        bytes: usize,
    },
}

/// The error reply to an option: its type and its message. The handshake continues.
struct OptionRefusal(u32, &'static str);

const fn invalid(message: &'static str) -> OptionRefusal {
    OptionRefusal(option_reply::ERR_INVALID, message)
}

const UNKNOWN_EXPORT: OptionRefusal = OptionRefusal(option_reply::ERR_UNKNOWN, "no such export");
const EXPORT_IN_USE: OptionRefusal = OptionRefusal(
    option_reply::ERR_POLICY,
    "another process uses this writable disk; use a snapshot or a clone of it",
);

/// The server's side of one handshake.
#[derive(Debug, Clone)]
pub struct Handshake {
    /// The client's handshake flags, or `None` until they have arrived. The client sends them
    /// before any option.
    client_flags: Option<u32>,
    framing: Framing,
    /// The selected contexts and the export they belong to.
    chosen: Option<(usize, Contexts)>,
    options: u32,
    protection: Protection,
    /// Whether an option was refused for lack of TLS.
    refused_in_clear: bool,
    /// Whether GO is refused because another process is using the export.
    pub(crate) is_taken: bool,
}

impl Handshake {
    /// Starts a handshake.
    pub fn new(tls: TlsOffer) -> Self {
        Self {
            client_flags: None,
            framing: Framing::Simple,
            chosen: None,
            options: 0,
            protection: Protection::Clear(tls),
            refused_in_clear: false,
            is_taken: false,
        }
    }

    /// Whether an option was refused for lack of TLS, and the client has not started TLS since.
    pub const fn lacks_tls(&self) -> bool {
        self.refused_in_clear && matches!(self.protection, Protection::Clear(TlsOffer::Demanded))
    }

    /// Writes the server's greeting, which opens the handshake.
    pub fn greet(out: &mut BytesMut) {
        out.put_u64(INIT_MAGIC);
        out.put_u64(OPTION_MAGIC);
        out.put_u16(handshake_flag::FIXED_NEWSTYLE | handshake_flag::NO_ZEROES);
    }

    /// Consumes at most one message from `input` and appends the reply to `out`.
    ///
    /// # Errors
    /// The caller must close the connection without sending anything more.
    pub fn advance(
        &mut self,
        exports: &[ExportInfo],
        input: &mut BytesMut,
        out: &mut BytesMut,
    ) -> Result<Progress, HandshakeError> {
        match self.client_flags {
            None => self.flags(input),
            Some(_) => self.option(exports, input, out),
        }
    }

    fn flags(&mut self, input: &mut BytesMut) -> Result<Progress, HandshakeError> {
        let Some(flags) = Fields(input).u32() else {
            return Ok(Progress::NeedBytes(4 - input.len()));
        };
        let known = u32::from(handshake_flag::FIXED_NEWSTYLE | handshake_flag::NO_ZEROES);
        if flags & !known != 0 {
            return Err(HandshakeError::ClientFlags { flags });
        }
        input.advance(4);
        self.client_flags = Some(flags);
        Ok(Progress::Replied)
    }

    fn option(
        &mut self,
        exports: &[ExportInfo],
        input: &mut BytesMut,
        out: &mut BytesMut,
    ) -> Result<Progress, HandshakeError> {
        let mut head = Fields(input);
        let (Some(magic), Some(code), Some(len)) = (head.u64(), head.u32(), head.u32()) else {
            return Ok(Progress::NeedBytes(OPTION_HEAD_BYTES - input.len()));
        };
        if magic != OPTION_MAGIC {
            return Err(HandshakeError::Magic { magic });
        }
        if len > NBD_OPTION_BYTES_MAX {
            return Err(HandshakeError::OptionTooLong { option: code, len });
        }
        let total = OPTION_HEAD_BYTES + len as usize;
        if input.len() < total {
            return Ok(Progress::NeedBytes(total - input.len()));
        }
        self.options += 1;
        if self.options > NBD_OPTIONS_MAX {
            return Err(HandshakeError::TooManyOptions);
        }
        let message = input.split_to(total);
        let data = &message[OPTION_HEAD_BYTES..];
        let answered = match self.protection.judge(code, data) {
            OptionVerdict::Answer if code == wire::option::EXPORT_NAME => {
                return self.export_name(exports, data, out);
            }
            OptionVerdict::Answer => self.answer(exports, data, OptionReplies { code, out }),
            OptionVerdict::Refuse(kind, message) => Err(OptionRefusal(kind, message)),
            OptionVerdict::Close => return Err(HandshakeError::ExportNameWithoutTls),
            OptionVerdict::StartTls if input.is_empty() => Ok(self.start_tls()),
            OptionVerdict::StartTls => {
                return Err(HandshakeError::ClearBehindStartTls { bytes: input.len() });
            }
        };
        // The last reply to an option is an acknowledgement or an error.
        let (progress, kind, message) = match answered {
            Ok(progress) => (progress, option_reply::ACK, ""),
            Err(OptionRefusal(kind, message)) => (Progress::Replied, kind, message),
        };
        self.refused_in_clear |= kind == option_reply::ERR_TLS_REQD;
        OptionReplies { code, out }.send(kind, message.as_bytes());
        Ok(progress)
    }

    /// Resets the negotiation. Keeps the client flags, which the client does not resend.
    fn start_tls(&mut self) -> Progress {
        self.protection = Protection::Begun;
        self.framing = Framing::Simple;
        self.chosen = None;
        Progress::StartTls
    }

    /// Carries out an option, and sends all its replies except the last one.
    fn answer(
        &mut self,
        exports: &[ExportInfo],
        data: &[u8],
        mut reply: OptionReplies<'_>,
    ) -> Result<Progress, OptionRefusal> {
        use wire::option::{
            ABORT, EXTENDED_HEADERS, GO, INFO, LIST, LIST_META_CONTEXT, SET_META_CONTEXT,
            STRUCTURED_REPLY,
        };
        const EXTENDED_ALREADY: &str = "extended headers are already negotiated";
        let is_extended = self.framing == Framing::Extended;
        match reply.code {
            ABORT => return Ok(Progress::Aborted),
            GO if self.is_taken => return Err(EXPORT_IN_USE),
            INFO | GO => {
                let misfit = "name and list of information requests do not fit the option's length";
                let wanted = option::InfoRequest::parse(data).ok_or(invalid(misfit))?;
                let export = find(exports, wanted.name).ok_or(UNKNOWN_EXPORT)?;
                for payload in option::export_infos(&exports[export], self.framing, &wanted) {
                    reply.send(option_reply::INFO, &payload);
                }
                if reply.code == GO {
                    return Ok(Progress::Transmission(self.agreement(exports, export)));
                }
            }
            LIST | STRUCTURED_REPLY | EXTENDED_HEADERS if !data.is_empty() => {
                return Err(invalid("this option takes no data"));
            }
            LIST => exports.iter().for_each(|export| reply.server(export)),
            STRUCTURED_REPLY if is_extended => {
                return Err(OptionRefusal(option_reply::ERR_EXT_HEADER_REQD, EXTENDED_ALREADY));
            }
            STRUCTURED_REPLY => self.framing = Framing::Structured,
            EXTENDED_HEADERS if is_extended => return Err(invalid(EXTENDED_ALREADY)),
            EXTENDED_HEADERS => self.framing = Framing::Extended,
            LIST_META_CONTEXT => {
                let (export, queries) = self.context_request(exports, data)?;
                for (_, name) in context::listed(&exports[export], &queries) {
                    reply.context(0, name);
                }
            }
            SET_META_CONTEXT => {
                self.chosen = None;
                let (export, queries) = self.context_request(exports, data)?;
                let mut contexts = Contexts::default();
                for (context, name) in context::chosen(&exports[export], &queries) {
                    contexts = contexts.with(context);
                    reply.context(context::id(context), name);
                }
                self.chosen = Some((export, contexts));
            }
            _ => {
                let unknown = "unknown option";
                return Err(OptionRefusal(option_reply::ERR_UNSUP, unknown));
            }
        }
        Ok(Progress::Replied)
    }

    fn export_name(
        &self,
        exports: &[ExportInfo],
        data: &[u8],
        out: &mut BytesMut,
    ) -> Result<Progress, HandshakeError> {
        if self.framing == Framing::Extended {
            return Err(HandshakeError::ExportNameAfterExtended);
        }
        let name = String::from_utf8_lossy(&data[..data.len().min(NBD_STRING_BYTES_MAX)]);
        let found = std::str::from_utf8(data).ok().and_then(|name| find(exports, name));
        let export =
            found.ok_or_else(|| HandshakeError::UnknownExport { name: name.into_owned() })?;
        out.put_u64(exports[export].size_bytes);
        out.put_u16(option::transmission_flags(&exports[export], self.framing));
        if self.client_flags.unwrap_or(0) & u32::from(handshake_flag::NO_ZEROES) == 0 {
            out.put_bytes(0, 124);
        }
        Ok(Progress::Transmission(self.agreement(exports, export)))
    }

    fn agreement(&self, exports: &[ExportInfo], export: usize) -> Agreement {
        let ExportInfo { size_bytes, read_only, sector_bytes, .. } = exports[export];
        let chosen = self.chosen.filter(|(of, _)| *of == export);
        let contexts = chosen.map_or(Contexts::default(), |(_, contexts)| contexts);
        Agreement { export, framing: self.framing, contexts, size_bytes, read_only, sector_bytes }
    }

    /// Parses the export and queries of a metadata option.
    fn context_request<'a>(
        &self,
        exports: &[ExportInfo],
        data: &'a [u8],
    ) -> Result<(usize, Vec<&'a str>), OptionRefusal> {
        if self.framing == Framing::Simple {
            return Err(invalid("contexts need structured replies or extended headers"));
        }
        let (name, queries) = option::parse_context_queries(data)
            .ok_or(invalid("name and queries do not fit the option's length"))?;
        if queries.iter().any(|query| !query.contains(':')) {
            return Err(invalid("a query has no namespace"));
        }
        Ok((find(exports, name).ok_or(UNKNOWN_EXPORT)?, queries))
    }
}

/// Looks up an export. The empty name matches if there is exactly one export.
fn find(exports: &[ExportInfo], name: &str) -> Option<usize> {
    if name.is_empty() && exports.len() == 1 {
        return Some(0);
    }
    exports.iter().position(|export| export.name == name)
}

struct OptionReplies<'a> {
    code: u32,
    out: &'a mut BytesMut,
}

impl OptionReplies<'_> {
    fn send(&mut self, kind: u32, data: &[u8]) {
        self.out.put_u64(OPTION_REPLY_MAGIC);
        self.out.put_u32(self.code);
        self.out.put_u32(kind);
        self.out.put_u32(u32::try_from(data.len()).expect("replies are a few strings"));
        self.out.put_slice(data);
    }

    fn server(&mut self, export: &ExportInfo) {
        let len = u32::try_from(export.name.len()).expect("names are bounded");
        let data = [&len.to_be_bytes(), export.name.as_bytes(), export.description.as_bytes()];
        self.send(option_reply::SERVER, &data.concat());
    }

    fn context(&mut self, id: u32, name: &str) {
        self.send(option_reply::META_CONTEXT, &[&id.to_be_bytes(), name.as_bytes()].concat());
    }
}
