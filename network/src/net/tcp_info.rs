//! What the kernel knows about a TCP connection.

use std::os::fd::AsRawFd;
use tokio::net::TcpStream;

/// The socket option `TCP_INFO`; see tcp(7). Fields that the kernel does not know yet are zero.
#[allow(unsafe_code)]
pub fn tcp_info(socket: &TcpStream) -> Option<libc::tcp_info> {
    let mut len = libc::socklen_t::try_from(size_of::<libc::tcp_info>()).ok()?;
    let fd = socket.as_raw_fd();
    // SAFETY: the structure has only integers, and the kernel writes at most `len` bytes of it.
    unsafe {
        let mut info: libc::tcp_info = std::mem::zeroed();
        let to = (&raw mut info).cast();
        let result = libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, to, &raw mut len);
        (result == 0).then_some(info)
    }
}
