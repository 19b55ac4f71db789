//! Occupant ids (XEP-0421), which reveal nothing about their accounts.
//!
//! An id is 128 bits of a keyed hash of the room and the account's address. Newer accounts also have a random
//! nonce, so that a new account under an old name gets an unrelated id. With a nonce, the id's second half
//! depends on the nonce, and the first half is masked with a hash of the second half. The server can remove
//! the mask, so it can check whether an id belongs to a name without reading the account.

use jabiru_accounts::accounts::AccountNonce;
use jabiru_accounts::cluster_secret::ClusterSecret;
use jabiru_sasl::hash::HashFunction;
use jabiru_session_manager::dedup::DedupId;
use jabiru_xmpp::jid::{BareJid, Jid};

/// The key for computing occupant ids. It is derived from the cluster's secret, so all nodes share it.
pub(crate) fn occupant_id_key(secret: &ClusterSecret) -> Vec<u8> {
    HashFunction::Sha256.hmac(&*secret.secret(), b"urn:xmpp:occupant-id:0")
}

/// Whether `id` is the occupant id of an account with this name, in a room of this server.
pub fn is_id_of(secret: &ClusterSecret, room: &BareJid, account: &BareJid, id: &str) -> bool {
    let key = occupant_id_key(secret);
    name_tags_in(&key, id).is_some_and(|tags| tags.contains(&name_tag(&key, room, account)))
}

fn name_hash(secret: &[u8], room: &BareJid, account: &BareJid) -> Vec<u8> {
    HashFunction::Sha256.hmac(secret, [room.as_str(), "\0", account.as_str()].concat().as_bytes())
}

fn first_bits(hash: &[u8]) -> u64 {
    u64::from_be_bytes(*hash.first_chunk().expect("SHA-256 has 32 bytes"))
}

fn mask(secret: &[u8], second_half: u64) -> u64 {
    first_bits(&HashFunction::Sha256.hmac(secret, &second_half.to_be_bytes()))
}

pub(crate) fn occupant_id(
    secret: &[u8],
    room: &BareJid,
    account: &BareJid,
    nonce: Option<AccountNonce>,
) -> Box<str> {
    let hash = name_hash(secret, room, account);
    let mut first = first_bits(&hash);
    let mut second = first_bits(&hash[8..]);
    if let Some(nonce) = nonce {
        second = first_bits(&HashFunction::Sha256.hmac(secret, &[&hash[..], &nonce[..]].concat()));
        first ^= mask(secret, second);
    }
    format!("{first:016x}{second:016x}").into()
}

/// A hash of the room and the account's address. It is the same for all accounts that ever had this name.
pub(crate) fn name_tag(secret: &[u8], room: &BareJid, account: &BareJid) -> u64 {
    first_bits(&name_hash(secret, room, account))
}

/// Computes the deduplication id of a message of `account`; `message` holds the bytes that identify it. The
/// id becomes part of the stanza id, so it must reveal no more about the account than an occupant id does.
pub(crate) fn message_tag(secret: &[u8], to: &Jid, account: &BareJid, message: &[u8]) -> DedupId {
    let named = [to.as_str().as_bytes(), account.as_str().as_bytes(), message].join(&0);
    DedupId::from_bits(first_bits(&HashFunction::Sha256.hmac(secret, &named)))
}

/// Extracts the `name_tag` from an occupant id. The tag is the id's first half, which is masked if the
/// account has a nonce. The id does not show whether it is masked, so both possible values are returned.
pub(crate) fn name_tags_in(secret: &[u8], id: &str) -> Option<[u64; 2]> {
    let (first, second) = id.split_at_checked(16)?;
    let first = u64::from_str_radix(first, 16).ok()?;
    Some([first, first ^ mask(secret, u64::from_str_radix(second, 16).ok()?)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn occupant_ids_never_change_and_lead_to_their_name() {
        let [room, account] = ["r@c", "a@b"].map(|it| BareJid::parse(it).expect("an address"));
        for (nonce, id) in [
            (None, "1e9fba38cea12538a4ff9ee4e3bdfc6c"),
            (Some([7; 8]), "3039d359ccb93b08f523c0009df2dcde"),
        ] {
            assert_eq!(&*occupant_id(b"k", &room, &account, nonce), id);
            let tags = name_tags_in(b"k", id).expect("an id");
            assert!(tags.contains(&name_tag(b"k", &room, &account)));
        }
    }
}
