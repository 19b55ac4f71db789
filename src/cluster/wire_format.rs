//! Wire-format tests: what nodes of other versions exchange with this one over connections and
//! gossip must not change. The expected bytes are in `tests/wire/cluster`.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use crdts::{CmRDT, VClock};
use jabiru_util::wire_format::WireFormatTest;

use crate::connection::proof::{AdmissionVerdict, HandshakeProof, HandshakeRequest, HandshakeRole};
use crate::core::progress::Progress;
use crate::driver::{link_input, mesh};
use crate::ephemeral_rows::{
    ComponentRow, EphemeralRow, EphemeralTableKind, S2sLinkRow, S2sLinkState, SessionRow,
};
use crate::frame::{
    Envelope, EnvelopeAck, EphemeralChange, EphemeralChecksum, FramePayload, Heartbeat, Hello,
    MeshFrame, Pull, PullRange, SnapshotPart,
};
use crate::gossip::write_id;
use crate::node::{ClusterNode, NodeId, NodeState};
use crate::protocol::Protocol;
use crate::secret::cookie::{Cookie, CookieKeyPurpose};
use crate::secret::keyring::Keyring;
use crate::secret::seal::{DatagramOpener, DatagramSealer};
use crate::services::large_values::Offer;
use crate::services::transport::{Extras, Message, Refusal};

const FILE: &str = "cluster";

const COOKIE: &str = "a cookie that everybody may know";

const A: NodeId = NodeId { generation: 0x0102_0304_0506_0708, random: 0x1112_1314_1516_1718 };
const B: NodeId = NodeId { generation: 1_790_000_000_000, random: 7 };

fn session(priority: Option<i8>) -> EphemeralRow {
    let jid = "juliet@example.org/balcony".into();
    EphemeralRow::Session(SessionRow { jid, priority, flags: 5, bound: 1_790_000_000_000_123 })
}

fn component() -> EphemeralRow {
    EphemeralRow::Component(ComponentRow {
        domain: "chat.example.org".into(),
        instance: "left".into(),
        weight: 3,
        is_draining: true,
        since: 77,
        title: "Chat".into(),
        nested: "hfurn:one".into(),
        later_fields: Box::default(),
    })
}

fn link(state: S2sLinkState) -> EphemeralRow {
    EphemeralRow::S2sLink(S2sLinkRow {
        ours: "example.org".into(),
        theirs: "example.net".into(),
        state,
    })
}

fn rows() -> Vec<(&'static str, EphemeralRow)> {
    vec![
        ("session", session(Some(-3))),
        ("session, not available", session(None)),
        ("route", component()),
        ("link, opening", link(S2sLinkState::Opening)),
        ("link, open", link(S2sLinkState::Open)),
        ("link, failed", link(S2sLinkState::Failed(9))),
    ]
}

fn payloads() -> Vec<(&'static str, FramePayload)> {
    let body = Bytes::from_static(b"<message/>");
    let mut clock = VClock::default();
    clock.apply(clock.inc(A));
    clock.apply(clock.inc(B));
    let sum = EphemeralChecksum { hash: 0xfedc_ba98_7654_3210, count: 300 };
    let put = EphemeralChange::Put { number: 1, row: session(Some(0)) };
    let remove = |kind| EphemeralChange::Remove { number: 2, kind, key_hash: u64::MAX };
    let removed =
        [EphemeralTableKind::Session, EphemeralTableKind::Component, EphemeralTableKind::S2sLink]
            .map(remove);
    let changes: Arc<[EphemeralChange]> = std::iter::once(put).chain(removed).collect();
    let pull = |range| FramePayload::Pull(Pull { epoch: 4, range });
    let part = |next, rows| {
        FramePayload::SnapshotPart(SnapshotPart {
            epoch: 4,
            cursor: 5,
            next,
            version: 6,
            sum,
            rows,
        })
    };
    let ack =
        EnvelopeAck { received: 1, known_until: 300, unprocessed: vec![2, 200], missed: true };
    vec![
        ("letter", FramePayload::Envelope(Envelope { number: 300, base: 299, body: body.clone() })),
        ("receipt", FramePayload::Ack(ack)),
        ("word", FramePayload::UnackedMessage { channel: 1, body }),
        ("delta", FramePayload::Delta { after: 128, changes }),
        ("digest", FramePayload::Digest { clock, sum }),
        ("pull since", pull(PullRange::Since(9))),
        ("pull from", pull(PullRange::From(9))),
        ("part", part(Some(7), vec![(1, session(Some(127))), (2, component())])),
        ("last part", part(None, Vec::new())),
    ]
}

fn frames() -> Vec<(String, MeshFrame)> {
    let states = [NodeState::Joining, NodeState::Serving, NodeState::Draining, NodeState::Leaving];
    let mut frames = Vec::new();
    for state in states {
        let hello = Hello { order: 1, stamp: 300, age_millis_max: 70_000, state };
        frames.push((format!("hello, {state}"), MeshFrame::Hello(hello)));
    }
    let heartbeat = Heartbeat {
        stamp: 1,
        echo: 300,
        age_millis_max: 70_000,
        version: 1 << 40,
        state: NodeState::Serving,
    };
    frames.push(("heartbeat".into(), MeshFrame::Heartbeat(heartbeat)));
    frames.push(("links".into(), MeshFrame::Links(vec![A, B])));
    frames.push(("goodbye".into(), MeshFrame::Goodbye));
    for (name, payload) in payloads() {
        let frame = MeshFrame::Direct { echo: 3, payload: payload.clone() };
        frames.push((format!("direct {name}"), frame));
        if name == "letter" {
            frames.push((
                "relayed letter".into(),
                MeshFrame::Relay { echo: 3, from: A, to: B, payload },
            ));
        }
    }
    frames
}

fn encoded(frame: &MeshFrame, protocol: Protocol) -> Vec<u8> {
    let mut out = Vec::new();
    frame.encode(protocol, &mut out).expect("short enough");
    out
}

fn protocols() -> impl Iterator<Item = Protocol> {
    (0..=u8::MAX).filter_map(Protocol::new)
}

#[test]
fn frames_keep_their_format_in_each_protocol() {
    for protocol in protocols() {
        let mut format_test = WireFormatTest::load(FILE, &format!("frames of protocol {protocol}"));
        let written = |frame: &MeshFrame| encoded(frame, protocol);
        let read = |bytes: &[u8]| MeshFrame::decode(protocol, bytes).ok();
        for (name, frame) in frames() {
            format_test.check_codec(&name, &frame, written, read);
        }
        let zone = MeshFrame::Zone("a".parse().expect("a zone"));
        format_test.check_codec("zone", &zone, written, read);
        // another version of zstd may compress differently
        let rows = (0..200).map(|number| (number, session(Some(1)))).collect();
        let sum = EphemeralChecksum { hash: 1, count: 200 };
        let part = SnapshotPart { epoch: 4, cursor: 0, next: None, version: 6, sum, rows };
        let packed = MeshFrame::Direct { echo: 3, payload: FramePayload::SnapshotPart(part) };
        format_test.check_decoding("direct part, packed", &packed, written, read);
        format_test.finish();
    }
}

#[test]
fn frame_length_precedes_the_frame() {
    let mut format_test = WireFormatTest::load(FILE, "the mesh");
    for protocol in protocols() {
        let written = |frame: &MeshFrame| {
            let mut out = Vec::new();
            mesh::write_frame(frame, protocol, &mut out).expect("short enough");
            out
        };
        let read = |bytes: &[u8]| {
            link_input::next_frame(protocol, &mut BytesMut::from(bytes)).ok().flatten()
        };
        format_test.check_codec(
            &format!("goodbye in protocol {protocol}"),
            &MeshFrame::Goodbye,
            written,
            read,
        );
        format_test.check_encoding(&format!("ALPN of protocol {protocol}"), &protocol.alpn());
    }
    format_test.finish();
}

#[test]
fn ephemeral_rows_keep_their_format() {
    let mut format_test = WireFormatTest::load(FILE, "soft rows");
    for (name, row) in rows() {
        let written = |row: &EphemeralRow| postcard::to_vec(row).expect("plain");
        format_test.check_codec(name, &row, written, |bytes| postcard::from_bytes(bytes).ok());
        // nodes compare these hashes in their digests
        let (kind, packed) = row.pack();
        format_test.check_encoding(
            &format!("{name}: its share in a sum"),
            &packed.hash(kind, 1).to_be_bytes(),
        );
    }
    format_test.finish();
}

#[test]
fn handshake_keeps_its_format() {
    let mut format_test = WireFormatTest::load(FILE, "greetings");
    let keys = Keyring::new(COOKIE).expect("long enough").keys();
    let node = ClusterNode { id: A, name: "balcony".parse().expect("a name") };
    for protocol in protocols() {
        for (role, side) in
            [(HandshakeRole::Dialer, "dialer"), (HandshakeRole::Listener, "listener")]
        {
            let proof = HandshakeProof { protocol, code: 1, normaliser: 3, node: node.clone() };
            let written = |proof: &HandshakeProof| proof.encode(&keys, role, &[7; 32]);
            let read = |mut bytes: &[u8]| {
                let reading = HandshakeProof::read(&mut bytes, protocol, &keys, role, &[7; 32]);
                futures::executor::block_on(reading).ok()
            };
            format_test.check_codec(
                &format!("the {side}'s in protocol {protocol}"),
                &proof,
                written,
                read,
            );
        }
    }
    let requests = [HandshakeRequest::Link, HandshakeRequest::Inquire, HandshakeRequest::Return];
    format_test
        .check_encoding("wishes: link, inquire, return", &requests.map(HandshakeRequest::code));
    let verdicts = [
        AdmissionVerdict::Admitted,
        AdmissionVerdict::NameTaken,
        AdmissionVerdict::Removed,
        AdmissionVerdict::NormaliserDiffers,
        AdmissionVerdict::SameNode,
        AdmissionVerdict::ReturnNotStored,
    ];
    let name = "verdicts: welcome, name taken, removed, normaliser, yourself, failed";
    format_test.check_encoding(name, &verdicts.map(AdmissionVerdict::code));
    let codes = [HandshakeRequest::AskForDatabase.code(), AdmissionVerdict::UsesDatabase.code()];
    format_test.check_encoding("database: question, answer", &codes);
    format_test.check_encoding("watch", &[HandshakeRequest::Watch.code()]);
    format_test.finish();
}

#[test]
fn cookie_keys_stay_the_same() {
    let mut format_test = WireFormatTest::load(FILE, "cookie");
    let cookie = Cookie::new(COOKIE).expect("long enough");
    for (name, purpose) in [
        ("Gossip", CookieKeyPurpose::Gossip),
        ("Mesh", CookieKeyPurpose::Mesh),
        ("MadeUpAccounts", CookieKeyPurpose::DecoyAccounts),
        ("Dialback", CookieKeyPurpose::Dialback),
        ("Fingerprint", CookieKeyPurpose::Fingerprint),
    ] {
        format_test.check_encoding(name, &*cookie.key(purpose));
    }
    format_test.finish();
}

#[test]
fn gossip_keeps_its_format() {
    let mut format_test = WireFormatTest::load(FILE, "gossip");
    let ring = Keyring::new(COOKIE).expect("long enough");
    // a new sealer each time, because its counter must start at the same value
    let written = |plain: &Vec<u8>| DatagramSealer::new(Arc::clone(&ring), A).seal(plain);
    let read = |bytes: &[u8]| Some(DatagramOpener::new(Arc::clone(&ring)).open(bytes).ok()?.1);
    format_test.check_codec("a sealed datagram", &b"hello".to_vec(), written, read);
    let node = ClusterNode { id: A, name: "balcony".parse().expect("a name") };
    format_test.check_encoding("the id of a node", write_id(&node).as_bytes());
    format_test.finish();
}

#[test]
fn node_requests_keep_their_format() {
    let mut format_test = WireFormatTest::load(FILE, "questions");
    let message = |extras| Message { number: 300, topic: 9, body: "what?".into(), extras };
    let offer = Some(Offer { number: 7, bytes: 2 << 20 });
    for (name, extras) in [
        ("a question", Extras::default()),
        ("a question with extras", Extras { home_key: Some("a@b".into()), offer }),
    ] {
        let written = |message: &Message| message.encode().to_vec();
        let read = |bytes: &[u8]| Message::decode(&bytes.to_vec().into());
        format_test.check_codec(name, &message(extras), written, read);
    }
    let refusals =
        [Refusal::UnknownService, Refusal::Unreadable, Refusal::Dropped, Refusal::NotHome];
    let name = "refusals: unknown, unreadable, dropped, not home";
    format_test.check_encoding(name, &postcard::to_vec(&refusals).expect("plain"));
    let marker = Progress { envelope: 300, rows: vec![(NodeId::new(1, 2), 3)] };
    format_test.check_encoding("a marker", &postcard::to_vec(&marker).expect("plain"));
    format_test.finish();
}
