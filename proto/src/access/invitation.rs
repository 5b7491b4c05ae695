//! [`Invitation`]: the one-time token with which a machine joins a cluster.
//!
//! It is a key with a short-lived certificate. So the newcomer and the MDS verify each other by
//! ordinary mutual TLS, and no daemon ever talks to a peer without a certificate.

use super::TlsError;
use super::{Authority, Certificate, Holder, NewKey, Principal, Role, Scope};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::Duration;

/// For how long an invitation can be used.
pub const INVITATION_LIFE: Duration = Duration::from_hours(1);
const PREFIX: &str = "ogee1.";

/// A token's content. Certificates and the key are DER.
#[derive(Clone, Serialize, Deserialize)]
pub struct Invitation {
    /// Where the MDS nodes listen.
    pub mds: Vec<String>,
    /// The principal that the joining machine will get. This is only for the joining side: the MDS
    /// trusts the invitation's certificate, not this field.
    pub principal: Principal,
    /// The certificate of the cluster's authority, in DER.
    pub authority: Vec<u8>,
    /// The certificate with which the newcomer joins, in DER.
    pub certificate: Vec<u8>,
    /// Its private key, in DER.
    pub key: Vec<u8>,
}

impl fmt::Debug for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Invitation").field("principal", &self.principal).finish_non_exhaustive()
    }
}

impl Invitation {
    /// Invites `principal` to the cluster of this authority.
    pub fn new(
        authority: &Authority,
        principal: Principal,
        mds: Vec<String>,
    ) -> Result<Self, TlsError> {
        let key = NewKey::generate()?;
        let holder = Holder::Invited(principal.clone());
        let certificate =
            authority.sign(&Certificate::new(holder, key.public(), INVITATION_LIFE))?;
        let der = |pem: &str| {
            let der = CertificateDer::from_pem_slice(pem.as_bytes());
            der.map(|der| der.to_vec()).map_err(|_| rcgen::Error::CouldNotParseCertificate)
        };
        Ok(Self {
            mds,
            principal,
            authority: der(authority.certificate_pem())?,
            certificate: der(&certificate)?,
            key: key.to_der(),
        })
    }

    /// The principal of the invitations that `ogee setup` prints for further storage hosts. Unlike
    /// all others, these invitations are not recorded in the MDS, because it may not be running
    /// yet.
    pub fn of_setup() -> Principal {
        Principal { role: Role::Storage, name: "next-storage-host".to_owned(), scope: Scope::All }
    }

    /// Names an invitation in lists, and is no secret. `None` if its certificate is damaged.
    pub fn id(&self) -> Option<String> {
        Certificate::parse(&self.certificate).as_ref().map(Self::id_of)
    }

    /// The id of the invitation that has this certificate: 16 hexadecimal digits.
    pub fn id_of(certificate: &Certificate) -> String {
        let hash = ring::digest::digest(&ring::digest::SHA256, &certificate.public_key);
        format!("{:016x}", bytes::Buf::get_u64(&mut hash.as_ref()))
    }

    /// Encodes the invitation as a token of about 1,400 characters that needs no quoting in a
    /// shell. The token is a secret until it is used.
    pub fn to_token(&self) -> String {
        let bytes = postcard::to_stdvec(self).expect("plain data always encodes");
        format!("{PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(bytes))
    }

    /// Parses a token; `None` if the text is not a token, or is truncated.
    pub fn parse(token: &str) -> Option<Self> {
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(token.trim().strip_prefix(PREFIX)?).ok()?;
        postcard::from_bytes(&bytes).ok()
    }

    /// Whether it leads to the cluster whose authority has this certificate.
    pub fn is_of(&self, authority_pem: &str) -> bool {
        CertificateDer::from_pem_slice(authority_pem.as_bytes())
            .is_ok_and(|der| *der == self.authority[..])
    }

    /// Whether the invitation is older than [`INVITATION_LIFE`], by this host's clock.
    pub fn has_expired(&self) -> bool {
        Certificate::parse(&self.certificate).is_some_and(|own| own.life.left().is_zero())
    }
}
