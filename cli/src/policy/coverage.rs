//! Warns when a new name or label takes a volume out of a policy or ends its mirror.
//!
//! Policies select volumes by folder and label, so these changes can cost a volume its protection
//! without mentioning any policy. They delete no copy and can be undone, so a warning is enough.

use crate::Context;
use ogee_common::name::id_text;
use ogee_proto::mds as m;

/// The policies and the mirror that protect one volume.
pub(crate) struct Coverage {
    volume: u64,
    path: String,
    policies: Vec<String>,
    /// The peer and the policy that mirrors it.
    mirror: Option<(String, String)>,
}

impl Coverage {
    /// The current coverage of a volume. `None` if the MDS fails to answer, in which case the
    /// change itself will report the error.
    pub(crate) async fn of(context: &Context, path: &str) -> Option<Self> {
        let mds = context.mds().ok()?;
        let request = m::ListProtectionRequest { path: path.to_owned(), ..Default::default() };
        let found = mds.list_protection(request).await.ok()?.volumes.pop()?;
        let paths = vec![id_text(found.volume)];
        let selection = Some(m::MirrorSelection { paths, ..Default::default() });
        let mirrors = mds.list_mirrors(m::ListMirrorsRequest { selection, after: 0 }).await.ok()?;
        let mirror = mirrors.mirrors.into_iter().next().map(|it| (it.peer, it.policy));
        let m::Protection { volume, path, policies, .. } = found;
        Some(Self { volume, path, policies, mirror })
    }

    /// Compares the coverage from before a change with the present one.
    pub(crate) async fn warn_of_losses(before: Option<Self>, context: &Context) {
        let Some(before) = before else { return };
        let Some(now) = Self::of(context, &id_text(before.volume)).await else { return };
        let path = &now.path;
        for policy in before.policies.iter().filter(|policy| !now.policies.contains(policy)) {
            context.out.warn_of_loss(&format!(
                "policy {policy} no longer covers {path}; to keep it covered, run: ogee policy \
                 set {policy} --volume {path}"
            ));
        }
        let stays = |peer: &String| now.mirror.as_ref().is_some_and(|(now, _)| now == peer);
        if let Some((peer, policy)) = before.mirror.filter(|(peer, _)| !stays(peer)) {
            context.out.warn_of_loss(&format!(
                "{path} is no longer mirrored to {peer}; to mirror it again, run: ogee policy set \
                 {policy} --volume {path}"
            ));
        }
    }
}
