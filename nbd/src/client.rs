//! The client handshake for sockets handed to the kernel: fixed newstyle, GO, simple replies.
//!
//! The CLI's `volume map` calls this with a local server; `wire.rs` names the specification. The
//! kernel supports neither structured replies nor metadata contexts, so we do not request them.
//! Invariants: every wait has a timeout, but the returned socket has none, or the kernel would
//! inherit it. Server replies are bounded and untrusted. TLS and TCP are not supported.

use crate::wire::{
    Fields, INIT_MAGIC, OPTION_MAGIC, OPTION_REPLY_MAGIC, handshake_flag, info, option,
    option_reply,
};
use ogee_common::limits::PAGE_BYTES;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Size of an option reply header: magic, option, type, length.
const REPLY_HEAD_BYTES: usize = 20;
/// Longest accepted reply. An error message may have 4,096 bytes.
const REPLY_BYTES_MAX: usize = 8192;
/// Maximum replies to GO before the acknowledgement. A server sends only a few.
const REPLIES_MAX: usize = 64;

/// The export's properties, as the server reported them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Negotiated {
    /// The export's size.
    pub size_bytes: u64,
    /// Its capabilities (`wire::transmission_flag`).
    pub flags: u16,
    /// The minimum block size, which is the volume's logical sector; 512 if not reported.
    pub block_bytes: u32,
}

const BLOCK_BYTES_DEFAULT: u32 = 512;

/// Why connecting failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// A socket operation failed.
    #[error("{verb} {path}")]
    Io {
        /// The operation.
        verb: &'static str,
        /// The server's socket.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The peer violated the NBD protocol.
    #[error("{path}: not an NBD server: {what}")]
    Protocol {
        /// The server's socket.
        path: PathBuf,
        /// What was wrong.
        what: &'static str,
    },
    /// The server does not have the export, or refuses it.
    #[error("{path}: the server refuses export {export:?} (reply {reply:#x})")]
    Refused {
        /// The server's socket.
        path: PathBuf,
        /// The export's name.
        export: String,
        /// The type of its reply.
        reply: u32,
    },
}

#[derive(Debug)]
enum NegotiationError {
    Io(io::Error),
    Protocol(&'static str),
    Refused(u32),
}

impl From<io::Error> for NegotiationError {
    fn from(source: io::Error) -> Self {
        Self::Io(source)
    }
}

/// Connects and completes the handshake. The returned socket is blocking and has no timeouts. Fails
/// if the server is silent for `limit`.
pub fn connect(
    path: &Path,
    export: &str,
    limit: Duration,
) -> Result<(UnixStream, Negotiated), ClientError> {
    let failed = |verb| move |source| ClientError::Io { verb, path: path.to_owned(), source };
    let mut stream = UnixStream::connect(path).map_err(failed("connect to"))?;
    set_limit(&stream, Some(limit)).map_err(failed("set up connection to"))?;
    let negotiated = negotiate(&mut stream, export).map_err(|failure| match failure {
        NegotiationError::Io(source) => failed("negotiate with")(source),
        NegotiationError::Protocol(what) => ClientError::Protocol { path: path.to_owned(), what },
        NegotiationError::Refused(reply) => {
            ClientError::Refused { path: path.to_owned(), export: export.to_owned(), reply }
        }
    })?;
    set_limit(&stream, None).map_err(failed("set up connection to"))?;
    Ok((stream, negotiated))
}

fn set_limit(stream: &UnixStream, limit: Option<Duration>) -> io::Result<()> {
    stream.set_read_timeout(limit)?;
    stream.set_write_timeout(limit)
}

fn negotiate(
    stream: &mut (impl Read + Write),
    export: &str,
) -> Result<Negotiated, NegotiationError> {
    let greeting = receive::<18>(stream)?;
    let mut fields = Fields(&greeting);
    if fields.u64() != Some(INIT_MAGIC) || fields.u64() != Some(OPTION_MAGIC) {
        return Err(NegotiationError::Protocol("no greeting"));
    }
    let offered = fields.u16().unwrap_or_default();
    if offered & handshake_flag::FIXED_NEWSTYLE == 0 {
        return Err(NegotiationError::Protocol("no fixed newstyle handshake"));
    }
    let flags = offered & (handshake_flag::FIXED_NEWSTYLE | handshake_flag::NO_ZEROES);
    stream.write_all(&[&u32::from(flags).to_be_bytes()[..], &go(export)?].concat())?;
    let mut negotiated = None;
    let mut block_bytes = BLOCK_BYTES_DEFAULT;
    for _ in 0..REPLIES_MAX {
        let (reply, data) = receive_reply(stream)?;
        match reply {
            option_reply::ACK => {
                let complete = |(size_bytes, flags)| Negotiated { size_bytes, flags, block_bytes };
                return negotiated
                    .map(complete)
                    .ok_or(NegotiationError::Protocol("missing export size"));
            }
            option_reply::INFO => {
                negotiated = export_info(&data).or(negotiated);
                block_bytes = block_info(&data).unwrap_or(block_bytes);
            }
            error if error >> 31 == 1 => return Err(NegotiationError::Refused(error)),
            _ => {}
        }
    }
    Err(NegotiationError::Protocol("too many replies"))
}

/// Encodes a GO option that requests the block sizes.
fn go(export: &str) -> Result<Vec<u8>, NegotiationError> {
    let name_len = u32::try_from(export.len())
        .map_err(|_| NegotiationError::Protocol("export name too long"))?;
    let parts: [&[u8]; 7] = [
        &OPTION_MAGIC.to_be_bytes(),
        &option::GO.to_be_bytes(),
        &(name_len + 8).to_be_bytes(),
        &name_len.to_be_bytes(),
        export.as_bytes(),
        &1_u16.to_be_bytes(),
        &info::BLOCK_SIZE.to_be_bytes(),
    ];
    Ok(parts.concat())
}

/// Type and data of a reply to GO.
fn receive_reply(stream: &mut impl Read) -> Result<(u32, Vec<u8>), NegotiationError> {
    let head = receive::<REPLY_HEAD_BYTES>(stream)?;
    let mut fields = Fields(&head);
    let is_ours = fields.u64() == Some(OPTION_REPLY_MAGIC) && fields.u32() == Some(option::GO);
    let reply = fields.u32().unwrap_or_default();
    let len = fields.u32().unwrap_or_default();
    let len = usize::try_from(len).unwrap_or(usize::MAX);
    if !is_ours || len > REPLY_BYTES_MAX {
        return Err(NegotiationError::Protocol("not a reply to GO"));
    }
    let mut data = vec![0; len];
    stream.read_exact(&mut data)?;
    Ok((reply, data))
}

/// Parses size and flags from an EXPORT info reply.
fn export_info(data: &[u8]) -> Option<(u64, u16)> {
    let mut fields = Fields(data);
    if fields.u16()? != info::EXPORT {
        return None;
    }
    Some((fields.u64()?, fields.u16()?))
}

/// Parses the minimum block size from a BLOCK_SIZE info reply, if it is valid.
fn block_info(data: &[u8]) -> Option<u32> {
    let mut fields = Fields(data);
    let bytes = if fields.u16()? == info::BLOCK_SIZE { fields.u32()? } else { return None };
    (bytes.is_power_of_two() && (BLOCK_BYTES_DEFAULT..=PAGE_BYTES).contains(&bytes))
        .then_some(bytes)
}

fn receive<const N: usize>(stream: &mut impl Read) -> Result<[u8; N], NegotiationError> {
    let mut bytes = [0; N];
    stream.read_exact(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fake server with canned replies.
    struct Script {
        says: io::Cursor<Vec<u8>>,
        heard: Vec<u8>,
    }

    impl Read for Script {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.says.read(buffer)
        }
    }

    impl Write for Script {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.heard.write(bytes)
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn reply(kind: u32, data: &[u8]) -> Vec<u8> {
        let len = u32::try_from(data.len()).expect("short").to_be_bytes();
        [
            &OPTION_REPLY_MAGIC.to_be_bytes()[..],
            &7_u32.to_be_bytes(),
            &kind.to_be_bytes(),
            &len,
            data,
        ]
        .concat()
    }

    fn talk(parts: &[&[u8]]) -> (Result<Negotiated, NegotiationError>, Vec<u8>) {
        let mut script = Script { says: io::Cursor::new(parts.concat()), heard: vec![] };
        let result = negotiate(&mut script, "vm1");
        (result, script.heard)
    }

    const GREETING: &[u8] = b"NBDMAGICIHAVEOPT\0\x03";
    const EXPORT: &[u8] = &[0, 0, 0, 0, 0, 0, 0x40, 0, 0, 0, 0x0d, 0x6d];

    #[test]
    fn the_transcript_is_golden() {
        let block_sizes = reply(3, &[0, 3, 0, 0, 16, 0, 0, 0, 16, 0, 2, 0, 0, 0]);
        let (result, heard) = talk(&[GREETING, &block_sizes, &reply(3, EXPORT), &reply(1, &[])]);
        assert_eq!(
            result.expect("agreed"),
            Negotiated { size_bytes: 1 << 30, flags: 0x0d6d, block_bytes: 4096 }
        );
        assert_eq!(heard, b"\0\0\0\x03IHAVEOPT\0\0\0\x07\0\0\0\x0b\0\0\0\x03vm1\0\x01\0\x03");
        for odd in [&[0, 3, 0, 0, 0, 1][..], &[0, 3, 0, 1, 0, 0], &[0, 3, 0], &[]] {
            let (result, _) = talk(&[GREETING, &reply(3, EXPORT), &reply(3, odd), &reply(1, &[])]);
            assert_eq!(result.expect("agreed").block_bytes, 512, "{odd:?}");
        }
    }

    #[test]
    fn a_refusal_and_every_kind_of_nonsense_is_an_error() {
        let (refused, _) = talk(&[GREETING, &reply((1 << 31) + 6, b"no such export")]);
        assert!(matches!(refused, Err(NegotiationError::Refused(0x8000_0006))), "{refused:?}");
        let endless: Vec<u8> = reply(3, EXPORT).repeat(REPLIES_MAX);
        let huge = [&reply(3, EXPORT)[..16], &[0xff; 4]].concat();
        let wrong_option = [&OPTION_REPLY_MAGIC.to_be_bytes()[..], &[0; 12]].concat();
        for says in [
            &b"SSH-2.0-OpenSSH_9.2p1 Debian"[..],
            b"NBDMAGICIHAVEOPT\0\0",
            &[GREETING, &reply(1, &[])].concat(),
            &[GREETING, &endless].concat(),
            &[GREETING, &huge].concat(),
            &[GREETING, &wrong_option].concat(),
        ] {
            assert!(matches!(talk(&[says]).0, Err(NegotiationError::Protocol(_))), "{says:?}");
        }
        assert!(matches!(talk(&[GREETING]).0, Err(NegotiationError::Io(_))), "truncated");
    }
}
