//! Tells operators and users of certificates that are missing, broken or about to expire.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::certificates::Outcome;
use embermesh_types::mesh_api::Problem;
use jiff::Timestamp;
use tokio::time::{Instant, sleep};

use super::Certificates;
use super::certificate::Certificate;
use super::folder::Folder;
use super::records::Order;
use crate::actions::registry::entity::Action;

/// How long a deployment waits for its first certificates.
const FIRST_ORDER: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(100);

impl Certificates {
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let now_ms = self.context.wall_ms();
        let broken = self.folder.iter().flat_map(Folder::errors);
        let broken = broken.map(|error| Problem { found: error.to_string(), mend: "replace or remove it".to_owned() });
        let expiring = self.in_use().into_iter().filter(|it| it.validity.expires_soon(now_ms)).map(|it| {
            let verb = if it.validity.until_ms > now_ms { "expires" } else { "has expired" };
            Problem {
                found: format!("the certificate {} {verb} at {}", it.origin, time(it.validity.until_ms)),
                mend: "renew its files, or have a node with --acme renew it".to_owned(),
            }
        });
        let failed = self.records.orders().into_iter().filter_map(|order| self.failure(order));
        broken.chain(expiring).chain(failed).collect()
    }

    /// The Unix time at which the first certificate in use expires.
    pub(crate) fn first_expiry_ms(&self) -> Option<u64> {
        self.in_use().iter().map(|it| it.validity.until_ms).min()
    }

    /// Waits for the orders that a deployment has caused. Returns a warning for each host without a valid certificate.
    pub(crate) async fn await_hosts_of(&self, service: &Action) -> Vec<String> {
        let deadline = Instant::now() + FIRST_ORDER;
        let mut warnings = Vec::new();
        for host in service.hosts() {
            warnings.extend(self.await_host(&host, deadline).await);
        }
        warnings
    }

    async fn await_host(&self, host: &str, deadline: Instant) -> Option<String> {
        let is_served = |it: Arc<Certificate>| it.has_name(host) && it.validity.until_ms > self.context.wall_ms();
        while self.is_for_acme(host) && !self.best(host).is_some_and(is_served) {
            let service = self.actions.registry().service_at(host)?;
            if self.orderers().is_empty() {
                return self
                    .folder
                    .as_ref()
                    .map(|_| format!("services.certificates has no valid certificate for {host}"));
            }
            let is_late = Instant::now() > deadline;
            // A failure is no news while the next order is about to begin.
            let is_final = |Order { attempt, .. }: &Order| {
                attempt.earlier_failures > 0
                    && attempt.next_ms(service.updated_ms, self.expiry_ms(host), &self.orderers())
                        > self.context.wall_ms()
            };
            let order = self.records.get(host).filter(|order| is_late || is_final(order));
            if let Some(Problem { found, mend }) = order.and_then(|order| self.failure(order)) {
                return Some(format!("{found}; {mend}"));
            }
            if is_late {
                return Some(format!(
                    "{host} still waits for its certificate, since the CA is slow or many were ordered: repeat this command for news"
                ));
            }
            sleep(POLL).await;
        }
        None
    }

    fn failure(&self, Order { host, attempt, .. }: Order) -> Option<Problem> {
        let Outcome::Failed { cause, .. } = &attempt.outcome else { return None };
        let service = self.actions.registry().service_at(&host)?;
        let orderers = self.orderers();
        // In a partition, another node's order may have succeeded.
        let is_needed =
            self.issued(&host).is_none_or(|it| it.certificate.validity.needs_renewal(self.context.wall_ms()));
        (is_needed && self.is_for_acme(&host) && !orderers.is_empty()).then(|| Problem {
            found: format!("node {} got no certificate for {host}: {cause}", attempt.node),
            mend: format!(
                "the node has to reach the CA, and port 443 or 80 of the host has to lead to an ingress. The next try is at {}",
                time(attempt.next_ms(service.updated_ms, self.expiry_ms(&host), &orderers))
            ),
        })
    }

    /// Without those that another has replaced for all their names.
    fn in_use(&self) -> Vec<Arc<Certificate>> {
        let served =
            self.records.orders().into_iter().filter(|it| self.actions.registry().service_at(&it.host).is_some());
        let mut all = self.of_operator();
        all.extend(served.filter_map(|order| Some(self.issued(&order.host)?.certificate.clone())));
        all.retain(|it| {
            it.names.is_empty() || it.names.iter().filter_map(|name| self.best(name)).any(|best| Arc::ptr_eq(&best, it))
        });
        all.extend(self.of_api.lock().clone());
        all
    }
}

fn time(unix_ms: u64) -> Timestamp {
    Timestamp::from_second((unix_ms / 1000).cast_signed()).unwrap_or(Timestamp::MAX)
}
