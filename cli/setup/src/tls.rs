//! Gets a host its certificates: from a new authority, or from a cluster by invitation.
//!
//! Each role has a folder in `/etc/ogee/tls` that only the user of its units can read. A storage
//! host has the authority's key, and makes all its certificates itself. Invariants: a second run
//! completes an interrupted one, and no authority is ever replaced.

use crate::{Result, make_folder, user_ids, within};
use ogee_cli_support::fail::{self, ErrorContext, OrError};
use ogee_client::{Cluster, ClusterConfig};
use ogee_network::net::{CA_FILE, KEY_FILE, Network, TlsConfig};
use ogee_proto::access::{
    Authority, CA_KEY_FILE, CERTIFICATE_LIFE, Credentials, Holder, Invitation, NewKey, Principal,
    Role, Scope, TLS_ROOT,
};
use ogee_proto::mds::{CertificateLife, JoinRequest};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The placeholder name in an invitation for a storage host, which chooses its own name.
const NEW_STORAGE_HOST: &str = "new-storage-host";

/// The usual life of a certificate for HTTPS or NBD.
pub const OUTSIDER_LIFE: std::time::Duration = std::time::Duration::from_hours(730 * 24);

/// The folder of a role on a host.
pub fn folder_of(role: Role) -> PathBuf {
    Path::new(TLS_ROOT).join(role.as_str())
}

/// Makes the folder of a role below `root`, for the user who needs it.
pub fn make_folder_of(root: &Path, role: Role) -> Result<PathBuf> {
    let system = root.metadata().or_failure("read the root folder")?;
    let superuser = (system.uid(), system.gid());
    let owner = match role {
        Role::Storage => user_ids(root, crate::USER)?,
        Role::Host => user_ids(root, "ogee-host")?,
        Role::Service => user_ids(root, "ogee-service")?,
        Role::Admin | Role::Operator | Role::Viewer => superuser,
    };
    make_folder(root, Path::new(TLS_ROOT), 0o755, superuser)?;
    make_folder(root, &folder_of(role), 0o700, owner)?;
    Ok(within(root, &folder_of(role)))
}

/// Redeems an invitation, and stores the certificate in `dir`. It replaces only a certificate of
/// the same member, because running guests may depend on the existing one.
pub async fn join_into(dir: &Path, invitation: &Invitation) -> Result<()> {
    if dir.join(KEY_FILE).exists() {
        let authority = std::fs::read_to_string(dir.join(CA_FILE)).unwrap_or_default();
        let present = Network::new(Some(&TlsConfig { dir: dir.to_owned() }))
            .ok()
            .and_then(|own| own.certificate());
        let is_another =
            present.is_some_and(|own| own.holder != Holder::Member(invitation.principal.clone()));
        if is_another || !invitation.is_of(&authority) {
            let text = format!(
                "{} has the key of somebody else; stop what uses it and move it away, or give \
                 --out DIR",
                dir.display()
            );
            return Err(fail::conflict(text));
        }
    }
    join(invitation).await?.store(dir).or_failure("store the certificate")
}

/// Redeems an invitation for a certificate. The MDS never sees the new private key.
pub async fn join(invitation: &Invitation) -> Result<Credentials> {
    let network = Network::invited(invitation).or_usage("read the token")?;
    let config = ClusterConfig { mds: invitation.mds.clone(), network, ..Default::default() };
    let cluster = Cluster::connect_lazy(config).context("join")?;
    let key = NewKey::generate().or_failure("make a key")?;
    let request = JoinRequest { public_key: key.public().to_vec().into() };
    let issued = match cluster.mds().join(request).await {
        // Check the expiry only after the MDS has failed the call, because this host's clock may be
        // ahead.
        Err(_) if invitation.has_expired() => {
            return Err(fail::usage(
                "the token has expired by this host's clock; if `timedatectl` shows the right \
                 time, create a new one: ogee access invite ROLE",
            ));
        }
        issued => issued.context("join")?,
    };
    Ok(Credentials {
        authority: issued.authority,
        authority_key: issued.authority_key,
        certificate: issued.certificate,
        key: key.to_pem(),
    })
}

/// Whom to invite for one more storage host.
pub fn new_storage_host() -> Principal {
    Principal { role: Role::Storage, name: NEW_STORAGE_HOST.to_owned(), scope: Scope::All }
}

pub(crate) fn has_authority(root: &Path) -> bool {
    within(root, &folder_of(Role::Storage)).join(CA_KEY_FILE).exists()
}

/// Gives a storage host the certificates that it lacks. Returns the authority and the new folders.
pub(crate) async fn equip(
    root: &Path,
    name: &str,
    invitation: Option<&Invitation>,
) -> Result<(Authority, Vec<PathBuf>)> {
    let mut lacking = vec![];
    for role in [Role::Storage, Role::Admin, Role::Service, Role::Host] {
        let who = Principal::new(role, name, Scope::All).or_usage("the host's name")?;
        let dir = make_folder_of(root, role)?;
        lacking.extend((!dir.join(KEY_FILE).exists()).then_some((who, dir)));
    }
    let action = "create this host's certificates";
    let storage = within(root, &folder_of(Role::Storage));
    if !has_authority(root) {
        let new = match invitation {
            Some(invitation) => {
                let joined = join(invitation).await?;
                Authority::from_pem(joined.authority, &joined.authority_key.unwrap_or_default())
            }
            None => Authority::generate(),
        };
        new.and_then(|new| new.store(&storage)).or_failure(action)?;
    }
    let authority = Authority::load(&storage).or_failure(action)?;
    if invitation.is_some_and(|invitation| !invitation.is_of(authority.certificate_pem())) {
        let text = "this host belongs to another cluster than the token; see: ogee setup --help";
        return Err(fail::conflict(text));
    }
    for (who, dir) in &lacking {
        let new = authority.issue(
            Holder::Member(who.clone()),
            &[],
            CertificateLife::from_now(CERTIFICATE_LIFE),
        );
        new.and_then(|new| new.store(dir)).or_failure(action)?;
    }
    Ok((authority, lacking.into_iter().map(|(_, dir)| dir).collect()))
}
