//! What this site does with the volumes of each peer. The peer's policies choose the volumes.

use crate::error::Context;
use crate::{Client, Keep, Result};
use ogee_proto::mds as m;
use serde::{Deserialize, Serialize};

/// What this site does with the volumes of one peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[non_exhaustive]
pub struct SecondarySettings {
    /// The peer's name.
    pub peer: String,
    /// The folder that is prepended to the paths of the peer's volumes. If it is empty, they keep
    /// their paths.
    pub folder: String,
    /// The pool for newly mirrored volumes. If it is empty, a volume goes to the pool with the same
    /// name as at the source, or to the only pool.
    pub pool: String,
    /// The syncs that stay as snapshots.
    pub keep: Keep,
    /// The IANA zone in which the periods of `keep` begin.
    pub time_zone: String,
    /// Bytes per second on the link; 0 is no limit.
    pub bandwidth: u64,
    /// Whether this site has stopped fetching changes from the peer.
    pub paused: bool,
}

impl SecondarySettings {
    fn of(settings: m::SecondarySettings) -> Self {
        let m::SecondarySettings { peer, folder, pool, keep, time_zone, bandwidth, paused } =
            settings;
        Self { peer, folder, pool, keep: keep.unwrap_or_default(), time_zone, bandwidth, paused }
    }
}

/// Changes to the settings of a secondary. What is absent stays as it is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SecondaryChanges {
    /// Comes before the paths of the peer's volumes; may be empty.
    pub folder: Option<String>,
    /// The pool for newly mirrored volumes. If it is empty, a volume goes to the pool with the same
    /// name as at the source, or to the only pool.
    pub pool: Option<String>,
    /// Replaces all retention rules. Snapshots of syncs that the new rules do not keep are deleted.
    pub keep: Option<Keep>,
    /// The IANA zone in which the periods of `keep` begin, such as `Europe/Berlin`.
    pub time_zone: Option<String>,
    /// Bytes per second on the link; 0 is no limit.
    pub bandwidth: Option<u64>,
    /// Whether this site pulls nothing.
    pub paused: Option<bool>,
}

#[ogee_sdk_macros::calls("mirrors")]
impl Client {
    /// What this site does with the volumes of each peer.
    #[call(get = "/v1/secondary")]
    pub async fn secondary_settings(&self) -> Result<Vec<SecondarySettings>> {
        let list =
            self.mds()?.list_secondary_settings().await.context("list secondary settings")?;
        Ok(list.peers.into_iter().map(SecondarySettings::of).collect())
    }

    /// Changes what this site does with the volumes of a peer. For admins of the secondary.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NeedsConfirmation`] if `keep` lowers a rule, unless you `confirm` it.
    #[call(patch = "/v1/secondary/{peer}")]
    pub async fn set_secondary(
        &self,
        peer: &str,
        #[call(flatten)] changes: &SecondaryChanges,
        #[call(default, query)] confirm: bool,
    ) -> Result<SecondarySettings> {
        let SecondaryChanges { folder, pool, keep, time_zone, bandwidth, paused } = changes.clone();
        let action = format!("change the secondary of {peer}");
        let peer = peer.to_owned();
        let request = m::SetSecondarySettingsRequest {
            peer,
            folder,
            pool,
            keep,
            time_zone,
            bandwidth,
            paused,
            confirm,
        };
        self.mds()?.set_secondary_settings(request).await.context(action).map(SecondarySettings::of)
    }
}
