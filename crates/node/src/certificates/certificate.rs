//! A certificate that the ingress can serve.

use std::path::PathBuf;
use std::sync::Arc;

use embermesh_core::certificates::Validity;
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use x509_parser::extensions::GeneralName;
use x509_parser::time::ASN1Time;

use super::pem::{self, CertificateError, unusable};

pub(super) struct Certificate {
    /// Its file, or its host if it came by ACME.
    pub(super) origin: String,
    /// In lower case. A wildcard begins with `*.`.
    pub(super) names: Vec<String>,
    pub(super) validity: Validity,
    is_self_signed: bool,
    pub(super) config: Arc<ServerConfig>,
}

/// A client gets the certificate that ranks highest.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    has_name: bool,
    is_valid: bool,
    has_issuer: bool,
    until_ms: u64,
}

impl Certificate {
    /// Both arrays have the chain, and then the key.
    pub(super) fn parse(files: &[PathBuf; 2], texts: &[String; 2]) -> Result<Self, CertificateError> {
        let mut config = pem::parse(files, texts)?;
        Arc::make_mut(&mut config).alpn_protocols = ["h2", "http/1.1", "http/1.0"].map(Vec::from).into();
        let leaf = CertificateDer::from_pem_slice(texts[0].as_bytes()).map_err(|error| unusable(&files[0], error))?;
        let (_, leaf) = x509_parser::parse_x509_certificate(&leaf).map_err(|error| unusable(&files[0], error))?;
        let names = leaf.subject_alternative_name().into_iter().flatten().flat_map(|all| &all.value.general_names);
        let names = names.filter_map(|name| match name {
            GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
            _ => None,
        });
        let ms = |time: ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0) * 1000;
        Ok(Self {
            origin: files[0].display().to_string(),
            names: names.collect(),
            validity: Validity { from_ms: ms(leaf.validity().not_before), until_ms: ms(leaf.validity().not_after) },
            is_self_signed: leaf.subject() == leaf.issuer(),
            config,
        })
    }

    pub(super) fn has_name(&self, host: &str) -> bool {
        let parent = host.split_once('.').map(|(_, parent)| parent);
        self.names.iter().any(|name| name == host || parent.is_some() && name.strip_prefix("*.") == parent)
    }

    /// Among those for other names, only validity counts.
    pub(super) fn rank(&self, host: &str, now_ms: u64) -> Rank {
        let has_name = self.has_name(host);
        Rank {
            has_name,
            is_valid: self.validity.covers(now_ms),
            has_issuer: has_name && !self.is_self_signed,
            until_ms: if has_name { self.validity.until_ms } else { 0 },
        }
    }
}
