//! Encrypts users' secrets for the store, with XChaCha20-Poly1305 under a key that is derived from the node's own.

use embermesh_host::aead::Aead;

use super::Keyring;

const CIPHER: &str = "embermesh 2026-12 secrets at rest";
const NONCES: &str = "embermesh 2026-12 nonces of secrets at rest";

impl Keyring {
    /// Returns nonce, tag and ciphertext in hex. They open only for the same `place`.
    pub(crate) fn seal(&self, place: &str, value: &str) -> String {
        let key = &self.current().credentials.key;
        // As in SIV, a nonce repeats only for the same input.
        let digest = blake3::keyed_hash(&key.derive(NONCES), [place, value].join("\0").as_bytes());
        let (nonce, mut text) = (std::array::from_fn(|at| digest.as_bytes()[at]), value.as_bytes().to_vec());
        let tag = Aead::new(&key.derive(CIPHER)).seal(&nonce, place.as_bytes(), &mut text);
        hex::encode([&nonce[..], &tag, &text].concat())
    }

    pub(crate) fn unseal(&self, place: &str, sealed: &str) -> Option<String> {
        let mut bytes = hex::decode(sealed).ok()?;
        let (nonce, rest) = bytes.split_first_chunk_mut()?;
        let (tag, text) = rest.split_first_chunk_mut()?;
        let aead = Aead::new(&self.current().credentials.key.derive(CIPHER));
        String::from_utf8(aead.open(nonce, place.as_bytes(), text, tag)?.to_vec()).ok()
    }
}
