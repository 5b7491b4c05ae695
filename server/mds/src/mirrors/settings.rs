//! The secondary's settings for each peer: folder, pool, retention, bandwidth and pausing.

use super::command;
use super::views::MirrorViews;
use crate::call::error::Result;
use crate::call::names;
use crate::core::Core;
use crate::policies::losses::Losses;
use crate::policies::spec::{self, BANDWIDTH_MIN, SNAPSHOTS_KEPT_MAX};
use ogee_mds_machine::access::peers;
use ogee_mds_machine::access::rows::PeerRow;
use ogee_mds_machine::mirrors::commands::MirrorCommand;
use ogee_mds_machine::mirrors::rows::{MirroredDiskRow, SecondarySettingsRow};
use ogee_mds_machine::volumes::namespace;
use ogee_proto::mds;
use std::sync::Arc;

/// Serves the calls that change and list the secondary's settings.
pub(crate) struct MirrorSettings {
    pub(crate) core: Arc<Core>,
    pub(crate) mirror_views: Arc<MirrorViews>,
    /// Held while the settings of a secondary are read, changed and written.
    pub(crate) turn: tokio::sync::Mutex<()>,
}

fn secondary_message(peer: PeerRow, row: SecondarySettingsRow) -> mds::SecondarySettings {
    let SecondarySettingsRow { folder, pool, keep, time_zone, bandwidth, paused } = row;
    mds::SecondarySettings {
        peer: peer.name,
        folder,
        pool,
        keep: Some(keep),
        time_zone,
        bandwidth,
        paused,
    }
}

impl MirrorSettings {
    pub(crate) async fn set_secondary_settings(
        &self,
        r: mds::SetSecondarySettingsRequest,
    ) -> Result<mds::SecondarySettings> {
        let _turn = self.turn.lock().await;
        self.core.lead().await?;
        let (peer, named) = self.core.read(|tx| peers::by_name(tx, &r.peer))?;
        if let Some(pool) = r.pool.as_ref().filter(|pool| !pool.is_empty()) {
            self.core.read(|tx| namespace::pool(tx, pool))?;
        }
        let old: SecondarySettingsRow = self.core.row(&peer)?.unwrap_or_default();
        let row = SecondarySettingsRow {
            folder: names::folder(&r.folder.unwrap_or(old.folder))?,
            pool: r.pool.unwrap_or(old.pool),
            keep: r.keep.unwrap_or(old.keep),
            time_zone: r.time_zone.unwrap_or(old.time_zone.clone()),
            bandwidth: r.bandwidth.unwrap_or(old.bandwidth),
            paused: r.paused.unwrap_or(old.paused),
        };
        spec::time_zone(&row.time_zone)?;
        names::require(!row.folder.contains(':'), "folder", "a path, and not an id")?;
        let kept: u64 = row.keep.rules().iter().map(|(_, count)| u64::from(*count)).sum();
        names::require((1..=SNAPSHOTS_KEPT_MAX).contains(&kept), "retention", "1 to 1,024 syncs")?;
        let is_usable = !(1..BANDWIDTH_MIN).contains(&row.bandwidth);
        names::require(is_usable, "bandwidth", "at least 1 KiB per second, or 0 for no limit")?;
        // No confirmation is needed before the first volume is mirrored, because there are no
        // snapshots to lose yet.
        if !r.confirm && self.core.read(|tx| Ok(tx.has_under::<MirroredDiskRow>(&peer)?))? {
            let mut losses = Losses::default();
            losses.add_retention(&old.keep, &row.keep, "mirror snapshots");
            losses.add_time_zone(&old.time_zone, &row.time_zone, &row.keep, "mirror snapshots");
            losses.refuse()?;
        }
        self.core.propose(command(MirrorCommand::SetSecondary { peer, row: row.clone() })).await?;
        // Retry failed syncs at once, because the new settings may have fixed the cause.
        self.mirror_views.with_link(peer, |link| {
            for group in link.groups.values_mut() {
                group.attempts = 0;
                group.failure = None;
            }
        });
        Ok(secondary_message(named, row))
    }

    pub(crate) async fn list_secondary_settings(&self) -> Result<mds::SecondarySettingsList> {
        self.core.lead().await?;
        let mut peers = vec![];
        for (id, peer) in self.core.rows::<PeerRow>()? {
            peers.push(secondary_message(peer, self.core.row(&id)?.unwrap_or_default()));
        }
        peers.sort_by(|a, b| a.peer.cmp(&b.peer));
        Ok(mds::SecondarySettingsList { peers })
    }
}
