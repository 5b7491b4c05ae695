//! Creates a certificate authority (CA), and certificates for daemons and clients.
//!
//! This covers only the setup in `docs/guide/tls.md`; sites with a CA use its tools.
//! Invariants: no file is overwritten; only the owner can read private keys; the CA key never
//! leaves its folder. All CAs created here have the same subject, so issuing needs only the key.

use crate::Result;
use crate::error::CliError;
use ogee_cli_support::fail::{OnFile, OrError};
use ogee_common::clock;
use ogee_proto::net::{CA_FILE, CERTIFICATE_FILE, KEY_FILE};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

/// PEM file of the authority's key, in the authority's folder only.
pub const CA_KEY_FILE: &str = "ca-key.pem";
/// The subject of every authority made here.
const CA_NAME: &str = "Ogee cluster authority";
const CA_DAYS: u32 = 3650;
/// File names that other NBD clients (libnbd, QEMU) expect, created as symlinks to ours.
const NBD_NAMES: [(&str, &str); 3] =
    [(CA_FILE, "ca-cert.pem"), (CERTIFICATE_FILE, "client-cert.pem"), (KEY_FILE, "client-key.pem")];
/// Certificates are backdated to tolerate clock skew.
const BACKDATED: Duration = Duration::from_secs(3600);

/// The subject of a certificate.
#[derive(Debug, Clone, Copy)]
pub enum Holder<'a> {
    /// The daemons of a host with these addresses and names.
    Daemon(&'a [String]),
    /// A client of this name.
    Client(&'a str),
}

/// Creates a CA in `dir`, which must not exist yet.
pub fn authority(dir: &Path) -> Result<()> {
    let action = "create a certificate authority";
    let key = KeyPair::generate().or_failure(action)?;
    let certificate = authority_params().self_signed(&key).or_failure(action)?;
    make_folder(dir)?;
    write_new(&dir.join(CA_KEY_FILE), &key.serialize_pem(), 0o600)?;
    write_new(&dir.join(CA_FILE), &certificate.pem(), 0o644)
}

fn authority_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    name(&mut params, CA_NAME);
    validity(&mut params, CA_DAYS);
    params
}

fn name(params: &mut CertificateParams, name: &str) {
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
}

fn validity(params: &mut CertificateParams, days: u32) {
    let now = UNIX_EPOCH + Duration::from_millis(clock::unix_ms());
    params.not_before = (now - BACKDATED).into();
    params.not_after = (now + Duration::from_secs(u64::from(days) * 86_400)).into();
}

/// Issues a certificate into `out`, which must not exist yet.
pub fn issue(authority: &Path, out: &Path, holder: Holder<'_>, days: u32) -> Result<()> {
    let read = |file: &str| {
        let path = authority.join(file);
        std::fs::read_to_string(&path).map_err(|e| {
            CliError::file("read", &path, e)
                .with_advice("create an authority first: ogee tls authority DIR")
        })
    };
    let ca = read(CA_FILE)?;
    let ca_key = read(CA_KEY_FILE)?;
    let action = format!("read {}", authority.join(CA_KEY_FILE).display());
    let issuer = Issuer::new(authority_params(), KeyPair::from_pem(&ca_key).or_usage(action)?);
    let (names, common, usages) = match holder {
        Holder::Daemon(addresses) => {
            let usages =
                vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
            (addresses.to_vec(), addresses.first().map_or("daemon", String::as_str), usages)
        }
        Holder::Client(name) => (vec![], name, vec![ExtendedKeyUsagePurpose::ClientAuth]),
    };
    let addresses = format!("addresses {}", names.join(", "));
    let mut params = CertificateParams::new(names).or_usage(addresses)?;
    name(&mut params, common);
    validity(&mut params, days);
    // QEMU requires KeyEncipherment for every key, although only RSA keys support it.
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
    params.extended_key_usages = usages;
    params.use_authority_key_identifier_extension = true;
    let action = "create a certificate";
    let key = KeyPair::generate().or_failure(action)?;
    let certificate = params.signed_by(&key, &issuer).or_failure(action)?;
    make_folder(out)?;
    write_new(&out.join(CA_FILE), &ca, 0o644)?;
    write_new(&out.join(CERTIFICATE_FILE), &certificate.pem(), 0o644)?;
    if matches!(holder, Holder::Client(_)) {
        for (file, other) in NBD_NAMES {
            let link = out.join(other);
            std::os::unix::fs::symlink(file, &link).on_file("create", &link)?;
        }
    }
    // Write the key last, so that its presence marks the folder as complete.
    write_new(&out.join(KEY_FILE), &key.serialize_pem(), 0o600)
}

fn make_folder(dir: &Path) -> Result<()> {
    std::fs::create_dir(dir).on_file("create", dir)
}

fn write_new(path: &Path, text: &str, mode: u32) -> Result<()> {
    let opened = std::fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
    let written =
        opened.and_then(|mut file| file.write_all(text.as_bytes()).and_then(|()| file.sync_all()));
    written.on_file("write", path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorKind;
    use ogee_proto::net::{ClientProof, Network, ServerTls, TlsConfig, TlsError};
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn what_is_made_can_be_used_and_nothing_is_overwritten() {
        let dir = tempfile::tempdir().expect("a folder");
        let at = |name: &str| dir.path().join(name);
        let error = issue(&at("ca"), &at("x"), Holder::Client("x"), 1).expect_err("no authority");
        assert!(
            error.kind() == ErrorKind::NotFound && error.chain().contains("ogee tls authority"),
            "{}",
            error.chain()
        );
        authority(&at("ca")).expect("an authority");
        issue(&at("ca"), &at("d"), Holder::Daemon(&["127.0.0.1".to_owned(), "node".to_owned()]), 1)
            .expect("a daemon");
        issue(&at("ca"), &at("c"), Holder::Client("me"), 1).expect("a client");
        for made in ["d", "c"] {
            let config = TlsConfig { dir: at(made), loopback: true };
            Network::new(Some(&config)).expect("certificates that can be used");
            let mode =
                std::fs::metadata(at(made).join(KEY_FILE)).expect("a key").permissions().mode();
            assert_eq!(mode & 0o077, 0, "others may read the key of {made}");
        }
        for (file, other) in NBD_NAMES {
            let same = |name: &str| std::fs::read(at("c").join(name)).expect("a file");
            assert_eq!(same(file), same(other));
            assert!(!at("d").join(other).exists(), "a daemon is no NBD client");
        }
        let serves = |made: &str| ServerTls::load(&at(made), ClientProof::Certificate);
        serves("d").expect("a certificate for a server");
        let error = serves("c").expect_err("a client's certificate");
        assert!(matches!(error, TlsError::ForClients { .. }), "{error}");
        assert_eq!(authority(&at("ca")).expect_err("exists").kind(), ErrorKind::Conflict);
        assert_eq!(
            issue(&at("ca"), &at("d"), Holder::Client("x"), 1).expect_err("exists").kind(),
            ErrorKind::Conflict
        );
    }
}
