//! The options that select volumes for a policy.
//!
//! Invariant: an option changes only what it names. Removing the last condition never makes a
//! policy select all volumes, because it might then mirror them all to its peer.

use crate::connect::Mds;
use crate::{Result, names};
use clap::Args;
use ogee_cli_support::fail;
use ogee_cli_support::lookup::stat;
use ogee_common::name::{VolumePath, parse_id};
use ogee_proto::mds::VolumeFilter;

// Selects volumes for a new policy, or adds to the selection of an existing one.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct VolumeChoice {
    /// Select all volumes, also those that are made later
    #[arg(long, conflicts_with_all = ["folder", "label", "tenant"])]
    all: bool,
    /// Select the volumes in or below this folder; may be repeated
    #[arg(long)]
    folder: Vec<String>,
    /// Select only volumes with this label; if repeated, they need all
    #[arg(long, value_name = "KEY=VALUE", value_parser = names::label)]
    label: Vec<(String, String)>,
    /// Select only this tenant's volumes
    #[arg(long, value_parser = names::plain)]
    tenant: Option<String>,
    /// Leave out the volumes with this label; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = names::label)]
    except_label: Vec<(String, String)>,
    /// Also select this volume, whatever it is called later; may be repeated
    #[arg(long, value_parser = VolumePath::parse)]
    volume: Vec<VolumePath>,
}

// Removes parts of an existing policy's selection.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct Removals {
    /// Stop selecting this folder; may be repeated
    #[arg(long, value_name = "FOLDER")]
    remove_folder: Vec<String>,
    /// Drop the --label or --except-label with this key; may be repeated
    #[arg(long, value_name = "KEY")]
    remove_label: Vec<String>,
    /// Stop selecting a volume that was added with --volume; may be repeated
    #[arg(long, value_name = "VOLUME", value_parser = VolumePath::parse)]
    remove_volume: Vec<VolumePath>,
    /// Drop --all, the folders, the labels and the tenant; what --volume has selected stays
    #[arg(long, conflicts_with_all = ["remove_folder", "remove_label"])]
    remove_filter: bool,
}

impl VolumeChoice {
    /// A new policy must select something.
    pub(crate) fn require(&self, action: &str) -> Result<()> {
        if self.has_filter() || !self.volume.is_empty() {
            return Ok(());
        }
        let how = "select its volumes: --all, --folder, --label, --tenant or --volume";
        Err(fail::usage(format!("{action}: {how}")))
    }

    /// Applies the removals and then these options to a policy's filter and volume ids.
    pub(crate) async fn apply(
        &self,
        removals: &Removals,
        mds: &Mds,
        filter: &mut Option<VolumeFilter>,
        volumes: &mut Vec<u64>,
    ) -> Result<()> {
        *filter = self.changed_filter(removals, filter.take())?;
        for path in &removals.remove_volume {
            // The policy may still list a volume that has been deleted.
            let id = match parse_id(path.as_str()) {
                Some(id) => id,
                None => stat(mds, path).await?.id,
            };
            if !volumes.contains(&id) {
                return Err(fail::usage(format!(
                    "the policy does not select {path} by --volume; to leave out a volume that a \
                     folder or --all selects, give it a label and use --except-label"
                )));
            }
            volumes.retain(|other| *other != id);
        }
        for path in &self.volume {
            volumes.push(stat(mds, path).await?.id);
        }
        if filter.is_none() && volumes.is_empty() {
            let advice = "add another selection, or remove the policy with rm";
            return Err(fail::usage(format!("the policy would select no volume; {advice}")));
        }
        Ok(())
    }

    const fn has_filter(&self) -> bool {
        self.all || !self.folder.is_empty() || !self.label.is_empty() || self.tenant.is_some()
    }

    fn changed_filter(
        &self,
        removals: &Removals,
        old: Option<VolumeFilter>,
    ) -> Result<Option<VolumeFilter>> {
        let mut filter = old.clone().filter(|_| !removals.remove_filter).unwrap_or_default();
        removals.apply(&mut filter)?;
        if self.all {
            filter = VolumeFilter { except_labels: filter.except_labels, ..Default::default() };
        }
        for folder in self.folder.iter().map(|folder| folder.trim_end_matches('/').to_owned()) {
            if !filter.folders.contains(&folder) {
                filter.folders.push(folder);
            }
        }
        filter.labels.extend(unique(&self.label)?);
        filter.except_labels.extend(unique(&self.except_label)?);
        filter.tenant = self.tenant.clone().unwrap_or(filter.tenant);
        let has_lost_all_folders = !removals.remove_folder.is_empty() && filter.folders.is_empty();
        let remains = old.is_some_and(|old| {
            let has_become_all = has_conditions(&old) && !has_conditions(&filter);
            !(removals.remove_filter || has_lost_all_folders || has_become_all)
        });
        if remains || self.has_filter() {
            Ok(Some(filter))
        } else if self.except_label.is_empty() {
            Ok(None)
        } else {
            Err(fail::usage("--except-label needs --all, --folder, --label or --tenant"))
        }
    }
}

impl Removals {
    /// Removes conditions from a filter. Fails for a condition that the filter does not have, which
    /// is usually a typing error.
    fn apply(&self, filter: &mut VolumeFilter) -> Result<()> {
        let missing = |what| Err(fail::usage(format!("the policy has no {what} to remove")));
        for folder in self.remove_folder.iter().map(|folder| folder.trim_end_matches('/')) {
            if !filter.folders.iter().any(|known| known == folder) {
                return missing(format!("folder {folder}"));
            }
            filter.folders.retain(|known| known != folder);
        }
        for key in &self.remove_label {
            if filter.labels.remove(key).or(filter.except_labels.remove(key)).is_none() {
                return missing(format!("label with the key {key}"));
            }
        }
        Ok(())
    }
}

/// Whether a filter selects less than all volumes, apart from its exceptions.
fn has_conditions(filter: &VolumeFilter) -> bool {
    !(filter.folders.is_empty() && filter.labels.is_empty() && filter.tenant.is_empty())
}

/// Collects labels, and fails for a repeated key, so that a second value does not silently replace
/// the first.
fn unique(pairs: &[(String, String)]) -> Result<ogee_sdk::Labels> {
    let mut labels = ogee_sdk::Labels::new();
    for (key, value) in pairs {
        if labels.insert(key.clone(), value.clone()).is_some() {
            return Err(fail::usage(format!(
                "label {key} is given twice; a policy takes one value"
            )));
        }
    }
    Ok(labels)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Edit {
        #[command(flatten)]
        choice: VolumeChoice,
        #[command(flatten)]
        removals: Removals,
    }

    /// The filter after these edits, which are separated by semicolons, as `policy ls` shows it.
    fn after(edits: &str) -> Result<String> {
        let mut filter = None;
        for edit in edits.split("; ") {
            let edit = Edit::parse_from(["ogee"].into_iter().chain(edit.split(' ')));
            filter = edit.choice.changed_filter(&edit.removals, filter)?;
        }
        Ok(filter.map_or("none".to_owned(), |it| crate::policy::text::filter("p", &it)))
    }

    #[test]
    fn an_edit_changes_only_what_it_names_and_a_removal_never_selects_everything() {
        for (edits, expected) in [
            ("--folder a; --volume v", "all in a/"),
            ("--folder a --except-label x=1; --folder b/", "all in a/ or b/ except x=1"),
            ("--folder a --except-label x=1; --all", "all except x=1"),
            ("--folder a; --label x=1; --label x=2", "all in a/ with x=2"),
            ("--folder a --folder b; --remove-folder a/", "all in b/"),
            ("--folder a --label x=1; --remove-folder a --folder b", "all in b/ with x=1"),
            ("--folder a --label x=1; --remove-folder a", "none"),
            ("--folder a --label x=1; --remove-label x", "all in a/"),
            ("--label x=1; --remove-label x", "none"),
            ("--all --except-label x=1; --remove-label x", "all"),
            ("--all; --remove-filter", "none"),
            ("--tenant t; --remove-filter --folder a", "all in a/"),
        ] {
            assert_eq!(after(edits).expect(edits), expected, "{edits}");
        }
        for edits in ["--all; --remove-folder a", "--all; --remove-label x", "--except-label x=1"] {
            assert!(after(edits).is_err(), "{edits}");
        }
    }
}
