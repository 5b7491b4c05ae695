//! The OpenAPI 3.1 document of the REST API, made from the handlers and views.
//!
//! `docs/openapi.json` is the same document, checked in; the test below fails when they differ, and
//! writes it with `OGEE_UPDATE_OPENAPI=1`.

use super::problem::PROBLEM_JSON;
use super::{
    backups, cluster, hosts, mirrors, nvme, peers, policies, pool_moves, pools, router, snapshots,
    tasks, tenants, volumes,
};
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityScheme};
use utoipa::openapi::{Content, Ref, ResponseBuilder};
use utoipa::openapi::{RefOr, Required, Schema};
use utoipa::{Modify, OpenApi};

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Ogee", version = "1", license(name = "Apache-2.0", identifier = "Apache-2.0"),
        description = "Volumes, snapshots, clones, backups and the cluster. docs/guide/rest-api.md says what is promised.",
    ),
    paths(
        router::health,
        volumes::list_volumes, volumes::create_volume, volumes::create_clone, volumes::get_volume,
        volumes::delete_volume, volumes::resize_volume, volumes::rename_volume, volumes::set_limits,
        volumes::label_volume, volumes::detach_volume, volumes::flatten_volume,
        volumes::hand_over_volume,
        volumes::stop_flatten, volumes::list_trash, volumes::restore_from_trash,
        volumes::purge_from_trash, snapshots::create_snapshot,
        snapshots::create_snapshot_group, snapshots::list_snapshots, snapshots::list_all_snapshots,
        snapshots::get_snapshot, snapshots::label_snapshot, snapshots::delete_snapshot,
        snapshots::rollback_volume, cluster::get_load, cluster::get_me, cluster::get_status,
        cluster::get_outage, cluster::list_events, cluster::list_chunkservers, cluster::set_out,
        cluster::get_moves, cluster::get_rebalance, cluster::set_rebalance, cluster::get_versions,
        cluster::get_space, cluster::watch_io, cluster::list_usage,
        hosts::list_hosts, hosts::set_host_out, hosts::begin_maintenance, hosts::end_maintenance,
        backups::repositories, backups::list, backups::create, backups::get, backups::remove, backups::verify, backups::gc, backups::restore,
        tenants::list_tenants, tenants::set_tenant, tenants::remove_tenant, tenants::assign_volume,
        tenants::share_snapshot, tenants::list_invitations, tenants::cancel_invitation,
        pools::list_pools, pools::create_pool, pools::set_pool, pools::remove_pool,
        tasks::list, tasks::get, tasks::cancel,
        policies::create, policies::list, policies::get, policies::set, policies::delete,
        policies::run, policies::protection,
        pool_moves::plan_move, pool_moves::move_volume,
        peers::list_peers, peers::invite_peer, peers::add_peer, peers::set_peer, peers::revoke_peer,
        peers::remove_peer, peers::list_standby_settings, peers::set_standby,
        mirrors::list_mirror_policies, mirrors::create_mirror_policy,
        mirrors::replace_mirror_policy, mirrors::remove_mirror_policy,
        mirrors::list_mirrors, mirrors::change_mirrors, mirrors::end_rehearsal,
        nvme::list_nvme_exports, nvme::create_nvme_export, nvme::get_nvme_export,
        nvme::change_nvme_export, nvme::delete_nvme_export, nvme::get_nvme_connection,
        nvme::list_nvme_gateways, nvme::forget_nvme_gateway,
    ),
    modifiers(&Common),
    security(("token" = [])),
)]
struct Document;

/// Adds what all operations share: the bearer token, and problems.
struct Common;

impl Modify for Common {
    fn modify(&self, openapi: &mut utoipa::openapi::OpenApi) {
        let content = Content::new(Some(Ref::from_schema_name("Problem")));
        let problem =
            ResponseBuilder::new().description("a problem").content(PROBLEM_JSON, content).build();
        let components = openapi.components.get_or_insert_default();
        for path in openapi.paths.paths.values_mut() {
            let all =
                [&mut path.get, &mut path.post, &mut path.put, &mut path.patch, &mut path.delete];
            for operation in all.into_iter().flatten() {
                operation.responses.responses.insert("default".to_owned(), problem.clone().into());
                if let Some(RefOr::T(body)) = &mut operation.request_body
                    && body.content.values().all(|content| may_be_empty(content, components))
                {
                    body.required = Some(Required::False);
                }
            }
        }
        components
            .add_security_scheme("token", SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer)));
    }
}

/// Whether a body has no required field. It can then be left out, which counts as `{}`.
fn may_be_empty(content: &RefOr<Content>, components: &utoipa::openapi::Components) -> bool {
    let RefOr::T(Content { schema: Some(RefOr::Ref(to)), .. }) = content else { return false };
    let schema = to.ref_location.rsplit('/').next().and_then(|name| components.schemas.get(name));
    matches!(schema, Some(RefOr::T(Schema::Object(object))) if object.required.is_empty())
}

/// Renders the OpenAPI document, with a trailing newline.
#[must_use]
pub fn openapi_json() -> String {
    let json = Document::openapi().to_pretty_json().expect("the document is text");
    format!("{json}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checked_in_document_is_this_one() {
        let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/openapi.json");
        let made = openapi_json();
        let parsed: serde_json::Value = serde_json::from_str(&made).expect("JSON");
        assert!(
            parsed["openapi"].as_str().is_some_and(|v| v.starts_with("3.1")),
            "{}",
            parsed["openapi"]
        );
        let methods = parsed["paths"]
            .as_object()
            .expect("paths")
            .values()
            .filter_map(serde_json::Value::as_object)
            .flat_map(|m| m.values());
        let mut ids: Vec<&str> =
            methods.map(|m| m["operationId"].as_str().expect("an identity")).collect();
        let count = ids.len();
        ids.sort_unstable();
        ids.dedup();
        assert_eq!(ids.len(), count, "each operation has its own identity: {ids:?}");
        if std::env::var_os("OGEE_UPDATE_OPENAPI").is_some() {
            std::fs::write(&path, &made).expect("written");
        }
        let known = std::fs::read_to_string(&path).unwrap_or_default();
        assert!(
            known == made,
            "docs/openapi.json is not what the code says; OGEE_UPDATE_OPENAPI=1 cargo test -p ogee-console --lib openapi writes it"
        );
    }
}
