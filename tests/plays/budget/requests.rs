//! Collects the requests of all scenarios, and addresses them to the large room, roster, archive
//! and node of `world`.

use super::world::{BOOKMARKS, HALL, LARGE_NODE, ROOMS, STAGE};
use crate::parser::Step;
use crate::tree::Tree;

/// Requests that no scenario sends.
const MORE: &str = include_str!("more.xml");

/// Beginnings of the names of PEP nodes for which the server has rules of their own.
const SPECIAL_NODES: [&str; 5] =
    [BOOKMARKS, "storage:bookmarks", "urn:xmpp:avatar", "urn:xmpp:mds", "urn:xmpp:vcard4"];

/// A request, with a description that is equal for all requests of its kind.
#[derive(Debug)]
pub struct Request {
    pub kind: String,
    pub tree: Tree,
}

impl Request {
    /// Whether it is a stanza, and no element of the stream's negotiation.
    pub fn is_stanza(&self) -> bool {
        ["iq", "message", "presence"].contains(&self.tree.name.1.as_str())
    }

    /// Whether clients send it before they have logged in.
    pub fn precedes_login(&self) -> bool {
        let is_registration = |child: &Tree| {
            ["jabber:iq:register", "urn:xmpp:pars:0"].contains(&child.name.0.as_str())
        };
        !self.is_stanza() || self.tree.children.iter().any(is_registration)
    }

    /// Whether it is an IQ set that contains an element of this name, or in this namespace.
    pub fn sets(&self, name_or_ns: &str) -> bool {
        self.tree.attribute("type") == Some("set") && contains(&self.tree, name_or_ns)
    }

    /// The room that it is sent to.
    pub fn room(&self) -> Option<&'static str> {
        let to = self.tree.attribute("to")?;
        [HALL, STAGE].into_iter().find(|room| to.starts_with(room))
    }

    /// The PEP node that it names.
    pub fn node(&self) -> Option<&str> {
        node(&self.tree)
    }
}

/// The requests of all scenarios, in the order of their files.
pub fn all() -> Vec<Request> {
    let lines = crate::scenarios().into_iter().flat_map(|scenario| scenario.lines);
    let of_plays = lines.filter_map(|line| match line.step {
        Step::Send { xml, .. } => Some(xml),
        _ => None,
    });
    let texts = of_plays.chain(crate::clients::sent_texts());
    // stream headers and stream ends are no whole elements
    let trees = texts.flat_map(|text| Tree::parse_all(&with_values(&text)).unwrap_or_default());
    let more = Tree::parse_all(MORE).expect("more.xml is well-formed");
    more.into_iter().chain(trees).map(addressed).collect()
}

/// Replaces the names that scenarios use for values.
fn with_values(text: &str) -> String {
    let values = [
        ("{muc}", ROOMS),
        ("{upload}", "upload.localhost"),
        ("{item}", ROOMS),
        ("{jid}", "romeo@localhost/x"),
        ("{mechanism}", "SCRAM-SHA-256"),
        ("{message}", "biwsbj1yb21lbyxyPWFiY2RlZg=="),
        ("{newline}", ""),
        ("{form}", "<x xmlns='jabber:x:data' type='submit'/>"),
        ("{png}", "iVBORw0KGgo="),
    ];
    let text = values.iter().fold(text.to_owned(), |text, (name, value)| text.replace(name, value));
    let mut parts = text.split('{');
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |text, part| text + "1" + part.split_once('}').map_or(part, |(_, rest)| rest))
}

fn addressed(mut tree: Tree) -> Request {
    let key = |name: &str| (String::new(), name.to_owned());
    tree.attributes.remove(&key("from"));
    if tree.name.0 == "jabber:client" {
        if let Some(to) = recipient(&tree) {
            tree.attributes.insert(key("to"), to);
        }
        tree.attributes.insert(key("id"), "request".into());
    }
    let is_special = |node: &str| SPECIAL_NODES.iter().any(|start| node.starts_with(start));
    if node(&tree).is_some_and(|node| !is_special(node)) {
        // a publication whose options differ from those of its node is refused
        let name = if contains(&tree, "publish-options") { "urn:example:new" } else { LARGE_NODE };
        for action in &mut tree.children[0].children {
            action.attributes.entry(key("node")).and_modify(|node| *node = name.into());
        }
    }
    let payload = tree.children.first().filter(|_| tree.is("iq"));
    let payload = payload.map(|child| {
        let action = child.children.first().filter(|_| child.is("pubsub") || child.is("query"));
        let action = action.map_or("", |action| &action.name.1);
        format!("{} {} {action}", child.name.0.rsplit('/').next().unwrap_or(""), child.name.1)
    });
    let parts =
        [Some(&*tree.name.1), tree.attribute("type"), tree.attribute("to"), payload.as_deref()];
    let parts: Vec<&str> = parts.into_iter().chain([node(&tree)]).flatten().collect();
    Request { kind: parts.join(" ").trim().to_owned(), tree }
}

/// The address in `world` that takes the place of the request's own.
fn recipient(tree: &Tree) -> Option<String> {
    let to = tree.attribute("to").unwrap_or_default();
    let (bare, resource) = to.split_once('/').map_or((to, None), |(bare, rest)| (bare, Some(rest)));
    let changes_room = tree.attribute("type") == Some("set")
        && ["owner", "admin"]
            .iter()
            .any(|part| contains(tree, &format!("http://jabber.org/protocol/muc#{part}")));
    Some(match (bare.split_once('@'), resource) {
        (Some((_, ROOMS)), None) => if changes_room { STAGE } else { HALL }.into(),
        (Some((_, ROOMS)), Some(_)) if tree.is("presence") => format!("{HALL}/Romeo"),
        (Some((_, ROOMS)), Some(_)) => format!("{HALL}/Juliet"),
        (None, _) if [ROOMS, "upload.localhost"].contains(&bare) => bare.into(),
        (None, _) if !bare.is_empty() => "localhost".into(),
        (None, _) if tree.is("presence") => return None,
        (_, None) if tree.is("iq") => "romeo@localhost".into(),
        (_, None) => "juliet@localhost".into(),
        (_, Some(_)) => "juliet@localhost/balcony".into(),
    })
}

fn node(tree: &Tree) -> Option<&str> {
    let pubsub = tree.children.first().filter(|child| child.is("pubsub"))?;
    pubsub.children.iter().find_map(|action| action.attribute("node"))
}

fn contains(tree: &Tree, name_or_ns: &str) -> bool {
    tree.is(name_or_ns)
        || tree.name.0 == name_or_ns
        || tree.children.iter().any(|child| contains(child, name_or_ns))
}
