//! A DNS server whose records a test sets. It answers by UDP and TCP.

use std::collections::HashMap;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::sync::{Arc, Mutex};
use std::thread;

use hickory_resolver::proto::op::{Message, OpCode, ResponseCode};
use hickory_resolver::proto::rr::rdata::{A, CNAME, SOA, SRV};
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};

use crate::servers::zone::{TTL, Zone};

/// Maximum size of an answer by UDP, in bytes.
const DATAGRAM_BYTES_MAX: usize = 1232;

/// The answer to a query.
#[derive(Clone, Debug)]
pub enum DnsAnswer {
    Records(Vec<RData>),
    /// Records with a time to live of zero.
    ZeroTtl(Vec<RData>),
    /// SERVFAIL.
    ServFail,
    /// No answer.
    NoResponse,
    /// A record with a compressed name that points to itself.
    PointerLoop,
}

type Table = Arc<Mutex<DnsData>>;

/// All answers.
#[derive(Default)]
struct DnsData {
    answers: HashMap<(String, RecordType), DnsAnswer>,
    zone: Option<Zone>,
}

/// The name server; its threads end with the process.
pub struct Dns {
    pub port: u16,
    table: Table,
}

pub fn name(text: &str) -> Name {
    Name::from_ascii(text).expect("a name")
}

pub fn srv(priority: u16, port: u16, target: &str) -> RData {
    RData::SRV(SRV::new(priority, 1, port, name(target)))
}

pub fn a(address: [u8; 4]) -> RData {
    RData::A(A(Ipv4Addr::from(address)))
}

pub fn cname(target: &str) -> RData {
    RData::CNAME(CNAME(name(target)))
}

impl Dns {
    pub fn start() -> Dns {
        crate::support::require_real_host("DNS");
        let (udp, tcp) = loop {
            let udp = UdpSocket::bind("127.0.0.1:0").expect("a port");
            let port = udp.local_addr().expect("bound").port();
            if let Ok(tcp) = TcpListener::bind(("127.0.0.1", port)) {
                break (udp, tcp);
            }
        };
        let port = udp.local_addr().expect("bound").port();
        let table = Table::default();
        let (udp_table, tcp_table) = (Arc::clone(&table), Arc::clone(&table));
        thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok((length, from)) = udp.recv_from(&mut buffer) {
                if let Some(answer) = answer(&udp_table, &buffer[..length], DATAGRAM_BYTES_MAX) {
                    let _ = udp.send_to(&answer, from);
                }
            }
        });
        thread::spawn(move || {
            while let Ok((mut tcp, _)) = tcp.accept() {
                let table = Arc::clone(&tcp_table);
                thread::spawn(move || {
                    loop {
                        let mut length = [0; 2];
                        let Ok(()) = tcp.read_exact(&mut length) else { return };
                        let mut question = vec![0; usize::from(u16::from_be_bytes(length))];
                        let Ok(()) = tcp.read_exact(&mut question) else { return };
                        let bytes_max = usize::from(u16::MAX);
                        let Some(bytes) = answer(&table, &question, bytes_max) else { return };
                        let length = u16::try_from(bytes.len()).expect("below 64 KiB");
                        let _ = tcp.write_all(&[&length.to_be_bytes()[..], &bytes].concat());
                    }
                });
            }
        });
        Dns { port, table }
    }

    /// Sets the answer for a name and a record type.
    pub fn set_answer(&self, text: &str, kind: RecordType, answer: DnsAnswer) {
        let key = (text.to_owned() + ".", kind);
        self.table.lock().expect("no panic").answers.insert(key, answer);
    }

    /// Signs all later answers of this zone. Returns the key as a line for a trust anchor file.
    pub fn sign_zone(&self, text: &str) -> String {
        let zone = Zone::new(&name(&format!("{text}.")));
        self.set_answer(text, RecordType::DNSKEY, DnsAnswer::Records(vec![zone.key()]));
        let anchor = zone.anchor();
        self.table.lock().expect("no panic").zone = Some(zone);
        anchor
    }

    /// Sets the SRV records of a name.
    pub fn service(&self, text: &str, records: Vec<RData>) {
        self.set_answer(text, RecordType::SRV, DnsAnswer::Records(records));
    }

    /// Sets the IPv4 address of a name.
    pub fn address(&self, text: &str, address: [u8; 4]) {
        self.set_answer(text, RecordType::A, DnsAnswer::Records(vec![a(address)]));
    }
}

fn answer(table: &Table, question: &[u8], bytes_max: usize) -> Option<Vec<u8>> {
    let question = Message::from_vec(question).ok()?;
    let query = question.queries.first()?.clone();
    let mut answer = Message::response(question.metadata.id, OpCode::Query);
    answer.add_query(query.clone());
    let key = (query.name().to_ascii().to_lowercase(), query.query_type());
    let table = table.lock().expect("no panic");
    match table.answers.get(&key).cloned() {
        None => {
            answer.metadata.response_code = ResponseCode::NXDomain;
            if table.zone.is_none() {
                answer.add_authorities([negative_soa()]);
            }
        }
        Some(DnsAnswer::ZeroTtl(records)) => {
            let record = |data| Record::from_rdata(query.name().clone(), 0, data);
            answer.add_answers(records.into_iter().map(record));
        }
        Some(DnsAnswer::ServFail) => answer.metadata.response_code = ResponseCode::ServFail,
        Some(DnsAnswer::NoResponse) => return None,
        Some(DnsAnswer::PointerLoop) => {
            return Some(add_pointer_loop(answer.to_vec().expect("bytes")));
        }
        Some(DnsAnswer::Records(records)) => {
            let record = |data| Record::from_rdata(query.name().clone(), TTL, data);
            let records: Vec<Record> = records.into_iter().map(record).collect();
            let zone = table.zone.as_ref();
            let kind = query.query_type();
            let signature = zone.and_then(|zone| zone.signature(query.name(), kind, &records));
            answer.add_answers(records.into_iter().chain(signature));
        }
    }
    let bytes = answer.to_vec().expect("bytes");
    if bytes.len() <= bytes_max {
        return Some(bytes);
    }
    answer.answers.clear();
    answer.metadata.truncation = true;
    Some(answer.to_vec().expect("bytes"))
}

/// The record that lets resolvers remember for a day that a name does not exist (RFC 2308).
fn negative_soa() -> Record {
    let day = 86_400;
    let soa = SOA::new(name("ns.example."), name("who.example."), 1, 60, 60, 60, day);
    Record::from_rdata(name("example."), day, RData::SOA(soa))
}

/// Adds an SRV record whose name is a compression pointer to itself (RFC 1035 §4.1.4).
fn add_pointer_loop(mut answer: Vec<u8>) -> Vec<u8> {
    let [high, low] = u16::try_from(answer.len()).expect("below 64 KiB").to_be_bytes();
    // the number of answers
    answer[7] = 1;
    answer.extend([0xc0 | high, low]);
    // type, class, time to live, length, then a target that is the root
    answer.extend([0, 33, 0, 1, 0, 0, 0, 60, 0, 7, 0, 0, 0, 0, 0x14, 0x95, 0]);
    answer
}
