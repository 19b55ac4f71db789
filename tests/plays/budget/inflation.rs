//! Makes a request as large as the limits allow, in each way that could make it expensive.

use jabiru::xml::limits::Limits;

use super::world::CROWD;
use crate::tree::{Name, Tree};

/// Positions of the children that lead from a request to one of its elements.
type Path = Vec<usize>;

/// Stands for the number of a copy.
const NUMBER: &str = "{number}";

/// Stands for the inserted text while a request is written.
const GAP: &str = "{gap}";

/// Bytes that are left for the address of the sender and for the framing of a transport.
const SPARE_BYTES: usize = 256;

/// Number of entries that can be added to any list of `world` without reaching its limit. A request
/// with more of them may be refused before it does its work.
const ACCEPTED_COPIES: usize = 750;

/// One way to make a request large.
#[derive(Debug, Clone)]
pub enum Inflation {
    /// Repeats an element unchanged.
    Repeat(Path),
    /// Repeats an element with other addresses, names and texts.
    Vary(Path),
    /// As [`Inflation::Vary`], but only [`ACCEPTED_COPIES`] times.
    VaryLess(Path),
    /// Lengthens an attribute, or the text of an element, by repeating a character.
    Lengthen(Path, Option<Name>, char),
    /// Adds content to an element.
    Fill(Path, Filling),
    /// Adds attributes and declarations to the request's own tag, and children that use them.
    Declare,
    /// Replaces the request by many small elements.
    Flood,
}

/// Content that is hard to parse.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Filling {
    /// Small elements as in a long list. This is the harmless one.
    Items,
    /// Elements with as many attributes as possible.
    Attributes,
    /// Nested declarations, then uses of the outermost prefix.
    Declarations,
    /// Elements that inherit a long default namespace.
    LongDefault,
    /// Attributes of one local name, whose prefixes stand for namespaces full of references.
    SameNames,
    /// Attributes whose prefixes stand for long namespaces.
    LongPrefixed,
    /// Attributes whose prefix stands for a namespace of half the size limit.
    HugePrefixed,
    /// Character references.
    References,
}

/// The fillings that are meant to be expensive.
pub const FILLINGS: [Filling; 7] = [
    Filling::Attributes,
    Filling::Declarations,
    Filling::LongDefault,
    Filling::SameNames,
    Filling::LongPrefixed,
    Filling::HugePrefixed,
    Filling::References,
];

/// Every inflation of the parts of a request, each with a description that is equal for the same
/// part of similar requests.
pub fn inflations(request: &Tree) -> Vec<(String, Inflation)> {
    let mut all = vec![("Declare".to_owned(), Inflation::Declare)];
    for filling in FILLINGS {
        all.push((format!("{filling:?}"), Inflation::Fill(payload_path(request), filling)));
    }
    add_inflations(request, &Path::new(), "", &mut all);
    all
}

/// The element whose content a handler reads: the child of an IQ, otherwise the request itself.
pub fn payload_path(request: &Tree) -> Path {
    if request.is("iq") && !request.children.is_empty() { vec![0] } else { Path::new() }
}

fn add_inflations(tree: &Tree, path: &Path, parents: &str, all: &mut Vec<(String, Inflation)>) {
    let place = match tree.attribute("var").filter(|_| tree.is("field")) {
        Some(var) => format!("{parents}/{}", var.rsplit('#').next().unwrap_or(var)),
        None => format!("{parents}/{}", tree.name.1),
    };
    // an IQ with several children is refused at once
    if !path.is_empty() && parents != "/iq" {
        let names: Vec<_> = tree.attributes.keys().map(|(_, name)| name.as_str()).collect();
        let element = format!("{place}[{}]", names.join(" "));
        all.push((format!("Repeat {element}"), Inflation::Repeat(path.clone())));
        if numbered(tree) != *tree {
            all.push((format!("Vary {element}"), Inflation::Vary(path.clone())));
            if tree.attribute("jid").is_some() || tree.is("item") || tree.is("invite") {
                all.push((format!("VaryLess {element}"), Inflation::VaryLess(path.clone())));
            }
        }
    }
    let text = (!tree.text.is_empty()).then_some(None);
    for name in tree.attributes.keys().cloned().map(Some).chain(text) {
        let part = name.as_ref().map_or("text", |(_, name)| name);
        let character = match part {
            "type" => continue,
            // normalisation makes 18 characters of this one
            "to" | "jid" | "nick" | "by" => '\u{fdfa}',
            // this one is six times as long when it is escaped
            _ => '"',
        };
        let inflation = Inflation::Lengthen(path.clone(), name.clone(), character);
        all.push((format!("Lengthen {place}@{part}"), inflation));
    }
    for (position, child) in tree.children.iter().enumerate() {
        add_inflations(child, &[path, &[position][..]].concat(), &place, all);
    }
}

/// What may be added to a request.
struct Space {
    bytes: usize,
    elements: usize,
    depth: usize,
    attributes: usize,
    declarations: usize,
}

impl Inflation {
    /// Writes the request, inflated up to `limits`.
    pub fn apply(&self, request: &Tree, limits: &Limits) -> String {
        let space = |path: &Path| Space {
            bytes: limits.stanza_bytes_max.saturating_sub(request.to_string().len() + SPARE_BYTES),
            elements: (limits.elements_max as usize).saturating_sub(count(request)),
            depth: usize::from(limits.depth_max) - path.len() - 1,
            attributes: usize::from(limits.attributes_max),
            declarations: usize::from(limits.namespaces_max),
        };
        let mut request = request.clone();
        let inserted = match self {
            Self::Repeat(path) | Self::Vary(path) | Self::VaryLess(path) => {
                let (position, parent) = path.split_last().expect("a child");
                let parent = element_at(&mut request, parent);
                let child = &parent.children[*position];
                let child = if matches!(self, Self::Repeat(_)) { child } else { &numbered(child) };
                let mut space = space(path);
                if matches!(self, Self::VaryLess(_)) {
                    space.elements = space.elements.min(ACCEPTED_COPIES * count(child));
                }
                let mut copy = String::new();
                child.write(&parent.name.0, &mut copy);
                let copies = repeat(&space, count(child), |number| {
                    copy.replace(NUMBER, &number.to_string())
                });
                parent.text = GAP.into();
                copies
            }
            Self::Lengthen(path, name, character) => {
                let element = element_at(&mut request, path);
                match name {
                    Some(name) => element.attributes.get_mut(name).expect("it exists"),
                    None => &mut element.text,
                }
                .insert_str(0, GAP);
                character.to_string().repeat(space(path).bytes / character.len_utf8())
            }
            Self::Fill(path, filling) => {
                element_at(&mut request, path).text += GAP;
                filling.write(space(path))
            }
            Self::Declare => {
                let path = payload_path(&request);
                element_at(&mut request, &path).text += GAP;
                return declare(&request, &space(&path));
            }
            Self::Flood => return "<a/>".repeat(space(&Path::new()).bytes / 4),
        };
        request.to_string().replacen(GAP, &inserted, 1)
    }
}

impl Filling {
    fn write(self, mut space: Space) -> String {
        let attributes = |count: usize, each: &dyn Fn(usize) -> String| {
            format!("<a{}/>", (0..count.min(space.bytes / 64)).map(each).collect::<String>())
        };
        let prefixes = space.attributes.min(space.declarations * 4).min(space.bytes / 2_048);
        let (declarations, element): (Vec<String>, String) = match self {
            Self::Items => (Vec::new(), "<item jid='a@b' name='Juliet'/>".into()),
            Self::Attributes => {
                (Vec::new(), attributes(space.attributes, &|n| format!(" a{n}=''")))
            }
            Self::Declarations => {
                let levels = (space.depth - 1).min(space.elements / 2);
                let count = (levels * space.declarations).min(space.bytes / 40);
                let declarations = (0..count).map(|n| format!(" xmlns:p{n:05}='u'"));
                (declarations.collect(), "<p00000:a p00000:a=''/>".into())
            }
            Self::LongDefault => {
                (vec![format!(" xmlns='{}'", "\u{1d566}".repeat(1_000))], "<a/>".into())
            }
            Self::SameNames | Self::LongPrefixed => {
                let ns =
                    if self == Self::SameNames { "&#117;".repeat(42) } else { "u".repeat(990) };
                let name = |n: usize| if self == Self::SameNames { 0 } else { n };
                let declarations = (0..prefixes).map(|n| format!(" xmlns:p{n}='{ns}{n}'"));
                (
                    declarations.collect(),
                    attributes(prefixes, &|n| format!(" p{n}:a{}=''", name(n))),
                )
            }
            Self::HugePrefixed => (
                vec![format!(" xmlns:p='{}'", "\u{e9}".repeat(space.bytes / 4))],
                attributes(space.attributes.min(64), &|n| format!(" p:a{n}=''")),
            ),
            Self::References => return format!("<a>{}</a>", "&#65;".repeat(space.bytes / 5 - 2)),
        };
        let levels = declarations.chunks(space.declarations);
        let open: String = levels.clone().map(|level| format!("<a{}>", level.concat())).collect();
        let close = "</a>".repeat(levels.len());
        space.bytes = space.bytes.saturating_sub(open.len() + close.len());
        space.elements = space.elements.saturating_sub(levels.len());
        [open, repeat(&space, 1, |_| element.clone()), close].concat()
    }
}

/// Implements [`Inflation::Declare`]. The text of `request` contains the gap for the children.
fn declare(request: &Tree, space: &Space) -> String {
    // the request has some attributes of its own, and a transport may add more
    let declarations = (0..(space.declarations - 2).min(space.bytes / 400))
        .map(|number| format!(" xmlns:p{number}='{}{number}'", "u".repeat(60)));
    let attributes = (0..(space.attributes - 10).min(space.bytes / 40))
        .map(|number| format!(" p0:a{number}=''"));
    let added: String = declarations.chain(attributes).collect();
    let space = Space { bytes: space.bytes / 2, elements: space.elements.min(12), ..*space };
    let child = format!("<p0:a>{}</p0:a>", "x".repeat(space.bytes / 13));
    let mut text = request.to_string().replacen(GAP, &repeat(&space, 1, |_| child.clone()), 1);
    text.insert_str(1 + request.name.1.len(), &added);
    text
}

/// Joins as many copies as fit. Each has `elements` elements.
fn repeat(space: &Space, elements: usize, copy: impl Fn(usize) -> String) -> String {
    let mut text = String::new();
    for number in 0..space.elements / elements {
        let next = copy(number);
        if text.len() + next.len() > space.bytes {
            break;
        }
        text += &next;
    }
    text
}

/// Puts [`NUMBER`] into the values that identify something. Addresses and nicknames become those of
/// the contacts and members that exist.
fn numbered(tree: &Tree) -> Tree {
    let vary = |name: &str, value: &mut String| match name {
        _ if name == "jid" || value.contains('@') => *value = format!("m{NUMBER}@{CROWD}"),
        "nick" => *value = format!("m{NUMBER}"),
        "id" => *value = NUMBER.into(),
        "node" | "name" | "var" | "rid" | "text" => value.push_str(NUMBER),
        _ => {}
    };
    let mut tree = Tree { children: tree.children.iter().map(numbered).collect(), ..tree.clone() };
    tree.attributes.iter_mut().for_each(|((_, name), value)| vary(name, value));
    if !tree.text.is_empty() {
        vary("text", &mut tree.text);
    }
    // private XML is stored by namespace
    if tree.name.0.starts_with("urn:example") {
        tree.name.0.push_str(NUMBER);
    }
    tree
}

fn element_at<'a>(tree: &'a mut Tree, path: &[usize]) -> &'a mut Tree {
    path.iter().fold(tree, |tree, position| &mut tree.children[*position])
}

fn count(tree: &Tree) -> usize {
    1 + tree.children.iter().map(count).sum::<usize>()
}
