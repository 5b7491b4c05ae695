//! Checks for a host that has been in a cluster before.
//!
//! Invariant: a used disk gets a new, empty MDS only with `--new-mds`, and only while no node of
//! its old MDS answers. Otherwise two clusters would share it (`docs/internals/rivals.md`).

use crate::plan::{SetupPlan, SetupRequest};
use crate::{Result, USER, within};
use ogee_chunkserver::daemon::UsedDisk;
use ogee_cli_support::fail;
use ogee_network::net::Address;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

fn how_to_join(request: &SetupRequest) -> &'static str {
    match request.tls {
        Some(_) => "--token TOKEN (on one of its hosts: ogee access invite storage)",
        None => "--join ADDRESS",
    }
}

/// Refuses a plan that would split a cluster, or whose daemons could not open their old files.
/// `user` is the id of the daemons' user.
pub(crate) async fn check(
    root: &Path,
    request: &SetupRequest,
    plan: &SetupPlan,
    user: u32,
) -> Result<()> {
    let mds_dir = std::fs::read_dir(within(root, &plan.mds_dir));
    let has_mds_data =
        mds_dir.is_ok_and(|files| files.flatten().any(|file| file.file_name() != "lost+found"));
    let is_alone = plan.nodes.len() == 1 && (plan.is_new_host || !has_mds_data);
    let mut old_nodes = plan.former_nodes.clone();
    let mut first = None;
    for dir in &plan.data_dirs {
        let path = within(root, dir);
        let Some(disk) = UsedDisk::peek(&path) else { continue };
        old_nodes.extend(disk.mds);
        let shown = dir.display();
        if is_alone && !request.new_mds {
            return Err(fail::conflict(format!(
                "{shown} holds the data of a cluster; to join it again, add {}; only if most of \
                 its MDS nodes are lost permanently, add --new-mds",
                how_to_join(request)
            )));
        }
        if let Some(cluster) = disk.cluster {
            let (known, other) = *first.get_or_insert((cluster, dir));
            if known != cluster {
                return Err(fail::conflict(format!(
                    "{} and {shown} hold the data of different clusters, and a host serves only \
                     one; see: ogee setup --help",
                    other.display()
                )));
            }
        }
        // A reinstalled system, or the disk's former host, may have given the daemons' user another
        // uid.
        let is_named = request.disks.iter().any(|disk| disk.data_dir == *dir);
        if (plan.is_new_host || is_named) && path.metadata().is_ok_and(|found| found.uid() != user)
        {
            return Err(fail::conflict(format!(
                "{shown} belongs to another user; first run: chown -R {USER}: {shown}"
            )));
        }
    }
    if !request.new_mds {
        return Ok(());
    }
    refuse_running(request, plan, &old_nodes).await?;
    if has_mds_data {
        return Err(fail::conflict(format!(
            "{0} holds an MDS node; if its MDS has lost the majority permanently, first run: mv -T \
             {0} {0}.old",
            plan.mds_dir.display()
        )));
    }
    Ok(())
}

async fn refuse_running(request: &SetupRequest, plan: &SetupPlan, old: &[Address]) -> Result<()> {
    let addrs = old.iter().chain(&plan.nodes).map(ToString::to_string).collect();
    let Some(addr) = ogee_mds::first_alive(addrs).await else { return Ok(()) };
    let instead = match plan.is_new_host {
        true => format!("replace --new-mds by {}", how_to_join(request)),
        false => "omit --new-mds".to_owned(),
    };
    Err(fail::conflict(format!(
        "an MDS node runs at {addr}; if `ogee admin mds ls` answers there, {instead}; otherwise first \
         stop it: systemctl stop ogee-mds"
    )))
}
