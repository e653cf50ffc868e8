//! Keys, signatures and X.509 certificates. All keys are ECDSA P-256, which every browser accepts.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::trust::{Authority, Identity, Membership, Presented};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PublicKeyData, SanType, SignatureAlgorithm, SigningKey as _,
};
use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use rustls::RootCertStore;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use serde::{Deserialize, Serialize};
use x509_parser::extensions::GeneralName;

use super::tls::PROVIDER;
use super::{TrustError, random};
use crate::config::{NodeConfig, is_name};

static ALGORITHM: &SignatureAlgorithm = &rcgen::PKCS_ECDSA_P256_SHA256;
const DAY_MS: u64 = 24 * 3600 * 1000;
const LIFETIME_MS: u64 = 365 * DAY_MS;
/// A certificate is valid this long before it is made, for users whose clock is behind the issuer's.
const BACKDATED_MS: u64 = 7 * DAY_MS;
const URI_PREFIX: &str = "embermesh://";
const ISSUER_UNIT: &str = "issuer";
const MOST_NAMES: usize = 32;
/// Keeps the mesh's own signatures apart from those of TLS and X.509, which use the same keys.
const SIGNATURE_CONTEXT: &[u8] = b"embermesh signature 1\0";

/// Stored as PEM.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(super) struct PrivateKey(Arc<KeyPair>);

impl PrivateKey {
    /// A symmetric key for one purpose.
    pub(super) fn derive(&self, purpose: &str) -> [u8; 32] {
        blake3::derive_key(purpose, self.0.serialized_der())
    }

    pub(super) fn generate() -> Result<Self, TrustError> {
        Ok(Self(Arc::new(KeyPair::generate_for(ALGORITHM).map_err(TrustError::crypto)?)))
    }

    pub(super) fn public(&self) -> String {
        hex::encode(self.0.public_key_raw())
    }

    pub(super) fn sign(&self, text: &[u8]) -> Result<String, TrustError> {
        self.0.sign(&[SIGNATURE_CONTEXT, text].concat()).map(hex::encode).map_err(TrustError::crypto)
    }

    pub(super) fn with_chain(&self, chain: Vec<CertificateDer<'static>>) -> Result<Arc<CertifiedKey>, TrustError> {
        let key = PrivateKeyDer::Pkcs8(self.0.serialize_der().into());
        CertifiedKey::from_der(chain, key, &PROVIDER).map(Arc::new).map_err(TrustError::crypto)
    }
}

impl PartialEq for PrivateKey {
    fn eq(&self, other: &Self) -> bool {
        self.0.public_key_raw() == other.0.public_key_raw()
    }
}

impl TryFrom<String> for PrivateKey {
    type Error = TrustError;

    fn try_from(pem: String) -> Result<Self, TrustError> {
        Ok(Self(Arc::new(KeyPair::from_pem(&pem).map_err(TrustError::crypto)?)))
    }
}

impl From<PrivateKey> for String {
    fn from(key: PrivateKey) -> Self {
        key.0.serialize_pem()
    }
}

struct PublicKey(Vec<u8>);

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        ALGORITHM
    }
}

/// Checks what `PrivateKey::sign` made.
pub(crate) fn verify(key: &str, text: &[u8], signature: &str) -> bool {
    let (Ok(key), Ok(signature)) = (hex::decode(key), hex::decode(signature)) else { return false };
    UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, key).verify(&[SIGNATURE_CONTEXT, text].concat(), &signature).is_ok()
}

pub(super) fn der(pem: &str) -> Result<CertificateDer<'static>, TrustError> {
    CertificateDer::from_pem_slice(pem.as_bytes()).map_err(TrustError::crypto)
}

/// Makes a CA. Its certificate does not expire.
pub(super) fn new_authority() -> Result<(Authority, PrivateKey), TrustError> {
    let key = PrivateKey::generate()?;
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, format!("Embermesh CA {}", hex::encode(random::<4>()?)));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
    let certificate = params.self_signed(&*key.0).map_err(TrustError::crypto)?.pem();
    Ok((Authority { key: key.public(), certificate, endorsement: String::new() }, key))
}

/// What a certificate is to say of a node.
pub(super) struct Subject<'a> {
    pub(super) cluster: &'a str,
    pub(super) identity: &'a Identity,
    pub(super) names: &'a [String],
}

impl Subject<'_> {
    /// Returns the certificate as PEM.
    pub(super) fn issue(
        &self,
        membership: &Membership,
        ca_key: &PrivateKey,
        now_ms: u64,
    ) -> Result<String, TrustError> {
        let mut params = self.params().map_err(TrustError::crypto)?;
        let date = |unix_ms| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_millis(unix_ms);
        params.not_before = date(now_ms.saturating_sub(BACKDATED_MS));
        params.not_after = date(now_ms + LIFETIME_MS);
        params.serial_number = Some([&[1], &random::<16>()?[..]].concat().into());
        params.use_authority_key_identifier_extension = true;
        if membership.is_issuer(&self.identity.key) {
            params.distinguished_name.push(DnType::OrganizationalUnitName, ISSUER_UNIT);
        }
        let key = PublicKey(hex::decode(&self.identity.key).map_err(TrustError::crypto)?);
        let issuer = Issuer::from_ca_cert_pem(&membership.authority().certificate, &*ca_key.0);
        Ok(issuer.and_then(|issuer| params.signed_by(&key, &issuer)).map_err(TrustError::crypto)?.pem())
    }

    /// A joiner's request for a certificate. The TLS handshake proves that it holds the key.
    pub(super) fn self_signed(&self, key: &PrivateKey) -> Result<Arc<CertifiedKey>, TrustError> {
        let certificate = self.params().and_then(|params| params.self_signed(&*key.0)).map_err(TrustError::crypto)?;
        key.with_chain(vec![certificate.into()])
    }

    fn params(&self) -> Result<CertificateParams, rcgen::Error> {
        let Identity { node, instance, .. } = self.identity;
        let names = self.names.iter().filter(|name| ServerName::try_from(name.as_str()).is_ok());
        let mut params = CertificateParams::new(names.take(MOST_NAMES).cloned().collect::<Vec<_>>())?;
        let uri = format!("{URI_PREFIX}{}/{node}/{instance}", self.cluster);
        params.subject_alt_names.push(SanType::URI(uri.try_into()?));
        params.distinguished_name.push(DnType::CommonName, node.as_str());
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        Ok(params)
    }
}

/// A node's certificate, parsed but not verified.
#[derive(Debug, Clone)]
pub(super) struct Leaf {
    pub(super) der: CertificateDer<'static>,
    pub(super) cluster: String,
    pub(super) identity: Identity,
    pub(super) is_issuer: bool,
    pub(super) serial: String,
    not_before_ms: u64,
    pub(super) expires_ms: u64,
}

impl Leaf {
    pub(super) fn parse(der: &CertificateDer<'_>) -> Option<Self> {
        let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
        let uri =
            certificate.subject_alternative_name().ok()??.value.general_names.iter().find_map(|name| match name {
                GeneralName::URI(uri) => uri.strip_prefix(URI_PREFIX),
                _ => None,
            })?;
        let [cluster, node, instance] = uri.split('/').collect::<Vec<_>>()[..] else { return None };
        if !is_name(cluster) || !is_name(node) || uuid::Uuid::parse_str(instance).is_err() {
            return None;
        }
        let key = hex::encode(&certificate.public_key().subject_public_key.data);
        let is_issuer = certificate.subject().iter_organizational_unit().any(|unit| unit.as_str() == Ok(ISSUER_UNIT));
        Some(Self {
            der: der.clone().into_owned(),
            cluster: cluster.to_owned(),
            identity: Identity { node: node.to_owned(), instance: instance.to_owned(), key },
            is_issuer,
            serial: hex::encode(certificate.raw_serial()),
            not_before_ms: u64::try_from(certificate.validity().not_before.timestamp()).ok()? * 1000,
            expires_ms: u64::try_from(certificate.validity().not_after.timestamp()).ok()? * 1000,
        })
    }

    /// Verifies the certificate as of its own first day, so that no clock has a say.
    pub(super) fn is_signed_by(&self, ca: &CertificateDer<'_>) -> bool {
        let verify = || {
            let mut roots = RootCertStore::empty();
            roots.add(ca.clone())?;
            let at = UnixTime::since_unix_epoch(Duration::from_millis(self.not_before_ms));
            let algorithms = PROVIDER.signature_verification_algorithms.all;
            verify_server_cert_signed_by_trust_anchor(
                &ParsedCertificate::try_from(&self.der)?,
                &roots,
                &[],
                at,
                algorithms,
            )
        };
        verify().is_ok()
    }

    /// The index of the CA that signed.
    pub(super) fn authority(&self, membership: &Membership) -> Option<usize> {
        membership.authorities().position(|ca| der(&ca.certificate).is_ok_and(|ca| self.is_signed_by(&ca)))
    }

    pub(super) fn presented(&self, membership: &Membership, now_ms: u64) -> Presented {
        let (identity, authority) = (self.identity.clone(), self.authority(membership));
        Presented { identity, authority, is_expired: now_ms > self.expires_ms }
    }

    /// Whether it has begun, and has half of its lifetime left.
    pub(super) fn is_young(&self, now_ms: u64) -> bool {
        (self.not_before_ms..self.expires_ms.saturating_sub(LIFETIME_MS / 2)).contains(&now_ms)
    }
}

/// The names and addresses by which users may call the node's API. Peers ignore them.
pub(super) fn api_names(config: &NodeConfig) -> Vec<String> {
    let mut names = vec!["localhost".to_owned(), config.node.id.clone()];
    names.extend(config.listen.names.iter().cloned());
    names.extend(nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()));
    let api = config.listen.api.ip();
    let mut addresses =
        vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into(), config.listen.advertised().ip(), api];
    if api.is_unspecified() {
        let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten().filter_map(|interface| interface.address);
        addresses.extend(interfaces.filter_map(|at| match at.as_sockaddr_in6() {
            Some(v6) => (!v6.ip().is_unicast_link_local()).then(|| IpAddr::from(v6.ip())),
            None => at.as_sockaddr_in().map(|v4| v4.ip().into()),
        }));
    }
    names.extend(addresses.iter().filter(|address| !address.is_unspecified()).map(IpAddr::to_string));
    names.truncate(MOST_NAMES);
    names.sort();
    names.dedup();
    names
}
