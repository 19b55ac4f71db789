//! A chat room on two nodes, from one seed: its people come, leave, and change settings and
//! affiliations by real stanzas, while the nodes lose each other and meet again. What only one side
//! has changed must hold, a ban must hold in any case, and everyone who was on the other side is in
//! the room or is told that they are not.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use jabiru::cluster::node::NodeId;
use jabiru::features::muc::affiliation::Affiliation;
use jabiru::features::muc::config::Config;
use jabiru::features::muc::exit::remove_lost_sessions;
use jabiru::features::muc::handler::{RoomContext, RoomInput, handle_stanza};
use jabiru::features::muc::replica_merge::merge_replicas;
use jabiru::features::muc::room_parts::StoredRoom;
use jabiru::features::muc::state::RoomState;
use jabiru::features::muc::step::{RoomOutput, RoomRecipients, RoomStep};
use jabiru::router::archive::rooms::RoomArchiveState;
use jabiru::session_manager::session::SessionRef;
use jabiru::xmpp::jid::{BareJid, Jid};
use jabiru::xmpp::stanza::Stanza;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

/// Number of people besides the owner. Those with even numbers are connected to one node, the rest
/// to the other.
const PEOPLE: usize = 8;

const SETTINGS: [(&str, &[&str]); 4] = [
    ("roomname", &["one", "two", "three"]),
    ("roomdesc", &["red", "green", "blue"]),
    ("membersonly", &["0", "1"]),
    ("moderatedroom", &["0", "1"]),
];

const AFFILIATIONS: [&str; 4] = ["outcast", "none", "member", "admin"];

pub struct Run {
    random: StdRng,
    config: Config,
    now: SystemTime,
    mark: u64,
    /// The room at its home node.
    home: RoomState,
    /// Its copy at the backup node.
    copy: RoomState,
}

fn jid(person: usize) -> Jid {
    Jid::parse(&format!("p{person}@im/x")).expect("an address")
}

fn node(number: usize) -> NodeId {
    NodeId::new(1 + number as u64 % 2, 0)
}

/// Settings and affiliations by name, as an owner would list them.
fn fields(kept: &StoredRoom) -> BTreeMap<String, String> {
    let settings = &kept.settings;
    let mut fields = BTreeMap::from([
        ("roomname".into(), settings.name.to_string()),
        ("roomdesc".into(), settings.description.to_string()),
        ("membersonly".into(), settings.is_members_only.to_string()),
        ("moderatedroom".into(), settings.is_moderated.to_string()),
    ]);
    for person in 0..PEOPLE {
        let account = jid(person).bare();
        let affiliation =
            kept.affiliations.get(&account).map_or("none", |one| one.affiliation.word());
        fields.insert(account.as_str().into(), affiliation.into());
    }
    fields
}

impl Run {
    pub fn new(seed: u64) -> Self {
        let room = BareJid::parse("hall@conference.im").expect("an address");
        let empty = RoomState::new(room, StoredRoom::default());
        let now = UNIX_EPOCH + Duration::from_secs(1_790_000_000);
        let random = StdRng::seed_from_u64(seed);
        let (config, copy) = (Config::default(), empty.clone());
        let mut run = Self { random, config, now, mark: 0, home: empty, copy };
        let mut home = run.home.clone();
        run.say(
            &mut home,
            "owner",
            0,
            "<presence to='hall@conference.im/owner'>\
            <x xmlns='http://jabber.org/protocol/muc'/></presence>",
        );
        run.configure(&mut home, ("persistentroom", "1"));
        run.home = home;
        run
    }

    /// Has the room handle a stanza of a person who is connected to this node.
    fn say(&mut self, state: &mut RoomState, name: &str, at: usize, stanza: &str) -> RoomStep {
        let stanza = Stanza::parse_bytes(Bytes::copy_from_slice(stanza.as_bytes()));
        let from = Some(Jid::parse(&format!("{name}@im/x")).expect("an address"));
        let stanza = Stanza { from, ..stanza.expect("a stanza") };
        self.mark += 1;
        self.now += Duration::from_secs(1);
        let slot = Some(SessionRef { owner: node(at), number: 1 });
        let heard = RoomInput { stanza, session_ref: slot, dedup_id: self.mark };
        let (config, now) = (&self.config, self.now);
        let world = RoomContext {
            config,
            secret: b"secret",
            now,
            creation_error: None,
            is_admin: false,
            archive: RoomArchiveState::Unavailable,
            stored_archive_choice: None,
            archived_message: None,
            vcard: None,
        };
        handle_stanza(state, &heard, world)
    }

    fn ask(&mut self, state: &mut RoomState, ns: &str, content: &str) {
        let query = format!("<query xmlns='http://jabber.org/protocol/{ns}'>{content}</query>");
        let iq = format!("<iq to='hall@conference.im' type='set' id='i'>{query}</iq>");
        let step = self.say(state, "owner", 0, &iq);
        assert!(
            step.outputs.iter().all(|output| !format!("{output:?}").contains("type='error'")),
            "the owner may do this: {content}: {step:?}"
        );
    }

    fn configure(&mut self, state: &mut RoomState, (name, value): (&str, &str)) {
        let value = format!("<value>{value}</value>");
        let field = format!("<field var='muc#roomconfig_{name}'>{value}</field>");
        let form = format!("<x xmlns='jabber:x:data' type='submit'>{field}</x>");
        self.ask(state, "muc#owner", &form);
    }

    /// Something that happens in the room; `sides`: the nodes whose people can reach it.
    fn happen(&mut self, state: &mut RoomState, sides: &[usize]) {
        let person = self.random.random_range(0..PEOPLE);
        match self.random.random_range(0..4) {
            0 => {
                let (name, values) = SETTINGS.choose(&mut self.random).expect("some");
                let value = values.choose(&mut self.random).expect("some");
                self.configure(state, (name, value));
            }
            1 => {
                let affiliation = AFFILIATIONS.choose(&mut self.random).expect("some");
                let jid = jid(person).bare();
                let item = format!("<item jid='{jid}' affiliation='{affiliation}'/>");
                self.ask(state, "muc#admin", &item);
            }
            action if sides.contains(&(person % 2)) => {
                let kind = if action == 2 { "" } else { " type='unavailable'" };
                // two people want some of the nicknames
                let presence = format!(
                    "<presence to='hall@conference.im/n{}'{kind}>\
                     <x xmlns='http://jabber.org/protocol/muc'/></presence>",
                    person % (PEOPLE - 2)
                );
                self.say(state, &format!("p{person}"), person, &presence);
            }
            _ => {}
        }
    }

    fn happen_often(&mut self, state: &mut RoomState, sides: &[usize]) {
        for _ in 0..self.random.random_range(0..12) {
            self.happen(state, sides);
        }
    }

    pub fn run_and_check(mut self) {
        for _ in 0..self.random.random_range(1..5) {
            self.live_together();
            self.part_and_meet();
        }
    }

    fn live_together(&mut self) {
        let mut home = self.home.clone();
        self.happen_often(&mut home, &[0, 1]);
        home.mark_replicated();
        self.copy = home.clone();
        // the backup node may be lost before it has the latest change
        if self.random.random_bool(0.5) {
            self.happen(&mut home, &[0, 1]);
        }
        self.home = home;
    }

    fn part_and_meet(&mut self) {
        let (mut here, mut there) = (self.home.clone(), self.copy.clone());
        let base = fields(&there.stored);
        for (state, lost, name) in [(&mut here, 1, "there"), (&mut there, 0, "here")] {
            state.begin_fork(name);
            self.mark += 1;
            remove_lost_sessions(state, |slot| slot.owner == node(lost), self.mark);
        }
        self.happen_often(&mut here, &[0]);
        self.happen_often(&mut there, &[1]);
        // either node may be the home node afterwards
        if self.random.random_bool(0.5) {
            std::mem::swap(&mut here, &mut there);
        }
        let expected = merged(&base, &fields(&here.stored), &fields(&there.stored));
        let before = here.clone();
        self.mark += 1;
        let step = merge_replicas(&mut here, there.clone(), self.mark);
        assert_eq!(fields(&here.stored), expected, "what one side has changed holds");
        assert_eq!(here.clone().rebuild_indexes(), here, "its size is counted correctly");
        check_people(&here, [&before, &there], &step);
        here.mark_replicated();
        self.home = here;
    }
}

/// Each field as changed by one side; if both sides have changed it, a ban wins, or else `ours`.
fn merged(
    base: &BTreeMap<String, String>,
    ours: &BTreeMap<String, String>,
    theirs: &BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let field = |name: &String| {
        let [base, ours, theirs] = [base, ours, theirs].map(|side| side[name].clone());
        let is_theirs = theirs != base && (ours == base || theirs == "outcast");
        if is_theirs { theirs } else { ours }
    };
    ours.keys().map(|name| (name.clone(), field(name))).collect()
}

/// Everyone who was on one of the sides is in the room, or is told not to be.
fn check_people(room: &RoomState, sides: [&RoomState; 2], step: &RoomStep) {
    for occupant in room.occupants() {
        let affiliation = room.affiliation(&occupant.account);
        let least = match room.stored.settings.is_members_only {
            true => Affiliation::Member,
            false => Affiliation::None,
        };
        assert!(affiliation >= least, "{} may not be in the room", occupant.account);
    }
    let is_notified = |jid: &Jid| {
        step.outputs.iter().any(|telling| match telling {
            RoomOutput::Stanza(RoomRecipients::Addresses(those), stanza) => {
                those.contains(jid) && String::from_utf8_lossy(stanza).contains("unavailable")
            }
            _ => false,
        })
    };
    for jid in sides.iter().flat_map(|side| side.occupants()).flat_map(|one| one.jids()) {
        assert!(
            room.occupant_by_jid(&jid).is_some() || is_notified(&jid),
            "{jid} hears nothing of it"
        );
    }
}
