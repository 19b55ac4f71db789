//! Parses the keys of an issuer of signed tokens: JSON web keys (RFC 7517), public keys and
//! certificates, or a shared secret.
//!
//! Any text could be a shared secret. But a text that others know, such as a public key or an error
//! page, must never become one, because anyone could then sign tokens.

use jabiru_net::pem_blocks;
use jabiru_net::secret_file::parse_secrets;
use jabiru_util::text_lines::trim;
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey};
use serde_json::Value;
use x509_parser::parse_x509_certificate;
use x509_parser::prelude::FromDer;
use x509_parser::x509::SubjectPublicKeyInfo;

/// Minimum length in bytes of a secret that is shared with the issuer (RFC 7518 §3.2).
const SECRET_BYTES_MIN: usize = 32;

/// Words of the pages that web servers and proxies send instead of a file, in lower case.
const ERROR_WORDS: [&str; 14] = [
    "<html",
    "<!doctype",
    "http/1.",
    "bad gateway",
    "bad request",
    "unavailable",
    "not found",
    "forbidden",
    "unauthorized",
    "too many requests",
    "error",
    "timeout",
    "upstream",
    "redirect",
];

#[derive(Debug)]
pub(super) struct JwtKey {
    /// The key id, which tokens name in their header (`kid`). A key without an id is tried for
    /// every token.
    pub(super) id: Option<String>,
    pub(super) key: DecodingKey,
}

/// The keys of an issuer. There is at least one.
#[derive(Debug)]
pub(super) struct JwtKeySet {
    pub(super) keys: Vec<JwtKey>,
    pub(super) form: KeyForm,
}

/// The form in which keys were given. A failed download is the more likely to be taken for a form,
/// the later it stands here.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum KeyForm {
    /// JSON, PEM or DER.
    Structured,
    /// A shared secret that is binary or has no spaces.
    Secret,
    /// A shared secret that is a text with spaces.
    Phrase,
}

impl JwtKey {
    /// Whether a token with this key id may be signed with this key.
    pub(super) fn fits(&self, id: Option<&str>) -> bool {
        id.is_none() || self.id.is_none() || self.id.as_deref() == id
    }
}

impl JwtKeySet {
    /// Parses the content of a file or of a response, and keeps the keys for `algorithms`.
    ///
    /// # Errors
    /// A text that says why there is no such key. It contains nothing of a secret.
    pub(super) fn parse(bytes: &[u8], algorithms: &[Algorithm]) -> Result<Self, String> {
        // without its zeros, UTF-16 that lacks a byte-order mark is recognised as well
        let text = String::from_utf8_lossy(bytes).replace('\0', "");
        let text = trim(&text);
        let json = serde_json::from_str::<Value>(text);
        let structured = |keys| (keys, KeyForm::Structured);
        let (mut keys, form) = match json {
            Ok(json @ (Value::Object(_) | Value::Array(_))) => structured(json_keys(&json)?),
            Err(error) if text.starts_with('{') || text.contains("\"kty\"") => {
                return Err(format!("it is not valid JSON: {error}"));
            }
            _ if text.contains(pem_blocks::BEGIN) => structured(without_ids(pem_keys(text)?)),
            _ => match der_key(bytes).or_else(|| der_key(&pem_blocks::decode(text)?)) {
                Some(key) => structured(without_ids(vec![key])),
                None => secret(bytes.trim_ascii(), text)?,
            },
        };
        keys.retain(|key| algorithms.iter().any(|one| one.family() == key.key.family()));
        match (keys.is_empty(), form) {
            (false, _) => Ok(Self { keys, form }),
            (true, KeyForm::Structured) => {
                Err("it has no key for any of auth.jwt.algorithms, apart from damaged ones and those for encryption".into())
            }
            (true, _) => {
                Err("it has no key for any of auth.jwt.algorithms: it is neither JSON nor PEM"
                    .into())
            }
        }
    }

    /// Whether any key is a shared secret.
    pub(super) fn has_secret(&self) -> bool {
        self.keys.iter().any(|key| key.key.family() == AlgorithmFamily::Hmac)
    }
}

fn without_ids(keys: Vec<DecodingKey>) -> Vec<JwtKey> {
    keys.into_iter().map(|key| JwtKey { id: None, key }).collect()
}

fn secret(bytes: &[u8], text: &str) -> Result<(Vec<JwtKey>, KeyForm), String> {
    let is_text = std::str::from_utf8(bytes).is_ok();
    let (lower, has_spaces) = (text.to_lowercase(), text.contains(' '));
    let is_markup = is_text && text.starts_with('<') && text.contains("</");
    if is_markup || has_spaces && ERROR_WORDS.iter().any(|word| lower.contains(word)) {
        return Err("it is a web page or an error message, not a key".into());
    }
    if ["ssh-rsa ", "ssh-ed25519 ", "ecdsa-sha2-", "-----END"]
        .iter()
        .any(|mark| text.contains(mark))
    {
        return Err("it has a key that is neither JSON nor complete PEM".into());
    }
    if bytes.len() < SECRET_BYTES_MIN {
        return Err(
            "it is neither JSON nor PEM, and a shared secret needs 32 characters or more".into()
        );
    }
    let key = |bytes: &[u8]| DecodingKey::from_secret(bytes).map_err(|error| error.to_string());
    // an issuer that reads the same file may take invisible marks for a part of the secret
    let mut keys = vec![key(bytes)?];
    if let [clean] = &*parse_secrets(std::str::from_utf8(bytes).unwrap_or_default())
        && (SECRET_BYTES_MIN..bytes.len()).contains(&clean.len())
    {
        keys.push(key(clean.as_bytes())?);
    }
    let form = if is_text && has_spaces { KeyForm::Phrase } else { KeyForm::Secret };
    Ok((without_ids(keys), form))
}

/// Reads a key set, a list of keys, one key, or an object with a certificate for each key id.
fn json_keys(json: &Value) -> Result<Vec<JwtKey>, String> {
    if let Some(url) = json.get("jwks_uri") {
        return Err(format!("it describes the issuer, whose keys are at {url}"));
    }
    if let Some(keys) = json.get("keys").unwrap_or(json).as_array() {
        // keys of unknown kinds are skipped: they are for other programs
        return Ok(keys.iter().filter_map(json_key).collect());
    }
    if json.get("kty").is_some() {
        return Ok(json_key(json).into_iter().collect());
    }
    let certificate = |(id, text): (&String, &Value)| {
        let key = pem_keys(text.as_str()?).ok()?.into_iter().next()?;
        Some(JwtKey { id: Some(id.clone()), key })
    };
    Ok(json.as_object().into_iter().flatten().filter_map(certificate).collect())
}

/// Reads one JSON web key. `None` if it is not meant to verify signatures (RFC 7517 §4.2 to §4.4).
fn json_key(json: &Value) -> Option<JwtKey> {
    let text = |name: &str| json.get(name).and_then(Value::as_str);
    let operations = json.get("key_ops").and_then(Value::as_array);
    let is_for_signatures = text("use").is_none_or(|usage| usage.eq_ignore_ascii_case("sig"))
        && operations.is_none_or(|all| all.iter().any(|one| one == "verify" || one == "sign"))
        && text("alg").is_none_or(|name| name == "Ed25519" || name.parse::<Algorithm>().is_ok());
    if !is_for_signatures {
        return None;
    }
    let jwk = serde_json::from_value::<Jwk>(json.clone()).ok();
    let key = jwk.and_then(|jwk| DecodingKey::from_jwk(&jwk).ok());
    let key = key.or_else(|| der_key(&pem_blocks::decode(json.get("x5c")?.get(0)?.as_str()?)?))?;
    Some(JwtKey { id: text("kid").map(str::to_owned), key })
}

/// Reads all public keys of a PEM text. Of a chain of certificates, the authorities are left out.
fn pem_keys(text: &str) -> Result<Vec<DecodingKey>, String> {
    let blocks = pem_blocks::blocks(text)?;
    let parsed = blocks.iter().filter_map(|(_, der)| parse_x509_certificate(der).ok());
    let certificates: Vec<_> = parsed.map(|(_, certificate)| certificate).collect();
    let is_authority = |der: &[u8]| {
        parse_x509_certificate(der).is_ok_and(|(_, one)| {
            let name = one.subject().as_raw();
            let mut others = certificates.iter().filter(|other| other.subject().as_raw() != name);
            others.any(|other| other.issuer().as_raw() == name)
        })
    };
    let key = |(label, der): &(&str, Vec<u8>)| match *label {
        "RSA PUBLIC KEY" => Some(DecodingKey::from_rsa_der(der)),
        "PUBLIC KEY" | "CERTIFICATE" if !is_authority(der) => der_key(der),
        _ => None,
    };
    let keys: Vec<DecodingKey> = blocks.iter().filter_map(key).collect();
    match (keys.is_empty(), text.contains("PRIVATE KEY")) {
        (false, _) => Ok(keys),
        (true, true) => {
            Err("it has a private key: `openssl pkey -pubout` writes the public one".into())
        }
        (true, false) => Err("it has no public key of a known kind".into()),
    }
}

/// Reads a certificate or a public key in DER.
fn der_key(der: &[u8]) -> Option<DecodingKey> {
    let certificate = parse_x509_certificate(der).ok();
    let der = certificate.as_ref().map_or(der, |(_, certificate)| certificate.public_key().raw);
    let (_, info) = SubjectPublicKeyInfo::from_der(der).ok()?;
    let key = &info.subject_public_key.data;
    // RSA (RFC 8017), elliptic curves (RFC 5480), Ed25519 (RFC 8410)
    match info.algorithm.algorithm.to_id_string().as_str() {
        "1.2.840.113549.1.1.1" => Some(DecodingKey::from_rsa_der(key)),
        "1.2.840.10045.2.1" => Some(DecodingKey::from_ec_der(key)),
        "1.3.101.112" => Some(DecodingKey::from_ed_der(key)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
    use rcgen::{CertificateParams, DnType, Issuer, KeyPair, PKCS_ED25519};
    use serde_json::json;

    use super::*;

    fn parse(bytes: &[u8]) -> Result<JwtKeySet, String> {
        JwtKeySet::parse(bytes, &[Algorithm::EdDSA, Algorithm::HS256])
    }

    #[test]
    fn shared_secret_is_valid_with_and_without_invisible_marks() {
        let clean = "0123456789abcdef0123456789abcdef";
        for end in ["\u{a0}", "\u{200b}", "\r\n\x1a"] {
            let marked = format!("{clean}{end}");
            let set = parse(marked.as_bytes()).expect("a secret");
            let found: Vec<_> =
                set.keys.iter().map(|one| one.key.try_get_as_bytes().ok()).collect();
            assert!(found == [Some(marked.as_bytes()), Some(clean.as_bytes())], "{end:?}");
        }
    }

    #[test]
    fn public_key_is_read_in_every_form_and_never_as_a_secret() {
        let [key, authority_key] =
            [(); 2].map(|()| KeyPair::generate_for(&PKCS_ED25519).expect("a key"));
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "authority");
        let authority = params.self_signed(&authority_key).expect("signed").pem();
        let issuer = Issuer::new(params, authority_key);
        let certificate = CertificateParams::default().signed_by(&key, &issuer).expect("signed");
        let (public, x) = (key.public_key_pem(), URL_SAFE_NO_PAD.encode(key.public_key_raw()));
        let jwk = json!({"kty": "OKP", "crv": "Ed25519", "x": x});
        let texts = [
            public.clone(),
            format!("Key of the issuer\n\n{public}").replace('\n', " \r  "),
            public.replace('\n', " "),
            public.chars().flat_map(|c| [c, '\0']).collect(),
            public.lines().filter(|line| !line.starts_with('-')).collect(),
            certificate.pem(),
            authority + &certificate.pem(),
            jwk.to_string(),
            json!([jwk]).to_string(),
            json!({"keys": [{"kty": "OKP", "x5c": [STANDARD.encode(certificate.der())]}]})
                .to_string(),
            json!({"id": certificate.pem()}).to_string(),
        ];
        for bytes in texts.iter().map(String::as_bytes).chain([&certificate.der()[..]]) {
            let text = String::from_utf8_lossy(bytes);
            let set = parse(bytes).unwrap_or_else(|error| panic!("{error}: {text}"));
            let found: Vec<_> =
                set.keys.iter().map(|one| one.key.try_get_as_bytes().ok()).collect();
            assert!(found == [Some(key.public_key_raw())] && !set.has_secret(), "{text}");
        }
        let with = |name: &str, value: Value| {
            let mut jwk = jwk.clone();
            jwk[name] = value;
            jwk.to_string()
        };
        for (text, cause) in [
            (with("use", json!("enc")), "no key"),
            (with("key_ops", json!(["encrypt"])), "no key"),
            (with("alg", json!("ECDH-ES")), "no key"),
            (format!("Our keys\n{jwk}"), "not valid JSON"),
            (public.replace("-----END", ""), "cut off"),
            (key.serialize_pem(), "private key"),
            (json!({"jwks_uri": "https://login.example/keys"}).to_string(), "login.example/keys"),
            ("<html><h1>502 Bad Gateway</h1><hr>proxy</html>".into(), "web page"),
            ("upstream connect error or disconnect before headers".into(), "error message"),
            (String::new(), "32 characters"),
        ] {
            let error = parse(text.as_bytes()).expect_err(&text);
            assert!(error.contains(cause), "{text}: {error}");
        }
    }

    #[test]
    fn shared_secret_may_be_a_word_a_phrase_or_binary() {
        let word = "0123456789abcdef0123456789abcdef\n0123==";
        let phrase = "correct horse battery staple, and more";
        for secret in [word.as_bytes(), phrase.as_bytes(), &[0x9c; 32]] {
            let set = parse(&[secret, b"\r\n"].concat()).expect("a secret");
            assert_eq!(set.keys[0].key.try_get_as_bytes().ok(), Some(secret));
        }
    }
}
