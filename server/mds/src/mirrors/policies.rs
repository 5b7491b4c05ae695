//! What the calls about policies need to know of mirrors.

use super::untrusted;
use super::views::{MirrorViews, Selection};
use crate::call::error::Result;
use ogee_common::id::VolumeId;
use ogee_mds_machine::access::rows::TenantRow;
use ogee_mds_machine::mirrors::rows::MirrorPolicyRow;
use ogee_mds_machine::mirrors::selection;
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::volumes::namespace;
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_proto::mds::PolicySpec;
use std::collections::BTreeMap;

impl MirrorViews {
    /// The `MirrorPolicyRow`s of a policy before and after a change. `old` is its current name, and
    /// `new` is its new spec.
    fn policy_rows(
        &self,
        old: Option<&String>,
        new: Option<&PolicySpec>,
    ) -> Result<[Option<MirrorPolicyRow>; 2]> {
        let old = old.map(|name| self.core.row::<MirrorPolicyRow>(name)).transpose()?.flatten();
        let new = new.map(|spec| self.core.read(|tx| selection::row_for(tx, spec, old.as_ref())));
        Ok([old, new.transpose()?.flatten()])
    }

    /// Refuses a policy that selects volumes which it could not mirror. `old` is the policy's
    /// current name, if it exists.
    pub(crate) async fn check_policy(&self, old: Option<&String>, new: &PolicySpec) -> Result<()> {
        let [old, Some(new)] = self.policy_rows(old, Some(new))? else { return Ok(()) };
        if old.as_ref() == Some(&new) {
            return Ok(());
        }
        untrusted::interval(new.terms.interval_seconds)?;
        if let Some(tenant) = new.filter.as_ref().map(|it| &it.tenant).filter(|it| !it.is_empty()) {
            let missing = CommandRefusal::NoSuchTenant(tenant.clone());
            self.core.row::<TenantRow>(tenant)?.ok_or(missing)?;
        }
        let mut next = Some(VolumeId(0));
        while let Some(after) = next {
            next = self.core.read(|tx| selection::check_volumes(tx, &new, old.as_ref(), after))?;
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// The volumes whose mirrors end if the policy `name` is replaced by `new`, or removed.
    pub(crate) async fn ending_mirrors(
        &self,
        name: &String,
        new: Option<&PolicySpec>,
    ) -> Result<Vec<String>> {
        let [Some(old), new] = self.policy_rows(Some(name), new)? else { return Ok(vec![]) };
        self.settle().await?;
        let mut others = self.core.rows::<MirrorPolicyRow>()?;
        others.retain(|(other, row)| other != name && row.peer == old.peer);
        let mut ending = vec![];
        for (id, mirror) in self.all(&Selection::of_peer(old.peer)).await? {
            tokio::task::consume_budget().await;
            let volume = self.core.row::<VolumeRow>(&id)?;
            let Some(volume) = volume.filter(|_| mirror.is_selected) else { continue };
            let path = self.core.read(|tx| namespace::path_of(tx, &volume))?;
            let selects = self.core.read(|tx| selection::selector(tx, id, &path, &volume))?;
            let stays = others.iter().map(|(_, row)| row).chain(&new).any(&selects);
            if selects(&old) && !stays {
                ending.push(path);
            }
        }
        Ok(ending)
    }

    /// How many volumes each policy mirrors, by its name. It first waits until all changes of
    /// policies have reached the volumes.
    pub(crate) async fn counts_by_policy(&self) -> Result<BTreeMap<String, u32>> {
        self.settle().await?;
        let mut counts: BTreeMap<String, u32> = BTreeMap::new();
        for (_, row) in self.all(&Selection::default()).await? {
            *counts.entry(row.terms.policy.clone()).or_default() +=
                u32::from(row.is_selected && !row.is_secondary());
        }
        // The volumes of an inherited policy record the name that the policy has at the other site,
        // so look the count up by that name.
        let count = |row: &MirrorPolicyRow| counts.get(&row.terms.policy).copied().unwrap_or(0);
        let policies = self.core.rows::<MirrorPolicyRow>()?;
        Ok(policies.into_iter().map(|(name, row)| (name, count(&row))).collect())
    }
}
