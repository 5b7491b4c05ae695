//! Prepares the web console of a storage host: its options, and a certificate for HTTPS.
//!
//! The certificate is signed by its own certificate authority, whose key is discarded at once. So a
//! browser that trusts this authority trusts nothing but this console.

use crate::tls::OUTSIDER_LIFE;
use crate::{CONFIG_DIR, Result, make_folder, replace, user_ids, within};
use ogee_cli_support::fail::OrError;
use ogee_network::net::Address;
use ogee_proto::access::{Authority, Holder};
use ogee_proto::mds::CertificateLife;
use std::path::Path;

pub(crate) const UNIT: &str = "ogee-console";
const FILE: &str = "console.conf";
const HTTPS_DIR: &str = "/etc/ogee/console-tls";
const PORT: u16 = 7080;

pub(crate) fn is_set_up(root: &Path) -> bool {
    root.join(CONFIG_DIR).join(FILE).exists()
}

/// Issues a new certificate for the host's `address` and `name`, and writes the options unless the
/// file exists. If the host has moved from `former`, the file gets the new address. Returns the
/// paths that were written.
pub(crate) fn set_up(
    root: &Path,
    address: &Address,
    former: Option<&Address>,
    name: &str,
) -> Result<Vec<String>> {
    let host_of = |address: &Address| {
        let text = address.to_string();
        text.rsplit_once(':').map_or(text.clone(), |(host, _)| host.to_owned())
    };
    let host = host_of(address);
    make_folder(root, Path::new(HTTPS_DIR), 0o700, user_ids(root, "ogee-service")?)?;
    let folder = within(root, Path::new(HTTPS_DIR));
    let names = [host.trim_matches(['[', ']']), name].map(str::to_owned);
    let life = CertificateLife::from_now(OUTSIDER_LIFE);
    let issued = Authority::generate().and_then(|it| it.issue(Holder::Outsider, &names, life));
    issued.and_then(|it| it.store(&folder)).or_failure("create the console's certificate")?;

    let file = root.join(CONFIG_DIR).join(FILE);
    let text = match (std::fs::read_to_string(&file), former) {
        (Ok(text), None) => text,
        (Ok(text), Some(former)) => {
            text.replace(&format!("--listen {}:", host_of(former)), &format!("--listen {host}:"))
        }
        (Err(_), _) => format!(
            "# The options of ogee-console.service; see: ogee daemon console --help\n\
             OGEE_CONSOLE_OPTIONS=--listen {host}:{PORT} --https-dir {HTTPS_DIR}\n"
        ),
    };
    replace(&file, &text)?;
    Ok([folder, file].map(|path| path.display().to_string()).into())
}
