//! Controls the kernel's NBD client over generic netlink: attach, reconnect and detach `/dev/nbdN`.
//!
//! Called by the CLI's `volume map`. Sources: `linux/nbd-netlink.h`, `linux/genetlink.h`,
//! `drivers/block/nbd.c` of Linux 6.1.
//!
//! ```text
//!            CONNECT                     sockets die                       DISCONNECT, or dead for longer than allowed
//! detached ──────────> attached, live ──────────────> attached, IO waits ──────────────────────────────> detached
//!                            ^────── RECONFIGURE ───────────┘
//! ```
//!
//! When a socket dies, the kernel resends its requests only once they are [`Attach::resend_after`]
//! old. RECONFIGURE replaces a dead socket; if none is dead, the kernel drops the new one *without
//! an error* (see [`is_taken`]). The kernel keeps the sockets after the caller exits.
//!
//! Invariants: replies come only from the kernel (netlink lets only root send to us); stale replies
//! are skipped; every reply is bounded. Calls block, CONNECT and DISCONNECT for as long as the
//! kernel takes. The ioctl interface and multicast messages are not used.

mod message;

use crate::wire::transmission_flag::SEND_WRITE_ZEROES;
use message::{Attributes, Request, Response};
use socket2::{Domain, Protocol, Socket, Type};
use std::io::{self, Read};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// An index that no device has: there are only 2^20 minors.
const NO_DEVICE: u32 = 1 << 30;
/// `AF_NETLINK`, `NETLINK_GENERIC`.
const FAMILY_NETLINK: i32 = 16;
const PROTOCOL_GENERIC: i32 = 16;
/// The controller family (`GENL_ID_CTRL`), its GETFAMILY command and its attributes.
const CONTROLLER: u16 = 16;
const GET_FAMILY: u8 = 3;
const CONTROLLER_VERSION: u8 = 1;
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;

const NBD_FAMILY: &str = "nbd";
const NBD_VERSION: u8 = 1;
const COMMAND_CONNECT: u8 = 1;
const COMMAND_DISCONNECT: u8 = 2;
const COMMAND_RECONFIGURE: u8 = 3;
const COMMAND_STATUS: u8 = 5;
const INDEX: u16 = 1;
const SIZE_BYTES: u16 = 2;
const BLOCK_SIZE_BYTES: u16 = 3;
const TIMEOUT: u16 = 4;
const SERVER_FLAGS: u16 = 5;
const CLIENT_FLAGS: u16 = 6;
const SOCKETS: u16 = 7;
const DEAD_CONN_TIMEOUT: u16 = 8;
const DEVICE_LIST: u16 = 9;
const BACKEND_IDENTIFIER: u16 = 10;
const SOCK_ITEM: u16 = 1;
const SOCK_FD: u16 = 1;
const DEVICE_ITEM: u16 = 1;
const DEVICE_INDEX: u16 = 1;
const DEVICE_CONNECTED: u16 = 2;

/// Longest reply. STATUS takes 20 bytes per device.
const ANSWER_BYTES_MAX: usize = 1 << 18;
/// The reply is ready when the send returns. This timeout guards against a faulty kernel.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);
/// Maximum replies read per request, including stale ones.
const ANSWERS_MAX: usize = 64;

const EPERM: i32 = 1;
const ENOENT: i32 = 2;
const EBUSY: i32 = 16;

/// Why a netlink request failed.
#[derive(Debug, thiserror::Error)]
pub enum KernelError {
    /// The module `nbd` is not loaded, or this kernel has none.
    #[error("this kernel has no NBD client loaded")]
    NoModule,
    /// The caller lacks CAP_SYS_ADMIN.
    #[error("{verb}: requires root")]
    NotPermitted {
        /// The operation.
        verb: &'static str,
    },
    /// The device is attached already.
    #[error("/dev/nbd{index} is in use")]
    InUse {
        /// The device's number.
        index: u32,
    },
    /// The kernel refused; its log (`dmesg`) says why.
    #[error("{verb}")]
    Refused {
        /// The operation.
        verb: &'static str,
        /// The kernel's error.
        source: io::Error,
    },
    /// The netlink socket failed.
    #[error("{verb} netlink socket")]
    Socket {
        /// The operation.
        verb: &'static str,
        /// The cause.
        source: io::Error,
    },
    /// The kernel's reply is malformed.
    #[error("{verb}: the kernel's answer is malformed")]
    Malformed {
        /// The operation.
        verb: &'static str,
    },
}

type Result<T, E = KernelError> = std::result::Result<T, E>;

impl KernelError {
    /// Whether the kernel refused with this error number.
    pub fn is_errno(&self, errno: i32) -> bool {
        matches!(self, Self::Refused { source, .. } if source.raw_os_error() == Some(errno))
    }
}

/// How a device is attached.
#[derive(Debug, Clone)]
pub struct Attach<'a> {
    /// The device's number. `None` picks the first free device, or creates one.
    pub index: Option<u32>,
    /// Size of the export.
    pub size_bytes: u64,
    /// Logical and physical block size: 512 to the page size, a power of two.
    pub block_bytes: u64,
    /// The request timeout, after which the kernel drops the connection and resends on another.
    /// The server then starts the request again, so one that needs longer never finishes. Whole
    /// seconds, at least one.
    pub resend_after: Duration,
    /// How long IO waits for a new socket when all are dead. Then it fails and the kernel gives up
    /// the device. Whole seconds.
    pub dead_limit: Duration,
    /// Transmission flags of the server. The kernel is never offered WRITE_ZEROES.
    pub server_flags: u16,
    /// Identifies the server in `/sys/block/nbdN/backend`. Must match on reconnect (Linux 5.14).
    pub backend: &'a str,
}

/// The kernel's NBD client.
#[derive(Debug)]
pub struct KernelNbd {
    socket: Socket,
    family: u16,
    sequence: u32,
}

impl KernelNbd {
    /// Opens a netlink socket and resolves the NBD family.
    ///
    /// # Errors
    /// [`KernelError::NoModule`] if the kernel has no NBD client loaded.
    pub fn open() -> Result<Self> {
        let failed = |verb| move |source| KernelError::Socket { verb, source };
        let domain = Domain::from(FAMILY_NETLINK);
        let protocol = Protocol::from(PROTOCOL_GENERIC);
        let socket = Socket::new(domain, Type::RAW, Some(protocol)).map_err(failed("open"))?;
        socket.set_read_timeout(Some(ANSWER_LIMIT)).map_err(failed("set up"))?;
        let mut kernel = Self { socket, family: CONTROLLER, sequence: 0 };
        let mut ask = Request::new(CONTROLLER, GET_FAMILY, CONTROLLER_VERSION);
        ask.string(FAMILY_NAME, NBD_FAMILY);
        let verb = "look for the NBD client";
        let answers = kernel
            .call(verb, ask)
            .map_err(|error| if error.is_errno(ENOENT) { KernelError::NoModule } else { error })?;
        let id = answers.iter().find_map(|answer| Attributes(answer).find(FAMILY_ID)?.u16());
        kernel.family = id.ok_or(KernelError::Malformed { verb })?;
        Ok(kernel)
    }

    /// Attaches a device to sockets that have completed the handshake, and returns its number. The
    /// kernel takes its own references to the sockets.
    ///
    /// # Errors
    /// [`KernelError::InUse`], [`KernelError::NotPermitted`], or the kernel rejects the arguments.
    pub fn connect(&mut self, attach: &Attach<'_>, sockets: &[BorrowedFd<'_>]) -> Result<u32> {
        let verb = "attach NBD device";
        let request = connect_request(self.family, attach, sockets);
        let answers = self.call(verb, request).map_err(|error| match attach.index {
            Some(index) if error.is_errno(EBUSY) => KernelError::InUse { index },
            _ => error,
        })?;
        let index = answers.iter().find_map(|answer| Attributes(answer).find(INDEX)?.u32());
        index.ok_or(KernelError::Malformed { verb })
    }

    /// Replaces a dead socket of an attached device and updates its size. Use [`is_taken`] to check
    /// that the kernel accepted the socket.
    ///
    /// # Errors
    /// [`KernelError::Refused`] with EINVAL if the device is not attached, was given up, or belongs
    /// to another backend.
    pub fn reconnect(
        &mut self,
        index: u32,
        attach: &Attach<'_>,
        socket: BorrowedFd<'_>,
    ) -> Result<()> {
        let request = reconnect_request(self.family, index, attach, socket);
        self.call("give NBD device a new connection", request).map(drop)
    }

    /// Sets the size of an attached device. Fails like [`KernelNbd::reconnect`].
    pub fn resize(&mut self, index: u32, backend: &str, size_bytes: u64) -> Result<()> {
        let mut request = Request::new(self.family, COMMAND_RECONFIGURE, NBD_VERSION);
        request.u32(INDEX, index);
        request.u64(SIZE_BYTES, size_bytes);
        request.string(BACKEND_IDENTIFIER, backend);
        self.call("resize NBD device", request).map(drop)
    }

    /// Detaches a device and fails its requests in flight. Succeeds if it is already detached.
    ///
    /// # Errors
    /// [`KernelError::NotPermitted`], or there is no such device.
    pub fn disconnect(&mut self, index: u32) -> Result<()> {
        let mut request = Request::new(self.family, COMMAND_DISCONNECT, NBD_VERSION);
        request.u32(INDEX, index);
        self.call("detach NBD device", request).map(drop)
    }

    /// Checks that this process may attach and detach devices, by detaching one that cannot exist.
    ///
    /// # Errors
    /// [`KernelError::NotPermitted`], or the kernel does not answer.
    pub fn check_permission(&mut self) -> Result<()> {
        match self.disconnect(NO_DEVICE) {
            Err(KernelError::Refused { .. }) => Ok(()),
            other => other,
        }
    }

    /// Lists each device's number and whether it is attached.
    pub fn status(&mut self) -> Result<Vec<(u32, bool)>> {
        let verb = "list NBD devices";
        let answers = self.call(verb, Request::new(self.family, COMMAND_STATUS, NBD_VERSION))?;
        let listed: Option<Vec<_>> = answers.iter().map(|answer| device_list(answer)).collect();
        Ok(listed.ok_or(KernelError::Malformed { verb })?.concat())
    }

    /// Sends one request and collects its replies.
    fn call(&mut self, verb: &'static str, request: Request) -> Result<Vec<Vec<u8>>> {
        let failed = |verb| move |source| KernelError::Socket { verb, source };
        self.sequence = self.sequence.wrapping_add(1);
        let sequence = self.sequence;
        // A message without an address goes to the kernel.
        self.socket.send(&request.finish(sequence)).map_err(failed("write to"))?;
        let mut buffer = vec![0; ANSWER_BYTES_MAX];
        let mut answers = vec![];
        for _ in 0..ANSWERS_MAX {
            let len = (&self.socket).read(&mut buffer).map_err(failed("read from"))?;
            let responses =
                Response::decode_all(&buffer[..len]).ok_or(KernelError::Malformed { verb })?;
            for response in responses.into_iter().filter(|response| response.sequence == sequence) {
                match response.outcome {
                    Ok(Some(answer)) => answers.push(answer),
                    Ok(None) => return Ok(answers),
                    Err(EPERM) => return Err(KernelError::NotPermitted { verb }),
                    Err(errno) => {
                        let source = io::Error::from_raw_os_error(errno);
                        return Err(KernelError::Refused { verb, source });
                    }
                }
            }
        }
        Err(KernelError::Malformed { verb })
    }
}

/// Whether the kernel has accepted a socket that had no send timeout: the kernel then sets the
/// device's timeout on it. This stays true even after the socket dies.
pub fn is_taken(socket: &UnixStream) -> io::Result<bool> {
    Ok(socket.write_timeout()?.is_some())
}

fn connect_request(family: u16, attach: &Attach<'_>, sockets: &[BorrowedFd<'_>]) -> Request {
    let mut request = Request::new(family, COMMAND_CONNECT, NBD_VERSION);
    if let Some(index) = attach.index {
        request.u32(INDEX, index);
    }
    request.u64(SIZE_BYTES, attach.size_bytes);
    request.u64(BLOCK_SIZE_BYTES, attach.block_bytes);
    request.u64(TIMEOUT, attach.resend_after.as_secs());
    // Linux 6.12 would zero up to 4 GiB in one request, which can take longer than the timeout, and
    // has no setting to lower that limit. Without the flag, it sends zeros as ordinary writes.
    request.u64(SERVER_FLAGS, u64::from(attach.server_flags & !SEND_WRITE_ZEROES));
    // Do not detach on last close, and do not remove the device on detach.
    request.u64(CLIENT_FLAGS, 0);
    request.u64(DEAD_CONN_TIMEOUT, attach.dead_limit.as_secs());
    request.string(BACKEND_IDENTIFIER, attach.backend);
    put_sockets(&mut request, sockets);
    request
}

fn reconnect_request(
    family: u16,
    index: u32,
    attach: &Attach<'_>,
    socket: BorrowedFd<'_>,
) -> Request {
    let mut request = Request::new(family, COMMAND_RECONFIGURE, NBD_VERSION);
    request.u32(INDEX, index);
    request.u64(SIZE_BYTES, attach.size_bytes);
    request.u64(BLOCK_SIZE_BYTES, attach.block_bytes);
    request.u64(TIMEOUT, attach.resend_after.as_secs());
    request.u64(DEAD_CONN_TIMEOUT, attach.dead_limit.as_secs());
    request.string(BACKEND_IDENTIFIER, attach.backend);
    put_sockets(&mut request, &[socket]);
    request
}

fn put_sockets(request: &mut Request, sockets: &[BorrowedFd<'_>]) {
    request.nest(SOCKETS, |list| {
        for socket in sockets {
            // A descriptor is never negative.
            let fd = socket.as_raw_fd().unsigned_abs();
            list.nest(SOCK_ITEM, |item| item.u32(SOCK_FD, fd));
        }
    });
}

/// Devices in an answer to STATUS; `None` if it is malformed.
fn device_list(answer: &[u8]) -> Option<Vec<(u32, bool)>> {
    let Some(list) = Attributes(answer).find(DEVICE_LIST) else { return Some(vec![]) };
    let mut devices = vec![];
    for item in list.nested() {
        let item = item?;
        if item.kind == DEVICE_ITEM {
            let connected = item.nested().find(DEVICE_CONNECTED)?.u8()?;
            devices.push((item.nested().find(DEVICE_INDEX)?.u32()?, connected != 0));
        }
    }
    Some(devices)
}

#[cfg(test)]
mod tests;
