//! Tests of a room against XEP-0045, written as short lines: who sends what, and who receives what
//! in which order. The room turns each stanza into a step, which lists state changes and stanzas to
//! send. Every test also checks that the steps alone are enough to reproduce the room's state.

mod archive;
mod costs;
mod entry;
mod forms;
mod groups;
mod interoperability;
mod limits;
mod merge;
mod messages;
mod moderation;
mod nicknames;
mod occupancy;
mod privacy;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::replicated::ReplicatedState;
use jabiru_router::archive::ArchivePosition;
use jabiru_router::archive::rooms::{ArchivedRoomMessage, RoomArchiveState};
use jabiru_session_manager::dedup::DedupId;
use jabiru_session_manager::session::SessionRef;
use jabiru_xml::element::Element;
use jabiru_xmpp::error::StanzaError;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::{Kind, PresenceType};
use jabiru_xmpp::namespaces::{CLIENT, DELAY, MUC_USER};
use jabiru_xmpp::stanza::Stanza;

use crate::config::Config;
use crate::handler::{Origin, RoomContext, RoomInput, handle_with_rows};
use crate::parts::StoredRoom;
use crate::rows::row_access::RowAccess;
use crate::stanzas::step_stanzas::StepStanzas;
use crate::state::RoomState;
use crate::state::step::{RoomOutput, RoomRecipients, RoomStep};

const JOIN: &str = "<x xmlns='http://jabber.org/protocol/muc'/>";

/// A room under test (`state`), and a backup copy that changes only by the room's steps (`copy`).
pub(crate) struct RoomScenario {
    pub(crate) state: RoomState,
    copy: RoomState,
    config: Config,
    pub(crate) now: SystemTime,
    pub(crate) dedup_id: u64,
    creation_error: Option<StanzaError>,
    is_admin: bool,
    origin: Origin,
    archive: RoomArchiveState,
    stored_archive_choice: Option<bool>,
    archived_message: Option<Bytes>,
    vcard: Option<Bytes>,
    /// The archived messages with their deduplication ids.
    archived: Vec<(u64, ArchivedRoomMessage)>,
    last: RoomStep,
}

fn jid(name: &str) -> Jid {
    let (name, resource) = name.split_once('/').unwrap_or((name, "x"));
    Jid::parse(&format!("{name}@im/{resource}")).expect("an address")
}

/// The session reference of the user `name`. In these tests, each user is connected to a different
/// node.
fn session_ref(name: &str) -> SessionRef {
    let node = name.bytes().fold(0, |sum, byte| sum * 31 + u64::from(byte));
    SessionRef { owner: NodeId::new(node, 0), number: 1 }
}

impl RoomScenario {
    fn new() -> Self {
        let room = BareJid::parse("hall@conference.im").expect("an address");
        Self::of(RoomState::new(room, StoredRoom::default()))
    }

    pub(crate) fn of(state: RoomState) -> Self {
        Self {
            copy: state.clone(),
            state,
            config: Config::default(),
            now: UNIX_EPOCH + Duration::from_secs(1_790_000_000),
            dedup_id: 0,
            creation_error: None,
            is_admin: false,
            origin: Origin::User,
            archive: RoomArchiveState::Unavailable,
            stored_archive_choice: None,
            archived_message: None,
            vcard: None,
            archived: Vec::new(),
            last: RoomStep::default(),
        }
    }

    /// Creates a room with the occupants `people`, the first of whom owns it. `configuration` lists
    /// fields of the configuration form, such as `membersonly=1`.
    fn with_occupants(configuration: &str, people: &[&str]) -> Self {
        let mut scenario = Self::new();
        let (owner, others) = people.split_first().expect("an owner");
        scenario.enter(owner);
        scenario.configure(owner, configuration);
        others.iter().for_each(|other| drop(scenario.enter(other)));
        scenario
    }

    fn send(&mut self, who: &str, stanza: &str) -> Vec<String> {
        let step = self.handle(&jid(who), stanza);
        self.deliver(&step)
    }

    /// Lets the room under test handle a stanza, and returns the resulting step. Does not apply the
    /// step to the scenario's backup copy, `self.copy`.
    fn handle(&mut self, from: &Jid, stanza: &str) -> RoomStep {
        let name = from.as_str().replace("@im", "").replace("/x", "");
        self.handle_from(from, session_ref(&name), stanza)
    }

    pub(crate) fn handle_from(
        &mut self,
        from: &Jid,
        session: SessionRef,
        stanza: &str,
    ) -> RoomStep {
        let stanza = Stanza::parse_bytes(Bytes::copy_from_slice(stanza.as_bytes()));
        let stanza = Stanza { from: Some(from.clone()), ..stanza.expect("a stanza") };
        self.dedup_id += 1;
        self.now += Duration::from_secs(1);
        let input = RoomInput {
            stanza,
            session_ref: Some(session),
            dedup_id: DedupId::from_bits(self.dedup_id),
            sending: None,
        };
        let context = RoomContext {
            is_nick_taken: false,
            is_nick_abandoned: false,
            unwilling: &[],
            unregistered: &[],
            nonce: None,
            config: &self.config,
            secret: b"secret",
            now: self.now,
            creation_error: self.creation_error,
            is_admin: self.is_admin,
            is_local: true,
            archive: self.archive,
            stored_archive_choice: self.stored_archive_choice,
            archived_message: self.archived_message.as_ref(),
            vcard: self.vcard.as_ref(),
            query: &Default::default(),
        };
        let access = RowAccess::default();
        let mut step = handle_with_rows(&mut self.state, &input, context, (access, self.origin));
        if !step.row_changes.is_empty() {
            let access = RowAccess { is_stored: true, ..access };
            step = handle_with_rows(&mut self.state, &input, context, (access, self.origin));
        }
        if let Some(message) = step.archived_message() {
            self.archived.push((self.dedup_id, message.clone()));
            let ArchivePosition { micros, number } = message.position;
            self.archive =
                RoomArchiveState::On(ArchivePosition { micros: micros + 10, number: number + 1 });
        }
        self.last = step.clone();
        step
    }

    /// Returns the stanzas that users receive from `step`, each as a line `recipient: summary`.
    ///
    /// Also checks that the steps reproduce the room's state. For that, each replicated step is
    /// applied to a second state, `self.copy`, which must then equal `self.state`.
    fn deliver(&mut self, step: &RoomStep) -> Vec<String> {
        if step.is_replicated() {
            let written = postcard::to_vec(step).expect("plain");
            self.copy.apply_step(&postcard::from_bytes(&written).expect("plain"));
        }
        self.state.mark_replicated();
        assert_eq!(self.copy, self.state, "the steps reproduce the state");
        let mut rebuilt = self.state.clone();
        rebuilt.rebuild_indexes();
        assert_eq!(rebuilt, self.state, "its size is counted correctly");
        lines(&StepStanzas::of_latest(&self.state, step))
    }

    fn enter(&mut self, who: &str) -> Vec<String> {
        self.enter_as(who, who.split('/').next().unwrap_or_default(), JOIN)
    }

    fn enter_as(&mut self, who: &str, nick: &str, x: &str) -> Vec<String> {
        self.send(who, &format!("<presence to='hall@conference.im/{nick}'>{x}</presence>"))
    }

    fn leave(&mut self, who: &str) -> Vec<String> {
        let to = "hall@conference.im/whatever";
        self.send(who, &format!("<presence to='{to}' type='unavailable'/>"))
    }

    fn speak(&mut self, who: &str, payload: &str) -> Vec<String> {
        let to = "hall@conference.im";
        self.send(who, &format!("<message to='{to}' type='groupchat' id='i'>{payload}</message>"))
    }

    fn query(&mut self, who: &str, kind: &str, ns: &str, content: &str) -> Vec<String> {
        let query = format!("<query xmlns='http://jabber.org/protocol/{ns}'>{content}</query>");
        self.request(who, kind, &query)
    }

    fn request(&mut self, who: &str, kind: &str, child: &str) -> Vec<String> {
        self.send(who, &format!("<iq to='hall@conference.im' type='{kind}' id='i'>{child}</iq>"))
    }

    /// Submits the configuration form as the user `who`. `words` lists the fields, separated by
    /// spaces, such as `membersonly=1`.
    fn configure(&mut self, who: &str, words: &str) -> Vec<String> {
        let field = |word: &str| {
            let (name, value) = word.split_once('=').expect("name=value");
            format!("<field var='muc#roomconfig_{name}'><value>{value}</value></field>")
        };
        let fields: String = words.split_whitespace().map(field).collect();
        let form = format!("<x xmlns='jabber:x:data' type='submit'>{fields}</x>");
        self.owner_request(who, &form)
    }

    /// Sends a message to the room itself, with `inside` in its `<x/>`.
    fn mediate(&mut self, who: &str, inside: &str) -> Vec<String> {
        let x = format!("<x xmlns='{MUC_USER}'>{inside}</x>");
        self.send(who, &format!("<message to='hall@conference.im'>{x}</message>"))
    }

    /// The text of all stanzas that the last request has caused.
    fn sent(&self) -> String {
        let stanzas = self.last.outputs.iter().filter_map(|output| match output {
            RoomOutput::Stanza(_, stanza) => Some(String::from_utf8_lossy(stanza)),
            _ => None,
        });
        stanzas.collect()
    }

    fn administer(&mut self, who: &str, item: &str) -> Vec<String> {
        self.admin_request(who, &format!("<item {item}/>"))
    }

    fn affiliate(&mut self, who: &str, name: &str, affiliation: &str) -> Vec<String> {
        self.administer(who, &format!("jid='{name}@im' affiliation='{affiliation}'"))
    }

    fn admin_request(&mut self, who: &str, items: &str) -> Vec<String> {
        self.query(who, "set", "muc#admin", items)
    }

    fn owner_request(&mut self, who: &str, content: &str) -> Vec<String> {
        self.query(who, "set", "muc#owner", content)
    }
}

/// The stanzas that users receive, each as a line `recipient: summary`.
fn lines(step: &StepStanzas) -> Vec<String> {
    let mut lines = Vec::new();
    for (recipients, stanza) in &step.stanzas {
        let jids: Vec<&Jid> = match recipients {
            RoomRecipients::Addresses(jids) => jids.iter().collect(),
            _ => step.listeners(recipients).map(|listener| &listener.jid).collect(),
        };
        for to in jids {
            let name = to.as_str().replace("@im", "").replace("/x", "");
            lines.push(format!("{name}: {}", summary(stanza)));
        }
    }
    lines
}

/// Describes a stanza in the short notation that the tests use for expected stanzas. In these
/// examples, `romeo` is the nickname in the stanza's `from`:
///
/// - `+romeo participant 110`: available presence, with the role and a status code.
/// - `-romeo 307`: unavailable presence, with a status code.
/// - `romeo said hi`: a message.
/// - `result`: an IQ result.
/// - `not forbidden`: an error with the condition `forbidden`.
fn summary(stanza: &Bytes) -> String {
    let stanza = Stanza::parse_bytes(stanza.clone()).expect("a stanza");
    let nick = stanza.from.as_ref().and_then(Jid::resource).unwrap_or("the room").to_owned();
    let elements = stanza.elements().expect("elements");
    if let Some(error) = elements.iter().find(|element| element.is("error", CLIENT)) {
        let condition = error.elements().next().expect("a condition");
        return format!("not {}", condition.name);
    }
    let x = elements.iter().find(|element| element.is("x", MUC_USER));
    let item = x.and_then(|x| x.find("item", MUC_USER));
    let word =
        |name: &str| item.and_then(|item| item.attribute(name)).map(|word| format!(" {word}"));
    let codes =
        x.into_iter().flat_map(Element::elements).filter(|element| element.name == "status");
    let codes: String =
        codes.filter_map(|element| Some(format!(" {}", element.attribute("code")?))).collect();
    let text = |name: &str| {
        elements.iter().find(|element| element.is(name, CLIENT)).map(Element::own_text)
    };
    let delayed =
        if elements.iter().any(|element| element.is("delay", DELAY)) { " before" } else { "" };
    match stanza.kind {
        Kind::Presence(PresenceType::Available) => {
            let shown = [word("role"), word("jid")].into_iter().flatten().collect::<String>();
            format!("+{nick}{shown}{codes}")
        }
        Kind::Presence(_) => format!("-{nick}{}{codes}", word("nick").unwrap_or_default()),
        Kind::Message(_) if x.is_some_and(|x| x.find("invite", MUC_USER).is_some()) => {
            format!("{nick} invite")
        }
        Kind::Message(_) => match (text("body"), text("subject")) {
            (Some(body), _) => format!("{nick} said {body}{delayed}"),
            (None, Some(subject)) => format!("{nick} subject '{subject}'{delayed}"),
            _ => {
                let child = x.into_iter().flat_map(Element::elements).next();
                let child = child.map(|element| element.name.clone()).unwrap_or_default();
                format!("{nick} {child}{codes}")
            }
        },
        Kind::Iq(_) => "result".into(),
    }
}

#[track_caller]
fn check(received: Vec<String>, expected: &[&str]) {
    assert_eq!(received, expected);
}
