//! Encrypts a payload for one device of Web Push (RFC 8291), as one record of RFC 8188.

use aws_lc_rs::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::agreement::{ECDH_P256, EphemeralPrivateKey, UnparsedPublicKey, agree_ephemeral};
use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use crate::push::vendors::keys::{POINT_BYTES, decode_base64};
use crate::push::vendors::target::TargetError;

/// What is left of the 4,096 bytes that each service must take (RFC 8291 §4).
pub(super) const PLAINTEXT_BYTES_MAX: usize = 3_993;

const RECORD_BYTES: u32 = 4_096;

/// Ends the plaintext of the last record (RFC 8188 §2).
const LAST_RECORD: u8 = 2;

/// The keys of a subscription.
pub(super) struct DeviceKeys {
    public: [u8; POINT_BYTES],
    auth: [u8; 16],
}

impl DeviceKeys {
    pub(super) fn parse(p256dh: &str, auth: &str) -> Result<Self, TargetError> {
        fn decode<const N: usize>(text: &str) -> Option<[u8; N]> {
            Some(text).filter(|text| text.len() <= 2 * N).and_then(decode_base64)?.try_into().ok()
        }
        let no_secret = || TargetError::new("auth", "it must be 16 bytes in base64url");
        Ok(Self {
            public: decode(p256dh).ok_or_else(no_point)?,
            auth: decode(auth).ok_or_else(no_secret)?,
        })
    }

    /// Returns the body of a request, with a new key and a new salt.
    ///
    /// # Errors
    /// The device's key is not on the curve.
    pub(super) fn encrypt(&self, plaintext: &[u8]) -> Result<Vec<u8>, TargetError> {
        let encrypt = || {
            let random = SystemRandom::new();
            let mut salt = [0; 16];
            random.fill(&mut salt).ok()?;
            let private = EphemeralPrivateKey::generate(&ECDH_P256, &random).ok()?;
            let public = private.compute_public_key().ok()?;
            let device = UnparsedPublicKey::new(&ECDH_P256, &self.public);
            let seal = |shared: &[u8]| Ok(self.seal(shared, public.as_ref(), &salt, plaintext));
            agree_ephemeral(private, device, (), seal).ok()?
        };
        encrypt().ok_or_else(no_point)
    }

    /// RFC 8291 §3.4.
    fn seal(&self, shared: &[u8], own: &[u8], salt: &[u8], plaintext: &[u8]) -> Option<Vec<u8>> {
        let info = [b"WebPush: info\0".as_slice(), &self.public, own].concat();
        let material = hkdf(&self.auth, shared, &info)?;
        let key = hkdf(salt, &material, b"Content-Encoding: aes128gcm\0")?;
        let nonce = hkdf(salt, &material, b"Content-Encoding: nonce\0")?;
        let key = LessSafeKey::new(UnboundKey::new(&AES_128_GCM, key.first_chunk::<16>()?).ok()?);
        let nonce = Nonce::assume_unique_for_key(*nonce.first_chunk()?);
        let mut record = [plaintext, &[LAST_RECORD]].concat();
        key.seal_in_place_append_tag(nonce, Aad::empty(), &mut record).ok()?;
        let own_length = [u8::try_from(own.len()).ok()?];
        Some([salt, &RECORD_BYTES.to_be_bytes(), &own_length, own, &record].concat())
    }
}

fn no_point() -> TargetError {
    TargetError::new("p256dh", "it must be an uncompressed point of P-256 in base64url")
}

/// The first block of HKDF with SHA-256 (RFC 5869).
fn hkdf(salt: &[u8], secret: &[u8], info: &[u8]) -> Option<[u8; 32]> {
    let mac = |key: &[u8]| Hmac::<Sha256>::new_from_slice(key).ok();
    let extracted = mac(salt)?.chain_update(secret).finalize().into_bytes();
    Some(mac(&extracted)?.chain_update(info).chain_update([1]).finalize().into_bytes().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn example_of_rfc_8291_is_encrypted_to_the_same_bytes() {
        let bytes = |text: &str| decode_base64(text).expect("base64");
        let device = "BCVxsr7N_eNgVRqvHtD0zTZsEc6-VV-JvLexhqUzORcxaOzi6-AYWXvTBHm4bjyPjs7Vd8pZGH6SRpkNtoIAiw4";
        let own = "BP4z9KsN6nGRTbVYI_c7VJSPQTBtkgcy27mlmlMoZIIgDll6e3vCYLocInmYWAmS6TlzAC8wEqKK6PBru3jl7A8";
        let keys = DeviceKeys::parse(device, "BTBZMqHH6r4Tts7J_aSIgg").expect("keys");
        let body = keys.seal(
            &bytes("kyrL1jIIOHEzg3sM2ZWRHDRB62YACZhhSlknJ672kSs"),
            &bytes(own),
            &bytes("DGv6ra1nlYgDCS1FRnbzlw"),
            b"When I grow up, I want to be a watermelon",
        );
        let expected = "DGv6ra1nlYgDCS1FRnbzlwAAEABBBP4z9KsN6nGRTbVYI_c7VJSPQTBtkgcy27mlmlMoZIIgDll6e3v\
            CYLocInmYWAmS6TlzAC8wEqKK6PBru3jl7A_yl95bQpu6cVPTpK4Mqgkf1CXztLVBSt2Ks3oZwbuwXPXLWyouBWLV\
            WGNWQexSgSxsj_Qulcy4a-fN";
        assert_eq!(body, Some(bytes(expected)));
    }
}
