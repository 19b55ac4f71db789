//! A node with the default limits, whose rooms, roster, archives and PEP nodes have ten times the
//! usual size. What a request changes is restored before it matters to another one.

use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use jabiru_host::net::blocking::TcpStream;

use super::meter::wait_until_idle;
use super::peer::Peer;
use super::requests::Request;
use crate::servers::authority::{Authority, CertificateKind};
use crate::support::component::Component;
use crate::support::raw::Raw;
use crate::support::{Node, Nodes, free_port};

/// Contacts of the roster, and members of each room.
const MEMBERS: usize = 1_000;
/// Occupants of each room, and contacts that receive presence.
pub const ONLINE: usize = 100;
/// Messages in the archive of the account, and in that of the room.
const ARCHIVED: usize = 2_000;
/// Items of a PEP node, bookmarks, and blocked addresses.
const ITEMS: usize = 200;

/// Connections of the crowd. One alone would exceed the limit of its queue with a large stanza for
/// each occupant.
const CROWD_CONNECTIONS: usize = 6;

/// The password of all accounts, and the secret of all components.
pub const PASSWORD: &str = "secret";
/// The component that has the contacts and occupants: `m0`, `m1` and so on.
pub const CROWD: &str = "crowd.localhost";
/// The component that sends requests. It has privileges.
pub const GATEWAY: &str = "gateway.localhost";
/// The other server that sends requests.
pub const REMOTE: &str = "remote.example";
pub const ROOMS: &str = "conference.localhost";
/// The room with an archive.
pub const HALL: &str = "hall@conference.localhost";
/// Stands for the room that requests may change or destroy: see [`World::stage`].
pub const STAGE: &str = "stage@conference.localhost";
pub const LARGE_NODE: &str = "urn:example:large";
pub const BOOKMARKS: &str = "urn:xmpp:bookmarks:1";

const ROMEO: &str = "romeo@localhost";
const MUC: &str = "http://jabber.org/protocol/muc";
const PUBSUB: &str = "http://jabber.org/protocol/pubsub";

/// The node, and all who are connected to it between requests.
pub struct World {
    nodes: Nodes,
    pub s2s_port: u16,
    pub api_port: u16,
    /// The folder with the certificate of [`REMOTE`].
    pub remote_tls: PathBuf,
    /// The current address of [`STAGE`]. A room that was changed is replaced by a new one.
    pub stage: String,
    crowd: Option<TcpStream>,
    /// Bytes that the crowd and Juliet have received.
    received_bytes: Arc<AtomicUsize>,
    /// The rooms and PEP nodes that are as they should be.
    intact: Vec<&'static str>,
    /// Number of accounts and rooms that were made for single requests.
    made: usize,
}

impl World {
    pub fn start() -> World {
        let extra = format!(
            "[archive]\n[register]\nenabled = true\n\
             [component.domains.\"{CROWD}\"]\nsecret = \"{PASSWORD}\"\n\
             [component.domains.\"{GATEWAY}\"]\nsecret = \"{PASSWORD}\"\n\
             [component.domains.\"{GATEWAY}\".privileges]\nmessage = true\nroster = \"both\"\n\
             iq = {{ \"jabber:iq:private\" = \"both\" }}\n"
        );
        let mut nodes = Nodes::prepare(1, &extra);
        let remote_tls =
            Authority::new().write(nodes.folder.path(), REMOTE, &CertificateKind::Valid);
        let (s2s_port, api_port, closed) = (free_port(), free_port(), free_port());
        let node = &mut nodes.list[0];
        node.configure("[s2s]\nlisten = []", &format!("[s2s]\nlisten = ['127.0.0.1:{s2s_port}']"));
        // no name is looked up outside of this machine
        let sections = format!(
            "[s2s_manager]\nresolvers = ['127.0.0.1:{closed}']\nroots = {:?}\n\
             [s2s_manager.hosts]\n'{REMOTE}' = ['127.0.0.1:{closed}']\n\
             [api]\nenabled = true\nlisten = ['127.0.0.1:{api_port}']\n",
            remote_tls.join("ca.pem")
        );
        node.configure("[s2s_manager]\nenabled = false\n", &sections);
        // otherwise a request could reuse the memory of an earlier one unnoticed
        node.placement.set("_RJEM_MALLOC_CONF", "dirty_decay_ms:0,muzzy_decay_ms:0");
        // a request that takes all memory ends this node, and no other process
        node.placement.wrapper = vec!["prlimit".into(), format!("--data={}", 2_u64 << 30)];
        node.start();
        nodes.wait_until_all_agree();
        for user in ["romeo", "juliet", "keeper", "spare"] {
            nodes.account(user, PASSWORD);
        }
        let mut world = World {
            nodes,
            s2s_port,
            api_port,
            remote_tls,
            stage: STAGE.into(),
            crowd: None,
            received_bytes: Arc::default(),
            intact: Vec::new(),
            made: 0,
        };
        world.connect_recipients();
        world.fill_account();
        world
    }

    pub fn node(&self) -> &Node {
        &self.nodes.list[0]
    }

    /// Bytes that others than the sender of a request have received so far.
    pub fn received_bytes(&self) -> usize {
        self.received_bytes.load(Ordering::Relaxed)
    }

    /// Creates what a request needs. Returns the user who sends it.
    pub fn prepare(&mut self, request: &Request) -> String {
        let has_bookmarks = request.kind.contains("bookmarks") || request.kind.contains("storage");
        let node = request.node().filter(|node| *node == LARGE_NODE).map(|_| LARGE_NODE);
        for part in [request.room(), node, has_bookmarks.then_some(BOOKMARKS)].into_iter().flatten()
        {
            if !self.intact.contains(&part) {
                match part {
                    HALL | STAGE => self.fill_room(part),
                    _ => self.fill_node(part),
                }
                self.intact.push(part);
            }
        }
        // large messages would stay in the archive that other requests search
        if request.tree.is("message") && request.room().is_none() {
            return "keeper".into();
        }
        if !request.sets("jabber:iq:register") || request.room().is_some() {
            return "romeo".into();
        }
        // it may remove the account, or change its password
        self.made += 1;
        let user = format!("user{}", self.made);
        self.nodes.account(&user, PASSWORD);
        user
    }

    /// Takes back what a request has changed, or notes that it must be created again.
    pub fn restore(&mut self, request: &Request) {
        let mut undo = Vec::new();
        let delete =
            |node| format!("<pubsub xmlns='{PUBSUB}#owner'><delete node='{node}'/></pubsub>");
        match request.node() {
            _ if request.room() == Some(STAGE) => {
                let destroy = format!("<query xmlns='{MUC}#owner'><destroy/></query>");
                // this fails if the request has destroyed the room
                Peer::client(self, "keeper").set(&self.stage, &destroy);
                self.intact.retain(|part| *part != STAGE);
            }
            _ if request.sets("storage") => self.intact.retain(|part| *part != BOOKMARKS),
            Some(node @ (LARGE_NODE | BOOKMARKS)) => {
                let actions = ["delete", "purge", "configure"];
                let is_damaged = actions.iter().any(|action| request.sets(action));
                self.intact.retain(|part| !is_damaged || *part != node);
            }
            Some(node) if request.sets("pubsub") => undo.push(delete(node)),
            _ if request.sets("urn:xmpp:blocking") => {
                undo.extend(["<unblock xmlns='urn:xmpp:blocking'/>".into(), block_list()]);
            }
            _ if request.sets("prefs") => {
                undo.push("<prefs xmlns='urn:xmpp:mam:2' default='always'/>".into());
            }
            _ => {}
        }
        if !undo.is_empty() {
            // this fails if there is nothing to take back
            Peer::client(self, "romeo").set_all(ROMEO, undo);
        }
    }

    /// Connects the crowd and Juliet, who read all that they get until the node ends.
    fn connect_recipients(&mut self) {
        let mut juliet = Raw::direct(self.node());
        juliet.bind("juliet", PASSWORD, "balcony");
        juliet.send(b"<presence/><inactive xmlns='urn:xmpp:csi:0'/>");
        let mut readers = vec![juliet];
        for _ in 0..CROWD_CONNECTIONS {
            let component = Component::online(self.node(), CROWD, PASSWORD);
            let tcp = || component.tcp().try_clone().expect("a socket");
            readers.push(Raw::Plain(tcp()));
            self.crowd = Some(tcp());
        }
        for mut reader in readers {
            let received_bytes = Arc::clone(&self.received_bytes);
            reader.clear_timeout();
            std::thread::spawn(move || {
                let mut buffer = vec![0; 1 << 20];
                while let Ok(count @ 1..) = reader.read(&mut buffer) {
                    received_bytes.fetch_add(count, Ordering::Relaxed);
                }
            });
        }
    }

    /// Sends a stanza from each member of the crowd that is online.
    fn send_from_crowd(&self, stanza: impl Fn(usize) -> String) {
        let stanzas: String = (0..ONLINE).map(stanza).collect();
        self.crowd.as_ref().expect("connected").write_all(stanzas.as_bytes()).expect("sent");
        wait_until_idle(self.node().id());
    }

    fn fill_account(&self) {
        let mut romeo = Peer::client(self, "romeo");
        let contacts = (0..MEMBERS).map(|number| {
            let item = format!("<item jid='m{number}@{CROWD}' name='M'><group>G</group></item>");
            format!("<query xmlns='jabber:iq:roster'>{item}</query>")
        });
        assert!(romeo.set_all(ROMEO, contacts.chain([block_list()])));
        self.send_from_crowd(|number| {
            format!("<presence type='subscribe' from='m{number}@{CROWD}' to='{ROMEO}'/>")
        });
        for number in 0..ONLINE {
            romeo.exchange(&format!("<presence type='subscribed' to='m{number}@{CROWD}'/>"));
        }
        self.fill_archive(&mut romeo, &format!("type='chat' to='m0@{CROWD}'"));
        let subscriber = format!("m{}@{CROWD}", ONLINE - 1);
        crate::support::wait_for("all have subscribed", || {
            let state = self.node().subscription_state(ROMEO, &subscriber);
            state.is_some_and(|(subscription, _)| subscription == "from")
        });
    }

    fn fill_archive(&self, sender: &mut Peer, attributes: &str) {
        let message =
            format!("<message {attributes}><body>Good night, good night</body></message>");
        for _ in 0..ARCHIVED / 100 {
            assert!(!sender.exchange(&message.repeat(100)).contains("type='error'"));
            wait_until_idle(self.node().id());
        }
    }

    fn fill_room(&mut self, part: &str) {
        self.made += 1;
        if part == STAGE {
            self.stage = format!("stage{}@{ROOMS}", self.made);
        }
        let room = if part == STAGE { self.stage.as_str() } else { HALL };
        let mut keeper = Peer::client(self, "keeper");
        keeper.exchange(&format!("<presence to='{room}/Keeper'><x xmlns='{MUC}'/></presence>"));
        let form = form(&[("muc#roomconfig_persistentroom", "1")]);
        let owners = ["localhost", GATEWAY, REMOTE]
            .map(|domain| format!("<item affiliation='owner' jid='romeo@{domain}'/>"));
        let members: Vec<String> = (0..MEMBERS)
            .map(|number| format!("<item affiliation='member' jid='m{number}@{CROWD}'/>"))
            .collect();
        let lists = members.chunks(100).chain([&owners[..]]);
        let lists =
            lists.map(|items| format!("<query xmlns='{MUC}#admin'>{}</query>", items.concat()));
        assert!(keeper.set(room, &format!("<query xmlns='{MUC}#owner'>{form}</query>")));
        assert!(keeper.set_all(room, lists));
        if part == HALL {
            self.fill_archive(&mut keeper, &format!("type='groupchat' to='{room}'"));
        }
        self.send_from_crowd(|number| {
            let nick = if number == 0 { "Juliet".into() } else { format!("m{number}") };
            let join = format!("<x xmlns='{MUC}'><history maxstanzas='0'/></x>");
            format!("<presence from='m{number}@{CROWD}/x' to='{room}/{nick}'>{join}</presence>")
        });
        let last = format!("{room}/m{}'", ONLINE - 1);
        assert!(keeper.read_until(&last).contains(&last), "not all have joined");
        keeper.close("");
    }

    fn fill_node(&self, node: &str) {
        let mut romeo = Peer::client(self, "romeo");
        if node == BOOKMARKS {
            let list = (0..ITEMS).map(|number| format!("<conference jid='m{number}@{CROWD}'/>"));
            let list = format!(
                "<storage xmlns='storage:bookmarks'>{}</storage>",
                list.collect::<String>()
            );
            return assert!(
                romeo.set(ROMEO, &format!("<query xmlns='jabber:iq:private'>{list}</query>"))
            );
        }
        // this fails if the node does not exist
        romeo.set(
            ROMEO,
            &format!("<pubsub xmlns='{PUBSUB}#owner'><delete node='{node}'/></pubsub>"),
        );
        let options = form(&[("pubsub#access_model", "open"), ("pubsub#max_items", "max")]);
        let items = (0..ITEMS).map(|number| {
            let item = format!("<item id='{number}'><a xmlns='u'>{}</a></item>", "x".repeat(1_000));
            let options = format!("<publish-options>{options}</publish-options>");
            format!(
                "<pubsub xmlns='{PUBSUB}'><publish node='{node}'>{item}</publish>{options}</pubsub>"
            )
        });
        assert!(romeo.set_all(ROMEO, items));
    }
}

fn block_list() -> String {
    let items: String =
        (0..ITEMS).map(|number| format!("<item jid='b{number}@{CROWD}'/>")).collect();
    format!("<block xmlns='urn:xmpp:blocking'>{items}</block>")
}

fn form(fields: &[(&str, &str)]) -> String {
    let field =
        |(var, value): &(&str, &str)| format!("<field var='{var}'><value>{value}</value></field>");
    format!(
        "<x xmlns='jabber:x:data' type='submit'>{}</x>",
        fields.iter().map(field).collect::<String>()
    )
}
