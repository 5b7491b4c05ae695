//! Renews a client's certificate through the MDS, once a third of its life has passed.

use crate::mds_client::{MdsCallError, MdsClient};
use futures_util::future::BoxFuture;
use ogee_common::{rng, sim};
use ogee_network::net::{Network, RENEWAL_INTERVAL, TlsError};
use ogee_proto::access::{Holder, store_certificate};

/// After a failure, the next attempt waits for about the certificate's lifetime divided by this.
const RETRY_PART: u32 = 1000;

/// Why a certificate was not renewed. The old one stays in use.
#[derive(Debug, thiserror::Error)]
pub enum RenewalError {
    /// The MDS refused, or did not answer.
    #[error(transparent)]
    Mds(#[from] MdsCallError),
    /// The folder cannot be written.
    #[error(transparent)]
    Folder(#[from] TlsError),
}

pub(super) fn renew_if_due<'a>(
    network: &'a Network,
    mds: &'a MdsClient,
) -> BoxFuture<'a, Result<(), RenewalError>> {
    Box::pin(async move {
        network.tend().await?;
        let (Some(own), Some(dir)) = (network.certificate(), network.tls_dir()) else {
            return Ok(());
        };
        if own.life.is_due() && matches!(own.holder, Holder::Member(_)) {
            let pem = mds.renew_certificate().await?.certificate;
            let dir = dir.to_owned();
            sim::spawn_blocking(move || store_certificate(&dir, &pem)).await.unwrap_or(Ok(()))?;
            network.tend().await?;
        }
        Ok(())
    })
}

/// Runs until the control thread ends.
pub(crate) async fn keep_renewing(network: Network, mds: MdsClient) {
    while let Some(own) = network.certificate() {
        tokio::time::sleep(RENEWAL_INTERVAL).await;
        if let Err(error) = renew_if_due(&network, &mds).await {
            tracing::warn!(
                target: "controlpath",
                error = &error as &dyn std::error::Error,
                "renew the certificate"
            );
            tokio::time::sleep(rng::jitter(own.life.length() / RETRY_PART)).await;
        }
    }
}
