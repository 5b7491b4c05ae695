//! What to do about each kind of problem. The guide's page is the only source, so the command, the
//! console and the guide cannot disagree.

use ogee_proto::mds::{ProblemKind, Severity};

const PAGE: &str = include_str!("../../../docs/guide/problems.md");

/// The first paragraph of the kind's section, on one line. Commands are in backticks. Empty for a
/// kind that only a newer MDS knows.
///
/// A development cluster has no hosts or systemd units, so its stopped daemons and lost data
/// folders have a remedy of their own.
pub fn remedy(kind: ProblemKind, is_development: bool) -> String {
    use ProblemKind::*;
    let needs_restart = matches!(
        kind,
        OnlyCopyDown
            | CopysetsStopped
            | ChunkserverSilent
            | ChunkserverFailed
            | DiskMissing
            | MdsAtRisk
            | MdsNodeSilent
    );
    let heading = match is_development && needs_restart {
        true => "## On a development cluster".to_owned(),
        false => format!("### {kind}"),
    };
    let section = PAGE.split_once(&format!("\n{heading}\n\n")).map_or("", |(_, rest)| rest);
    section.lines().take_while(|line| !line.is_empty()).collect::<Vec<_>>().join(" ")
}

/// A headline of a few words.
pub const fn title(kind: ProblemKind) -> &'static str {
    use ProblemKind::*;
    match kind {
        OnlyCopyDown => "The only current copy is down",
        CopysetsStopped => "Too many replicas are down",
        DiskFull => "A disk is full",
        IoWaits => "IO is waiting",
        NvmeUnserved => "An NVMe export has no path",
        DataLost => "Data is lost",
        PagesLost => "Pages are damaged on every replica",
        ReadsFail => "Reads are failing",
        PagesDamaged => "Damaged pages await repair",
        ReplicasDiffer => "Replicas differ",
        MetadataOutdated => "The metadata is outdated",
        LinkLossy => "A link loses packets",
        LinkBroken => "A link is broken",
        ChunkserverSilent => "A chunkserver does not answer",
        MdsAtRisk => "The MDS cannot lose another node",
        MdsDiskFull => "The disk of an MDS node is full",
        MdsDiskLow => "The disk of an MDS node is nearly full",
        ReportsAwaited => "Waiting for the chunkservers to report",
        CertificateExpiring => "A certificate expires soon",
        JobFailing => "A background job is failing",
        NotifyFailing => "Notifications are not delivered",
        VmDown => "A VM is not being restarted",
        VmUnprotected => "A VM could not be restarted elsewhere",
        DiskLost => "A disk is lost",
        DiskFailed => "A disk has failed",
        DiskHung => "A disk does not respond",
        DiskMissing => "A disk is missing",
        ChunkserverFailed => "A chunkserver cannot start",
        DiskFailing => "A disk is failing",
        DiskFullDegraded => "A full disk has fallen behind",
        CopysetsUnknown => "The state of some replicas is unknown",
        OneCopy => "Only one copy is current",
        NoArbiter => "Two hosts have no arbiter",
        CopysetsAtRisk => "One more failure would stop IO",
        ReplicasStuck => "Replicas are not catching up",
        NoDisks => "The cluster has no disks",
        NoCopysets => "No pool can store volumes",
        TooFewReplicas => "A pool has too few replicas",
        SharedFailureDomain => "Replicas share a failure domain",
        GuestRefused => "A guest was refused its disk",
        NvmePathDown => "An NVMe gateway is down",
        ClientSilent => "A client does not answer",
        IoSlow => "IO is slow",
        BackupDamaged => "A backup is damaged",
        BackupsFailing => "Backups are failing",
        MirrorConflict => "The sites of a mirror disagree",
        MirrorDiffers => "A mirror's data differs",
        MirrorLate => "A mirror is behind",
        CopysetsDegraded => "Some data has fewer replicas",
        MdsNodeSilent => "An MDS node does not answer",
        Maintenance => "A host is in maintenance",
        ClockSkew => "A host's clock is wrong",
        LinkFull => "A link is overloaded",
        DiskFlapping => "A disk keeps dropping out",
        DiskDrained => "A drained disk can be removed",
        DiskWorn => "A drive is wearing out",
        DiskSlow => "A disk is slow",
        DiskLow => "A disk is low on space",
        DiskNearlyFull => "A disk is nearly full",
        IdentityAtLimit => "A client has reached its connection limit",
        TenantBackupsFailing => "A tenant's backups are failing",
        TenantClientTrouble => "A tenant's client reports trouble",
        VolumesUncovered => "Some volumes have no backup policy",
        MirrorIncomplete => "A VM is only partly mirrored",
        Orphans => "Some replicas belong to no volume",
        Upgrading => "An upgrade is in progress",
        Unspecified => "A problem that only a newer version knows",
    }
}

/// What guests notice of a problem: `waiting`, `errors`, `slow`, `down` or `none`.
pub const fn effect_on_guests(kind: ProblemKind, severity: Severity) -> &'static str {
    use ProblemKind::*;
    match (kind, severity) {
        (DataLost | PagesLost | ReadsFail, _) => "errors",
        (GuestRefused | ClientSilent | TenantClientTrouble, _) | (_, Severity::Stalled) => {
            "waiting"
        }
        (IoSlow | LinkFull | LinkLossy | DiskSlow, _) => "slow",
        (VmDown, _) => "down",
        _ => "none",
    }
}

/// The kind's section, relative to the folder of the guide.
pub fn guide(kind: ProblemKind) -> String {
    format!("problems.md#{kind}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_has_a_section_that_begins_with_a_remedy() {
        let lacks = |kind: &&ProblemKind| {
            let remedies = [false, true].map(|is_development| remedy(**kind, is_development));
            remedies.iter().any(|text| text.is_empty() || text.contains("]("))
        };
        let lacking: Vec<_> = ProblemKind::ALL.iter().filter(lacks).collect();
        assert!(lacking.is_empty(), "{lacking:?} need a first paragraph without links");
        for heading in PAGE.lines().filter_map(|line| line.strip_prefix("### ")) {
            assert!(ProblemKind::parse(heading).is_some(), "{heading} is no kind");
        }
    }
}
