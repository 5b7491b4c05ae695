//! The calls that need the key of an encrypted volume, apart from opening it.

use crate::error::Context;
use crate::{Client, Error, ErrorKind, Result, Selector, VolumeInfo};
use futures_util::future::BoxFuture;
use ogee_client::encryption::{DataKey, KeyError, Keyring, WrappingKey};
use ogee_common::name::parse_id;
use ogee_proto::mds as m;
use std::sync::Arc;

fn key_failed(action: &str, error: &KeyError) -> Error {
    let is_invalid = matches!(error, KeyError::Name { .. });
    let kind = if is_invalid { ErrorKind::InvalidArgument } else { ErrorKind::NeedsKey };
    Error::new(kind, format!("{action}: {}", Error::caused(kind, error)))
}

#[ogee_sdk_macros::calls("volumes")]
impl Client {
    /// Returns a client that shares this connection and has one more key; the original client does
    /// not get it. `text` has the format of a key file: a line of 64 hexadecimal digits for each
    /// version, the newest first.
    ///
    /// # Errors
    /// [`ErrorKind::NeedsKey`] if the text is not a key.
    pub fn with_key(&self, name: &str, text: &str) -> Result<Self> {
        let key = WrappingKey::parse(name, text, "the given secret");
        let key = key.map_err(|e| key_failed(&format!("use key {name}"), &e))?;
        Ok(Self(self.0.clone(), Arc::new(Keyring::clone(&self.1).with(key))))
    }

    /// Wraps a volume's data key with the newest version of `key`. No data is rewritten, and an
    /// attached client is not interrupted. Clones and backups keep their current key. A deleted
    /// volume can be selected by id.
    ///
    /// The cluster keeps the previous wrapped key for the volume's trash retention time, during
    /// which the old key is enough for another rekey. `permanently` discards it at once, and
    /// requires an admin.
    ///
    /// # Errors
    /// [`ErrorKind::NeedsKey`]. [`ErrorKind::InvalidArgument`] if the volume is not encrypted.
    /// [`ErrorKind::Limit`] if it has eight former wrappings.
    #[call]
    pub async fn rekey_volume(
        &self,
        volume: impl Into<Selector>,
        key: &str,
        #[call(default)] permanently: bool,
    ) -> Result<VolumeInfo> {
        self.rekey_boxed(volume.into(), key, permanently).await
    }

    fn rekey_boxed<'a>(
        &'a self,
        volume: Selector,
        key: &'a str,
        permanently: bool,
    ) -> BoxFuture<'a, Result<VolumeInfo>> {
        Box::pin(async move {
            let id = match parse_id(volume.as_ref()) {
                Some(id) => id,
                None => self.volume(volume).await?.id,
            };
            let found = self.even_if_deleted(id).await?;
            let action = format!("rekey {}", found.path);
            let Some(present) = found.key else {
                let advice =
                    "create an encrypted copy: ogee volume clone VOLUME@SNAPSHOT NEW --encrypt KEY";
                let text = format!("{action}: it is not encrypted; {advice}");
                return Err(Error::new(ErrorKind::InvalidArgument, text));
            };
            let mut data_key = self.unlock(&found.path, present).await;
            for former in found.former_keys {
                if data_key.is_err() {
                    data_key = self.unlock(&found.path, former).await.or(data_key);
                }
            }
            let key = Some(self.wrapping_key(key).await?.wrap(&data_key?));
            let request = m::RekeyVolumeRequest { volume: id, key };
            let changed = match permanently {
                true => self.mds()?.rekey_volume_permanently(request).await,
                false => self.mds()?.rekey_volume(request).await,
            };
            changed.context(action).map(VolumeInfo::of)
        })
    }

    /// For Ogee's own programs: the unwrapped key of a volume, if it is encrypted.
    #[doc(hidden)]
    pub async fn data_key(&self, volume: u64) -> Result<Option<DataKey>> {
        let m::Volume { path, key: Some(key), .. } = self.even_if_deleted(volume).await? else {
            return Ok(None);
        };
        self.unlock(&path, key).await.map(Some)
    }

    /// For Ogee's own programs: the name of the key of a volume, which may be deleted.
    #[doc(hidden)]
    pub async fn key_name(&self, volume: u64) -> Result<Option<String>> {
        Ok(self.even_if_deleted(volume).await?.key.map(|key| key.name))
    }

    /// For Ogee's own programs: what a new volume gets if it is to be encrypted under `key`.
    #[doc(hidden)]
    pub async fn new_data_key(&self, key: Option<&str>) -> Result<Option<m::WrappedKey>> {
        let Some(name) = key else { return Ok(None) };
        Ok(Some(self.wrapping_key(name).await?.wrap(&DataKey::random())))
    }

    async fn even_if_deleted(&self, volume: u64) -> Result<m::Volume> {
        let request = m::FindVolumeRequest { volume, even_if_deleted: true };
        self.mds()?.find_volume(request).await.context(format!("look up volume id:{volume}"))
    }

    async fn wrapping_key(&self, name: &str) -> Result<WrappingKey> {
        let action = format!("use key {name}");
        let keys = self.1.clone();
        let name = name.to_owned();
        self.ask_keyring(&action, async move { keys.find(&name).await }).await
    }

    async fn unlock(&self, path: &str, key: m::WrappedKey) -> Result<DataKey> {
        let action = format!("{path} is encrypted with key {key}");
        let keys = self.1.clone();
        self.ask_keyring(&action, async move { keys.unlock(&key).await }).await
    }

    /// Runs a keyring lookup on the IO thread, because it needs Tokio and the caller may use
    /// another executor.
    async fn ask_keyring<T: Send + 'static>(
        &self,
        action: &str,
        question: impl Future<Output = Result<T, KeyError>> + Send + 'static,
    ) -> Result<T> {
        let answer = self.io_thread()?.spawn(question).await;
        answer
            .map_err(|e| Error::caused(ErrorKind::Internal, &e))?
            .map_err(|e| key_failed(action, &e))
    }
}
