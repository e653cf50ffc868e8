//! Actions for Embermesh: the SDK for actions written in Rust, and the proxy that runs everything else.
//!
//! # Writing an action
//!
//! ```no_run
//! use std::process::ExitCode;
//!
//! fn main() -> ExitCode {
//!     embermesh_action::serve(|ctx, params| async move {
//!         ctx.log(format!("called with {params}"));
//!         Ok(serde_json::json!({ "activation": ctx.activation_id() }))
//!     })
//! }
//! ```
//!
//! # The contract
//!
//! Whatever runs in a container answers two requests, HTTP/1.1 with JSON bodies, as Apache OpenWhisk's
//! runtimes do. A container under an agent listens on a Unix socket, an image by itself on TCP port 8080.
//!
//! `POST /init` `{"value": {"name", "main", "code", "binary", "env": {string: string}}}`, once: 200, or 502 with
//! the reason; a second one is 403.
//!
//! `POST /run` `{"value": {…}, "namespace", "action_name", "action_version", "activation_id", "transaction_id",
//! "deadline"}` with the deadline in Unix milliseconds, as a string:
//!
//! | answer | when |
//! | --- | --- |
//! | 200 and the result, an object or an array | the action answered; a key `error` in it makes it an application error |
//! | 502 `{"error": "…"}` | it failed, panicked or ended, answered something else, or was not initialised |
//! | 403 `{"error": "…"}` | as many runs as the container allows are already in progress |
//! | 507 `{"error": "…"}` | its result is larger than [`contract::RESULT_VARIABLE`] allows |
//! | 400, 413 | the request is not what is described here, or larger than [`contract::MAX_RUN_BODY_BYTES`] |
//!
//! A caller that hangs up does not end its run.
//!
//! An agent may send `x-embermesh-multiplex: 1` with a run. A container that does not know the header ignores it. The SDK
//! and the proxy repeat it, and that connection then carries many runs at once ([`embermesh_http::multiplex`]).
//!
//! `POST /adopt` with the header `x-embermesh-epoch`: a restarted agent takes the container over from its previous
//! incarnation. The response, 200 `{"running": n}`, reports how many runs are still in progress. From then on, requests
//! with a lower epoch get 409. `/adopt` itself gets 409 if a higher epoch has adopted the container, or if the action
//! is not ready.
//!
//! `POST /prepare` `{"concurrency", "env"}`, any number of times before `/init`: the proxy starts its interpreter, and answers
//! 200 once that waits for code. The values replace those of the container's start. `/init` may then have
//! `"unpacked": {"home", "source", "compile_cache"}` instead of code: the folders in which the agent has put an archive.
//!
//! `POST /stop`: the proxy sends SIGTERM to a service's command, and answers when that has ended.
//!
//! # Log lines
//!
//! Under an agent, a line that belongs to an activation is written on stdout or stderr as `\x1e<activation
//! id>\x1f<text>\n`, in one write. Behind the proxy, a line from an unknown activation has the id
//! [`contract::ANYBODY`]. Only the container's own lines have no id.
//!
//! If a run wrote any lines, `\x1e<activation id>\x1fXXX_THE_END_OF_A_WHISK_ACTIVATION_XXX\n` is written to both
//! streams before the response. The response header `x-embermesh-log-lines` gives the number of attributed lines. If
//! the process that counted them died, the end marks are written and the header is omitted.
//!
//! Without an agent (no `__EMBERMESH_CONTAINER` in the environment), lines and end marks have no prefix and every run
//! writes end marks, as OpenWhisk expects.

mod context;
mod gate;
mod http;
mod lines;
mod sdk;
mod server;
mod short_name;

pub mod contract;
pub mod examples;
pub mod proxy;

pub use context::Context;
pub use sdk::{ActionError, Endpoint, ServeError, ServeOptions, serve, serve_in, serve_with};
