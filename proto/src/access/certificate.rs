//! [`Certificate`]: what an X.509 certificate says. Nothing here verifies that it is true.

use super::Principal;
use crate::mds::CertificateLife;
use ogee_common::clock;
use std::net::IpAddr;
use std::time::Duration;
use x509_cert::der::Decode;
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;

/// Certificates are valid from this long before they are issued. A host whose clock is behind by
/// less can still connect, so that it keeps serving and the MDS can report its clock.
pub(super) const BACKDATED: Duration = Duration::from_hours(30 * 24);

/// Whom a certificate identifies, according to a URI among its subject alternative names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Holder {
    /// `ogee:member:PRINCIPAL`.
    Member(Principal),
    /// `ogee:invited:PRINCIPAL`. Its holder may only exchange it, once, for a member's certificate
    /// of that principal.
    Invited(Principal),
    /// No such URI: an HTTPS or NBD server, or a client of one. The cluster refuses it.
    Outsider,
}

impl Holder {
    pub(super) fn uri(&self) -> Option<String> {
        match self {
            Self::Member(principal) => Some(format!("ogee:member:{principal}")),
            Self::Invited(principal) => Some(format!("ogee:invited:{principal}")),
            Self::Outsider => None,
        }
    }

    fn of_uri(uri: &str) -> Option<Self> {
        match uri.strip_prefix("ogee:")?.split_once(':')? {
            ("member", principal) => principal.parse().ok().map(Self::Member),
            ("invited", principal) => principal.parse().ok().map(Self::Invited),
            _ => None,
        }
    }

    /// The name by which it can be revoked.
    pub fn name(&self) -> Option<&str> {
        match self {
            Self::Member(principal) | Self::Invited(principal) => Some(&principal.name),
            Self::Outsider => None,
        }
    }
}

/// The content of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    /// Whom the certificate identifies.
    pub holder: Holder,
    /// The names and IP addresses at which its holder serves. A client has none.
    pub hosts: Vec<String>,
    /// A point of the curve P-256, uncompressed.
    pub public_key: Vec<u8>,
    /// When it is valid.
    pub life: CertificateLife,
}

impl Certificate {
    /// A client's certificate whose life begins now.
    pub fn new(holder: Holder, public_key: &[u8], life: Duration) -> Self {
        Self {
            holder,
            hosts: vec![],
            public_key: public_key.to_vec(),
            life: CertificateLife::from_now(life),
        }
    }

    /// The same certificate, with a life of the same length that begins now.
    #[must_use]
    pub fn renewed(&self) -> Self {
        Self { life: CertificateLife::from_now(self.life.length()), ..self.clone() }
    }

    /// Reads DER; `None` if it is malformed.
    pub fn parse(der: &[u8]) -> Option<Self> {
        let certificate = x509_cert::Certificate::from_der(der).ok()?;
        let signed = certificate.tbs_certificate();
        let names = signed.get_extension::<SubjectAltName>().ok()?;
        let mut holder = Holder::Outsider;
        let mut hosts = vec![];
        for name in names.into_iter().flat_map(|(_, all)| all.0) {
            match name {
                GeneralName::UniformResourceIdentifier(uri) => {
                    holder = Holder::of_uri(uri.as_str()).unwrap_or(holder);
                }
                GeneralName::DnsName(name) => hosts.push(name.to_string()),
                GeneralName::IpAddress(ip) => {
                    let v4 = <[u8; 4]>::try_from(ip.as_bytes()).map(IpAddr::from);
                    let v6 = <[u8; 16]>::try_from(ip.as_bytes()).map(IpAddr::from);
                    hosts.push(v4.or(v6).ok()?.to_string());
                }
                _ => {}
            }
        }
        let life = CertificateLife {
            issued_unix_s: (signed.validity().not_before.to_unix_duration() + BACKDATED).as_secs(),
            expires_unix_s: signed.validity().not_after.to_unix_duration().as_secs(),
        };
        let public_key = signed.subject_public_key_info().subject_public_key.raw_bytes().to_vec();
        Some(Self { holder, hosts, public_key, life })
    }
}

fn unix_s() -> u64 {
    clock::unix_ms() / 1000
}

impl CertificateLife {
    /// A validity period of `length` that begins now.
    pub fn from_now(length: Duration) -> Self {
        let issued_unix_s = unix_s();
        Self { issued_unix_s, expires_unix_s: issued_unix_s.saturating_add(length.as_secs()) }
    }

    /// The length of the certificate's validity period.
    pub const fn length(&self) -> Duration {
        Duration::from_secs(self.expires_unix_s.saturating_sub(self.issued_unix_s))
    }

    /// What is left of it by this host's clock; zero once it has expired.
    pub fn left(&self) -> Duration {
        Duration::from_secs(self.expires_unix_s.saturating_sub(unix_s()))
    }

    /// Whether the certificate should be renewed: a third of its validity period has passed, or a
    /// wrong clock has dated it into the future.
    pub fn is_due(&self) -> bool {
        self.left() <= self.length() / 3 * 2 || self.issued_unix_s > unix_s() + BACKDATED.as_secs()
    }

    /// Whether admins must be warned that renewal is not working, because only a third of the
    /// validity period is left.
    pub fn is_overdue(&self) -> bool {
        self.left() <= self.length() / 3
    }
}
