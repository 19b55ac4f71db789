//! A DNS zone with signed records (DNSSEC) and a single key.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hickory_resolver::proto::dnssec::crypto::Ed25519SigningKey;
use hickory_resolver::proto::dnssec::rdata::{DNSKEY, DNSSECRData, RRSIG};
use hickory_resolver::proto::dnssec::{DnssecSigner, PublicKey, SigningKey};
use hickory_resolver::proto::rr::{DNSClass, Name, RData, Record, RecordSet, RecordType};

/// Time to live of all records, in seconds.
pub const TTL: u32 = 60;

/// The zone and its key.
pub struct Zone {
    name: Name,
    signer: DnssecSigner,
}

impl Zone {
    pub fn new(name: &Name) -> Zone {
        let pkcs8 = Ed25519SigningKey::generate_pkcs8().expect("a key");
        let key = Ed25519SigningKey::from_pkcs8(&pkcs8).expect("a key");
        let dnskey = DNSKEY::from_key(&key.to_public_key().expect("a key"));
        let hour = std::time::Duration::from_secs(3_600);
        let signer = DnssecSigner::new(dnskey, Box::new(key), name.clone(), hour);
        Zone { name: name.clone(), signer }
    }

    /// The key as a DNSKEY record.
    pub fn key(&self) -> RData {
        RData::DNSSEC(DNSSECRData::DNSKEY(self.signer.to_dnskey()))
    }

    /// The key as a line in a file of trust anchors.
    pub fn anchor(&self) -> String {
        let dnskey = self.signer.dnskey();
        let key = STANDARD.encode(dnskey.public_key().public_bytes());
        format!("{} 3600 IN DNSKEY {} 3 15 {key}\n", self.name, dnskey.flags())
    }

    /// The signature of the records of a name; `None`: the name is not in this zone.
    pub fn signature(&self, name: &Name, kind: RecordType, records: &[Record]) -> Option<Record> {
        if !self.name.zone_of(name) || records.is_empty() {
            return None;
        }
        let mut set = RecordSet::with_ttl(name.clone(), kind, TTL);
        for record in records {
            set.insert(record.clone(), 0);
        }
        let since = time::OffsetDateTime::now_utc() - time::Duration::minutes(10);
        let signature = RRSIG::from_rrset(&set, DNSClass::IN, since, &self.signer);
        let signature = DNSSECRData::RRSIG(signature.expect("signed"));
        Some(Record::from_rdata(name.clone(), TTL, RData::DNSSEC(signature)))
    }
}
