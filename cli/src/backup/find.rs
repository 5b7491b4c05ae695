//! Finds the backup that a command names. If a cluster is configured, a backup can also be named by
//! the current name of its volume.

use super::repo_args::{ReadArgs, repo_failed};
use crate::{Context, Result};
use ogee_snapclone::{Asker, Index, RepoError, Repository};

impl ReadArgs {
    /// Opens the repository and finds a backup. Fails if the cluster does not answer.
    pub(crate) async fn find(&self, context: &Context, text: &str) -> Result<(Repository, Index)> {
        let repo = self.open(context).await?;
        let mds = context.names_cluster().then(|| context.mds()).transpose()?;
        let asker = Asker { mds: mds.as_deref(), tenant: None };
        let index = repo.resolve(text, &asker).await.map_err(repo_failed)?;
        Ok((repo, index))
    }

    /// Like [`ReadArgs::find`], for a command that must also work after the cluster is lost.
    pub(crate) async fn find_to_read(
        &self,
        context: &Context,
        text: &str,
    ) -> Result<(Repository, Index)> {
        let repo = self.open(context).await?;
        let index =
            with_any_cluster(context, async |asker| repo.resolve(text, asker).await).await?;
        Ok((repo, index))
    }
}

/// Runs `ask` with the command's cluster, if one is configured. If that fails, prints a warning and
/// runs it without the cluster.
pub(super) async fn with_any_cluster<T>(
    context: &Context,
    ask: impl AsyncFn(&Asker<'_>) -> std::result::Result<T, RepoError>,
) -> Result<T> {
    if context.names_cluster() {
        if let Ok(mds) = context.mds() {
            match ask(&Asker { mds: Some(&mds), tenant: None }).await {
                Err(e) if e.is_of_cluster() => {}
                answer => return answer.map_err(repo_failed),
            }
        }
        context.out.warn("cannot ask the cluster, so only the names at backup time count");
    }
    ask(&Asker::default()).await.map_err(repo_failed)
}
