//! Who a caller is, and how it proves that. `docs/internals/access.md` has the design.
//!
//! | file | subject |
//! | --- | --- |
//! | `principal.rs` | roles, names and scopes |
//! | `certificate.rs` | what a certificate says |
//! | `authority.rs` | issuing and renewing certificates, and their folders |
//! | `invitation.rs` | the one-time token with which a host joins |
//! | `enrollment.rs` | the names of a Kubernetes controller and its nodes |
//! | `peer_key.rs` | the keys and the token that pair two clusters |
//! | `ticket.rs` | what a client may ask of chunkservers |

mod authority;
mod certificate;
mod enrollment;
mod files;
mod invitation;
mod peer_key;
mod principal;
mod ticket;

pub use authority::{
    AUTHORITY_LIFE, Authority, CA_KEY_FILE, CERTIFICATE_LIFE, Credentials, NewKey, TLS_ROOT,
    store_certificate,
};
pub use certificate::{Certificate, Holder};
pub use enrollment::CSI_PREFIX;
pub use files::{CA_FILE, CERTIFICATE_FILE, KEY_FILE, TlsError};
pub use invitation::{INVITATION_LIFE, Invitation};
pub use peer_key::{PEER_ADDRESSES_MAX, PEER_PORT, PeerKey, PeerPublicKey, PeerToken};
pub use principal::{Principal, PrincipalError, Role, Scope, top_folder};
pub use ticket::{CopyUpRight, SealedExtension, Ticket, TicketExtension, TicketKey};

/// 128 bits from the operating system's generator, for secrets.
pub fn random_secret() -> [u8; 16] {
    ring::rand::generate(&ring::rand::SystemRandom::new()).expect("Linux has getrandom").expose()
}

/// The prefix that marks a host group in the list of hosts to which a volume is assigned, as in
/// `group:rack1`.
pub const GROUP_PREFIX: &str = "group:";
