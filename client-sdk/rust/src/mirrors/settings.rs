//! What each site decides for itself: the source has policies, and the standby has settings.

use crate::error::Context;
use crate::{Client, Keep, Result, VolumeFilter};
use ogee_proto::mds as m;
use serde::{Deserialize, Serialize};

/// Which volumes a peer may pull, and how often.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MirrorPolicy {
    /// Its name.
    pub name: String,
    /// The peer's name. It cannot change.
    pub peer: String,
    /// Without it, the policy selects only `volumes`.
    pub filter: Option<VolumeFilter>,
    /// Ids of volumes that it selects whatever the filter says.
    #[serde(default)]
    pub volumes: Vec<u64>,
    /// The time between rounds, 10 to 86,400.
    pub interval_seconds: u32,
    /// All its volumes share one consistency point. The disks of one VM always do.
    #[serde(default)]
    pub together: bool,
    /// Clones arrive as full copies, so the peer cannot read what they were cloned from.
    #[serde(default)]
    pub flatten_clones: bool,
    /// The number of volumes that it mirrors now. Ignored in requests.
    #[serde(default)]
    pub selected: u32,
}

impl MirrorPolicy {
    fn of(policy: m::MirrorPolicy) -> Self {
        Self {
            name: policy.name,
            peer: policy.peer,
            filter: policy.filter.map(Into::into),
            volumes: policy.volumes,
            interval_seconds: policy.interval_seconds,
            together: policy.together,
            flatten_clones: policy.flatten_clones,
            selected: policy.selected,
        }
    }

    fn message(self) -> m::MirrorPolicy {
        m::MirrorPolicy {
            name: self.name,
            peer: self.peer,
            filter: self.filter.map(Into::into),
            volumes: self.volumes,
            interval_seconds: self.interval_seconds,
            together: self.together,
            flatten_clones: self.flatten_clones,
            selected: 0,
        }
    }
}

/// What this site does with the volumes of one peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[non_exhaustive]
pub struct StandbySettings {
    /// The peer's name.
    pub peer: String,
    /// Comes before their paths. If it is empty, they keep their paths.
    pub folder: String,
    /// For new volumes. If it is empty, the pool of the same name, or the only one.
    pub pool: String,
    /// The rounds that stay as snapshots. Periods are in UTC, and keep their first round.
    pub keep: Keep,
    /// Bytes per second on the link; 0 is no limit.
    pub bandwidth: u64,
    /// This site pulls nothing.
    pub paused: bool,
}

impl StandbySettings {
    fn of(settings: m::StandbySettings) -> Self {
        let m::StandbySettings { peer, folder, pool, keep, bandwidth, paused } = settings;
        Self { peer, folder, pool, keep: keep.unwrap_or_default().into(), bandwidth, paused }
    }
}

/// Changes to the settings of a standby. What is absent stays as it is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct StandbyChanges {
    /// Comes before the paths of the peer's volumes; may be empty.
    pub folder: Option<String>,
    /// For new volumes; empty chooses by name.
    pub pool: Option<String>,
    /// Replaces all rules. The rounds that the new ones do not keep are deleted.
    pub keep: Option<Keep>,
    /// Bytes per second on the link; 0 is no limit.
    pub bandwidth: Option<u64>,
    /// Whether this site pulls nothing.
    pub paused: Option<bool>,
}

#[ogee_sdk_macros::calls("mirrors")]
impl Client {
    /// All mirror policies, by name.
    #[call(get = "/v1/mirror-policies")]
    pub async fn mirror_policies(&self) -> Result<Vec<MirrorPolicy>> {
        let list = self.mds()?.list_mirror_policies().await.context("list mirror policies")?;
        Ok(list.policies.into_iter().map(MirrorPolicy::of).collect())
    }

    /// Lets a peer pull volumes. For admins of the source.
    ///
    /// # Errors
    /// [`crate::ErrorKind::AlreadyExists`].
    #[call(post = "/v1/mirror-policies", status = 201)]
    pub async fn create_mirror_policy(
        &self,
        #[call(flatten)] policy: &MirrorPolicy,
    ) -> Result<MirrorPolicy> {
        self.set_mirror_policy(policy, false, false).await
    }

    /// Replaces the policy of the same name. For admins.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NeedsConfirmation`] if that would end mirrors, unless you `confirm` it.
    #[call(put = "/v1/mirror-policies/{name}")]
    pub async fn replace_mirror_policy(
        &self,
        #[call(flatten)] policy: &MirrorPolicy,
        #[call(default, query)] confirm: bool,
    ) -> Result<MirrorPolicy> {
        self.set_mirror_policy(policy, true, confirm).await
    }

    async fn set_mirror_policy(
        &self,
        new: &MirrorPolicy,
        replace: bool,
        confirm: bool,
    ) -> Result<MirrorPolicy> {
        let policy = Some(new.clone().message());
        let request = m::SetMirrorPolicyRequest { policy, replace, confirm };
        let done = self.mds()?.set_mirror_policy(request).await;
        done.context(format!("mirror policy {}", new.name)).map(MirrorPolicy::of)
    }

    /// Ends the mirrors that no other policy selects. The peer keeps what it has. For admins.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NeedsConfirmation`] if there are such mirrors, unless you `confirm` it.
    #[call(delete = "/v1/mirror-policies/{name}")]
    pub async fn remove_mirror_policy(
        &self,
        name: &str,
        #[call(default)] confirm: bool,
    ) -> Result<()> {
        let request = m::DeletePolicyRequest { name: name.into(), confirm };
        let done = self.mds()?.delete_mirror_policy(request).await;
        done.context(format!("remove mirror policy {name}")).map(drop)
    }

    /// What this site does with the volumes of each peer.
    #[call(get = "/v1/standby")]
    pub async fn standby_settings(&self) -> Result<Vec<StandbySettings>> {
        let list = self.mds()?.list_standby_settings().await.context("list standby settings")?;
        Ok(list.peers.into_iter().map(StandbySettings::of).collect())
    }

    /// Changes what this site does with the volumes of a peer. For admins of the standby.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NeedsConfirmation`] if `keep` lowers a rule, unless you `confirm` it.
    #[call(patch = "/v1/standby/{peer}")]
    pub async fn set_standby(
        &self,
        peer: &str,
        #[call(flatten)] changes: &StandbyChanges,
        #[call(default, query)] confirm: bool,
    ) -> Result<StandbySettings> {
        let StandbyChanges { folder, pool, keep, bandwidth, paused } = changes.clone();
        let action = format!("change the standby of {peer}");
        let keep = keep.map(Into::into);
        let peer = peer.to_owned();
        let request =
            m::SetStandbySettingsRequest { peer, folder, pool, keep, bandwidth, paused, confirm };
        self.mds()?.set_standby_settings(request).await.context(action).map(StandbySettings::of)
    }
}
