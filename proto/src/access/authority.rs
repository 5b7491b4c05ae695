//! [`Authority`] issues certificates, and [`Credentials`] is the folder that holds one.
//!
//! Invariants: files are replaced atomically and belong to the owner of their folder, who alone can
//! read the keys. A renewal keeps the key, so it replaces a single file. All authorities have the
//! same subject, so issuing needs only the key.

use super::certificate::BACKDATED;
use super::{CA_FILE, CERTIFICATE_FILE, KEY_FILE, TlsError};
use super::{Certificate, Holder, Principal, Role, TicketKey, random_secret};
use crate::mds::CertificateLife;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType,
    SignatureAlgorithm,
};
use std::fmt;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

/// Where a host keeps its certificates, in one folder for each role.
pub const TLS_ROOT: &str = "/etc/ogee/tls";
/// PEM file of the authority's key. Every storage host has it.
pub const CA_KEY_FILE: &str = "ca-key.pem";
/// The life of a member's certificate, unless another is asked for.
pub const CERTIFICATE_LIFE: Duration = Duration::from_hours(90 * 24);
/// The life of an authority's own certificate.
pub const AUTHORITY_LIFE: Duration = Duration::from_hours(30 * 365 * 24);

/// A key pair that has no certificate yet.
#[derive(Debug)]
pub struct NewKey(KeyPair);

impl NewKey {
    /// Generates a random key on the curve P-256.
    pub fn generate() -> Result<Self, TlsError> {
        Ok(Self(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?))
    }

    /// As in [`Certificate::public_key`].
    pub fn public(&self) -> &[u8] {
        self.0.public_key_raw()
    }

    /// The content of [`KEY_FILE`].
    pub fn to_pem(&self) -> String {
        self.0.serialize_pem()
    }

    pub(super) fn to_der(&self) -> Vec<u8> {
        self.0.serialize_der()
    }
}

struct PublicKey<'a>(&'a [u8]);

impl PublicKeyData for PublicKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// A certificate authority with its key.
#[derive(Debug)]
pub struct Authority {
    certificate: String,
    issuer: Issuer<'static, KeyPair>,
    tickets: TicketKey,
}

fn describe(params: &mut CertificateParams, name: &str, life: CertificateLife) {
    let at = |unix_s| UNIX_EPOCH + Duration::from_secs(unix_s);
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    // Backdate the certificate, but not to before 1970: this host's clock may have been reset, and
    // we could not parse an earlier date.
    params.not_before = at(life.issued_unix_s.saturating_sub(BACKDATED.as_secs())).into();
    params.not_after = at(life.expires_unix_s).into();
    params.serial_number = Some(random_secret().to_vec().into());
}

fn authority_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    describe(&mut params, "Ogee authority", CertificateLife::from_now(AUTHORITY_LIFE));
    params
}

impl Authority {
    /// Creates an authority with a new key and a self-signed certificate.
    pub fn generate() -> Result<Self, TlsError> {
        let key = NewKey::generate()?;
        Self::from_pem(authority_params().self_signed(&key.0)?.pem(), &key.to_pem())
    }

    /// From the contents of [`CA_FILE`] and [`CA_KEY_FILE`].
    pub fn from_pem(certificate: String, key: &str) -> Result<Self, TlsError> {
        let key = KeyPair::from_pem(key)?;
        let tickets = TicketKey::derive(key.serialized_der());
        Ok(Self { certificate, issuer: Issuer::new(authority_params(), key), tickets })
    }

    /// Reads [`CA_FILE`] and [`CA_KEY_FILE`] from `dir`.
    pub fn load(dir: &Path) -> Result<Self, TlsError> {
        let read = |file| {
            let path = dir.join(file);
            fs::read_to_string(&path).map_err(|e| TlsError::File {
                what: "the authority",
                path,
                why: e.to_string(),
            })
        };
        Self::from_pem(read(CA_FILE)?, &read(CA_KEY_FILE)?)
    }

    /// Writes [`CA_FILE`] and then [`CA_KEY_FILE`] into `dir`.
    pub fn store(&self, dir: &Path) -> Result<(), TlsError> {
        store(dir, CA_FILE, &self.certificate, 0o644)?;
        store(dir, CA_KEY_FILE, &self.key_pem(), 0o600)
    }

    /// The content of [`CA_FILE`].
    pub fn certificate_pem(&self) -> &str {
        &self.certificate
    }

    /// The content of [`CA_KEY_FILE`].
    pub fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Seals and opens this cluster's tickets.
    pub const fn tickets(&self) -> &TicketKey {
        &self.tickets
    }

    /// Returns the certificate as PEM. Fails if a host is not a valid name.
    pub fn sign(&self, certificate: &Certificate) -> Result<String, TlsError> {
        let Certificate { holder, hosts, public_key, life } = certificate;
        let mut params = CertificateParams::new(hosts.clone())?;
        if let Some(uri) = holder.uri() {
            params.subject_alt_names.push(SanType::URI(uri.try_into()?));
        }
        let name = holder.name().or(hosts.first().map(String::as_str));
        describe(&mut params, name.unwrap_or("client"), *life);
        // QEMU requires KeyEncipherment for every key, although only RSA keys support it.
        params.key_usages =
            vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if !hosts.is_empty() {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(&PublicKey(public_key), &self.issuer)?.pem())
    }

    /// Makes a key and its certificate.
    pub fn issue(
        &self,
        holder: Holder,
        hosts: &[String],
        life: CertificateLife,
    ) -> Result<Credentials, TlsError> {
        let key = NewKey::generate()?;
        let is_storage = matches!(holder, Holder::Member(Principal { role: Role::Storage, .. }));
        let public_key = key.public().to_vec();
        Ok(Credentials {
            authority: self.certificate.clone(),
            authority_key: is_storage.then(|| self.key_pem()),
            certificate: self.sign(&Certificate {
                holder,
                hosts: hosts.to_vec(),
                public_key,
                life,
            })?,
            key: key.to_pem(),
        })
    }
}

/// The files of a TLS folder, as PEM.
pub struct Credentials {
    /// [`CA_FILE`].
    pub authority: String,
    /// [`CA_KEY_FILE`], for the role `storage`.
    pub authority_key: Option<String>,
    /// [`CERTIFICATE_FILE`].
    pub certificate: String,
    /// [`KEY_FILE`].
    pub key: String,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

impl Credentials {
    /// Writes the files, and makes `dir` if it is missing. The key comes last, so it marks a new
    /// folder as complete.
    pub fn store(&self, dir: &Path) -> Result<(), TlsError> {
        store(dir, CA_FILE, &self.authority, 0o644)?;
        if let Some(key) = &self.authority_key {
            store(dir, CA_KEY_FILE, key, 0o600)?;
        }
        store_certificate(dir, &self.certificate)?;
        store(dir, KEY_FILE, &self.key, 0o600)
    }
}

/// Replaces the certificate in a folder. Several processes may do that at once.
pub fn store_certificate(dir: &Path, pem: &str) -> Result<(), TlsError> {
    store(dir, CERTIFICATE_FILE, pem, 0o644)
}

fn store(dir: &Path, name: &str, text: &str, mode: u32) -> Result<(), TlsError> {
    let path = dir.join(name);
    let temporary = dir.join(format!(".{name}.{:x}", u128::from_le_bytes(random_secret())));
    let write = || -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        // Use `create_new`, which follows no symbolic link. Root may be writing into a daemon's
        // folder, where a planted link could otherwise make it overwrite any file.
        let mut file = File::options().write(true).create_new(true).mode(mode).open(&temporary)?;
        file.set_permissions(fs::Permissions::from_mode(mode))?;
        let folder = dir.metadata()?;
        if file.metadata()?.uid() == 0 && folder.uid() != 0 {
            fchown(&file, Some(folder.uid()), Some(folder.gid()))?;
        }
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, &path)?;
        File::open(dir)?.sync_all()
    };
    write().map_err(|source| {
        // Remove the temporary file. Ignore errors, because it may not have been created.
        let _ = fs::remove_file(&temporary);
        TlsError::Write { path, source }
    })
}
