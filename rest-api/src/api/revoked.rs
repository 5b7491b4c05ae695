//! [`RevokedNames`]: the console's copy of the names that the cluster has revoked.
//!
//! The MDS refuses every call on behalf of a revoked name, but the console answers some routes from
//! its own state. The router therefore checks each request against this copy. It does not ask the
//! MDS for each request, because the console must remain usable while the MDS is down.

use super::Api;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct RevokedNames(Mutex<BTreeSet<String>>);

impl RevokedNames {
    pub(super) fn contains(&self, name: &str) -> bool {
        self.0.lock().contains(name)
    }
}

/// Keeps the names up to date until `api` is dropped. Names are only added, because a revocation
/// is permanent.
pub(super) async fn follow(api: Weak<Api>) {
    while let Some(api) = api.upgrade() {
        match api.mds.list_members().await {
            Ok(members) => api.revoked.0.lock().extend(members.revoked),
            Err(error) => tracing::debug!(target: "controlpath", %error, "list the revoked names"),
        }
        drop(api);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
