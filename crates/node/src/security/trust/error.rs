//! Why an operation of a secured mesh fails.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use embermesh_core::trust::{JoinRefusal, MOST_INHERITED, Tokens};

#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    #[error("this node is part of an open mesh: stop it, and secure it with `embermesh init`")]
    NotSecured,
    #[error("this node is no issuer: use one of these nodes instead: {0}")]
    NoIssuer(String),
    #[error("the mesh has no member `{0}`: `embermesh trust status` lists the members")]
    NoMember(String),
    #[error("this node has no token `{0}`: `embermesh token list` shows its tokens")]
    NoToken(String),
    #[error("a token needs at least one use, and a lifetime above zero")]
    UselessToken,
    #[error("this node has {} usable tokens, which is its limit: revoke some", Tokens::MOST)]
    TooManyTokens,
    #[error("a node can't eject itself: run this at another issuer, which `embermesh trust add-issuer NODE` makes")]
    EjectsItself,
    #[error(
        "`{0}` is an issuer, so its ejection replaces the mesh's CA, which can't be undone. Every client then needs the \
         new ca.pem or its pin, and all tokens and backups are void"
    )]
    ReplacesCa(String),
    #[error("the mesh still accepts nodes without a certificate: run `embermesh trust seal` first")]
    StillOpen,
    #[error(
        "the secret was not set, since it would reach nodes that have not joined, and let anybody in: {0}. Join them \
         first, or shut them out with `embermesh trust seal` on an issuer's host"
    )]
    SecretInPlaintext(String),
    #[error("over {MOST_INHERITED} registry entries date from an open mesh: update them, which signs them")]
    TooManyUnsigned,
    #[error("the data folder belongs to another mesh: choose a new one with --data-dir")]
    OtherMesh,
    #[error(
        "{path} is from an open node that was no peer of this mesh. Its {entries} action(s), secret(s) or deletion(s) would \
         replace the mesh's own of the same names, so nothing was changed. Move the folder aside, or give another \
         --data-dir; `embermesh export` and `import` bring its actions along. If it was a peer, join at an issuer that it knew"
    )]
    ForeignFolder { path: PathBuf, entries: usize },
    #[error("the CA of this backup was replaced when an issuer was ejected: use a newer backup")]
    ObsoleteBackup,
    #[error("this node was ejected from the mesh: stop it, and run `embermesh join` with a new token")]
    Ejected,
    #[error("the mesh does not know this node's certificate: run `embermesh join` with a new token")]
    Stranger,
    #[error("this node's certificate has expired or is from an unknown CA: check the clocks, and that an issuer is up")]
    Lapsed,
    #[error(transparent)]
    Token(#[from] JoinRefusal),
    #[error("{at} refuses: {reason}")]
    Refused { at: SocketAddr, reason: String },
    #[error("{at} can't be trusted: {reason}")]
    Untrusted { at: SocketAddr, reason: String },
    #[error(
        "no node of a secured mesh answers at {at} ({cause}): check the address, that its node runs, and that firewalls \
         let TCP port {} through", at.port()
    )]
    Unreachable { at: SocketAddr, cause: io::Error },
    #[error(
        "members can't reach this host at {at}: {cause}. Open {protocols} port {} at {}. If this host is behind NAT, \
         forward the port (TCP and UDP) and give --advertise OUTER_ADDRESS:PORT; the issuer sees it as {seen_from}. The \
         token was not spent", at.port(), at.ip()
    )]
    NotReached { at: SocketAddr, protocols: &'static str, cause: String, seen_from: String },
    #[error(
        "members can't reach this host at {at}: all nodes must use one address family, and the issuer is {issuer} to its \
         peers. Join at that address, or give one of its family with --mesh or --advertise. The token was not spent"
    )]
    OtherFamily { at: SocketAddr, issuer: String },
    #[error(
        "this host's UDP datagrams do not reach the issuer at {issuer}: open that UDP port there, and in the firewalls on \
         the way. The token was not spent"
    )]
    IssuerMissesUdp { issuer: String },
    #[error("the mesh port can't listen on {at} ({cause}): free that port, or give another address with --mesh")]
    MeshPort { at: SocketAddr, cause: io::Error },
    #[error("{path}: {cause}: check the disk and the permissions")]
    Disk { path: PathBuf, cause: io::Error },
    #[error("{path} can't be used ({reason}): remove its folder, eject this node and join again")]
    Damaged { path: PathBuf, reason: String },
    #[error("a key, certificate or trust state can't be made or read: {0}")]
    Crypto(String),
    #[error("the node is shutting down: ask again when it is back")]
    ShuttingDown,
}

impl TrustError {
    pub(super) fn crypto(cause: impl ToString) -> Self {
        Self::Crypto(cause.to_string())
    }
}
