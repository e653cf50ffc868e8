//! Places one order (RFC 8555), and answers the challenges of any node's orders.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::certificates::{LONGEST_ORDER_MS, Outcome};
use embermesh_engine::service::BodyError;
use embermesh_host::blocking::aside;
use embermesh_types::text::shortened;
use instant_acme::{Account, AuthorizationStatus, ChallengeType, Identifier, Key, NewOrder, OrderStatus, RetryPolicy};
use rcgen::{CertificateParams, CustomExtension, KeyPair};
use ring::digest::{SHA256, digest};
use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::time::timeout;

use super::Certificates;
use super::ca_client::CaClient;
use super::certificate::Certificate;
use super::records::{AccountKey, Challenge, Issued, Order};
use crate::actions::ActionError;
use crate::verifier::PROVIDER;

/// The CA offers this protocol alone when it checks a host by TLS (RFC 8737).
pub(super) const PROTOCOL: &[u8] = b"acme-tls/1";
const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";
const LONGEST_ORDER: Duration = Duration::from_millis(LONGEST_ORDER_MS);
const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.5).timeout(LONGEST_ORDER);
const DOWNLOAD_AGAIN: Duration = Duration::from_secs(5);
/// Let's Encrypt issues five certificates for one host in a week.
const PAUSE_AFTER_LOSS_MS: u64 = 6 * 3_600_000;
const MAX_CAUSE_CHARS: usize = 600;

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("the CA could not check the host: {0}")]
    Challenge(String),
    #[error(transparent)]
    Ca(#[from] instant_acme::Error),
    #[error("the CA took longer than {LONGEST_ORDER:?}")]
    Late,
    #[error("the certificate may have been issued, but was not kept: {0}")]
    Lost(BodyError),
    #[error(transparent)]
    Store(#[from] ActionError),
}

impl Certificates {
    /// The body for a request with which the CA checks the host.
    pub(crate) fn http_proof(&self, host: &str, path: &str) -> Option<String> {
        let token = path.strip_prefix(CHALLENGE_PATH)?;
        self.records.get::<Order>(host)?.proof.filter(|proof| proof.split('.').next() == Some(token))
    }

    pub(super) fn tls_proof(&self, host: &str) -> Option<Arc<ServerConfig>> {
        let proof = digest(&SHA256, self.records.get::<Order>(host)?.proof?.as_bytes());
        let mut fields = CertificateParams::new([host.to_owned()]).ok()?;
        fields.custom_extensions.push(CustomExtension::new_acme_identifier(proof.as_ref()));
        let key = KeyPair::generate().ok()?;
        let chain = vec![fields.self_signed(&key).ok()?.into()];
        let key = PROVIDER.key_provider.load_private_key(PrivatePkcs8KeyDer::from(key.serialize_der()).into()).ok()?;
        // `with_single_cert` would refuse the critical extension.
        let certificate = Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key)));
        let builder =
            ServerConfig::builder_with_provider(PROVIDER.clone()).with_safe_default_protocol_versions().ok()?;
        let mut config = builder.with_no_client_auth().with_cert_resolver(certificate);
        config.alpn_protocols = vec![PROTOCOL.into()];
        Some(config.into())
    }

    /// Fails only if the order can't be recorded. The CA hears of none that is not, so every order counts for the pauses.
    pub(super) async fn place(&self, directory: &str, mut order: Order) -> Result<(), ActionError> {
        let last = self.records.get::<Order>(&order.host);
        let tries_both = last.is_none_or(|last| last.attempt.allows_both_challenges(order.attempt.began_ms));
        self.records.put(&order.host, &order).await?;
        let client = aside(CaClient::new);
        let usual = order.challenge;
        let attempt = async {
            let cause = match self.obtain(directory, client.clone(), &mut order).await {
                Err(Failure::Challenge(cause)) if tries_both => cause,
                ended => return ended,
            };
            order.challenge = usual.other();
            match self.obtain(directory, client.clone(), &mut order).await {
                Err(Failure::Challenge(other)) => Err(Failure::Challenge(format!("{cause}; {other}"))),
                ended => ended,
            }
        };
        let ended = timeout(LONGEST_ORDER, Box::pin(attempt)).await.unwrap_or(Err(Failure::Late));
        if ended.is_err() {
            let has_worked = self.issued(&order.host).is_some();
            order.challenge = if has_worked { usual } else { self.challenge_of_port().unwrap_or(usual.other()) };
        }
        order.proof = None;
        order.attempt.outcome = match ended {
            Ok(()) => {
                tracing::info!(order.host, "a certificate was issued");
                Outcome::Issued
            }
            Err(failure) => {
                tracing::warn!(order.host, %failure, "the order of a certificate has failed");
                let cause = shortened(&failure.to_string(), MAX_CAUSE_CHARS).into_owned();
                let after_loss =
                    matches!(failure, Failure::Lost(_)).then(|| order.attempt.began_ms + PAUSE_AFTER_LOSS_MS);
                Outcome::Failed { cause, retry_ms: client.retry_ms().max(after_loss) }
            }
        };
        // A peer that took this node for dead may have begun another order, whose proof has to stay.
        if self.records.get::<Order>(&order.host).is_some_and(|latest| latest.attempt.node != order.attempt.node) {
            return Ok(());
        }
        self.records.put(&order.host, &order).await
    }

    async fn obtain(&self, directory: &str, client: CaClient, order: &mut Order) -> Result<(), Failure> {
        let pkcs8 = PrivatePkcs8KeyDer::from(self.account_key(directory).await?.pkcs8);
        let key = (Key::from_pkcs8_der(pkcs8.clone_key())?, pkcs8.into());
        // The CA returns the key's account if it has one.
        let (account, _) =
            Account::builder_with_http(Box::new(client)).create_from_key(key, directory.to_owned()).await?;
        let mut placed = account.new_order(&NewOrder::new(&[Identifier::Dns(order.host.clone())])).await?;
        self.prove(&mut placed, order).await?;
        let key = placed.finalize().await?;
        self.keep(directory, &order.host, &mut placed, key).await.map_err(Failure::Lost)
    }

    async fn keep(
        &self,
        directory: &str,
        host: &str,
        placed: &mut instant_acme::Order,
        key: String,
    ) -> Result<(), BodyError> {
        let chain = match placed.poll_certificate(&POLLING).await {
            Ok(chain) => chain,
            Err(_) => placed.poll_certificate(&POLLING.initial_delay(DOWNLOAD_AGAIN)).await?,
        };
        let pem = [chain, key];
        let certificate = Certificate::parse(&Default::default(), &pem).map_err(|_| "it can't be read")?;
        // Otherwise one order would follow another.
        if certificate.validity.needs_renewal(self.context.wall_ms()) {
            return Err("by this node's clock it has nearly expired".into());
        }
        Ok(self.records.put(host, &Issued { directory: directory.to_owned(), pem }).await?)
    }

    async fn prove(&self, placed: &mut instant_acme::Order, order: &mut Order) -> Result<(), Failure> {
        if let Some(mut authorization) = placed.authorizations().next().await.transpose()?
            && authorization.status == AuthorizationStatus::Pending
        {
            let kind = match order.challenge {
                Challenge::Tls => ChallengeType::TlsAlpn01,
                Challenge::Http => ChallengeType::Http01,
            };
            let unoffered = Failure::Challenge(format!("it offers no {kind:?}"));
            let mut challenge = authorization.challenge(kind).ok_or(unoffered)?;
            order.proof = Some(challenge.key_authorization().as_str().to_owned());
            self.records.put(&order.host, order).await?;
            if let Err(error) = challenge.set_ready().await {
                return Err(failed_challenge(placed).await.unwrap_or(error.into()));
            }
        }
        let failure = match placed.poll_ready(&POLLING).await {
            Ok(OrderStatus::Ready) => return Ok(()),
            Ok(_) => Failure::Challenge("it gave no reason".to_owned()),
            Err(error) => error.into(),
        };
        Err(failed_challenge(placed).await.unwrap_or(failure))
    }

    async fn account_key(&self, directory: &str) -> Result<AccountKey, Failure> {
        let _turn = self.account_turn.lock().await;
        if let Some(key) = self.records.get(directory) {
            return Ok(key);
        }
        let key = AccountKey { pkcs8: Key::generate_pkcs8()?.1.secret_pkcs8_der().into() };
        self.records.put(directory, &key).await?;
        Ok(key)
    }
}

/// An order itself may not say why it has failed.
async fn failed_challenge(placed: &mut instant_acme::Order) -> Option<Failure> {
    let mut authorizations = placed.authorizations();
    let mut authorization = authorizations.next().await?.ok()?;
    let challenges = &authorization.refresh().await.ok()?.challenges;
    challenges.iter().find_map(|challenge| challenge.error.as_ref()?.detail.clone()).map(Failure::Challenge)
}
