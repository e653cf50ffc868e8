//! What nodes share about ACME. Each record is a secret of the mesh's own namespace, so it is signed, spread and stored
//! encrypted. A host's order and certificate are apart, so that no failure replaces a certificate.

use std::sync::Arc;

use embermesh_core::certificates::Attempt;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::actions::registry::entity::{Collected as _, Secret};
use crate::actions::registry::{Change, MESH_NAMESPACE};
use crate::actions::{ActionError, Actions};

pub(super) struct Records(pub(super) Arc<Actions>);

pub(super) trait Record: Serialize + DeserializeOwned {
    const PREFIX: &str;

    /// A subject may be longer than a secret's name.
    fn name(subject: &str) -> String {
        [Self::PREFIX, &blake3::hash(subject.as_bytes()).to_hex()[..32]].concat()
    }

    fn read(secret: &Secret) -> Option<Self> {
        serde_json::from_str(secret.value.as_ref()?).ok()
    }
}

/// Its subject is the URL of the CA's directory.
#[derive(Serialize, Deserialize)]
pub(super) struct AccountKey {
    pub(super) pkcs8: Vec<u8>,
}

/// Its subject is the host.
#[derive(Serialize, Deserialize)]
pub(super) struct Order {
    pub(super) host: String,
    pub(super) attempt: Attempt,
    /// The next attempt begins with it.
    pub(super) challenge: Challenge,
    /// The key authorization of RFC 8555, 8.1, while the order is open.
    pub(super) proof: Option<String>,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Challenge {
    /// On port 443.
    #[default]
    Tls,
    /// On port 80.
    Http,
}

/// Its subject is the host.
#[derive(Serialize, Deserialize)]
pub(super) struct Issued {
    pub(super) directory: String,
    /// The chain and the key.
    pub(super) pem: [String; 2],
}

impl Challenge {
    pub(super) fn other(self) -> Self {
        match self {
            Self::Tls => Self::Http,
            Self::Http => Self::Tls,
        }
    }
}

impl Record for AccountKey {
    const PREFIX: &str = "account.";
}

impl Record for Order {
    const PREFIX: &str = "order.";
}

impl Record for Issued {
    const PREFIX: &str = "certificate.";
}

/// Whether the mesh's own secret of that name is an order, which a backup leaves out.
pub(crate) fn is_order(name: &str) -> bool {
    name.starts_with(Order::PREFIX)
}

impl Records {
    pub(super) fn secret<R: Record>(&self, subject: &str) -> Option<Arc<Secret>> {
        Secret::of(&self.0.registry().get_any(MESH_NAMESPACE, &Secret::entry_name(&R::name(subject)))?).cloned()
    }

    pub(super) fn get<R: Record>(&self, subject: &str) -> Option<R> {
        R::read(&*self.secret::<R>(subject)?)
    }

    pub(super) fn orders(&self) -> Vec<Order> {
        let all = self.0.registry().collection::<Secret>(MESH_NAMESPACE);
        all.iter().filter(|it| is_order(it.shown_name())).filter_map(|it| Order::read(it)).collect()
    }

    pub(super) async fn ask_peers<R: Record>(&self, subject: &str) {
        self.0.look_up_at_peers(MESH_NAMESPACE, &Secret::entry_name(&R::name(subject))).await;
    }

    /// Returns once the live peers have it too, except slow ones.
    pub(super) async fn put<R: Record>(&self, subject: &str, record: &R) -> Result<(), ActionError> {
        let change = Change::Secret { value: serde_json::json!(record).to_string(), key: None };
        Box::pin(self.0.put(MESH_NAMESPACE, &Secret::entry_name(&R::name(subject)), change, None, true)).await.map(drop)
    }

    pub(super) async fn delete<R: Record>(&self, subject: &str) -> Result<(), ActionError> {
        match self.secret::<R>(subject) {
            Some(secret) => self.0.delete_secret(MESH_NAMESPACE, secret.shown_name()).await,
            None => Ok(()),
        }
    }
}
