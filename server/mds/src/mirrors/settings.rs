//! The source's policies, and the standby's settings for each peer.

use super::views::{MirrorViews, Selection};
use super::{command, untrusted};
use crate::call::error::Result;
use crate::call::names;
use crate::core::{Core, RequestId};
use crate::policies::losses::Losses;
use crate::policies::spec::{BANDWIDTH_MIN, NAMED_VOLUMES_MAX, SNAPSHOTS_KEPT_MAX, checked_filter};
use ogee_common::id::VolumeId;
use ogee_common::limits::SNAPSHOT_GROUP_VOLUMES_MAX;
use ogee_mds_machine::mirrors::{
    MirrorCommand, MirrorPolicyRow, MirrorRefusal, MirrorTerms, MirroredDiskRow, StandbyRow,
    selection,
};
use ogee_mds_machine::namespace::{self, VolumeSelector};
use ogee_mds_machine::peers::{self, PeerRow};
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::row::VolumeRow;
use ogee_mds_machine::tenants::TenantRow;
use ogee_proto::mds;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Changes and lists what admins have decided.
pub(crate) struct MirrorSettings {
    pub(crate) core: Arc<Core>,
    pub(crate) mirror_views: Arc<MirrorViews>,
    /// Held while the settings of a standby are read, changed and written.
    pub(crate) turn: tokio::sync::Mutex<()>,
}

fn standby_message(peer: PeerRow, row: StandbyRow) -> mds::StandbySettings {
    let StandbyRow { folder, pool, keep, bandwidth, paused } = row;
    mds::StandbySettings { peer: peer.name, folder, pool, keep: Some(keep), bandwidth, paused }
}

impl MirrorSettings {
    pub(crate) async fn set_mirror_policy(
        &self,
        id: RequestId,
        r: mds::SetMirrorPolicyRequest,
    ) -> Result<mds::MirrorPolicy> {
        let policy = r.policy.unwrap_or_default();
        let name = names::name("policy name", &policy.name)?;
        self.core.lead().await?;
        let row = self.checked(policy)?;
        let old = self.core.row::<MirrorPolicyRow>(&name)?;
        let mut next = Some(VolumeId(0));
        while let Some(after) = next {
            next = self.core.read(|tx| selection::check_volumes(tx, &row, old.as_ref(), after))?;
            tokio::task::yield_now().await;
        }
        if r.replace && !r.confirm {
            self.refuse_to_end_mirrors(&name, Some(&row)).await?;
        }
        let set =
            MirrorCommand::SetPolicy { name: name.clone(), row: row.into(), replace: r.replace };
        self.core.propose_once(id, command(set)).await?;
        self.mirror_views.settle().await?;
        let mut all = self.list_mirror_policies().await?.policies.into_iter();
        Ok(all.find(|policy| policy.name == name).ok_or(MirrorRefusal::NoSuchPolicy { name })?)
    }

    /// Fails with `NeedsConfirmation` if replacing a policy by `new`, or removing it, ends mirrors.
    async fn refuse_to_end_mirrors(
        &self,
        name: &String,
        new: Option<&MirrorPolicyRow>,
    ) -> Result<()> {
        self.mirror_views.settle().await?;
        let Some(old) = self.core.row::<MirrorPolicyRow>(name)? else { return Ok(()) };
        let mut others = self.core.rows::<MirrorPolicyRow>()?;
        others.retain(|(other, row)| other != name && row.peer == old.peer);
        let mut ending = vec![];
        for (id, mirror) in self.mirror_views.all(&Selection::of_peer(old.peer)).await? {
            tokio::task::consume_budget().await;
            let volume = self.core.row::<VolumeRow>(&id)?;
            let Some(volume) = volume.filter(|_| mirror.is_selected) else { continue };
            let path = self.core.read(|tx| namespace::path_of(tx, &volume))?;
            let selects = |policy: &MirrorPolicyRow| policy.selects(id, &path, &volume.labels);
            let stays = others.iter().map(|(_, row)| row).chain(new).any(selects);
            if selects(&old) && !stays {
                ending.push(path);
            }
        }
        let mut losses = Losses::default();
        losses.add_volumes(&ending, "be mirrored");
        losses.refuse()
    }

    fn checked(&self, policy: mds::MirrorPolicy) -> Result<MirrorPolicyRow> {
        let filter = policy.filter.map(|filter| checked_filter(filter, None)).transpose()?;
        if let Some(tenant) = filter.as_ref().map(|it| &it.tenant).filter(|it| !it.is_empty()) {
            let missing = CommandRefusal::NoSuchTenant(tenant.clone());
            self.core.row::<TenantRow>(tenant)?.ok_or(missing)?;
        }
        let volumes: BTreeSet<_> = policy.volumes.into_iter().map(VolumeId).collect();
        let most = if policy.together { SNAPSHOT_GROUP_VOLUMES_MAX } else { NAMED_VOLUMES_MAX };
        names::at_most(most, "volumes", volumes.len())?;
        names::require(filter.is_some() || !volumes.is_empty(), "policy", "select some volumes")?;
        let old = self.core.row::<MirrorPolicyRow>(&policy.name)?;
        let inherited_after = old.as_ref().and_then(|old| old.inherited_after);
        let old = old.map(|old| old.volumes);
        for id in volumes.iter().filter(|id| !old.iter().flatten().any(|old| old == *id)) {
            self.core.read(|tx| VolumeSelector::Number(*id).find(tx))?;
        }
        Ok(MirrorPolicyRow {
            peer: self.core.read(|tx| peers::by_name(tx, &policy.peer))?.0,
            filter,
            volumes: volumes.into_iter().collect(),
            terms: MirrorTerms {
                policy: policy.name,
                interval_seconds: untrusted::interval(policy.interval_seconds)?,
                together: policy.together,
                flatten_clones: policy.flatten_clones,
                selected_by: None,
            },
            inherited_after,
        })
    }

    pub(crate) async fn delete_mirror_policy(
        &self,
        id: RequestId,
        r: mds::DeletePolicyRequest,
    ) -> Result<mds::Empty> {
        let name = names::name("policy name", &r.name)?;
        if !r.confirm {
            self.refuse_to_end_mirrors(&name, None).await?;
        }
        self.core.propose_once(id, command(MirrorCommand::DeletePolicy { name })).await?;
        self.mirror_views.settle().await.map(|()| mds::Empty {})
    }

    pub(crate) async fn list_mirror_policies(&self) -> Result<mds::MirrorPolicyList> {
        self.core.lead().await?;
        let mut selected: BTreeMap<String, u32> = BTreeMap::new();
        for (_, row) in self.mirror_views.all(&Selection::default()).await? {
            *selected.entry(row.terms.policy.clone()).or_default() +=
                u32::from(row.is_selected && !row.is_standby());
        }
        self.core.read(|tx| {
            let mut policies = vec![];
            for (name, row) in tx.all::<MirrorPolicyRow>()? {
                policies.push(mds::MirrorPolicy {
                    selected: selected.get(&row.terms.policy).copied().unwrap_or(0),
                    name,
                    peer: tx.expect::<PeerRow>(&row.peer)?.name,
                    filter: row.filter,
                    volumes: row.volumes.iter().map(|id| id.0).collect(),
                    together: row.terms.together,
                    interval_seconds: row.terms.interval_seconds,
                    flatten_clones: row.terms.flatten_clones,
                });
            }
            Ok(mds::MirrorPolicyList { policies })
        })
    }

    pub(crate) async fn set_standby_settings(
        &self,
        r: mds::SetStandbySettingsRequest,
    ) -> Result<mds::StandbySettings> {
        let _turn = self.turn.lock().await;
        self.core.lead().await?;
        let (peer, named) = self.core.read(|tx| peers::by_name(tx, &r.peer))?;
        if let Some(pool) = r.pool.as_ref().filter(|pool| !pool.is_empty()) {
            self.core.read(|tx| namespace::pool(tx, pool))?;
        }
        let old: StandbyRow = self.core.row(&peer)?.unwrap_or_default();
        let row = StandbyRow {
            folder: names::folder(&r.folder.unwrap_or(old.folder))?,
            pool: r.pool.unwrap_or(old.pool),
            keep: r.keep.unwrap_or(old.keep),
            bandwidth: r.bandwidth.unwrap_or(old.bandwidth),
            paused: r.paused.unwrap_or(old.paused),
        };
        names::require(!row.folder.contains(':'), "folder", "a path, and not an id")?;
        let kept: u64 = row.keep.rules().iter().map(|(_, count)| u64::from(*count)).sum();
        names::require((1..=SNAPSHOTS_KEPT_MAX).contains(&kept), "retention", "1 to 1,024 rounds")?;
        let is_usable = !(1..BANDWIDTH_MIN).contains(&row.bandwidth);
        names::require(is_usable, "bandwidth", "at least 1 KiB per second, or 0 for no limit")?;
        // The first setup replaces default rules, under which nothing has been kept yet.
        if !r.confirm && self.core.read(|tx| Ok(tx.has_under::<MirroredDiskRow>(&peer)?))? {
            let mut losses = Losses::default();
            losses.add_retention(&old.keep, &row.keep, "mirror snapshots");
            losses.refuse()?;
        }
        self.core.propose(command(MirrorCommand::SetStandby { peer, row: row.clone() })).await?;
        // The new settings may have mended what failed.
        self.mirror_views.with_link(peer, |link| {
            for group in link.groups.values_mut() {
                group.attempts = 0;
                group.failure = None;
            }
        });
        Ok(standby_message(named, row))
    }

    pub(crate) async fn list_standby_settings(&self) -> Result<mds::StandbySettingsList> {
        self.core.lead().await?;
        let mut peers = vec![];
        for (id, peer) in self.core.rows::<PeerRow>()? {
            peers.push(standby_message(peer, self.core.row(&id)?.unwrap_or_default()));
        }
        peers.sort_by(|a, b| a.peer.cmp(&b.peer));
        Ok(mds::StandbySettingsList { peers })
    }
}
