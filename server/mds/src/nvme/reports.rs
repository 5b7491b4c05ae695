//! What NVMe gateways have told this leader, and what follows from that for an export.
//!
//! Invariants: a report applies only to the process that sent it, and an export's state only to the
//! ownership period in which it was reported. A report that arrives out of order changes nothing. A
//! new leader starts empty.

use ogee_common::clock::{self, Instant};
use ogee_common::id::{NvmeExportId, NvmeGatewayId, Term};
use ogee_common::limits::NAME_BYTES_MAX;
use ogee_mds_machine::limits::NVME_HOSTS_MAX;
use ogee_mds_machine::nvme::rows::{NvmeExportRow, NvmeRows};
use ogee_mds_planners::nvme::{
    Awaited, HolderState, LEADER_SEARCH, PathFacts, REPORT_GAP, SILENCE,
};
use ogee_proto::mds::{NvmeExportState, NvmeGatewayReport, NvmeServing};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::oneshot;

/// One process of a gateway.
struct Session {
    incarnation: u64,
    /// The incarnation that it has replaced.
    predecessor: u64,
    sequence: u64,
    heard: Instant,
    /// The time since which `states` has been complete and no report has been missed.
    steady_since: Option<Instant>,
    revision: u64,
    is_stopping: bool,
    /// Dropping this sender ends the long poll of the previous report.
    _open_poll: Option<oneshot::Sender<()>>,
    /// The revision of the rows when it last reported.
    heard_at_revision: u64,
    states: BTreeMap<NvmeExportId, NvmeExportState>,
    /// When this gateway last lost each export without having served it.
    failures: BTreeMap<NvmeExportId, Instant>,
}

#[derive(Default)]
struct ReportsState {
    term: Term,
    since: Option<Instant>,
    sessions: BTreeMap<NvmeGatewayId, Session>,
}

#[derive(Default)]
pub(crate) struct NvmeReports(Mutex<ReportsState>);

impl NvmeReports {
    /// Notes that this node leads in `term`. Discards state from earlier terms.
    pub(crate) fn enter(&self, term: Term) {
        let mut state = self.0.lock();
        if term > state.term {
            *state = ReportsState { term, ..ReportsState::default() };
        }
    }

    /// Takes a report. Returns whether the gateway must send a complete one.
    pub(crate) fn note(
        &self,
        rows: &NvmeRows,
        id: NvmeGatewayId,
        r: &NvmeGatewayReport,
        open_poll: oneshot::Sender<()>,
    ) -> bool {
        let sessions = &mut self.0.lock().sessions;
        sessions.retain(|id, _| rows.gateways.contains_key(id));
        let begin = |predecessor| Session {
            incarnation: r.incarnation,
            predecessor,
            sequence: 0,
            heard: clock::now(),
            steady_since: None,
            revision: 0,
            is_stopping: false,
            _open_poll: None,
            heard_at_revision: 0,
            states: BTreeMap::new(),
            failures: BTreeMap::new(),
        };
        let session = sessions.entry(id).or_insert_with(|| begin(0));
        if session.incarnation != r.incarnation {
            *session = begin(session.incarnation);
        }
        if r.sequence >= session.sequence {
            session.take(rows, id, r);
            session._open_poll = Some(open_poll);
        }
        session.steady_since.is_none()
    }

    pub(crate) fn note_failure(&self, gateway: NvmeGatewayId, export: NvmeExportId) {
        if let Some(session) = self.0.lock().sessions.get_mut(&gateway) {
            session.failures.insert(export, clock::now());
        }
    }

    /// Gives `read` a view of the exports. Call this only while this node can answer gateways,
    /// because their silence is measured from the first call.
    pub(crate) fn view<T>(&self, rows: &NvmeRows, read: impl FnOnce(&NvmeView<'_>) -> T) -> T {
        let mut state = self.0.lock();
        let led_for = state.since.get_or_insert_with(clock::now).elapsed();
        read(&NvmeView { rows, led_for, sessions: &state.sessions })
    }
}

impl Session {
    fn take(&mut self, rows: &NvmeRows, gateway: NvmeGatewayId, r: &NvmeGatewayReport) {
        if self.heard.elapsed() >= REPORT_GAP {
            self.steady_since = None;
        }
        if r.is_complete {
            self.states.clear();
            self.steady_since.get_or_insert_with(clock::now);
        }
        let is_own = |id: &NvmeExportId| {
            rows.exports.get(id).is_some_and(|row| row.paths.contains_key(&gateway))
        };
        if r.revision != self.revision {
            self.states.retain(|id, _| is_own(id));
            self.failures.retain(|id, _| is_own(id));
        }
        for state in r.states.iter().filter(|state| is_own(&NvmeExportId(state.export))) {
            // Truncate and sanitize the text, because it is shown in the operator's terminal and
            // stored in events.
            let problem = &state.problem[..state.problem.floor_char_boundary(2 * NAME_BYTES_MAX)];
            let bounded = NvmeExportState {
                problem: problem.replace(char::is_control, " "),
                allowed: state.allowed.iter().copied().take(NVME_HOSTS_MAX).collect(),
                connected: state.connected.iter().copied().take(NVME_HOSTS_MAX).collect(),
                ..*state
            };
            self.states.insert(NvmeExportId(state.export), bounded);
        }
        self.sequence = r.sequence;
        self.heard = clock::now();
        self.heard_at_revision = rows.revision;
        self.revision = r.revision;
        self.is_stopping = r.stopping;
    }
}

/// The rows, together with the reports.
pub(crate) struct NvmeView<'a> {
    pub(crate) rows: &'a NvmeRows,
    led_for: Duration,
    sessions: &'a BTreeMap<NvmeGatewayId, Session>,
}

impl NvmeView<'_> {
    fn session(&self, gateway: NvmeGatewayId) -> Option<&Session> {
        let incarnation = self.rows.gateways.get(&gateway)?.incarnation;
        self.sessions.get(&gateway).filter(|session| session.incarnation == incarnation)
    }

    /// A gateway that may still be looking for this leader counts as up.
    pub(crate) fn is_up(&self, gateway: NvmeGatewayId) -> bool {
        self.session(gateway)
            .map_or(self.led_for < LEADER_SEARCH, |session| session.heard.elapsed() < SILENCE)
    }

    /// Whether the gateway's present process has replaced this one.
    pub(crate) fn has_replaced(&self, gateway: NvmeGatewayId, incarnation: u64) -> bool {
        self.session(gateway).is_some_and(|session| session.predecessor == incarnation)
    }

    /// Whether a gateway is down, or has applied all changes up to `revision`.
    pub(crate) fn has_applied(&self, gateway: NvmeGatewayId, revision: u64) -> bool {
        !self.is_up(gateway) || self.session(gateway).is_some_and(|it| it.revision >= revision)
    }

    pub(crate) fn export(&self, id: NvmeExportId) -> Option<ExportView<'_>> {
        Some(ExportView { all: self, id, row: self.rows.exports.get(&id)? })
    }

    pub(crate) fn exports(&self) -> impl Iterator<Item = ExportView<'_>> {
        self.rows.exports.iter().map(|(id, row)| ExportView { all: self, id: *id, row })
    }
}

/// One export, with what its gateways say about it.
pub(crate) struct ExportView<'a> {
    pub(crate) all: &'a NvmeView<'a>,
    pub(crate) id: NvmeExportId,
    pub(crate) row: &'a NvmeExportRow,
}

impl ExportView<'_> {
    pub(crate) fn gateways(&self) -> impl Iterator<Item = NvmeGatewayId> {
        self.row.paths.keys().copied()
    }

    pub(crate) fn is_owner(&self, gateway: NvmeGatewayId) -> bool {
        self.row.owner.is_some_and(|owner| owner.gateway == gateway)
    }

    /// The last state that a gateway reported for this export. The gateway may be down.
    fn last_state(&self, gateway: NvmeGatewayId) -> Option<&NvmeExportState> {
        self.all.session(gateway)?.states.get(&self.id)
    }

    /// What the gateways that are up say.
    pub(crate) fn states(&self) -> impl Iterator<Item = (NvmeGatewayId, &NvmeExportState)> {
        let up = self.gateways().filter(|gateway| self.all.is_up(*gateway));
        up.filter_map(|gateway| Some((gateway, self.last_state(gateway)?)))
    }

    fn owner_state(&self) -> Option<&NvmeExportState> {
        let owner = self.row.owner?;
        self.last_state(owner.gateway).filter(|state| state.holder == owner.holder)
    }

    pub(crate) fn holder_state(&self) -> Option<HolderState> {
        let owner = self.row.owner?;
        let is_replaced = self.all.rows.gateways[&owner.gateway].incarnation != owner.incarnation;
        Some(match self.owner_state().map(NvmeExportState::serving) {
            _ if is_replaced => HolderState::Ended,
            Some(NvmeServing::Ended) => HolderState::Ended,
            Some(NvmeServing::Active) => HolderState::Active,
            Some(NvmeServing::Unspecified) | None => HolderState::Attaching,
        })
    }

    /// Whether the export's owner, if it has one, has confirmed `what`. Former owners may not be
    /// fenced yet.
    pub(crate) fn has_confirmed(&self, what: Awaited) -> bool {
        let state = self.owner_state();
        self.row.owner.is_none()
            || match what {
                Awaited::Size => state.map_or(0, |it| it.size_bytes) >= self.row.size_bytes,
                // An owner that has stopped serving cannot confirm a drain, because it does not
                // know the outcome of its writes.
                Awaited::Drain => {
                    let state = state.filter(|it| it.serving() != NvmeServing::Ended);
                    state.map_or(0, |it| it.revision) >= self.row.drain_revision
                }
            }
    }

    /// The state of a gateway through which IO is possible.
    pub(crate) fn active_state(&self) -> Option<&NvmeExportState> {
        let holder = self.row.owner.map(|owner| owner.holder);
        self.states().map(|(_, state)| state).find(|state| {
            state.serving() == NvmeServing::Active
                && state.problem.is_empty()
                && (self.row.snapshot.is_some() || Some(state.holder) == holder)
        })
    }

    /// Whether the gateways that are up have reported in full since the export last changed.
    pub(crate) fn is_freshly_reported(&self) -> bool {
        let mut sessions = self.states().filter_map(|(gateway, _)| self.all.session(gateway));
        sessions.all(|it| it.steady_since.is_some() && it.heard_at_revision >= self.row.revision)
    }

    /// Whether each gateway that is up has put this revision into force.
    pub(crate) fn is_in_force(&self, revision: u64) -> bool {
        self.gateways().all(|gateway| {
            !self.all.is_up(gateway)
                || self.last_state(gateway).is_some_and(|state| state.revision >= revision)
        })
    }

    /// The gateways to which a host is connected.
    pub(crate) fn paths_of(&self, host: u64) -> impl Iterator<Item = NvmeGatewayId> {
        let connected = self.states().filter(move |(_, state)| state.connected.contains(&host));
        connected.map(|(gateway, _)| gateway)
    }

    /// The planner's input for one path. The caller must fill in `owned`.
    pub(crate) fn path_facts(&self, gateway: NvmeGatewayId) -> PathFacts {
        let session = self.all.session(gateway);
        let state = self.last_state(gateway);
        let hosts = self.row.hosts.values().map(|host| host.id);
        PathFacts {
            gateway,
            heard_for: session
                .filter(|session| session.heard.elapsed() < REPORT_GAP)
                .and_then(|session| Some(session.steady_since?.elapsed())),
            is_down: !self.all.is_up(gateway),
            is_stopping: session.is_some_and(|session| session.is_stopping),
            has_problem: state.is_some_and(|state| !state.problem.is_empty()),
            failed_ago: session.and_then(|it| it.failures.get(&self.id)).map(Instant::elapsed),
            hosts: hosts.filter(|id| state.is_some_and(|it| it.connected.contains(id))).collect(),
            owned: 0,
        }
    }

    /// Describes what prevents a host's IO. Returns `None` if nothing does, or while an owner is
    /// attaching.
    pub(crate) fn obstacle(&self) -> Option<String> {
        let name_of = |gateway| &self.all.rows.gateways[&gateway].name;
        if self.active_state().is_some() {
            let owner = self.row.owner?.gateway;
            let (nqn, _) = self.row.hosts.iter().find(|(_, host)| {
                self.paths_of(host.id).next().is_some()
                    && self.paths_of(host.id).all(|gateway| gateway != owner)
            })?;
            return Some(format!("{nqn} is not connected to the owner, {}", name_of(owner)));
        }
        if self.gateways().all(|gateway| !self.all.is_up(gateway)) {
            return Some("none of its gateways reports; see: ogee nvme gateway ls".to_owned());
        }
        match self.row.owner {
            Some(owner) if !self.all.is_up(owner.gateway) => {
                Some(format!("its owner, {}, does not report", name_of(owner.gateway)))
            }
            _ => self.complaint(),
        }
    }

    /// The reason that a gateway has reported for being unable to serve this export.
    pub(crate) fn complaint(&self) -> Option<String> {
        let (gateway, state) = self.states().find(|(_, state)| !state.problem.is_empty())?;
        let name = &self.all.rows.gateways[&gateway].name;
        Some(format!("gateway {name} cannot serve it: {}", state.problem))
    }
}
