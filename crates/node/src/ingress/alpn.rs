//! Keeps clients that use GnuTLS on HTTP/1.1, because Debian 12's git can't push reliably over HTTP/2.
//!
//! Its libcurl 7.88 has two bugs, and no size of the stream's window avoids both:
//!
//! - GnuTLS takes a full frame in two writes, and libcurl buffers the short second one. If the socket is full by then, it sends
//!   that part of the body again, or gives up. A window of 256 KiB can fill the socket.
//! - If the window runs out within the last 2 KiB of a body of unknown length, libcurl asks git twice for the end, and waits for
//!   ever. That is likelier with a small window, and happens with nginx's 64 KiB.
//!
//! The handshake tells no more than the TLS library. A client that is caught needlessly loses only the multiplexing, since a
//! service with `--h2c` is exempt: its clients may need HTTP/2, as those of gRPC do.

use std::sync::Arc;

use rustls::ServerConfig;
use rustls::server::ClientHello;

use super::Ingress;

const HTTP_1: &[u8] = b"http/1.1";
/// The first signature schemes that GnuTLS offers: `rsa_pkcs1_sha256`, `rsa_pss_pss_sha256` and `rsa_pss_rsae_sha256`.
const GNUTLS_SCHEMES: [u16; 3] = [0x0401, 0x0809, 0x0804];

/// A client that offers only HTTP/2 still gets that.
pub(super) fn adapt(mut config: Arc<ServerConfig>, hello: &ClientHello<'_>, ingress: &Ingress) -> Arc<ServerConfig> {
    let schemes = hello.signature_schemes().iter().map(|scheme| u16::from(*scheme));
    let is_gnutls = schemes.take(GNUTLS_SCHEMES.len()).eq(GNUTLS_SCHEMES);
    let is_for_h2c = || {
        let action = hello.server_name().and_then(|host| ingress.actions.registry().service_at(host));
        action.is_some_and(|action| action.service().is_some_and(|service| service.h2c))
    };
    if is_gnutls && hello.alpn().into_iter().flatten().any(|protocol| protocol == HTTP_1) && !is_for_h2c() {
        Arc::make_mut(&mut config).alpn_protocols = vec![HTTP_1.to_vec()];
    }
    config
}
