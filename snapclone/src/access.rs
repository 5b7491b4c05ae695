//! Converts between a [`RepoLocation`] and its two stored forms: the messages in which the cluster
//! holds it, and the recovery file that the operator keeps (ADR 0057).
//!
//! Invariant: the debug form of a type here shows no secret.

use crate::backend::RepoLocation;
use crate::codec::KeyFile;
use crate::error::{RepoError, Result};
use futures_util::future::BoxFuture;
use ogee_client::MdsClient;
use ogee_proto::access::random_secret;
use ogee_proto::mds::{RepositoryAccess, RepositoryRequest, RepositorySecrets, RepositorySpec};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

/// An encryption key or a part of S3 credentials.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(pub(crate) String);

impl Secret {
    /// A new encryption key, from the operating system's generator.
    pub fn new_key() -> Self {
        Self(hex::encode([random_secret(), random_secret()].concat()))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// S3 credentials that do not expire.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct S3Keys {
    pub(crate) access_key_id: Secret,
    pub(crate) secret_access_key: Secret,
}

type FetchKeys = dyn Fn() -> BoxFuture<'static, Option<S3Keys>> + Send + Sync;

/// Fetches the current [`S3Keys`], so that a long backup or lazy restore survives their rotation.
/// It yields `None` if it cannot, and the keys that were used last then stay in use.
#[derive(Clone)]
pub struct KeyRenewal(pub(crate) Arc<FetchKeys>);

impl KeyRenewal {
    fn from_cluster(mds: &MdsClient, spec: &RepositorySpec) -> Self {
        let (mds, spec) = (mds.clone(), spec.clone());
        Self(Arc::new(move || {
            let (mds, old) = (mds.clone(), spec.clone());
            Box::pin(async move {
                let access = mds.get_repository_access(RepositoryRequest { name: old.name });
                let RepositoryAccess { spec, secrets, .. } = access.await.ok()?;
                // Take the new keys only if the repository is still the same, so that another
                // server's credentials are never sent to this one.
                spec.filter(|new| new.endpoint == old.endpoint && new.id == old.id)?;
                s3_keys(&secrets?)
            })
        }))
    }
}

impl fmt::Debug for KeyRenewal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KeyRenewal")
    }
}

/// The renewal is not a setting, so it is ignored when two locations are compared.
impl PartialEq for KeyRenewal {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for KeyRenewal {}

fn present(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

fn s3_keys(secrets: &RepositorySecrets) -> Option<S3Keys> {
    Some(S3Keys {
        access_key_id: Secret(secrets.access_key_id.clone()),
        secret_access_key: Secret(present(&secrets.secret_access_key)?),
    })
}

const RECOVERY_FILE_HEAD: &str = "\
# What Ogee needs to open this backup repository without its cluster. Keep a copy outside the site,
# and keep it secret: whoever has its keys can read all backups.
";

impl RepoLocation {
    /// Builds a location from the settings that the cluster stores. With `mds`, it fetches new S3
    /// credentials from the cluster when they are rotated.
    pub fn of_cluster(access: &RepositoryAccess, mds: Option<&MdsClient>) -> Self {
        let spec = access.spec.clone().unwrap_or_default();
        let secrets = access.secrets.as_ref();
        Self {
            url: spec.url.clone(),
            key_file: present(&spec.key_file).map(PathBuf::from),
            key: secrets.and_then(|secrets| present(&secrets.key)).map(Secret),
            endpoint: present(&spec.endpoint),
            region: present(&spec.region),
            virtual_hosts: spec.virtual_hosts,
            ca: None,
            ca_pem: present(&spec.ca_pem),
            credentials: present(&spec.credentials_file).map(PathBuf::from),
            profile: present(&spec.profile),
            s3_keys: secrets.and_then(s3_keys),
            id: present(&spec.id),
            lost_secrets_of: secrets.is_none().then(|| spec.name.clone()),
            renewal: mds.map(|mds| KeyRenewal::from_cluster(mds, &spec)),
        }
    }

    /// The message for the cluster, without a revision. `id` is that of the opened repository.
    /// The content of `ca` is not included; see [`RepoLocation::load_ca`].
    pub fn for_cluster(&self, name: &str, id: &str) -> RepositoryAccess {
        let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        let spec = RepositorySpec {
            name: name.to_owned(),
            id: id.to_owned(),
            url: self.url.clone(),
            endpoint: self.endpoint.clone().unwrap_or_default(),
            region: self.region.clone().unwrap_or_default(),
            virtual_hosts: self.virtual_hosts,
            ca_pem: self.ca_pem.clone().unwrap_or_default(),
            key_file: path(&self.key_file).unwrap_or_default(),
            credentials_file: path(&self.credentials).unwrap_or_default(),
            profile: self.profile.clone().unwrap_or_default(),
            ..RepositorySpec::default()
        };
        let text = |secret: Option<&Secret>| secret.map(|it| it.0.clone()).unwrap_or_default();
        let secrets = RepositorySecrets {
            key: text(self.key.as_ref()),
            access_key_id: text(self.s3_keys.as_ref().map(|keys| &keys.access_key_id)),
            secret_access_key: text(self.s3_keys.as_ref().map(|keys| &keys.secret_access_key)),
        };
        RepositoryAccess { spec: Some(spec), secrets: Some(secrets), revision: 0 }
    }

    /// Whether this location contains a key or credentials directly, rather than only the names of
    /// files that hold them.
    pub const fn has_secrets(&self) -> bool {
        self.key.is_some() || self.s3_keys.is_some()
    }

    /// Replaces the name of the CA file by its certificates. Fails if the file cannot be read.
    pub fn load_ca(&mut self) -> Result<()> {
        if let Some(path) = self.ca.take() {
            let unreadable =
                |e| RepoError::file("read certificates", path.display().to_string(), e);
            let text = std::fs::read_to_string(&path).map_err(unreadable)?;
            self.ca_pem = Some(certificates_in(&text));
        }
        Ok(())
    }

    /// Replaces the name of the key file by the key. Fails like [`KeyFile::read`].
    pub fn load_key(&mut self) -> Result<()> {
        if let Some(path) = self.key_file.take() {
            self.key = Some(KeyFile::read_secret(&path)?);
        }
        Ok(())
    }

    /// Looks up the S3 credentials as a request would, and stores them in place of the file and the
    /// profile. Stores none if they are temporary, such as those of an instance's role, or if the
    /// repository is a folder. Fails with [`crate::RepoErrorKind::Denied`] if there are none.
    pub async fn load_s3_keys(&mut self) -> Result<()> {
        if let Some(options) = self.s3_options()? {
            self.s3_keys = crate::s3::lasting_keys(&options).await?;
        }
        (self.credentials, self.profile) = (None, None);
        Ok(())
    }

    /// The text of a file for `--repo-config` and `ogee repo add --from`, with the secrets. The
    /// files that this location names must have been loaded.
    pub fn recovery_file(&self, name: &str) -> String {
        #[derive(Serialize)]
        struct Named<'a> {
            name: &'a str,
            #[serde(flatten)]
            location: &'a RepoLocation,
        }
        #[derive(Serialize)]
        struct File<'a> {
            repository: [Named<'a>; 1],
        }
        let tables = toml::to_string(&File { repository: [Named { name, location: self }] });
        let tables = tables.expect("without paths, a location is plain text");
        format!(
            "{RECOVERY_FILE_HEAD}#\n\
             #   ogee backup ls --repo {name} --repo-config THIS-FILE     needs no cluster\n\
             #   ogee repo add {name} --from THIS-FILE                    on a new cluster\n\
             #   ogee backup restore --all --repo {name}\n\n{tables}"
        )
    }

    /// Whether `text` comes from [`RepoLocation::recovery_file`].
    pub fn is_recovery_file(text: &str) -> bool {
        text.starts_with(RECOVERY_FILE_HEAD)
    }
}

/// Only the certificates of a PEM file. Some files also hold a private key, which must not reach
/// the settings, because those are listed and copied.
fn certificates_in(pem: &str) -> String {
    const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
    const END: &str = "-----END CERTIFICATE-----";
    let bodies = pem.split(BEGIN).skip(1).filter_map(|rest| Some(rest.split_once(END)?.0));
    bodies.map(|body| format!("{BEGIN}{body}{END}\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Repositories;
    use std::os::unix::fs::PermissionsExt;

    fn location() -> RepoLocation {
        RepoLocation {
            url: "s3://bucket/prefix".into(),
            endpoint: Some("http://127.0.0.1:9".into()),
            key: Some(Secret::new_key()),
            s3_keys: Some(S3Keys {
                access_key_id: Secret("hidden-id".into()),
                secret_access_key: Secret("hidden-secret".into()),
            }),
            ..RepoLocation::default()
        }
    }

    #[test]
    fn a_location_survives_the_cluster_and_no_debug_form_shows_its_secrets() {
        let location = location();
        let access = location.for_cluster("main", "7");
        let back = RepoLocation::of_cluster(&access, None);
        assert_eq!(back, RepoLocation { id: Some("7".into()), ..location.clone() });
        let shown = format!("{access:?} {back:?} {:?}", back.backend().expect("valid"));
        assert!(!shown.contains("hidden") && !shown.contains(&location.key.unwrap().0), "{shown}");
    }

    #[test]
    fn a_recovery_file_must_be_private_and_errors_do_not_quote_it() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("main.toml");
        let load = |text: &str, mode| {
            std::fs::write(&path, text).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
            Repositories::load(&path).map_err(|error| error.to_string())
        };
        let location = location();
        let text = location.recovery_file("main");
        assert_eq!(load(&text, 0o600).unwrap().location("main"), Some(location));
        assert!(load(&text, 0o644).unwrap_err().contains("chmod o="));
        let error = load(&text.replace("hidden-secret\"", "hidden-secret"), 0o600).unwrap_err();
        assert!(!error.contains("hidden"), "{error}");
    }

    #[test]
    fn a_private_key_in_a_ca_file_is_left_out() {
        let block = |kind| format!("-----BEGIN {kind}-----\nAAAA\n-----END {kind}-----\n");
        let [certificate, key] = ["CERTIFICATE", "PRIVATE KEY"].map(block);
        let pem = format!("{key}{certificate}{key}{certificate}");
        assert_eq!(certificates_in(&pem), certificate.repeat(2));
    }
}
