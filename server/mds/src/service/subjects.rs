//! [`Subjects`]: creates the parts of the service, and gives each the parts that it uses.
//!
//! Invariant: a subject uses only what was created before it, so there are no circles.

use crate::access::members::Members;
use crate::access::peers::Peers;
use crate::access::tickets::Tickets;
use crate::attach::Attaches;
use crate::chunkservers::disks::DiskRecords;
use crate::chunkservers::heartbeats::Heartbeats;
use crate::chunkservers::registration::Registrar;
use crate::cluster::hosts::Hosts;
use crate::cluster::mds_nodes::MdsNodes;
use crate::cluster::upgrades::Upgrades;
use crate::core::Core;
use crate::core::log::ReplicatedLog;
use crate::health::loads::VolumeLoads;
use crate::health::samples::IoSamples;
use crate::health::scrubs::Scrubs;
use crate::health::status::ClusterHealth;
use crate::health::topology::Topology;
use crate::holds::Holds;
use crate::memory::claims::Claims;
use crate::memory::client_registry::ClientRegistry;
use crate::memory::leases::Leases;
use crate::memory::liveness::Liveness;
use crate::memory::observed_replicas::ObservedReplicas;
use crate::memory::ops::VolumeOps;
use crate::memory::reported_logs::ReportedLogs;
use crate::mirrors::changes::MirrorChanges;
use crate::mirrors::secondary::Secondaries;
use crate::mirrors::settings::MirrorSettings;
use crate::mirrors::source::MirrorSources;
use crate::mirrors::views::MirrorViews;
use crate::nodes::roster_store::RosterStore;
use crate::nodes::watch::NodeWatch;
use crate::notify::notifier::Notifier;
use crate::nvme::exports::NvmeExports;
use crate::nvme::gateways::NvmeGateways;
use crate::nvme::owners::NvmeOwners;
use crate::nvme::reports::NvmeReports;
use crate::placement::failovers::Failovers;
use crate::placement::moves::Moves;
use crate::placement::pool_room::PoolRoom;
use crate::placement::pools::Pools;
use crate::placement::segments::Segments;
use crate::placement::space::{SpaceUsage, Spaces};
use crate::placement::view::Views;
use crate::policies::calls::Policies;
use crate::policies::protection::Protection;
use crate::pool_moves::PoolMoves;
use crate::recovery::copies::MetadataCopies;
use crate::recovery::metadata::MetadataRecovery;
use crate::recovery::salvage::Salvages;
use crate::repositories::Repositories;
use crate::snapshots::calls::Snapshots;
use crate::snapshots::for_backups::BackupSnapshots;
use crate::snapshots::groups::SnapshotGroups;
use crate::snapshots::quiesce::Quiescer;
use crate::tasks::service_tasks::ServiceTasks;
use crate::vms::freezes::Freezes;
use crate::vms::monitors::Monitors;
use crate::vms::restarts::Restarts;
use crate::volumes::backups::LazyVolumes;
use crate::volumes::chains::LayerChains;
use crate::volumes::namespace::Volumes;
use crate::volumes::origins::Origins;
use crate::volumes::taking::Takeovers;
use crate::volumes::trash::Trash;
use ogee_mds_machine::SharedRows;
use std::sync::Arc;
use std::time::Duration;

/// The part of the configuration that the subjects follow.
#[derive(Clone, Copy)]
pub(crate) struct Settings {
    pub(crate) rebuild_after: Duration,
    pub(crate) copysets_max: u32,
    pub(crate) trash_keep: Duration,
    pub(crate) takeover_after: Duration,
}

/// What calls, leader tasks and metrics start from. No subject knows this type.
pub(crate) struct Subjects {
    pub(crate) core: Arc<Core>,
    pub(crate) clients: Arc<ClientRegistry>,
    pub(crate) live: Arc<Liveness>,
    pub(crate) watch: Arc<NodeWatch>,
    pub(crate) mds_nodes: Arc<MdsNodes>,
    pub(crate) upgrades: Arc<Upgrades>,
    pub(crate) usage: Arc<SpaceUsage>,
    pub(crate) views: Arc<Views>,
    pub(crate) segments: Arc<Segments>,
    pub(crate) pools: Arc<Pools>,
    pub(crate) moves: Arc<Moves>,
    pub(crate) disks: Arc<DiskRecords>,
    pub(crate) takeovers: Arc<Takeovers>,
    pub(crate) volumes: Arc<Volumes>,
    pub(crate) trash: Arc<Trash>,
    pub(crate) lazy_volumes: Arc<LazyVolumes>,
    pub(crate) chains: Arc<LayerChains>,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) backup_snapshots: Arc<BackupSnapshots>,
    pub(crate) origins: Arc<Origins>,
    pub(crate) groups: Arc<SnapshotGroups>,
    pub(crate) members: Arc<Members>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) repositories: Arc<Repositories>,
    pub(crate) mirror_views: Arc<MirrorViews>,
    pub(crate) mirror_settings: Arc<MirrorSettings>,
    pub(crate) mirror_sources: Arc<MirrorSources>,
    pub(crate) secondaries: Arc<Secondaries>,
    pub(crate) mirror_changes: Arc<MirrorChanges>,
    pub(crate) tickets: Arc<Tickets>,
    pub(crate) attaches: Arc<Attaches>,
    pub(crate) holds: Arc<Holds>,
    pub(crate) nvme_owners: Arc<NvmeOwners>,
    pub(crate) nvme_exports: Arc<NvmeExports>,
    pub(crate) nvme_gateways: Arc<NvmeGateways>,
    pub(crate) freezes: Arc<Freezes>,
    pub(crate) restarts: Arc<Restarts>,
    pub(crate) service_tasks: Arc<ServiceTasks>,
    pub(crate) pool_moves: Arc<PoolMoves>,
    pub(crate) policies: Arc<Policies>,
    pub(crate) protection: Arc<Protection>,
    pub(crate) loads: Arc<VolumeLoads>,
    pub(crate) health: Arc<ClusterHealth>,
    pub(crate) notifier: Arc<Notifier>,
    pub(crate) topology: Arc<Topology>,
    pub(crate) hosts: Arc<Hosts>,
    pub(crate) samples: Arc<IoSamples>,
    pub(crate) scrubs: Arc<Scrubs>,
    pub(crate) copies: Arc<MetadataCopies>,
    pub(crate) recovery: Arc<MetadataRecovery>,
    pub(crate) salvages: Arc<Salvages>,
    pub(crate) registrar: Arc<Registrar>,
    pub(crate) heartbeats: Arc<Heartbeats>,
}

/// Creates a subject. It shares the fields before the semicolon, and owns those after it.
macro_rules! subject {
    ($type:ident: $($shared:ident),+ $(; $($own:tt)+)?) => {
        Arc::new($type { $($shared: Arc::clone(&$shared),)+ $($($own)+)? })
    };
}

impl Subjects {
    pub(crate) fn new(
        shared: Arc<SharedRows>,
        log: Arc<dyn ReplicatedLog>,
        nodes: Arc<RosterStore>,
        settings: Settings,
    ) -> Arc<Self> {
        let Settings { rebuild_after, copysets_max, trash_keep, takeover_after } = settings;
        let clients = Arc::new(ClientRegistry::default());
        let live = Arc::new(Liveness::default());
        let claims = Arc::new(Claims::default());
        let leases = Arc::new(Leases::default());
        let nvme_reports = Arc::new(NvmeReports::default());
        let monitors = Arc::new(Monitors::default());
        let ops = Arc::new(VolumeOps::default());
        let logs = Arc::new(ReportedLogs::default());
        let observed_replicas = Arc::new(ObservedReplicas::default());
        let watch = Arc::new(NodeWatch::default());
        let spaces = Arc::new(Spaces::default());
        clients.name_nodes(nodes.addrs());
        let enter_term = {
            let clients = clients.clone();
            let live = live.clone();
            let claims = claims.clone();
            let leases = leases.clone();
            let nvme_reports = nvme_reports.clone();
            let monitors = monitors.clone();
            move |term| {
                clients.enter(term);
                live.enter(term);
                claims.enter(term);
                leases.enter(term);
                nvme_reports.enter(term);
                monitors.enter(term);
            }
        };
        let core = Arc::new(Core::new(shared, log, nodes, Box::new(enter_term)));

        let peers = subject!(Peers: core, leases; reports: Default::default());
        let mds_nodes = subject!(MdsNodes: core, clients, watch);
        let upgrades = subject!(Upgrades: core, clients, live, watch, mds_nodes);
        let usage = subject!(SpaceUsage: core, spaces);
        let views = subject!(Views: core, live, spaces; copysets_max);
        let segments = subject!(Segments: core, live, views; memory: Default::default());
        let pool_room = subject!(PoolRoom: core, live, spaces, segments);
        let pools = subject!(Pools: core, live, views, spaces; copysets_max);
        let moves = subject!(Moves: core, live, views; rebuild_after, memory: Default::default());
        let failovers = subject!(Failovers: core, live, logs, watch; probes: Default::default());
        let disks = subject!(DiskRecords: core, live, views; rebuild_after);
        let takeovers = subject!(Takeovers: core, clients, live; takeover_after);
        let volumes = subject!(Volumes: core, clients, takeovers);
        let trash = subject!(Trash:
            core, live, ops, usage, takeovers, volumes; trash_keep, memory: Default::default()
        );
        let lazy_volumes = subject!(LazyVolumes: core, clients, live, logs, segments, volumes);
        let chains = subject!(LayerChains: core; memory: Default::default());
        let quiescer = subject!(Quiescer: core, clients);
        let snapshots = subject!(Snapshots:
            core, clients, ops, takeovers, volumes, trash, quiescer, lazy_volumes, pool_room
        );
        let backup_snapshots = subject!(BackupSnapshots: core, ops; memory: Default::default());
        let origins = subject!(Origins: core, volumes);
        let groups = subject!(SnapshotGroups: core, clients, ops, quiescer);
        let members = subject!(Members: core, clients, takeovers; memory: Default::default());
        let repositories =
            subject!(Repositories: core, leases, members; reports: Default::default());
        let tickets = subject!(Tickets: core);
        let mirror_views = subject!(MirrorViews: core, peers; memory: Default::default());
        let mirror_settings =
            subject!(MirrorSettings: core, mirror_views; turn: Default::default());
        let mirror_sources = subject!(MirrorSources: core, ops, groups, mirror_views);
        let secondaries =
            subject!(Secondaries: core, clients, mirror_views; memory: Default::default());
        let mirror_changes = subject!(MirrorChanges:
            core, mirror_views, secondaries; replies: Default::default()
        );
        let attaches =
            subject!(Attaches: core, clients, live, takeovers, volumes, tickets, secondaries);
        let holds =
            subject!(Holds: core, clients, attaches, tickets; questions: Default::default());
        let nvme_owners = subject!(NvmeOwners:
            core, clients, takeovers, nvme_reports; memory: Default::default()
        );
        let nvme_exports = subject!(NvmeExports: core, clients, takeovers, nvme_owners);
        let nvme_gateways = subject!(NvmeGateways: core, nvme_reports, nvme_owners);
        let freezes = subject!(Freezes: core, monitors; requests: Default::default());
        let restarts =
            subject!(Restarts: core, takeovers, monitors, freezes; troubles: Default::default());
        let service_tasks =
            subject!(ServiceTasks: core, leases, repositories; queues: Default::default());
        let copies = subject!(MetadataCopies: core; memory: Default::default());
        let pool_moves = subject!(PoolMoves:
            core, ops, pool_room, quiescer, holds, service_tasks, copies; turns: Default::default()
        );
        let policies = subject!(Policies: core, leases, mirror_views, repositories);
        let protection = subject!(Protection: core, leases, takeovers; memory: Default::default());
        let loads = subject!(VolumeLoads: core; reports: Default::default());
        let health = subject!(ClusterHealth:
            core, live, mds_nodes, upgrades, views, members, protection, mirror_views, loads,
            nvme_owners, restarts; memory: Default::default()
        );
        let notifier = subject!(Notifier: core, health; outbox: Default::default());
        let hosts = subject!(Hosts: core, live, health);
        let topology = subject!(Topology: core, live, observed_replicas, health);
        let samples = subject!(IoSamples: core, clients, live, volumes, health, topology);
        let scrubs = subject!(Scrubs: core, live);
        let recovery = subject!(MetadataRecovery:
            core, clients, live, mds_nodes; memory: Default::default()
        );
        let salvages = subject!(Salvages: core, clients, live, logs, views, health);
        let registrar = subject!(Registrar:
            core, live, claims, upgrades, views, recovery, salvages
        );
        let heartbeats = subject!(Heartbeats:
            core, live, observed_replicas, spaces, upgrades, moves, members, topology, copies,
            recovery, salvages, registrar, takeovers, failovers
        );

        Arc::new(Self {
            core,
            clients,
            live,
            watch,
            mds_nodes,
            upgrades,
            usage,
            views,
            segments,
            pools,
            moves,
            disks,
            takeovers,
            volumes,
            trash,
            lazy_volumes,
            chains,
            snapshots,
            backup_snapshots,
            origins,
            groups,
            members,
            peers,
            repositories,
            mirror_views,
            mirror_settings,
            mirror_sources,
            secondaries,
            mirror_changes,
            tickets,
            attaches,
            holds,
            nvme_owners,
            nvme_exports,
            nvme_gateways,
            freezes,
            restarts,
            service_tasks,
            pool_moves,
            policies,
            protection,
            loads,
            health,
            notifier,
            topology,
            hosts,
            samples,
            scrubs,
            copies,
            recovery,
            salvages,
            registrar,
            heartbeats,
        })
    }
}
