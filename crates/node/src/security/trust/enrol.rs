//! How a data folder gets its credentials, while no agent runs on it.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use embermesh_core::api_keys::ApiKeys;
use embermesh_core::trust::{Fact, GossipKey, Identity, Membership, PlaintextWindow, Presented, Tokens, TrustState};
use embermesh_host::data_dir::{DataDir, is_secured};
use embermesh_proto::v1;
use embermesh_proto::v1::trust_request::Call;
use uuid::Uuid;

use super::certificates::{PrivateKey, Subject, api_names, new_authority};
use super::credentials::{self, Certificate, Credentials, to_json};
use super::dial_back::Answerer;
use super::dialer::Session;
use super::keyring::Snapshot;
use super::tls::Expected;
use super::views::{Backup, NewToken};
use super::{CaPin, Token, TokenTerms, TrustError, client, foreign_folder, random, verify};
use crate::config::NodeConfig;
use crate::peers::known_peers::{all_saved_peers, saved_peers};
use crate::peers::net::Net;

/// The key of a join whose reply has not been stored. With it the joiner can ask again, although its token is spent.
const JOINING: &str = "joining.json";

/// What the commands need to know of a folder with credentials.
#[derive(Debug)]
pub struct Enrolled {
    pub cluster: String,
    pub ca_pin: CaPin,
    /// The id of the token with which the node joined.
    pub joined_with: Option<String>,
    /// Set while the mesh is being secured in place.
    pub plaintext: Option<PlaintextWindow>,
}

pub fn enrolled(data_dir: &Path) -> Result<Option<Enrolled>, TrustError> {
    Ok(Credentials::load(data_dir)?.map(|own| Enrolled {
        ca_pin: CaPin::of(own.membership().authority()),
        plaintext: own.state.plaintext_window().cloned(),
        cluster: own.cluster,
        joined_with: own.joined_with,
    }))
}

/// A file that says that the folder's node is or was a member, even if `trust` is lost.
pub fn member_mark(data_dir: &Path) -> PathBuf {
    data_dir.join("member")
}

/// The folder of the credentials, whatever its state, unless only an unfinished join has made it.
pub fn remains_of_credentials(data_dir: &Path) -> Option<PathBuf> {
    // Without its trailing slash, the path also names a dangling link.
    let folder: PathBuf = credentials::path(data_dir, "").components().collect();
    folder.symlink_metadata().ok()?;
    let names: Vec<_> = fs::read_dir(&folder).into_iter().flatten().flatten().map(|entry| entry.file_name()).collect();
    let is_joining = !names.is_empty() && names.iter().all(|name| name.to_string_lossy().starts_with(JOINING));
    (!is_joining).then_some(folder)
}

/// The node's saved peers, and those of its seeds that need no name server.
pub fn known_addresses(config: &NodeConfig) -> Vec<SocketAddr> {
    let seeds = config.join.iter().filter_map(|seed| seed.parse().ok());
    saved_peers(&config.node.data_dir).into_iter().chain(seeds).collect()
}

/// The name of the token's mesh, which a new data folder needs. The issuer at that address has it in its certificate.
pub async fn cluster_of(net: &dyn Net, at: SocketAddr, token: &Token) -> Result<String, TrustError> {
    let key = PrivateKey::generate()?;
    let identity = Identity { node: "joiner".to_owned(), instance: Uuid::nil().to_string(), key: key.public() };
    let own = Subject { cluster: "unknown", identity: &identity, names: &[] }.self_signed(&key)?;
    let session =
        client::within(client::PATIENCE, at, Session::dial(net, at, own, Expected::IssuerOf(token.pin))).await?;
    Ok(session.server.cluster)
}

/// A data folder that is to get credentials.
#[derive(Debug)]
pub struct Enrolment<'a> {
    pub config: &'a NodeConfig,
    pub folder: &'a DataDir,
    pub now_ms: u64,
}

impl Enrolment<'_> {
    /// Makes a mesh whose issuer is this node. If the folder has had open peers, they may use plaintext for a while.
    pub fn init(&self, api_keys: ApiKeys, terms: TokenTerms) -> Result<NewToken, TrustError> {
        if is_secured(self.folder.path()) {
            return Err(TrustError::OtherMesh);
        }
        let (authority, authority_key) = new_authority()?;
        let state = TrustState {
            membership: Membership::new(authority),
            gossip_key: GossipKey { ejections: 0, generation: 0, secret: random()? },
            renewals: 0,
            api_keys: Arc::new(api_keys),
            plaintext: None,
        };
        let mut own = self.credentials(PrivateKey::generate()?, state);
        // The new mesh inherits the stored actions, also those of a member that has lost its credentials.
        self.make_issuer(&mut own, authority_key, self.folder.store_file().exists())?;
        let mut peers = all_saved_peers(self.folder.path());
        peers.extend(self.config.join.iter().filter_map(|seed| seed.parse::<SocketAddr>().ok()));
        peers.retain(|peer| *peer != self.config.listen.advertised());
        if !peers.is_empty() && self.was_open() {
            own.declare(Fact::Open { loopback_only: peers.iter().all(|peer| peer.ip().is_loopback()) })?;
            own.state.plaintext = Some(PlaintextWindow::new(peers, self.now_ms));
        }
        let token = own.create_token(terms, self.config.listen.advertised(), self.now_ms)?;
        self.store(own).map(|()| token)
    }

    /// Joins at the issuer that made the token. A member spends no token, and an ejected node joins with a new key.
    pub async fn join(&self, net: &dyn Net, at: SocketAddr, token: &Token) -> Result<(), TrustError> {
        self.join_with(net, at, token, None).await
    }

    /// Like [`Enrolment::join`], but only if the issuer reaches this host at the node's address, and is reached at its
    /// own. Listens at the host's mesh port meanwhile.
    pub async fn join_if_reached(&self, net: &dyn Net, at: SocketAddr, token: &Token) -> Result<(), TrustError> {
        let answerer = Answerer::listen(&self.config.listen).await?;
        tokio::select! {
            joined = self.join_with(net, at, token, Some(&answerer)) => joined,
            never = answerer.answer() => match never {},
        }
    }

    /// Makes this node an issuer of the backup's mesh. The folder may be new, or a member's.
    pub fn restore(&self, Backup { authority_key, state, .. }: Backup) -> Result<(), TrustError> {
        if self.was_open() {
            foreign_folder::check(self.folder, state.membership.members())?;
        }
        let mut own = match Credentials::load(self.folder.path())? {
            Some(own) if own.membership().mesh_id() != state.membership.mesh_id() => return Err(TrustError::OtherMesh),
            Some(mut own) if !state.membership.is_ejected(&own.identity.key) => {
                merge_own(&mut own, state);
                own
            }
            _ => self.credentials(PrivateKey::generate()?, state),
        };
        if own.membership().authority().key != authority_key.public() {
            return Err(TrustError::ObsoleteBackup);
        }
        self.make_issuer(&mut own, authority_key, self.was_open())?;
        self.store(own)
    }

    async fn join_with(
        &self,
        net: &dyn Net,
        at: SocketAddr,
        token: &Token,
        answerer: Option<&Answerer>,
    ) -> Result<(), TrustError> {
        let former = Credentials::load(self.folder.path())?;
        let key = match (credentials::read(self.folder.path(), JOINING)?, &former) {
            (Some(key), _) => key,
            (None, Some(former)) => former.key.clone(),
            (None, None) => self.new_joining_key()?,
        };
        let ask = |key| client::within(client::PATIENCE, at, self.ask(net, at, token, key, former.as_ref(), answerer));
        let mut own = match ask(key).await {
            Err(TrustError::Ejected) => ask(self.new_joining_key()?).await?,
            outcome => outcome?,
        };
        if let Some(former) = former.filter(|former| former.key == own.key) {
            merge_own(&mut own, former.state);
            own.tokens = former.tokens;
        }
        self.store(own)?;
        // The credentials have the same key, so a file that stays does no harm.
        fs::remove_file(credentials::path(self.folder.path(), JOINING)).ok();
        Ok(())
    }

    async fn ask(
        &self,
        net: &dyn Net,
        at: SocketAddr,
        token: &Token,
        key: PrivateKey,
        former: Option<&Credentials>,
        answerer: Option<&Answerer>,
    ) -> Result<Credentials, TrustError> {
        let (identity, names) = (self.identity(&key), api_names(self.config));
        let own = Subject { cluster: &self.config.node.cluster, identity: &identity, names: &[] }.self_signed(&key)?;
        let session = Session::dial(net, at, own, Expected::IssuerOf(token.pin)).await?;
        if session.standing == v1::Standing::Ejected {
            return Err(TrustError::Ejected);
        }
        if self.was_open() {
            foreign_folder::check(self.folder, [&session.server.identity])?;
        }
        let request = v1::CertificateRequest {
            token: token.to_string(),
            names: names.clone(),
            mesh_id: former.map(|former| former.membership().mesh_id().to_owned()).unwrap_or_default(),
            was_open: self.was_open(),
            epoch: self.epoch(),
            dial_back: answerer.map(Answerer::request),
        };
        let reply = client::request(session, Call::Certify(request)).await?;
        // An issuer does not dial a member back.
        if let Some((answerer, found)) = answerer.zip(reply.dial_back.as_ref()) {
            answerer.judge(found)?;
        }
        let reply = client::read_reply(at, reply)?;
        Ok(Credentials {
            certificate: Certificate { pem: reply.certificate, names, renewals: reply.state.renewals },
            authority_key: reply.authority_key,
            joined_with: Some(token.id()),
            ..self.credentials(key, reply.state)
        })
    }

    fn make_issuer(&self, own: &mut Credentials, authority_key: PrivateKey, inherits: bool) -> Result<(), TrustError> {
        own.authority_key = Some(authority_key);
        if own.membership().members().all(|member| *member != own.identity) {
            own.admit(own.identity.clone(), inherits, self.epoch())?;
        }
        own.declare(Fact::Issuer { key: own.identity.key.clone() })?;
        own.issue_own(api_names(self.config), self.now_ms)
    }

    fn new_joining_key(&self) -> Result<PrivateKey, TrustError> {
        let key = PrivateKey::generate()?;
        credentials::write(self.folder.path(), JOINING, &to_json(&key)?).map(|()| key)
    }

    /// Credentials that lack their certificate.
    fn credentials(&self, key: PrivateKey, state: TrustState) -> Credentials {
        Credentials {
            cluster: self.config.node.cluster.clone(),
            identity: self.identity(&key),
            key,
            certificate: Certificate::default(),
            authority_key: None,
            tokens: Tokens::default(),
            joined_with: None,
            state,
        }
    }

    fn identity(&self, key: &PrivateKey) -> Identity {
        Identity { node: self.config.node.id.clone(), instance: self.folder.instance().to_string(), key: key.public() }
    }

    /// Whether the folder's last agent ran without credentials.
    fn was_open(&self) -> bool {
        let folder = self.folder.path();
        self.folder.store_file().exists() && !is_secured(folder) && !member_mark(folder).exists()
    }

    /// The node's next epoch is at least this.
    fn epoch(&self) -> u64 {
        self.now_ms * 1000
    }

    /// Stores only credentials that a node can start with.
    fn store(&self, mut own: Credentials) -> Result<(), TrustError> {
        own.settle()?;
        Snapshot::new(own)?.credentials.store(self.folder.path())
    }
}

fn merge_own(own: &mut Credentials, state: TrustState) {
    let sender = Presented { identity: own.identity.clone(), authority: None, is_expired: false };
    own.state.merge(&[(sender, state)], verify);
}
