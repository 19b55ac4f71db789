//! A service of Web Push (RFC 8030, RFC 8292), and the browser that decrypts (RFC 8291).

use aws_lc_rs::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::agreement::{ECDH_P256, PrivateKey, UnparsedPublicKey, agree};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use data_encoding::BASE64URL_NOPAD;

use super::State;
use super::server::{Answer, Request, Violation};
use super::tokens::{now, verify};

/// The secrets of one subscription.
#[derive(Clone)]
pub struct BrowserKeys {
    pub private: Vec<u8>,
    pub auth: Vec<u8>,
}

impl BrowserKeys {
    pub(super) fn generate() -> Self {
        let mut private: [u8; 32] = rand::random();
        // below the order of the curve
        private[0] &= 0x7f;
        Self { private: private.into(), auth: rand::random::<[u8; 16]>().into() }
    }

    fn private_key(&self) -> PrivateKey {
        PrivateKey::from_private_key(&ECDH_P256, &self.private).expect("a key")
    }

    pub(super) fn public(&self) -> Vec<u8> {
        self.private_key().compute_public_key().expect("a point").as_ref().to_vec()
    }

    /// Returns the plaintext of a body with one record.
    pub fn decrypt(&self, body: &[u8]) -> Option<Vec<u8>> {
        let (salt, rest) = body.split_at_checked(16)?;
        let (record_size, rest) = rest.split_first_chunk()?;
        let (sender, record) = rest.strip_prefix(&[65])?.split_at_checked(65)?;
        if record.len() > u32::from_be_bytes(*record_size) as usize {
            return None;
        }
        let sender_key = UnparsedPublicKey::new(&ECDH_P256, sender);
        let shared =
            agree(&self.private_key(), sender_key, (), |shared| Ok(shared.to_vec())).ok()?;
        let derive = |salt: &[u8], secret: &[u8], info: &[&[u8]]| {
            let mut output = [0; 32];
            let extracted = Salt::new(HKDF_SHA256, salt).extract(secret);
            extracted.expand(info, HKDF_SHA256).ok()?.fill(&mut output).ok()?;
            Some(output)
        };
        let secret = derive(&self.auth, &shared, &[b"WebPush: info\0", &self.public(), sender])?;
        let key = derive(salt, &secret, &[b"Content-Encoding: aes128gcm\0"])?;
        let nonce = derive(salt, &secret, &[b"Content-Encoding: nonce\0"])?;
        let key = LessSafeKey::new(UnboundKey::new(&AES_128_GCM, &key[..16]).ok()?);
        let nonce = Nonce::try_assume_unique_for_key(&nonce[..12]).ok()?;
        let mut record = record.to_vec();
        let padded = key.open_in_place(nonce, Aad::empty(), &mut record).ok()?;
        let end = padded.iter().rposition(|byte| *byte != 0)?;
        (padded[end] == 2).then(|| padded[..end].to_vec())
    }
}

fn require(holds: bool, status: u16, rule: &str) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(Violation(Answer(status, String::new()), rule.into())) }
}

pub(super) fn answer(state: &mut State, request: &Request) -> Result<Answer, Violation> {
    require(request.is_post, 405, "only POST")?;
    let parameters = request.header("authorization").and_then(|all| all.strip_prefix("vapid "));
    let parameter = |name| parameters?.split(',').find_map(|one| one.trim().strip_prefix(name));
    require(parameter("t=").is_some(), 401, "no token")?;
    require(parameter("k=") == Some(state.vapid_public_key.as_str()), 403, "another key")?;
    let key = BASE64URL_NOPAD.decode(state.vapid_public_key.as_bytes()).expect("base64url");
    let token = parameter("t=").and_then(|token| verify(token, "ES256", &key)).unwrap_or_default();
    let claims = &token[1];
    require(claims["aud"] == format!("https://{}", request.authority), 403, "signature or aud")?;
    let is_current = |end| (now() + 1..=now() + 86_400).contains(&end);
    require(claims["exp"].as_u64().is_some_and(is_current), 403, "exp")?;
    let contact = claims["sub"].as_str().unwrap_or_default();
    require(contact.starts_with("mailto:") || contact.starts_with("https:"), 403, "sub")?;
    if contact.ends_with("localhost") {
        // as the service of Safari does
        return Err(Violation(Answer(403, r#"{"reason":"BadJwtToken"}"#.into()), "sub".into()));
    }
    require(request.header("ttl").is_some_and(|ttl| ttl.parse::<u32>().is_ok()), 400, "TTL")?;
    let urgency = request.header("urgency").unwrap_or("normal");
    require(["very-low", "low", "normal", "high"].contains(&urgency), 400, "Urgency")?;
    require(request.header("content-encoding") == Some("aes128gcm"), 400, "Content-Encoding")?;
    let length = request.header("content-length").and_then(|length| length.parse().ok());
    require(length == Some(request.body.len()), 411, "Content-Length")?;
    require(request.body.len() <= 4_096, 413, "too large")?;
    let device = request.path.strip_prefix("/send/").and_then(|id| state.devices.get_mut(id));
    let Some(device) = device.filter(|device| device.service == request.service) else {
        return Ok(Answer(404, String::new()));
    };
    if device.is_gone {
        return Ok(Answer(410, String::new()));
    }
    let plaintext = device.keys.as_ref().and_then(|keys| keys.decrypt(&request.body));
    let payload = plaintext.and_then(|plaintext| serde_json::from_slice(&plaintext).ok());
    require(payload.is_some(), 400, "the browser cannot read the body")?;
    device.accept(request.to_push(payload.unwrap_or_default(), token));
    Ok(Answer(201, String::new()))
}
