//! What `ogee repo` prints. Invariant: it is made from the MDS's listing, which has no secrets.

use crate::output::{fields, joined, or_dash, table};
use ogee_proto::mds as m;
use serde::Serialize;
use std::path::PathBuf;

#[derive(Debug, Serialize)]
pub(super) struct RepoView {
    pub(super) name: String,
    /// `ok`, `failing` on some host, `checking`, `keys-lost`, or `unknown` without a snapclone.
    pub(super) state: &'static str,
    /// Absent if only the snapclones' own configuration defines it, or the caller may not see it.
    #[serde(flatten)]
    pub(super) settings: Option<SettingsView>,
    pub(super) policies: Vec<String>,
    pub(super) lazy_restores: u64,
    pub(super) hosts: Vec<HostView>,
    /// For `repo add`: whether the command has created the repository.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) created: Option<bool>,
    /// The recovery file that the command has written.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) saved: Option<PathBuf>,
}

#[derive(Debug, Serialize)]
pub(super) struct SettingsView {
    id: String,
    url: String,
    endpoint: Option<String>,
    region: Option<String>,
    virtual_hosts: bool,
    own_ca: bool,
    encrypted: bool,
    /// Set if each host reads the key from a file.
    key_file: Option<String>,
    stores_credentials: bool,
    credentials_file: Option<String>,
    profile: Option<String>,
    for_tenant_volumes: bool,
}

/// What the snapclone of one host has found.
#[derive(Debug, Serialize)]
pub(super) struct HostView {
    host: String,
    /// `ok`, `failing` or `checking`.
    state: &'static str,
    /// Whether this snapclone takes the repository's settings from its own configuration file
    /// instead of from the cluster.
    local: bool,
    error: Option<String>,
}

fn present(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

impl From<m::RepositorySpec> for SettingsView {
    fn from(spec: m::RepositorySpec) -> Self {
        Self {
            encrypted: spec.is_encrypted(),
            id: spec.id,
            url: spec.url,
            endpoint: present(spec.endpoint),
            region: present(spec.region),
            virtual_hosts: spec.virtual_hosts,
            own_ca: !spec.ca_pem.is_empty(),
            key_file: present(spec.key_file),
            stores_credentials: spec.stores_credentials,
            credentials_file: present(spec.credentials_file),
            profile: present(spec.profile),
            for_tenant_volumes: spec.for_tenant_volumes,
        }
    }
}

impl From<m::RepositoryCheck> for HostView {
    fn from(check: m::RepositoryCheck) -> Self {
        let state = match (check.is_done, check.error.is_empty()) {
            (false, _) => "checking",
            (true, true) => "ok",
            (true, false) => "failing",
        };
        Self { host: check.host, state, local: check.is_local, error: present(check.error) }
    }
}

impl From<m::ListedRepository> for RepoView {
    fn from(listed: m::ListedRepository) -> Self {
        let hosts = Vec::from_iter(listed.checks.into_iter().map(HostView::from));
        let is_on_a_host = |state: &&str| hosts.iter().any(|host| host.state == *state);
        let worst = ["failing", "checking", "ok"].into_iter().find(is_on_a_host);
        Self {
            name: listed.name,
            state: if listed.lacks_secrets { "keys-lost" } else { worst.unwrap_or("unknown") },
            settings: listed.spec.map(Into::into),
            policies: listed.policies,
            lazy_restores: listed.lazy_restores,
            hosts,
            created: None,
            saved: None,
        }
    }
}

impl SettingsView {
    fn lines(&self) -> Vec<(&'static str, String)> {
        let on_hosts = |file: &String| format!("in {file} on each host");
        let key = match (&self.key_file, self.encrypted) {
            (Some(file), _) => on_hosts(file),
            (None, true) => "stored in the cluster".to_owned(),
            (None, false) => "none; backups are not encrypted".to_owned(),
        };
        let credentials = match (&self.credentials_file, self.stores_credentials) {
            (Some(file), _) => on_hosts(file),
            (None, true) => "stored in the cluster".to_owned(),
            (None, false) => "from each host's environment or role".to_owned(),
        };
        let mut lines = vec![("location", self.url.clone())];
        lines.extend(self.endpoint.clone().map(|endpoint| ("endpoint", endpoint)));
        lines.extend(self.region.clone().map(|region| ("region", region)));
        if self.url.starts_with("s3:") {
            lines.push(("credentials", credentials));
        }
        lines.extend(self.profile.clone().map(|profile| ("profile", profile)));
        lines.push(("key", key));
        if self.for_tenant_volumes {
            lines.push(("hypervisors", "get the keys also for tenants' volumes".to_owned()));
        }
        lines
    }
}

impl RepoView {
    fn policy_list(&self) -> String {
        or_dash(present(joined(&self.policies, ", ")))
    }

    pub(super) fn text(&self) -> String {
        let origin = match self.created {
            Some(true) => " (created)",
            Some(false) => " (it existed)",
            None => "",
        };
        let mut lines = vec![("repository", format!("{}{origin}", self.name))];
        lines.extend(self.settings.iter().flat_map(SettingsView::lines));
        lines.push(("policies", self.policy_list()));
        if self.lazy_restores > 0 {
            lines.push(("lazy restores", self.lazy_restores.to_string()));
        }
        lines.push(("state", self.state.to_owned()));
        for HostView { host, state, local, error } in &self.hosts {
            let source = if *local { " (by its own snapclone.toml)" } else { "" };
            lines.push(("host", format!("{host}{source}: {}", error.as_deref().unwrap_or(state))));
        }
        let Some(path) = &self.saved else { return fields(&lines) };
        format!(
            "{}\n\nCopy {} to a safe place outside this site, and then delete it here.\n\
             It has the keys, and a restore without this cluster needs it.",
            fields(&lines).trim_end(),
            path.display()
        )
    }
}

pub(super) fn table_of(views: &[RepoView]) -> String {
    if views.is_empty() {
        return "no repositories; see: ogee repo add --help".to_owned();
    }
    let usable = |view: &RepoView| view.hosts.iter().filter(|host| host.state == "ok").count();
    let rows = table(views)
        .column("REPOSITORY", |view| &view.name)
        .column("LOCATION", |view| or_dash(view.settings.as_ref().map(|it| &it.url)))
        .column("STATE", |view| view.state)
        .column("USABLE ON", |view| format!("{} of {} hosts", usable(view), view.hosts.len()))
        .column("POLICIES", RepoView::policy_list);
    rows.to_string().trim_end().to_owned()
}
