//! Finds the handler of a request, and does what all routes share around it.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use embermesh_host::boxed::boxed;
use embermesh_http::{Headers, Response, server};
use futures::future::BoxFuture;
use http::{Method, StatusCode};

use super::acceptor::Client;
use super::access::{Access, AccessError};
use super::error::ApiError;
use super::request::{Answer, ApiState, PathParameters, Request, empty};
use crate::security::api_keys::{Caller, KeyKind};

const METHODS: &str = "GET, DELETE, POST, PUT, HEAD";
const HEADERS: &str = "Authorization, Origin, X-Requested-With, Content-Type, Accept, User-Agent, X-Request-ID";

type Handler<S> = Box<dyn Fn(Arc<S>, Request) -> BoxFuture<'static, Answer> + Send + Sync>;

/// One line of the route table.
pub(super) struct Route<S> {
    pub(super) methods: &'static [Method],
    /// A path with `{parameters}`, the last of which may be `{*the_rest}`.
    pub(super) pattern: &'static str,
    pub(super) access: Access,
    handler: Handler<S>,
    is_cross_site: bool,
    is_shareable: bool,
}

/// The routes of one pattern.
struct Resource<S> {
    parameters: Vec<&'static str>,
    routes: Vec<Route<S>>,
}

pub(super) struct Router<S> {
    resources: matchit::Router<Resource<S>>,
    shared: Arc<S>,
    /// The CORS headers of all routes that are not cross-site.
    cors: Headers,
}

pub(super) fn route<S, F>(
    methods: &'static [Method],
    pattern: &'static str,
    access: Access,
    handler: impl Fn(Arc<S>, Request) -> F + Send + Sync + 'static,
) -> Route<S>
where
    F: Future<Output = Answer> + Send + 'static,
{
    let handler: Handler<S> = Box::new(move |shared, request| boxed(|| handler(shared, request)));
    Route { methods, pattern, access, handler, is_cross_site: false, is_shareable: false }
}

impl<S> Route<S> {
    /// Keys of other namespaces pass, and the handler gives them only what is shared.
    pub(super) fn or_shared(self) -> Self {
        Self { is_shareable: true, ..self }
    }

    /// Pages of other sites may call this route, and its handler sets the CORS headers.
    pub(super) fn cross_site(self) -> Self {
        Self { is_cross_site: true, ..self }
    }
}

impl<S> Resource<S> {
    fn allowed(&self) -> String {
        let methods = self.routes.iter().flat_map(|route| route.methods).map(Method::as_str);
        methods.filter(|method| *method != "OPTIONS").chain(["OPTIONS"]).collect::<Vec<_>>().join(", ")
    }
}

impl<S: AsRef<ApiState>> Router<S> {
    pub(super) fn new(routes: impl IntoIterator<Item = Route<S>>, shared: S) -> Arc<Self> {
        let mut by_pattern = BTreeMap::<_, Vec<_>>::new();
        routes.into_iter().for_each(|route| by_pattern.entry(route.pattern).or_default().push(route));
        let mut resources = matchit::Router::new();
        for (pattern, routes) in by_pattern {
            let parameters = pattern.split('/').filter(|part| part.starts_with('{'));
            let parameters = parameters.map(|part| part.trim_matches(['{', '*', '}'])).collect();
            resources.insert(pattern, Resource { parameters, routes }).expect("the route table has no conflicts");
        }
        let mut cors = Headers::default();
        cors.append("access-control-allow-origin", "*");
        cors.append("access-control-allow-methods", METHODS);
        cors.append("access-control-allow-headers", HEADERS);
        Arc::new(Self { resources, shared: Arc::new(shared), cors })
    }

    pub(super) fn state(&self) -> &ApiState {
        (*self.shared).as_ref()
    }

    pub(super) async fn answer(&self, http: server::Request, client: &mut Client) -> Response {
        let transaction = self.state().transaction(&http.headers);
        let options = if http.method == Method::OPTIONS { self.options(&http) } else { None };
        let body_bytes = http.body.announced_bytes();
        let (answer, key, is_cross_site) = match self.admit(http, client, transaction.clone()) {
            Ok((route, request)) => {
                let key = request.caller.as_ref().map(|caller| caller.kind);
                ((route.handler)(self.shared.clone(), request).await, key, route.is_cross_site)
            }
            Err(_) if options.is_some() && !client.is_exposed() => (Ok(empty(StatusCode::OK)), None, false),
            Err(refused) => (Err(refused), None, false),
        };
        if let (Some(guard), Err(ApiError::Access(error))) = (&self.state().guard, &answer) {
            error.count(&guard.refusals);
        }
        let mut response = match answer {
            Ok(response) => response,
            Err(error) => {
                Box::pin(self.state().pace(&error, body_bytes)).await;
                refusal(&error, &transaction)
            }
        };
        match (&self.state().guard, key, client.key) {
            (Some(guard), Some(key), _) => response.body = guard.until_revoked(key, response.body),
            (Some(guard), None, Some(KeyKind::User(id))) => response.close |= guard.authenticator.is_revoked(id),
            (Some(_), None, Some(KeyKind::Action)) => response.close = true,
            _ => {}
        }
        if let Some(allowed) = options
            && response.status.is_success()
            && response.headers.get("allow").is_none()
        {
            response.headers.append("allow", allowed);
        }
        response.headers.append("x-request-id", transaction.as_bytes());
        if !is_cross_site {
            response.headers.append_all(&self.cors);
        }
        response
    }

    /// Every request passes here before its handler runs and its body is read.
    fn admit(
        &self,
        http: server::Request,
        client: &mut Client,
        transaction: Arc<str>,
    ) -> Result<(&Route<S>, Request), ApiError> {
        let caller = match &self.state().guard {
            None => Some(Caller::host()),
            Some(_) if client.is_exposed() => return Err(AccessError::Plaintext.into()),
            Some(guard) => guard.identify(&http.headers, !client.is_remote),
        };
        if let Some(mut user) = client.stranger.take_if(|_| caller.is_some()) {
            user.refund();
            client.key = caller.as_ref().map(|caller| caller.kind);
        }
        // An administrator's connection counts only for calls, so that no namespace can lock its operator out.
        let has_tenants = self.state().has_tenants();
        if has_tenants && let Some(user) = caller.as_ref().filter(|caller| !caller.grant.administers()) {
            self.state().seat(&user.grant.namespace, &mut client.seat)?;
        }
        let (route, path) = self.find(&http)?;
        let request = Request { http, path, transaction, caller, peer: client.peer };
        route.access.check(&request, route.is_shareable)?;
        if has_tenants && route.access == Access::Invoke && request.grant()?.administers() {
            self.state().seat(request.namespace()?, &mut client.seat)?;
        }
        if matches!(*request.method(), Method::PUT | Method::DELETE)
            && !route.is_cross_site
            && request.headers().get("if-match").is_some_and(|tags| tags != b"*")
        {
            return Err(ApiError::Precondition { header: "If-Match", why: "this API has no entity tags" });
        }
        Ok((route, request))
    }

    fn find(&self, http: &server::Request) -> Result<(&Route<S>, PathParameters), ApiError> {
        let path = without_empty_parts(http.path());
        let found = self.resources.at(&path).map_err(|_| ApiError::UnknownPath { path: path.to_string() })?;
        let Resource { parameters, routes } = found.value;
        let Some(route) = routes.iter().find(|route| route.methods.contains(&http.method)) else {
            let (method, path) = (http.method.to_string(), path.to_string());
            return Err(ApiError::WrongMethod { method, path, allowed: found.value.allowed() });
        };
        if !route.is_cross_site {
            match self.state().check_page(http) {
                // A health check sends any name, and these routes tell nothing private.
                Err(ApiError::ForeignHost { .. }) if route.access == Access::Public => {}
                checked => checked?,
            }
        }
        let values = found.params.iter().map(|(_, value)| value);
        Ok((route, PathParameters::decode(parameters.iter().copied().zip(values))))
    }

    /// The methods that OPTIONS tells. A browser's preflight passes for any path, so that its page can read the 404.
    fn options(&self, http: &server::Request) -> Option<String> {
        match self.resources.at(&without_empty_parts(http.path())) {
            Ok(found) => Some(found.value.allowed()),
            Err(_) => (http.path() == "*" || http.headers.get("origin").is_some()).then(|| METHODS.to_owned()),
        }
    }
}

/// The response for an error. A fault of this node is logged; overload and shutdown are not faults.
pub(super) fn refusal(error: &ApiError, transaction: &str) -> Response {
    if error.status().is_server_error() && error.status() != StatusCode::SERVICE_UNAVAILABLE {
        tracing::warn!(transaction, status = error.status().as_u16(), %error, "call refused");
    }
    error.response(transaction)
}

/// Removes redundant slashes. Clients send `//api/v1/` when their base address ends with a slash.
fn without_empty_parts(path: &str) -> Cow<'_, str> {
    if !path.ends_with('/') && !path.contains("//") {
        return path.into();
    }
    let parts: Vec<_> = path.split('/').filter(|part| !part.is_empty()).collect();
    format!("/{}", parts.join("/")).into()
}

#[cfg(test)]
pub(super) mod tests;
