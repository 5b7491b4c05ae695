//! Makes the host daemon an NVMe/TCP gateway, with one line in `client.conf`.

use crate::units::systemctl;
use crate::{Result, plan, read_client_file, tls, within, write_client_file};
use ogee_cli_support::fail;
use ogee_network::net::{Address, AddressError};
use ogee_proto::access::{Role, TLS_ROOT};
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};

/// The port that IANA has assigned to NVMe over Fabrics.
const PORT: u16 = 4420;
const UNIT: &str = "ogee-host";

/// Reads `HOST` or `HOST:PORT`. NVMe hosts get the IP address, so a name is resolved now.
pub fn nvme_address(text: &str) -> Result<SocketAddr, AddressError> {
    Address::of_host(text, PORT).or_else(|_| text.parse())?.local()
}

/// The systemctl verbs that apply the change. They reload the daemon, which keeps this host's
/// guests running.
fn verbs(is_gateway: bool) -> &'static [&'static str] {
    if is_gateway { &["enable", "reload-or-restart"] } else { &["try-reload-or-restart"] }
}

/// The command line that applies a [`set_nvme_gateway`] without `start`.
pub fn nvme_start_command(is_gateway: bool) -> String {
    let commands = verbs(is_gateway).iter().map(|verb| format!("systemctl {verb} {UNIT}"));
    Vec::from_iter(commands).join("; ")
}

/// Lets this host serve NVMe/TCP at `listen`, or no longer. Returns the file that says so.
pub fn set_nvme_gateway(root: &Path, listen: Option<SocketAddr>, start: bool) -> Result<PathBuf> {
    let advice = "see: ogee access join --help";
    let Some(present) = read_client_file(root)? else {
        return Err(fail::usage(format!("this host is in no cluster yet; {advice}")));
    };
    if let Some(listen) = listen {
        let has = |role| within(root, &tls::folder_of(role)).exists();
        if Role::ALL.into_iter().any(has) && !has(Role::Host) {
            let text = format!("a gateway needs a host's certificate in {TLS_ROOT}; {advice}");
            return Err(fail::usage(text));
        }
        check(listen, plan::nvme_gateway(&present) == Some(listen))?;
    }
    let file = write_client_file(root, &plan::with_nvme_gateway(&present, listen))?;
    for verb in verbs(listen.is_some()).iter().filter(|_| start) {
        if let Err(error) = systemctl(verb, UNIT) {
            // The reload fails, for example, if it would take away an NVMe host's only path.
            // Restore the file, so that the daemon's next start does not drop that path either.
            write_client_file(root, &present)?;
            return Err(error);
        }
    }
    Ok(file)
}

/// Checks that the host daemon can listen at this address. It also serves this host's guests, so a
/// bad address must not keep it from starting.
fn check(listen: SocketAddr, may_run: bool) -> Result<()> {
    // The unit has no privileges.
    if listen.port() < 1024 {
        return Err(fail::usage(format!("choose a port above 1023, or omit it for {PORT}")));
    }
    let ip = listen.ip();
    match TcpListener::bind(listen).map_err(|error| error.kind()) {
        Ok(_) if !ip.is_unspecified() => Ok(()),
        Err(ErrorKind::AddrInUse) if may_run => Ok(()),
        Err(ErrorKind::AddrInUse) => {
            Err(fail::conflict(format!("{listen} is in use; name another port as ADDRESS:PORT")))
        }
        _ => Err(fail::usage(format!("{ip} is not an address of this host; see: ip address"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_usable_address_is_written_and_it_can_be_removed() {
        let root = tempfile::tempdir().expect("a folder");
        let root = root.path();
        let other = TcpListener::bind("127.0.0.1:0").expect("bound");
        let taken = other.local_addr().expect("an address");
        let free = SocketAddr::from(([127, 44, 20, 1], taken.port()));
        let set = |listen| set_nvme_gateway(root, listen, false).map_err(|error| error.chain());
        assert!(set(Some(free)).expect_err("refused").contains("no cluster"));

        let file = write_client_file(root, "OGEE_MDS=a:1\n").expect("written");
        let text = || std::fs::read_to_string(&file).expect("read");
        for bad in [&taken.to_string(), "0.0.0.0:4420", "203.0.113.1:4420", "127.0.0.1:80"] {
            set(Some(bad.parse().expect("an address"))).expect_err(bad);
        }
        set(Some(free)).expect("set");
        let _gateway = TcpListener::bind(free).expect("bound");
        set(Some(free)).expect("repeated");
        assert_eq!(text(), format!("OGEE_MDS=a:1\nOGEE_NVME={free}\n"));
        set(None).expect("removed");
        assert_eq!(text(), "OGEE_MDS=a:1\n");
    }
}
