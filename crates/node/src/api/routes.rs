//! The route table. `crates/node/openapi.json` describes each of its lines.

use http::Method;

use super::access::Access::{Administer, AnyKey, Host, Invoke, Public, Write};
use super::router::{Route, route};
use super::{
    Front, about, actions, activations, bundles, calls, deploy, entities, events, exec, faults, health, invoke, keys,
    mesh, nodes, openapi, overview, packages, page, rules, schedules, secrets, tenants, triggers, trust, volumes, web,
};

pub(super) const GET: &[Method] = &[Method::GET, Method::HEAD];
const PUT: &[Method] = &[Method::PUT];
pub(super) const POST: &[Method] = &[Method::POST];
const DELETE: &[Method] = &[Method::DELETE];
/// HAProxy's health check asks with OPTIONS, by default for `/`.
const HEALTH_CHECK: &[Method] = &[Method::GET, Method::HEAD, Method::OPTIONS];
const OPTIONS: &[Method] = &[Method::OPTIONS];
const WEB: &[Method] =
    &[Method::GET, Method::HEAD, Method::PUT, Method::POST, Method::DELETE, Method::PATCH, Method::OPTIONS];

pub(super) fn all() -> impl Iterator<Item = Route<Front>> {
    openwhisk_api().into_iter().chain(mesh_api())
}

fn mesh_api() -> Vec<Route<Front>> {
    vec![
        route(GET, "/mesh/v1/members", Administer, mesh::members),
        route(GET, "/mesh/v1/containers", Administer, mesh::containers),
        route(POST, "/mesh/v1/containers/{id}/pause", Administer, mesh::pause),
        route(POST, "/mesh/v1/containers/{id}/remove", Administer, mesh::remove),
        route(GET, "/mesh/v1/leases", Administer, mesh::leases),
        route(POST, "/mesh/v1/leases/{id}/release", Administer, mesh::release),
        route(GET, "/mesh/v1/intents", Administer, mesh::intents),
        route(POST, "/mesh/v1/intents/{id}/veto", Administer, mesh::veto),
        route(GET, "/mesh/v1/entities", Administer, mesh::entities),
        route(GET, "/mesh/v1/status", Administer, nodes::status),
        route(POST, "/mesh/v1/drain", Administer, nodes::drain),
        route(POST, "/mesh/v1/leave", Administer, nodes::leave),
        route(POST, "/mesh/v1/undrain", Administer, nodes::undrain),
        route(GET, "/mesh/v1/links", Administer, nodes::links),
        route(GET, "/mesh/v1/host", Administer, nodes::host),
        route(GET, "/mesh/v1/nodes/{node}/status", Administer, nodes::status),
        route(GET, "/mesh/v1/nodes/{node}/events", Administer, events::events),
        route(POST, "/mesh/v1/nodes/{node}/drain", Administer, nodes::drain),
        route(POST, "/mesh/v1/nodes/{node}/undrain", Administer, nodes::undrain),
        route(POST, "/mesh/v1/nodes/{node}/leave", Administer, nodes::leave),
        route(POST, "/mesh/v1/nodes/{node}/forget", Administer, nodes::forget),
        route(POST, "/mesh/v1/nodes/{node}/containers/{id}/pause", Administer, mesh::pause_at),
        route(POST, "/mesh/v1/nodes/{node}/containers/{id}/veto", Administer, mesh::veto_at),
        route(GET, "/mesh/v1/faults", Administer, faults::shown),
        route(POST, "/mesh/v1/faults", Administer, faults::change),
        route(DELETE, "/mesh/v1/faults", Administer, faults::heal),
        route(GET, "/mesh/v1/faults/history", Administer, faults::history),
        route(GET, "/mesh/v1/trust", Administer, trust::view),
        route(POST, "/mesh/v1/trust/rotate", Administer, trust::rotate),
        route(POST, "/mesh/v1/trust/seal", Administer, trust::seal),
        route(POST, "/mesh/v1/trust/tokens", Host, trust::create_token),
        route(DELETE, "/mesh/v1/trust/tokens/{id}", Host, trust::revoke_token),
        route(POST, "/mesh/v1/trust/issuers", Host, trust::add_issuer),
        route(POST, "/mesh/v1/trust/eject", Host, trust::eject),
        route(GET, "/mesh/v1/trust/backup", Host, trust::backup),
        route(GET, "/mesh/v1/events", Administer, events::events),
        route(GET, "/mesh/v1/keys", Administer, keys::list),
        route(POST, "/mesh/v1/keys", Administer, keys::create),
        route(DELETE, "/mesh/v1/keys/{id}", Administer, keys::revoke),
        route(GET, "/mesh/v1/limits", Administer, tenants::list),
        route(GET, "/mesh/v1/limits/{namespace}", AnyKey, tenants::get),
        route(PUT, "/mesh/v1/limits/{namespace}", Administer, tenants::set),
        route(POST, "/mesh/v1/limits/{namespace}", Administer, tenants::set),
        route(GET, "/mesh/v1/limits/{namespace}/use", AnyKey, tenants::in_use),
        route(GET, "/mesh/v1/usage", AnyKey, tenants::usage),
        route(POST, "/mesh/v1/namespaces/{namespace}/cancel", Write, calls::cancel),
        route(GET, "/mesh/v1/namespaces/{namespace}/logs/{id}", AnyKey, calls::logs),
        route(GET, "/mesh/v1/namespaces/{namespace}/logs", Write, calls::service_log),
        route(GET, "/mesh/v1/namespaces/{namespace}/requests", Write, calls::requests),
        route(POST, "/mesh/v1/namespaces/{namespace}/exec", Write, exec::exec),
        route(PUT, "/mesh/v1/namespaces/{namespace}/deploy/{name}", Write, deploy::deploy),
        route(PUT, "/mesh/v1/namespaces/{namespace}/deploy/{package}/{name}", Write, deploy::deploy),
        route(GET, "/mesh/v1/namespaces/{namespace}/history/{name}", Write, deploy::history),
        route(GET, "/mesh/v1/namespaces/{namespace}/history/{package}/{name}", Write, deploy::history),
        route(POST, "/mesh/v1/namespaces/{namespace}/rollback/{name}", Write, deploy::rollback),
        route(POST, "/mesh/v1/namespaces/{namespace}/rollback/{package}/{name}", Write, deploy::rollback),
        route(POST, "/mesh/v1/namespaces/{namespace}/restart/{name}", Write, deploy::restart),
        route(POST, "/mesh/v1/namespaces/{namespace}/restart/{package}/{name}", Write, deploy::restart),
        route(GET, "/mesh/v1/namespaces/{namespace}/referrers/{name}", Write, entities::referrers),
        route(GET, "/mesh/v1/namespaces/{namespace}/referrers/{package}/{name}", Write, entities::referrers),
        route(POST, "/mesh/v1/namespaces/{namespace}/bundles", Write, bundles::announce),
        route(GET, "/mesh/v1/namespaces/{namespace}/bundles/{hash}", Write, bundles::manifest),
        route(PUT, "/mesh/v1/namespaces/{namespace}/pieces/{hash}", Write, bundles::put_piece),
        route(GET, "/mesh/v1/namespaces/{namespace}/pieces/{hash}", Write, bundles::piece),
        route(GET, "/mesh/v1/namespaces/{namespace}/secrets", Write, secrets::list),
        route(PUT, "/mesh/v1/namespaces/{namespace}/secrets/{name}", Write, secrets::set),
        route(DELETE, "/mesh/v1/namespaces/{namespace}/secrets/{name}", Write, secrets::delete),
        route(GET, "/mesh/v1/namespaces/{namespace}/volumes", Write, volumes::list),
        route(DELETE, "/mesh/v1/namespaces/{namespace}/volumes/{id}", Write, volumes::delete),
        route(POST, "/mesh/v1/namespaces/{namespace}/volumes/{id}/move", Write, volumes::move_to),
        route(POST, "/mesh/v1/namespaces/{namespace}/volumes/{id}/recover", Write, volumes::recover),
        route(POST, "/mesh/v1/namespaces/{namespace}/volumes/{id}/save", Write, volumes::begin_save),
        route(GET, "/mesh/v1/namespaces/{namespace}/volumes/{id}/save/{transfer}", Write, volumes::read_part),
        route(POST, "/mesh/v1/namespaces/{namespace}/volumes/{id}/fill", Write, volumes::begin_fill),
        route(PUT, "/mesh/v1/namespaces/{namespace}/volumes/{id}/fill/{transfer}", Write, volumes::write_part),
        route(POST, "/mesh/v1/namespaces/{namespace}/volumes/{id}/fill/{transfer}", Write, volumes::fill),
        route(GET, "/mesh/v1/namespaces/{namespace}/schedules", AnyKey, schedules::list),
        route(GET, "/mesh/v1/namespaces/{namespace}/schedules/{name}", AnyKey, schedules::get),
        route(PUT, "/mesh/v1/namespaces/{namespace}/schedules/{name}", Write, schedules::put),
        route(DELETE, "/mesh/v1/namespaces/{namespace}/schedules/{name}", Write, schedules::delete),
        route(POST, "/mesh/v1/namespaces/{namespace}/schedules/{name}/run", Invoke, schedules::run),
        route(POST, "/mesh/v1/namespaces/{namespace}/schedules/{name}/move", Write, schedules::move_here),
        route(GET, "/mesh/v1/stopped-schedules", AnyKey, schedules::stopped),
        route(GET, "/mesh/v1/addresses", AnyKey, nodes::addresses),
        route(GET, "/mesh/v1/image-support", AnyKey, nodes::image_support),
        route(GET, "/mesh/v1/settings", Administer, nodes::settings),
        route(GET, "/mesh/v1/overview", AnyKey, overview::overview),
        route(GET, "/ui", Public, page::serve),
        route(GET, "/ui/{file}", Public, page::serve),
        route(GET, "/ca.pem", Public, keys::ca),
        route(HEALTH_CHECK, "/livez", Public, health::livez),
        route(HEALTH_CHECK, "/readyz", Public, health::readyz),
        route(OPTIONS, "/", Public, health::readyz),
        route(GET, "/metrics", AnyKey, health::metrics),
    ]
}

pub(super) fn openwhisk_api() -> Vec<Route<Front>> {
    vec![
        route(GET, "/", Public, about::root),
        route(GET, "/api/v1", Public, about::version),
        route(GET, "/api/v1/api-docs", Public, openapi::serve),
        route(GET, openapi::PATH, Public, openapi::serve),
        route(GET, "/api/v1/namespaces", AnyKey, about::namespaces),
        route(GET, "/api/v1/namespaces/{namespace}/limits", AnyKey, about::limits),
        route(WEB, "/api/v1/web/{*path}", Public, web::serve).cross_site(),
        route(GET, "/api/v1/namespaces/{namespace}/packages", AnyKey, packages::list).or_shared(),
        route(GET, "/api/v1/namespaces/{namespace}/packages/{name}", Write, packages::get).or_shared(),
        route(PUT, "/api/v1/namespaces/{namespace}/packages/{name}", Write, packages::put),
        route(DELETE, "/api/v1/namespaces/{namespace}/packages/{name}", Write, packages::delete),
        route(GET, "/api/v1/namespaces/{namespace}/triggers", AnyKey, triggers::list),
        route(GET, "/api/v1/namespaces/{namespace}/triggers/{name}", Write, triggers::get),
        route(PUT, "/api/v1/namespaces/{namespace}/triggers/{name}", Write, triggers::put),
        route(DELETE, "/api/v1/namespaces/{namespace}/triggers/{name}", Write, triggers::delete),
        route(POST, "/api/v1/namespaces/{namespace}/triggers/{name}", Invoke, triggers::fire),
        route(GET, "/api/v1/namespaces/{namespace}/rules", AnyKey, rules::list),
        route(GET, "/api/v1/namespaces/{namespace}/rules/{name}", AnyKey, rules::get),
        route(PUT, "/api/v1/namespaces/{namespace}/rules/{name}", Write, rules::put),
        route(DELETE, "/api/v1/namespaces/{namespace}/rules/{name}", Write, rules::delete),
        route(POST, "/api/v1/namespaces/{namespace}/rules/{name}", Write, rules::switch),
        route(GET, "/api/v1/namespaces/{namespace}/actions", AnyKey, actions::list),
        route(GET, "/api/v1/namespaces/{namespace}/actions/{name}", Write, actions::get).or_shared(),
        route(PUT, "/api/v1/namespaces/{namespace}/actions/{name}", Write, actions::put),
        route(DELETE, "/api/v1/namespaces/{namespace}/actions/{name}", Write, actions::delete),
        route(POST, "/api/v1/namespaces/{namespace}/actions/{name}", Invoke, invoke::invoke),
        route(GET, "/api/v1/namespaces/{namespace}/actions/{package}/{name}", Write, actions::get).or_shared(),
        route(PUT, "/api/v1/namespaces/{namespace}/actions/{package}/{name}", Write, actions::put),
        route(DELETE, "/api/v1/namespaces/{namespace}/actions/{package}/{name}", Write, actions::delete),
        route(POST, "/api/v1/namespaces/{namespace}/actions/{package}/{name}", Invoke, invoke::invoke).or_shared(),
        route(GET, "/api/v1/namespaces/{namespace}/activations", AnyKey, activations::list),
        route(GET, "/api/v1/namespaces/{namespace}/activations/{id}", AnyKey, activations::get),
        route(GET, "/api/v1/namespaces/{namespace}/activations/{id}/logs", AnyKey, activations::logs),
        route(GET, "/api/v1/namespaces/{namespace}/activations/{id}/result", AnyKey, activations::result),
    ]
}
