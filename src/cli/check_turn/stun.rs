//! The messages of STUN (RFC 8489) and TURN (RFC 8656), as far as a check of a server needs them.

use std::net::{IpAddr, SocketAddr};

use jabiru_sasl::hash::HashFunction;
use md5::{Digest, Md5};

pub(super) const HEADER_BYTES: usize = 20;
const MAGIC_COOKIE: [u8; 4] = [0x21, 0x12, 0xa4, 0x42];

// methods
pub(super) const BINDING: u16 = 0x0001;
pub(super) const ALLOCATE: u16 = 0x0003;
pub(super) const REFRESH: u16 = 0x0004;
pub(super) const CREATE_PERMISSION: u16 = 0x0008;
/// The whole type of the indication in which a server passes on what a peer has sent.
pub(super) const DATA_INDICATION: u16 = 0x0017;

/// The bits of a type that all responses have, and those of an error response.
const RESPONSE: u16 = 0x0100;
const ERROR_RESPONSE: u16 = 0x0110;

// attributes
const USERNAME: u16 = 0x0006;
const MESSAGE_INTEGRITY: u16 = 0x0008;
const ERROR_CODE: u16 = 0x0009;
pub(super) const LIFETIME: u16 = 0x000d;
pub(super) const XOR_PEER_ADDRESS: u16 = 0x0012;
pub(super) const DATA: u16 = 0x0013;
const REALM: u16 = 0x0014;
const NONCE: u16 = 0x0015;
pub(super) const XOR_RELAYED_ADDRESS: u16 = 0x0016;
pub(super) const REQUESTED_ADDRESS_FAMILY: u16 = 0x0017;
pub(super) const REQUESTED_TRANSPORT: u16 = 0x0019;
pub(super) const XOR_MAPPED_ADDRESS: u16 = 0x0020;

/// A request, response or indication.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct StunMessage {
    pub(super) kind: u16,
    id: [u8; 12],
    attributes: Vec<(u16, Vec<u8>)>,
}

/// What signs requests with long-term credentials (RFC 8489 §9.2).
pub(super) struct Signer {
    name: String,
    realm: Vec<u8>,
    nonce: Vec<u8>,
    key: Vec<u8>,
}

impl Signer {
    /// `None` if `challenge` names no realm or no nonce.
    pub(super) fn new(
        (name, password): &(String, String),
        challenge: &StunMessage,
    ) -> Option<Self> {
        let (realm, nonce) = (challenge.get(REALM)?.to_vec(), challenge.get(NONCE)?.to_vec());
        let key = Md5::digest([name.as_bytes(), &realm, password.as_bytes()].join(&b':')).to_vec();
        Some(Self { name: name.clone(), realm, nonce, key })
    }
}

impl StunMessage {
    pub(super) fn request(method: u16) -> Self {
        Self { kind: method, id: rand::random(), attributes: Vec::new() }
    }

    /// The same request with another transaction id.
    pub(super) fn repeated(&self) -> Self {
        Self { id: rand::random(), attributes: self.attributes.clone(), kind: self.kind }
    }

    pub(super) fn with(mut self, attribute: u16, value: &[u8]) -> Self {
        self.attributes.push((attribute, value.to_vec()));
        self
    }

    /// Adds an attribute with an IP address. [`Self::encode`] masks it.
    pub(super) fn with_peer(self, peer: IpAddr) -> Self {
        let value = match peer {
            IpAddr::V4(address) => [&[0, 1, 0, 0][..], &address.octets()].concat(),
            IpAddr::V6(address) => [&[0, 2, 0, 0][..], &address.octets()].concat(),
        };
        self.with(XOR_PEER_ADDRESS, &value)
    }

    pub(super) fn encode(&self, signer: Option<&Signer>) -> Vec<u8> {
        fn append(bytes: &mut Vec<u8>, attribute: u16, value: &[u8]) {
            bytes.extend(attribute.to_be_bytes());
            bytes.extend(length(value.len()));
            bytes.extend(value);
            bytes.resize(bytes.len().next_multiple_of(4), 0);
        }
        fn length(bytes: usize) -> [u8; 2] {
            u16::try_from(bytes).unwrap_or(u16::MAX).to_be_bytes()
        }
        let mut bytes = [&self.kind.to_be_bytes()[..], &[0, 0], &MAGIC_COOKIE, &self.id].concat();
        for (attribute, value) in &self.attributes {
            match *attribute {
                XOR_PEER_ADDRESS => append(&mut bytes, *attribute, &self.masked(value)),
                _ => append(&mut bytes, *attribute, value),
            }
        }
        if let Some(signer) = signer {
            append(&mut bytes, USERNAME, signer.name.as_bytes());
            append(&mut bytes, REALM, &signer.realm);
            append(&mut bytes, NONCE, &signer.nonce);
            // the signed length includes the signature
            let signed = length(bytes.len() - HEADER_BYTES + 24);
            bytes[2..4].copy_from_slice(&signed);
            let signature = HashFunction::Sha1.hmac(&signer.key, &bytes);
            append(&mut bytes, MESSAGE_INTEGRITY, &signature);
        }
        let total = length(bytes.len() - HEADER_BYTES);
        bytes[2..4].copy_from_slice(&total);
        bytes
    }

    /// The length of what follows this header; `None` if it is no header of STUN.
    pub(super) fn body_bytes(header: &[u8; HEADER_BYTES]) -> Option<usize> {
        (header[4..8] == MAGIC_COOKIE).then(|| u16::from_be_bytes([header[2], header[3]]).into())
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (header, body) = bytes.split_first_chunk::<HEADER_BYTES>()?;
        let (mut rest, mut attributes) = (body.get(..Self::body_bytes(header)?)?, Vec::new());
        while let Some(([a, b, c, d], after)) = rest.split_first_chunk() {
            let length = usize::from(u16::from_be_bytes([*c, *d]));
            attributes.push((u16::from_be_bytes([*a, *b]), after.get(..length)?.to_vec()));
            rest = after.get(length.next_multiple_of(4)..)?;
        }
        let kind = u16::from_be_bytes([header[0], header[1]]);
        Some(Self { kind, id: *header.last_chunk()?, attributes })
    }

    pub(super) fn answers(&self, request: &Self) -> bool {
        self.id == request.id && self.kind & RESPONSE != 0
    }

    pub(super) fn get(&self, attribute: u16) -> Option<&[u8]> {
        self.attributes.iter().find(|(has, _)| *has == attribute).map(|(_, value)| &value[..])
    }

    /// The code and the text of an error response.
    pub(super) fn error(&self) -> Option<(u16, String)> {
        (self.kind & ERROR_RESPONSE == ERROR_RESPONSE).then(|| match self.get(ERROR_CODE) {
            Some([_, _, class, number, text @ ..]) => {
                let code = u16::from(class & 7) * 100 + u16::from(*number);
                (code, String::from_utf8_lossy(text).trim_end_matches('\0').to_owned())
            }
            _ => (0, String::new()),
        })
    }

    pub(super) fn address(&self, attribute: u16) -> Option<SocketAddr> {
        let value = self.masked(self.get(attribute)?);
        let ([_, _, high, low], address) = value.split_first_chunk()?;
        let address = match <[u8; 4]>::try_from(address) {
            Ok(octets) => IpAddr::from(octets),
            Err(_) => IpAddr::from(<[u8; 16]>::try_from(address).ok()?),
        };
        Some(SocketAddr::new(address, u16::from_be_bytes([*high, *low])))
    }

    /// Masks or unmasks the value of an address (RFC 8489 §14.2).
    fn masked(&self, value: &[u8]) -> Vec<u8> {
        let mask = [&[0, 0][..], &MAGIC_COOKIE[..2], &MAGIC_COOKIE, &self.id].concat();
        value.iter().zip(mask).map(|(byte, mask)| byte ^ mask).collect()
    }
}

#[cfg(test)]
mod tests {
    use data_encoding::HEXLOWER;

    use super::*;

    #[test]
    fn stun_response_of_rfc_5769_is_read_and_no_part_of_it() {
        let response = "0101003c2112a442b7e7a701bc34d686fa87dfae8022000b7465737420766563746f7220\
            002000080001a147e112a643000800142b91f599fd9e90c38c7489f92af9ba53f06be7d780280004c07d4c96";
        let bytes = HEXLOWER.decode(response.as_bytes()).expect("hex");
        let message = StunMessage::decode(&bytes).expect("a message");
        assert_eq!(message.address(XOR_MAPPED_ADDRESS), "192.0.2.1:32853".parse().ok());
        assert_eq!(message.error(), None);
        assert!((0..bytes.len()).all(|end| StunMessage::decode(&bytes[..end]).is_none()));
    }
}
