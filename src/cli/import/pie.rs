//! Reads the portable format of XEP-0227: what ejabberd's `export_piefxis`, Prosody's
//! `mod_storage_xep0227` and `jabiru export` write.
//!
//! A file may be larger than memory: it is read element by element, and long lists (messages,
//! contacts, published items) are returned entry by entry.

use std::cell::Cell;
use std::io::{self, BufRead, Read};
use std::path::{Component, Path};
use std::rc::Rc;
use std::sync::Arc;

use quick_xml::NsReader;
use quick_xml::events::{BytesStart, Event};
use quick_xml::name::ResolveResult;

use crate::admin::import::{PIE, PIE_MAM};
use crate::cli::import::source::{
    ImportFileError, ImportOrigin, ImportRecord, ImportSink, decode_percent, open_text,
};
use crate::xml::element::Element;
use crate::xml::escape::{attribute_value, unescape};
use crate::xmpp::namespaces::{PRIVATE, PUBSUB, ROSTER};

const INCLUDE: &str = "http://www.w3.org/2001/XInclude";

/// Maximum depth of files that include other files.
const INCLUDES_MAX: usize = 4;

/// Maximum nesting depth of elements. No server accepts such deep nesting from a client.
const DEPTH_MAX: usize = 256;

/// Maximum number of bytes of character data in one element and all its descendants. Tags and
/// attributes do not count. No server accepts a stanza with so much text from a client.
const ELEMENT_BYTES_MAX: usize = 8 << 20;

/// The element of an XEP-0227 document whose children are being read.
#[derive(Debug, Clone, PartialEq, Eq)]
enum PieLevel {
    /// No element: the start of the file.
    Root,
    /// In `<server-data/>`.
    Server,
    /// In `<host/>` of this domain.
    Host(String),
    /// In `<user/>`.
    User,
}

/// Counts the lines of a file while it is read, for messages about errors in it. `count` is the
/// number of the current line.
struct LineCounter<R> {
    inner: R,
    count: Rc<Cell<u64>>,
}

impl<R: BufRead> Read for LineCounter<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(buffer)?;
        self.count_lines(buffer.get(..read).unwrap_or_default());
        Ok(read)
    }
}

impl<R: BufRead> BufRead for LineCounter<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        self.inner.fill_buf()
    }

    fn consume(&mut self, amount: usize) {
        if amount > 0
            && let Ok(read) = self.inner.fill_buf()
        {
            let lines = memchr::memchr_iter(b'\n', read.get(..amount).unwrap_or(read)).count();
            self.count.set(self.count.get() + lines as u64);
        }
        self.inner.consume(amount);
    }
}

impl<R> LineCounter<R> {
    fn count_lines(&self, read: &[u8]) {
        self.count.set(self.count.get() + memchr::memchr_iter(b'\n', read).count() as u64);
    }
}

/// Reads a file and the files that it includes.
pub(super) fn read(path: &Path, sink: &mut ImportSink<'_>) -> Result<(), ImportFileError> {
    PieReader::open(path, 0)?.read_children(&PieLevel::Root, sink)
}

struct PieReader {
    xml: NsReader<Box<dyn BufRead>>,
    buffer: Vec<u8>,
    file: Arc<Path>,
    line: Rc<Cell<u64>>,
    /// Number of elements whose start tag has been read, but not yet their end tag. Detects a file
    /// that ends within an element.
    open_elements: usize,
    include_depth: usize,
}

/// What comes next inside the current element: the start tag of a child, or the end of the current
/// element. `is_empty` is true if the child is self-closing, as in `<a/>`.
enum NextChild {
    Element { element: Element, is_empty: bool },
    End,
}

impl PieReader {
    fn open(path: &Path, include_depth: usize) -> Result<Self, ImportFileError> {
        let line = Rc::new(Cell::new(1));
        let inner = open_text(path).map_err(ImportFileError::file(path))?;
        let reader: Box<dyn BufRead> = Box::new(LineCounter { inner, count: Rc::clone(&line) });
        let xml = NsReader::from_reader(reader);
        Ok(Self {
            xml,
            buffer: Vec::new(),
            file: path.into(),
            line,
            open_elements: 0,
            include_depth,
        })
    }

    fn origin(&self) -> ImportOrigin {
        ImportOrigin { file: Arc::clone(&self.file), line: self.line.get() }
    }

    fn content_error(&self, why: impl ToString) -> ImportFileError {
        ImportFileError::Content { origin: self.origin(), why: why.to_string() }
    }

    /// Reads the next start tag, or the end of the current element. Text between elements is
    /// skipped.
    fn next_child(&mut self) -> Result<NextChild, ImportFileError> {
        loop {
            match self.next_event(None)? {
                PieEvent::Start(element) => {
                    return Ok(NextChild::Element { element, is_empty: false });
                }
                PieEvent::Empty(element) => {
                    return Ok(NextChild::Element { element, is_empty: true });
                }
                PieEvent::End | PieEvent::EndOfFile => return Ok(NextChild::End),
                PieEvent::Text | PieEvent::Ignored => {}
            }
        }
    }

    /// Reads one event. If it is text, appends it to `text`.
    fn next_event(&mut self, text: Option<&mut String>) -> Result<PieEvent, ImportFileError> {
        self.buffer.clear();
        let read = self.xml.read_resolved_event_into(&mut self.buffer);
        let wrong = |why: String| ImportFileError::Content {
            origin: ImportOrigin { file: Arc::clone(&self.file), line: self.line.get() },
            why,
        };
        let (ns, event) = read.map_err(|error| wrong(format!("not well-formed: {error}")))?;
        let ns = match ns {
            ResolveResult::Bound(ns) => attribute_value(ns.0).into_owned(),
            ResolveResult::Unbound => String::new(),
            ResolveResult::Unknown(_) => return Err(wrong("an undeclared prefix".into())),
        };
        let append = |more: &str| {
            if let Some(text) = text {
                text.push_str(more);
            }
            PieEvent::Text
        };
        Ok(match event {
            Event::Start(tag) => {
                let element = element_of_tag(&tag, ns).map_err(wrong)?;
                self.open_elements += 1;
                PieEvent::Start(element)
            }
            Event::Empty(tag) => PieEvent::Empty(element_of_tag(&tag, ns).map_err(wrong)?),
            Event::End(_) => {
                self.open_elements = self.open_elements.saturating_sub(1);
                PieEvent::End
            }
            Event::Eof if self.open_elements > 0 => {
                return Err(wrong("the file ends within an element".into()));
            }
            Event::Eof => PieEvent::EndOfFile,
            Event::Text(text) => append(&text),
            Event::CData(text) => append(&text),
            Event::GeneralRef(name) => {
                let reference = format!("&{};", &*name);
                let resolved = unescape(&reference);
                if resolved == reference {
                    return Err(wrong(format!("the unknown entity {reference}")));
                }
                append(&resolved)
            }
            Event::DocType(_) => return Err(wrong("a document type is not allowed here".into())),
            Event::Comment(_) | Event::Decl(_) | Event::PI(_) => PieEvent::Ignored,
        })
    }

    /// Reads the content and the end tag of the element whose start tag is `start`. If `is_empty`
    /// is true, the tag was self-closing (`<a/>`) and nothing is read.
    fn read_element(&mut self, start: Element, is_empty: bool) -> Result<Element, ImportFileError> {
        if is_empty {
            return Ok(start);
        }
        let mut open = vec![start];
        let mut bytes = 0;
        loop {
            let mut text = String::new();
            let found = self.next_event(Some(&mut text))?;
            bytes += text.len();
            if open.len() > DEPTH_MAX || bytes > ELEMENT_BYTES_MAX {
                return Err(self.content_error("an element is too large"));
            }
            let Some(mut last) = open.pop() else { return Err(self.content_error("no element")) };
            if !text.is_empty() {
                last = last.text(text);
            }
            match found {
                PieEvent::Start(element) => {
                    open.push(last);
                    open.push(element);
                }
                PieEvent::Empty(element) => open.push(last.child(element)),
                PieEvent::End => match open.pop() {
                    Some(outer) => open.push(outer.child(last)),
                    None => return Ok(last),
                },
                PieEvent::Text | PieEvent::Ignored | PieEvent::EndOfFile => open.push(last),
            }
        }
    }

    /// Skips the content and the end tag of an element whose start tag has just been read. If
    /// `is_empty` is true, the tag was self-closing (`<a/>`) and nothing is skipped.
    fn skip_element(&mut self, is_empty: bool) -> Result<(), ImportFileError> {
        let mut depth = usize::from(!is_empty);
        while depth > 0 {
            match self.next_event(None)? {
                PieEvent::Start(_) => depth += 1,
                PieEvent::End => depth -= 1,
                _ => {}
            }
        }
        Ok(())
    }

    /// Reads the children of the current element, and passes their data to `sink`. `level` says
    /// which element the current one is.
    fn read_children(
        &mut self,
        level: &PieLevel,
        sink: &mut ImportSink<'_>,
    ) -> Result<(), ImportFileError> {
        while let NextChild::Element { element, is_empty } = self.next_child()? {
            let origin = self.origin();
            let attribute = |name| element.attribute(name).map(ToOwned::to_owned);
            if element.is("include", INCLUDE) {
                self.read_include(&element, level, sink)?;
                self.skip_element(is_empty)?;
                continue;
            }
            match level {
                PieLevel::Root if element.is("server-data", PIE) => {
                    self.read_content(is_empty, &PieLevel::Server, sink)?;
                }
                PieLevel::Root | PieLevel::Server if element.is("host", PIE) => {
                    let Some(domain) = attribute("jid") else {
                        return Err(self.content_error("a <host/> without its `jid`"));
                    };
                    self.read_content(is_empty, &PieLevel::Host(domain), sink)?;
                }
                PieLevel::Host(domain) if element.is("user", PIE) => {
                    let Some(name) = attribute("name") else {
                        return Err(self.content_error("a <user/> without its `name`"));
                    };
                    let jid = format!("{name}@{domain}");
                    sink(origin, ImportRecord::Account { jid, password: attribute("password") })?;
                    self.read_content(is_empty, &PieLevel::User, sink)?;
                    sink(self.origin(), ImportRecord::AccountEnd)?;
                }
                PieLevel::User => self.read_account_data(element, is_empty, sink)?,
                PieLevel::Root => {
                    return Err(self.content_error(format!(
                        "<{} xmlns='{}'/> is not the format of XEP-0227",
                        element.name, element.ns
                    )));
                }
                PieLevel::Server | PieLevel::Host(_) => {
                    let what = format!("<{} xmlns='{}'/>", element.name, element.ns);
                    let why = "it belongs to no account".into();
                    sink(origin, ImportRecord::Skipped { what, why })?;
                    self.skip_element(is_empty)?;
                }
            }
        }
        Ok(())
    }

    fn read_content(
        &mut self,
        is_empty: bool,
        level: &PieLevel,
        sink: &mut ImportSink<'_>,
    ) -> Result<(), ImportFileError> {
        if is_empty { Ok(()) } else { self.read_children(level, sink) }
    }

    /// Reads the rest of a child of `<user/>`, whose start tag is `start`, and passes it to `sink`.
    /// A list, such as a roster or an archive, is passed one entry at a time.
    fn read_account_data(
        &mut self,
        start: Element,
        is_empty: bool,
        sink: &mut ImportSink<'_>,
    ) -> Result<(), ImportFileError> {
        let is_list = start.is("offline-messages", PIE)
            || start.is("archive", PIE_MAM)
            || start.is("query", ROSTER)
            || start.is("query", PRIVATE);
        if !is_list && !start.is("pubsub", PUBSUB) {
            let origin = self.origin();
            let element = self.read_element(start, is_empty)?;
            return sink(origin, ImportRecord::Data(element));
        }
        if is_empty {
            return Ok(());
        }
        while let NextChild::Element { element, is_empty } = self.next_child()? {
            if is_list || !element.is("items", PUBSUB) {
                let origin = self.origin();
                let entry = self.read_element(element, is_empty)?;
                sink(origin, ImportRecord::Data(start.clone().child(entry)))?;
                continue;
            }
            if is_empty {
                continue;
            }
            while let NextChild::Element { element: item, is_empty } = self.next_child()? {
                let origin = self.origin();
                let item = self.read_element(item, is_empty)?;
                let items = element.clone().child(item);
                sink(origin, ImportRecord::Data(start.clone().child(items)))?;
            }
        }
        Ok(())
    }

    /// Reads the file that replaces an `<include/>` (XEP-0227 §5).
    fn read_include(
        &mut self,
        include: &Element,
        level: &PieLevel,
        sink: &mut ImportSink<'_>,
    ) -> Result<(), ImportFileError> {
        let is_plain = include.attribute("parse").is_none_or(|parse| parse == "xml")
            && include.attribute("xpointer").is_none();
        let name = include.attribute("href").and_then(decode_percent);
        let Some(name) = name.filter(|_| is_plain) else {
            return Err(self.content_error("an <include/> of a kind that is not supported"));
        };
        let name = Path::new(name.trim_start_matches("./"));
        // the file may be untrusted: it must not include other files of this machine
        if !name.components().all(|part| matches!(part, Component::Normal(_))) {
            return Err(self.content_error("an <include/> of a file outside of this folder"));
        }
        if self.include_depth >= INCLUDES_MAX {
            return Err(self.content_error("too many files include each other"));
        }
        let path = self.file.parent().unwrap_or(Path::new("")).join(name);
        Self::open(&path, self.include_depth + 1)?.read_as_included(level, sink)
    }

    /// Reads this reader's file as if its elements stood in place of the `<include/>` that names
    /// it. `level` is the parent of that `<include/>`.
    fn read_as_included(
        &mut self,
        level: &PieLevel,
        sink: &mut ImportSink<'_>,
    ) -> Result<(), ImportFileError> {
        // a file that `<server-data/>` includes may be a whole document with its own
        // `<server-data/>`
        let level = if *level == PieLevel::Server { &PieLevel::Root } else { level };
        self.read_children(level, sink)
    }
}

/// Event of the XML parser, reduced to what this reader needs.
enum PieEvent {
    Start(Element),
    Empty(Element),
    End,
    Text,
    Ignored,
    EndOfFile,
}

fn element_of_tag(tag: &BytesStart<'_>, ns: String) -> Result<Element, String> {
    let mut element = Element::new(tag.local_name().as_ref(), &ns);
    for attribute in tag.attributes() {
        let attribute = attribute.map_err(|error| error.to_string())?;
        let name = attribute.key.as_ref();
        if name != "xmlns" && !name.starts_with("xmlns:") {
            element = element.attr(name, attribute_value(&attribute.value));
        }
    }
    Ok(element)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::import::source::tests::describe_records;

    #[track_caller]
    fn check(text: &str, expected: &[&str]) {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("x.xml");
        std::fs::write(&path, text).expect("writable");
        let found = describe_records(|sink| read(&path, sink));
        let folder_name = folder.path().display().to_string();
        let found: Vec<_> = found.iter().map(|line| line.replace(&folder_name, "")).collect();
        assert_eq!(found, expected);
    }

    fn server(content: &str) -> String {
        format!("<?xml version='1.0'?><server-data xmlns='{PIE}'>{content}</server-data>")
    }

    #[test]
    fn an_account_is_read_with_its_data() {
        let user = "<user name='a' password='p&lt;'>\n\
            <vCard xmlns='vcard-temp'><FN>A &amp; B</FN></vCard>\n\
            <query xmlns='jabber:iq:roster'><item jid='b@d'><group>G</group></item><item jid='c@d'/></query>\
            <offline-messages><message xmlns='jabber:client'><body>1</body></message></offline-messages>\
            <pubsub xmlns='http://jabber.org/protocol/pubsub'><items node='n'><item id='1'/><item id='2'/></items></pubsub>\
            </user><user name='b'/>";
        check(
            &server(&format!("<host jid='d'>{user}</host>")),
            &[
                "a@d \"p<\"",
                "<vCard xmlns='vcard-temp'><FN>A &amp; B</FN></vCard>",
                "<query xmlns='jabber:iq:roster'><item jid='b@d'><group>G</group></item></query>",
                "<query xmlns='jabber:iq:roster'><item jid='c@d'/></query>",
                "<offline-messages xmlns='urn:xmpp:pie:0'><message xmlns='jabber:client'><body>1</body></message></offline-messages>",
                "<pubsub xmlns='http://jabber.org/protocol/pubsub'><items node='n'><item id='1'/></items></pubsub>",
                "<pubsub xmlns='http://jabber.org/protocol/pubsub'><items node='n'><item id='2'/></items></pubsub>",
                "b@d",
            ],
        );
    }

    #[test]
    fn errors_name_the_line() {
        check("<x/>", &["broken: /x.xml:1: <x xmlns=''/> is not the format of XEP-0227"]);
        let cut = server("<host jid='d'>\n<user name='a'><vCard xmlns='vcard-temp'>\n");
        let cut = cut.trim_end_matches("</server-data>");
        check(cut, &["a@d", "broken: /x.xml:3: the file ends within an element"]);
        check(
            &server("\n<host jid='d'><config xmlns='u'><a/></config><user name='a'/></host>"),
            &["line 2: <config xmlns='u'/>: it belongs to no account", "a@d"],
        );
        check(
            "<!DOCTYPE x [<!ENTITY a 'b'>]><x/>",
            &["broken: /x.xml:1: a document type is not allowed here"],
        );
    }

    #[test]
    fn files_include_each_other_within_their_folder() {
        let folder = tempfile::tempdir().expect("a folder");
        let write = |name: &str, text: &str| {
            std::fs::write(folder.path().join(name), text).expect("writable");
        };
        let include = |name: &str| format!("<xi:include xmlns:xi='{INCLUDE}' href='{name}'/>");
        write("main.xml", &server(&include("old%2eexample.xml")));
        write(
            "old.example.xml",
            &format!("<host xmlns='{PIE}' jid='d'>{}<user name='b'/></host>", include("a.xml")),
        );
        write("a.xml", &format!("<user xmlns='{PIE}' name='a'/>"));
        let found = describe_records(|sink| read(&folder.path().join("main.xml"), sink));
        assert_eq!(found, ["a@d", "b@d"]);
        for name in ["/etc/passwd", "../x", "main.xml"] {
            write("main.xml", &server(&include(name)));
            let found = describe_records(|sink| read(&folder.path().join("main.xml"), sink));
            assert!(matches!(&found[..], [line] if line.starts_with("broken: ")), "{found:?}");
        }
    }
}
