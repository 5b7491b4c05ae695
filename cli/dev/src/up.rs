//! Creates or extends a dev cluster, and starts its daemons.

use super::ready::{self, Goal, Member};
use super::record::DevClusterRecord;
use super::{certificates, layout, ports};
use crate::{DevCluster, Result};
use ogee_cli_support::fail::{self, OnFile};
use std::path::Path;
use std::time::Duration;

const CHUNKSERVERS_DEFAULT: usize = 3;

/// What the cluster should have. `None` keeps what it has, or takes the default for a new one.
#[derive(Debug, Clone, Default)]
pub struct UpRequest {
    /// The number of chunkservers, which can only grow.
    pub chunkservers: Option<usize>,
    /// The number of MDS nodes.
    pub mds: Option<usize>,
    /// The copysets of its pool.
    pub copysets: Option<u32>,
    /// The number of NVMe/TCP gateways, which can only grow.
    pub nvme_gateways: Option<usize>,
    /// Encrypt all connections.
    pub tls: bool,
    /// Start a new chunkserver in place of one whose data folder is empty.
    pub new_disks: bool,
    /// How long to wait until the cluster serves.
    pub timeout: Duration,
}

/// Starts the daemons that do not run, and waits until the cluster in `dir` serves.
pub async fn up(
    dir: &Path,
    args: &UpRequest,
    warn: &dyn Fn(&str),
) -> Result<(DevCluster, Vec<Member>)> {
    std::fs::create_dir_all(dir).on_file("create", dir)?;
    let root = dir.canonicalize().on_file("open", dir)?;
    let _lock = layout::lock(&root)?;
    let record = record_for(&root, args)?;
    certificates::prepare(&root, &record)?;
    let dev = DevCluster { root, record };
    let cluster = dev.connect("ogee dev up")?;
    let mut members = Vec::new();
    for spec in dev.daemons() {
        // Start new chunkservers one at a time, because the MDS numbers them in order of arrival,
        // and `cs-2` should be chunkserver 2.
        if spec.role == layout::Role::Chunkserver && !spec.log().exists() {
            ready::wait(cluster.mds(), &mut members, warn, args, Goal::Registered).await?;
        }
        spec.prepare(&dev.record.mds, certificates::daemon_tls(&dev, spec.role).as_ref())?;
        members.push(Member::ensure(spec, args.new_disks).await?);
    }
    ready::wait(cluster.mds(), &mut members, warn, args, Goal::Serving).await?;
    for member in &members {
        member.spec.settle()?;
    }
    Ok((dev, members))
}

/// Loads the record, creates or extends it as requested, and saves it.
fn record_for(root: &Path, args: &UpRequest) -> Result<DevClusterRecord> {
    let wanted = args.chunkservers;
    let mds_wanted = args.mds;
    let Some(mut record) = DevClusterRecord::load(root)? else {
        let mds = mds_wanted.unwrap_or(1);
        let chunkservers = wanted.unwrap_or(CHUNKSERVERS_DEFAULT);
        refuse_foreign(root)?;
        let gateways = args.nvme_gateways.unwrap_or(0);
        let mut free = ports::choose(2 * (mds + chunkservers) + 1 + gateways)?.into_iter();
        let record = DevClusterRecord {
            mds: free.by_ref().take(mds).collect(),
            chunkservers: free.by_ref().take(chunkservers).collect(),
            mds_metrics: free.by_ref().take(mds).collect(),
            snapclones: free.by_ref().take(1).collect(),
            nvme_gateways: free.by_ref().take(gateways).collect(),
            chunkserver_metrics: free.collect(),
            tls: args.tls,
        };
        record.save(root)?;
        return Ok(record);
    };
    let nodes = record.mds.len();
    if mds_wanted.is_some_and(|wanted| wanted != nodes) {
        let text = format!("it has {nodes} MDS nodes, which cannot be changed; omit --mds");
        return Err(fail::conflict(text));
    }
    if args.tls && !record.tls {
        let text = "it was created without TLS, which cannot be changed here; omit --tls";
        return Err(fail::conflict(text));
    }
    let have = record.chunkservers.len();
    let chunkservers = growth(have, wanted, "chunkservers")?;
    let gateways = growth(record.nvme_gateways.len(), args.nvme_gateways, "nvme-gateways")?;
    if chunkservers + gateways > 0 {
        let mut free = ports::choose(2 * chunkservers + gateways)?.into_iter();
        record.chunkservers.extend(free.by_ref().take(chunkservers));
        record.nvme_gateways.extend(free.by_ref().take(gateways));
        // Metrics addresses match by position, so do not append to an incomplete list.
        if record.chunkserver_metrics.len() == have {
            record.chunkserver_metrics.extend(free);
        }
        record.save(root)?;
    }
    Ok(record)
}

/// How many daemons to add for this option.
fn growth(have: usize, wanted: Option<usize>, option: &str) -> Result<usize> {
    wanted.unwrap_or(have).checked_sub(have).ok_or_else(|| {
        fail::conflict(format!("it has {have} {option}, and none can be removed; omit --{option}"))
    })
}

/// Refuses to create a cluster in a folder that has daemon data but no record.
fn refuse_foreign(root: &Path) -> Result<()> {
    let found = ["mds-1", "cs-1"].into_iter().find(|name| root.join(name).exists());
    let Some(name) = found else { return Ok(()) };
    let root = root.display();
    Err(fail::conflict(format!("{root} holds {name} but no dev.toml; choose another folder")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorKind;

    fn args(chunkservers: Option<usize>, mds: Option<usize>) -> UpRequest {
        UpRequest { chunkservers, mds, ..UpRequest::default() }
    }

    #[test]
    fn ports_are_kept_and_chunkservers_are_only_added() {
        let dir = tempfile::tempdir().expect("a folder");
        let root = dir.path().to_owned();
        let first = record_for(&root, &args(None, None)).expect("made");
        assert_eq!((first.mds.len(), first.chunkservers.len()), (1, 3));
        assert_eq!(record_for(&root, &args(None, None)).expect("kept"), first);
        assert_eq!(record_for(&root, &args(Some(3), Some(1))).expect("kept"), first);
        let more = record_for(&root, &args(Some(5), None)).expect("extended");
        assert_eq!(
            (&more.mds, &more.chunkservers[..3], more.chunkservers.len()),
            (&first.mds, &first.chunkservers[..], 5)
        );
        assert_eq!(
            (&more.mds_metrics, &more.chunkserver_metrics[..3]),
            (&first.mds_metrics, &first.chunkserver_metrics[..])
        );
        assert_eq!((more.mds_metrics.len(), more.chunkserver_metrics.len()), (1, 5));
        let encrypted = UpRequest { tls: true, ..args(None, None) };
        for refused in [args(Some(4), None), args(None, Some(3)), encrypted] {
            assert_eq!(
                record_for(&root, &refused).expect_err("refused").kind(),
                ErrorKind::Conflict
            );
        }
        assert_eq!(DevClusterRecord::load(&root).expect("read"), Some(more));
    }

    #[test]
    fn a_folder_with_an_outsiders_data_is_left_alone() {
        let dir = tempfile::tempdir().expect("a folder");
        std::fs::create_dir(dir.path().join("cs-1")).expect("made");
        let error = record_for(dir.path(), &args(None, None)).expect_err("refused");
        assert!(error.chain().contains("cs-1"), "{}", error.chain());
    }
}
