//! `ogee cluster upgrade`: shows each daemon's version and finalizes an upgrade.

use super::UpgradeArgs;
use crate::output::{Table, counted};
use crate::{Context, Result};
use ogee_cli_support::fail::ErrorContext;
use ogee_proto::mds as m;
use ogee_reports::versions::UpgradeView;

fn text(view: &UpgradeView) -> String {
    let mut table = Table::new(&["DAEMON", "ID", "ADDRESS", "STATE", "VERSION", "PROTOCOL"]);
    for d in &view.daemons {
        let version = match (&d.version[..], d.up) {
            ("", true) => "older",
            ("", false) => "not known",
            (version, _) => version,
        };
        let state = if d.up { "up" } else { "silent" };
        let row = [d.kind, &d.id.to_string(), &d.addr, state, version, &d.protocol];
        table.row(row.map(str::to_owned));
    }
    for c in &view.clients {
        let version = if c.version.is_empty() { "older" } else { &c.version };
        table.row(["client", "-", &c.client, "up", version, &c.protocol].map(str::to_owned));
    }
    format!("{table}{}", summary(view))
}

fn summary(view: &UpgradeView) -> String {
    let older = view.daemons.iter().filter(|d| d.up && d.level < view.newest).count();
    let silent = view.daemons.iter().filter(|d| !d.up).count();
    match (view.finalised, older, silent) {
            (true, ..) => "finalised: all features are in use".to_owned(),
            (false, 0, 0) => "every daemon runs the new version, and each can still go back; when you are sure that you want to \
                 keep it: ogee cluster upgrade --finalize"
                .to_owned(),
            (false, 0, n) => format!("{} not responding: start the missing daemons with the new version", counted(n, "daemon")),
            (false, n, _) => format!("{} to upgrade: restart one after the other with the new version", counted(n, "daemon")),
        }
}

/// Finalizing fails with `Conflict` if a daemon is older or silent.
pub(super) async fn run(context: &Context, args: UpgradeArgs) -> Result<()> {
    let mds = context.mds()?;
    let request =
        m::UpgradeClusterRequest { finalize: args.finalize, without_silent: args.without_silent };
    let action = if args.finalize { "finalise the upgrade" } else { "show the versions" };
    let versions = mds.upgrade_cluster(request).await.context(action)?;
    context.out.result(&UpgradeView::from(versions), text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_line_says_what_to_do_next() {
        let daemon = |level, up| m::DaemonVersion { level, up, ..m::DaemonVersion::default() };
        let line = |level, daemons| {
            summary(&UpgradeView::from(m::ClusterVersions {
                level,
                newest: 1,
                daemons,
                clients: vec![],
            }))
        };
        let old = daemon(0, true);
        let new = daemon(1, true);
        let silent = daemon(1, false);
        assert!(line(0, vec![old.clone(), new.clone()]).starts_with("1 daemon to upgrade"));
        assert!(line(0, vec![new.clone(), silent]).starts_with("1 daemon not responding"));
        assert!(line(0, vec![new.clone()]).ends_with("ogee cluster upgrade --finalize"));
        assert!(line(1, vec![new]).starts_with("finalised"));
    }
}
