//! Encrypts users' secrets for the store, with XChaCha20-Poly1305 under a key that is derived from the node's own.

use chacha20poly1305::{AeadInPlace as _, KeyInit as _, XChaCha20Poly1305};

use super::Keyring;

const NONCE_BYTES: usize = 24;
const TAG_BYTES: usize = 16;
const CIPHER: &str = "embermesh 2026-12 secrets at rest";
const NONCES: &str = "embermesh 2026-12 nonces of secrets at rest";

impl Keyring {
    /// Returns nonce, tag and ciphertext in hex. They open only for the same `place`.
    pub(crate) fn seal(&self, place: &str, value: &str) -> String {
        let key = &self.current().credentials.key;
        // As in SIV, a nonce repeats only for the same input.
        let digest = blake3::keyed_hash(&key.derive(NONCES), [place, value].join("\0").as_bytes());
        let (nonce, mut text) = (&digest.as_bytes()[..NONCE_BYTES], value.as_bytes().to_vec());
        let tag = XChaCha20Poly1305::new(&key.derive(CIPHER).into()).encrypt_in_place_detached(
            nonce.into(),
            place.as_bytes(),
            &mut text,
        );
        hex::encode([nonce, &tag.expect("the cipher takes 256 GiB"), &text].concat())
    }

    pub(crate) fn unseal(&self, place: &str, sealed: &str) -> Option<String> {
        let mut bytes = hex::decode(sealed).ok()?;
        let (head, text) = bytes.split_at_mut_checked(NONCE_BYTES + TAG_BYTES)?;
        let (nonce, tag) = head.split_at(NONCE_BYTES);
        let cipher = XChaCha20Poly1305::new(&self.current().credentials.key.derive(CIPHER).into());
        cipher.decrypt_in_place_detached(nonce.into(), place.as_bytes(), text, tag.into()).ok()?;
        String::from_utf8(text.to_vec()).ok()
    }
}
