//! Simulates a chat room on two nodes, from one seed. Users join, leave, and change settings and
//! affiliations by real stanzas, while the nodes are partitioned and reconnected. After a merge, a
//! change that only one side has made must be kept, and a ban in any case. Each occupant of either
//! side must be in the room, or be notified of the removal.

use std::collections::BTreeMap;
use std::time::Duration;

use jabiru_cluster::node::NodeId;
use jabiru_cluster::replicated::ReplicatedState;
use jabiru_session_manager::dedup::DedupId;
use jabiru_session_manager::session::SessionRef;
use jabiru_xmpp::jid::{BareJid, Jid};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::affiliation::Affiliation;
use crate::merge::replica_merge::merge_replicas;
use crate::occupancy::exit::remove_lost_sessions;
use crate::parts::StoredRoom;
use crate::state::RoomState;
use crate::state::step::{RoomOutput, RoomRecipients, RoomStep};
use crate::tests::RoomScenario;

/// Number of users besides the owner. Those with even numbers are connected to one node, the rest
/// to the other.
const USERS: usize = 8;

const SETTINGS: [(&str, &[&str]); 4] = [
    ("roomname", &["one", "two", "three"]),
    ("roomdesc", &["red", "green", "blue"]),
    ("membersonly", &["0", "1"]),
    ("moderatedroom", &["0", "1"]),
];

const AFFILIATIONS: [&str; 4] = ["outcast", "none", "member", "admin"];

struct Run {
    random: StdRng,
    dedup_id: u64,
    /// The room at its home node.
    home: RoomState,
    /// Its copy at the backup node.
    copy: RoomState,
}

fn jid(user: usize) -> Jid {
    Jid::parse(&format!("p{user}@im/x")).expect("an address")
}

fn node(number: usize) -> NodeId {
    NodeId::new(1 + number as u64 % 2, 0)
}

/// Settings and affiliations by name, as an owner would list them.
fn fields(stored: &StoredRoom) -> BTreeMap<String, String> {
    let settings = &stored.settings;
    let mut fields = BTreeMap::from([
        ("roomname".into(), settings.name.to_string()),
        ("roomdesc".into(), settings.description.to_string()),
        ("membersonly".into(), settings.is_members_only.to_string()),
        ("moderatedroom".into(), settings.is_moderated.to_string()),
    ]);
    for user in 0..USERS {
        let account = jid(user).bare();
        let affiliation =
            stored.affiliations.get(&account).map_or("none", |one| one.affiliation.word());
        fields.insert(account.as_str().into(), affiliation.into());
    }
    fields
}

impl Run {
    fn new(seed: u64) -> Self {
        let random = StdRng::seed_from_u64(seed);
        let address = BareJid::parse("hall@conference.im").expect("an address");
        let empty = RoomState::new(address, StoredRoom::default());
        let mut run = Self { random, dedup_id: 0, home: empty.clone(), copy: empty };
        let mut home = run.home.clone();
        run.send_stanza(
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

    /// Passes the room a stanza of the user `name`, who is connected to the node `at`.
    fn send_stanza(
        &mut self,
        state: &mut RoomState,
        name: &str,
        at: usize,
        stanza: &str,
    ) -> RoomStep {
        let mut scenario = RoomScenario::of(state.clone());
        scenario.dedup_id = self.dedup_id;
        scenario.now += Duration::from_secs(self.dedup_id);
        let from = Jid::parse(&format!("{name}@im/x")).expect("an address");
        let step = scenario.handle_from(&from, SessionRef { owner: node(at), number: 1 }, stanza);
        (*state, self.dedup_id) = (scenario.state, scenario.dedup_id);
        step
    }

    fn send_owner_request(&mut self, state: &mut RoomState, ns: &str, content: &str) {
        let query = format!("<query xmlns='http://jabber.org/protocol/{ns}'>{content}</query>");
        let iq = format!("<iq to='hall@conference.im' type='set' id='i'>{query}</iq>");
        let step = self.send_stanza(state, "owner", 0, &iq);
        assert!(
            step.outputs.iter().all(|output| !format!("{output:?}").contains("type='error'")),
            "the owner's request was refused: {content}: {step:?}"
        );
    }

    fn configure(&mut self, state: &mut RoomState, (name, value): (&str, &str)) {
        let value = format!("<value>{value}</value>");
        let field = format!("<field var='muc#roomconfig_{name}'>{value}</field>");
        let form = format!("<x xmlns='jabber:x:data' type='submit'>{field}</x>");
        self.send_owner_request(state, "muc#owner", &form);
    }

    /// Performs a random action in the room; `sides`: the nodes whose users can reach it.
    fn act_randomly(&mut self, state: &mut RoomState, sides: &[usize]) {
        let user = self.random.random_range(0..USERS);
        match self.random.random_range(0..4) {
            0 => {
                let (name, values) = SETTINGS.choose(&mut self.random).expect("not empty");
                let value = values.choose(&mut self.random).expect("not empty");
                self.configure(state, (name, value));
            }
            1 => {
                let affiliation = AFFILIATIONS.choose(&mut self.random).expect("not empty");
                let jid = jid(user).bare();
                let item = format!("<item jid='{jid}' affiliation='{affiliation}'/>");
                self.send_owner_request(state, "muc#admin", &item);
            }
            action if sides.contains(&(user % 2)) => {
                let kind = if action == 2 { "" } else { " type='unavailable'" };
                // two users compete for some of the nicknames
                let presence = format!(
                    "<presence to='hall@conference.im/n{}'{kind}>\
                     <x xmlns='http://jabber.org/protocol/muc'/></presence>",
                    user % (USERS - 2)
                );
                self.send_stanza(state, &format!("p{user}"), user, &presence);
            }
            _ => {}
        }
    }

    fn act_repeatedly(&mut self, state: &mut RoomState, sides: &[usize]) {
        for _ in 0..self.random.random_range(0..12) {
            self.act_randomly(state, sides);
        }
    }

    fn run_and_check(mut self) {
        for _ in 0..self.random.random_range(1..5) {
            self.run_connected();
            self.partition_and_merge();
        }
    }

    fn run_connected(&mut self) {
        let mut home = self.home.clone();
        self.act_repeatedly(&mut home, &[0, 1]);
        home.mark_replicated();
        self.copy = home.clone();
        // the backup node may be lost before it has the latest change
        if self.random.random_bool(0.5) {
            self.act_randomly(&mut home, &[0, 1]);
        }
        self.home = home;
    }

    fn partition_and_merge(&mut self) {
        let (mut here, mut there) = (self.home.clone(), self.copy.clone());
        let base = fields(&there.stored);
        for (state, lost, name) in [(&mut here, 1, "there"), (&mut there, 0, "here")] {
            state.begin_fork(name);
            self.dedup_id += 1;
            remove_lost_sessions(
                state,
                |session_ref| session_ref.owner == node(lost),
                DedupId::from_bits(self.dedup_id),
            );
        }
        self.act_repeatedly(&mut here, &[0]);
        self.act_repeatedly(&mut there, &[1]);
        // either node may be the home node afterwards
        if self.random.random_bool(0.5) {
            std::mem::swap(&mut here, &mut there);
        }
        let expected = merged(&base, &fields(&here.stored), &fields(&there.stored));
        let before = here.clone();
        self.dedup_id += 1;
        let step = merge_replicas(&mut here, there.clone(), self.dedup_id);
        assert_eq!(fields(&here.stored), expected, "a change of one side is kept");
        let mut rebuilt = here.clone();
        rebuilt.rebuild_indexes();
        assert_eq!(rebuilt, here, "its size is counted correctly");
        check_occupants(&here, [&before, &there], &step);
        here.mark_replicated();
        self.home = here;
    }
}

/// The expected merge: a changed field wins. If both sides have changed it, `ours` wins, except over a ban.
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

/// Each occupant of either side is in the room, or is notified of the removal.
fn check_occupants(room: &RoomState, sides: [&RoomState; 2], step: &RoomStep) {
    for occupant in room.occupants() {
        let affiliation = room.affiliation(&occupant.account);
        let affiliation_min = match room.stored.settings.is_members_only {
            true => Affiliation::Member,
            false => Affiliation::None,
        };
        assert!(affiliation >= affiliation_min, "{} may not be in the room", occupant.account);
    }
    let is_notified = |jid: &Jid| {
        step.outputs.iter().any(|output| match output {
            RoomOutput::Stanza(RoomRecipients::Addresses(addresses), stanza) => {
                addresses.contains(jid) && String::from_utf8_lossy(stanza).contains("unavailable")
            }
            _ => false,
        })
    };
    for jid in sides.iter().flat_map(|side| side.occupants()).flat_map(|one| one.jids()) {
        assert!(
            room.occupant_by_jid(&jid).is_some() || is_notified(&jid),
            "{jid} was removed without notification"
        );
    }
}

#[test]
#[expect(clippy::disallowed_methods, reason = "a failure shows its seed")]
fn changes_of_both_sides_of_a_partition_are_kept() {
    for seed in 0..200 {
        println!("seed {seed}");
        Run::new(seed).run_and_check();
    }
}
