//! The live page. Its files are in `crates/node/ui`, and need no build.

use embermesh_http::Response;
use http::StatusCode;

use super::Shared;
use super::error::ApiError;
use super::request::{Answer, Request, empty, with_body};

macro_rules! files {
    ($($name:literal),*) => { &[$(($name, include_str!(concat!("../../ui/", $name)))),*] };
}

const FILES: &[(&str, &str)] = files!(
    "index.html",
    "page.css",
    "icon.svg",
    "main.js",
    "api.js",
    "dom.js",
    "format.js",
    "charts.js",
    "tables.js",
    "mesh.js",
    "services.js",
    "views.js"
);
/// Nothing comes from outside, no text can become markup, and no other page may frame the buttons.
const POLICY: &str = "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

/// The file at a path below `/ui/`.
pub fn file(name: &str) -> Option<Response> {
    let name = if name.is_empty() { FILES[0].0 } else { name };
    let (_, text) = FILES.iter().find(|(own, _)| *own == name)?;
    let content_type = match name.rsplit('.').next()? {
        "html" => "text/html",
        "css" => "text/css",
        "svg" => "image/svg+xml",
        _ => "text/javascript",
    };
    let mut response = with_body(StatusCode::OK, format!("{content_type}; charset=utf-8"), *text);
    response.headers.append("content-security-policy", POLICY);
    response.headers.append("cache-control", "no-cache");
    Some(response)
}

/// All addresses are relative, so that the page works below a proxy's path.
pub(super) async fn serve(_front: Shared, request: Request) -> Answer {
    let name = request.optional_path("file")?;
    if name.is_none() && !request.sent_path().ends_with('/') {
        let mut response = empty(StatusCode::FOUND);
        response.headers.append("location", "ui/");
        return Ok(response);
    }
    file(name.unwrap_or_default()).ok_or_else(|| ApiError::UnknownPath { path: request.sent_path().to_owned() })
}
