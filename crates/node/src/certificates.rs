//! The certificates with which the ingress serves TLS: the operator's files, and those that nodes order by ACME.
//!
//! | module | job |
//! | --- | --- |
//! | `pem`, `certificate` | one chain with its key |
//! | `folder` | the operator's files |
//! | `records` | the account, the orders and their results, which all nodes share |
//! | `orders` | which orders are due |
//! | `acme`, `ca_client` | one order, and the answers to its challenge |
//! | `reports` | expiries and failures |

mod acme;
mod ca_client;
mod certificate;
mod folder;
mod orders;
pub(crate) mod pem;
mod records;
mod reports;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::server::ClientHello;
use tokio::time::sleep;

use self::certificate::Certificate;
pub(crate) use self::folder::Folder;
pub(crate) use self::records::is_order;
use self::records::{Issued, Record as _, Records};
use crate::actions::Actions;
use crate::actions::registry::entity::Secret;
use crate::context::Context;
use crate::peers::membership::Membership;

pub(crate) struct Certificates {
    folder: Option<Folder>,
    /// `listen.tls_cert`, which is here only for its expiry.
    of_api: Mutex<Option<Arc<Certificate>>>,
    records: Records,
    /// By host.
    parsed: Mutex<BTreeMap<String, Arc<Parsed>>>,
    /// Orders that begin together share one new account.
    account_turn: tokio::sync::Mutex<()>,
    actions: Arc<Actions>,
    membership: Arc<Membership>,
    context: Arc<Context>,
}

/// One revision of an [`Issued`].
struct Parsed {
    from: Weak<Secret>,
    directory: String,
    certificate: Arc<Certificate>,
}

impl Certificates {
    pub(crate) fn new(
        folder: Option<Folder>,
        actions: Arc<Actions>,
        membership: Arc<Membership>,
        context: Arc<Context>,
    ) -> Self {
        Self {
            folder,
            of_api: Mutex::default(),
            records: Records(actions.clone()),
            parsed: Mutex::default(),
            account_turn: tokio::sync::Mutex::default(),
            actions,
            membership,
            context,
        }
    }

    pub(crate) fn config(&self, hello: &ClientHello<'_>) -> Option<Arc<ServerConfig>> {
        let host = hello.server_name().unwrap_or_default().to_ascii_lowercase();
        if hello.alpn().is_some_and(|offered| offered.eq([acme::PROTOCOL])) {
            return self.tls_proof(&host);
        }
        Some(self.best(&host)?.config.clone())
    }

    /// Whether other machines have to call the host by TLS.
    pub(crate) fn demands_tls(&self, host: &str) -> bool {
        self.folder.is_some()
            || self.issued(host).is_some_and(|it| it.certificate.validity.covers(self.context.wall_ms()))
    }

    pub(crate) async fn follow_files(self: Arc<Self>) {
        let listen = &self.context.config().listen;
        let of_api = listen.tls_cert.clone().zip(listen.tls_key.clone()).map(Into::into);
        while self.folder.is_some() || of_api.is_some() {
            if let Some(files) = &of_api
                && let Ok(certificate) = pem::read(files).await.and_then(|texts| Certificate::parse(files, &texts))
            {
                *self.of_api.lock() = Some(certificate.into());
            }
            sleep(pem::RELOAD_EVERY).await;
            if let Some(folder) = &self.folder {
                folder.reload().await;
            }
        }
    }

    /// Among equals, that of the first file.
    fn best(&self, host: &str) -> Option<Arc<Certificate>> {
        let now_ms = self.context.wall_ms();
        let all = self.of_operator().into_iter().chain(self.issued(host).map(|it| it.certificate.clone()));
        all.rev().max_by_key(|certificate| certificate.rank(host, now_ms))
    }

    fn of_operator(&self) -> Vec<Arc<Certificate>> {
        self.folder.as_ref().map(Folder::all).unwrap_or_default()
    }

    fn issued(&self, host: &str) -> Option<Arc<Parsed>> {
        let secret = self.records.secret::<Issued>(host)?;
        let from = Arc::downgrade(&secret);
        let mut parsed = self.parsed.lock();
        if parsed.get(host).is_none_or(|known| !known.from.ptr_eq(&from)) {
            let Issued { directory, pem } = Issued::read(&secret)?;
            let certificate = Certificate::parse(&[host.into(), host.into()], &pem).ok()?.into();
            parsed.retain(|_, known| known.from.strong_count() > 0);
            parsed.insert(host.to_owned(), Arc::new(Parsed { from, directory, certificate }));
        }
        parsed.get(host).cloned()
    }
}
