//! Reads one first-level element (a child of the stream's root, such as a stanza) as it arrives,
//! tag by tag, and validates its content. The stream around it is read by `framer`.

use bytes::{Bytes, BytesMut};
use smallvec::SmallVec;

use crate::characters::{self, Step, is_space};
use crate::error::XmlError;
use crate::head::{Attribute, Head, Ns, Raw, Span};
use crate::header::Root;
use crate::limits::Limits;
use crate::namespaces::Scope;
use crate::tag::{self, EndOfTag, Kind, Next, QName, Reader};

/// Number of attributes of a tag that are compared in pairs to find a duplicate. More of them are
/// sorted. This is an unmeasured default: few tags have more.
const COMPARED_MAX: usize = 8;

/// State of a first-level element that is not complete yet.
#[derive(Debug, Default)]
pub(super) struct Assembly {
    /// The elements whose end tags have not been read yet, outermost first.
    open: SmallVec<[OpenElement; 4]>,
    scope: Scope,
    /// Number of bytes that have been read of the current first-level element.
    read_bytes: usize,
    end: EndOfTag,
    head: Option<Head>,
    elements: u32,
    /// A namespace prefix that the element uses, but that only the stream header declares. Reading
    /// stops at this prefix. [`Self::inherit`] then copies the declaration into the element, and
    /// reading starts over.
    inherited: Option<Box<str>>,
}

/// An element whose end tag has not been read yet.
#[derive(Debug, Clone, Copy)]
struct OpenElement {
    name: Span,
    /// Number of namespace declarations in force before this element. When the element ends, the
    /// list of declarations is cut back to this length.
    mark: usize,
}

/// Result of [`Assembly::step`].
pub(super) enum ElementProgress {
    /// More bytes are needed.
    Incomplete,
    /// A tag or some text was read, and the first-level element continues.
    Part,
    /// The first-level element is complete.
    Complete,
}

impl Assembly {
    /// Whether nothing was read since the last complete element.
    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty() && self.read_bytes == 0
    }

    /// Number of bytes that have been read of the current first-level element.
    pub(super) fn length(&self) -> usize {
        self.read_bytes
    }

    /// Reads the next tag or run of text. `bytes` contains everything received so far, starting at
    /// the beginning of the first-level element.
    ///
    /// # Errors
    /// [`XmlError`]. After any error, call [`Self::inherit`], which can repair a prefix that only
    /// the stream header declares. If `inherit` returns `true`, call `step` again. Otherwise the
    /// stream is invalid.
    pub(super) fn step(
        &mut self,
        bytes: &[u8],
        limits: &Limits,
        root: &Root,
    ) -> Result<ElementProgress, XmlError> {
        let rest = bytes.get(self.read_bytes..).unwrap_or_default();
        match (rest.first(), rest.get(1)) {
            (None, _) | (Some(b'<'), None) => Ok(ElementProgress::Incomplete),
            (Some(b'<'), Some(b'!')) => self.character_data(rest),
            (Some(b'<'), Some(b'?')) => instruction(rest),
            (Some(b'<'), Some(next)) if !tag::may_follow(*next) => Err(XmlError::NotWellFormed),
            (Some(b'<'), Some(_)) => self.tag(bytes, limits, root),
            (Some(_), _) => self.text(rest),
        }
    }

    /// Reads the next tag, if all of it has arrived. Most tags arrive whole and are parsed at once.
    /// If a tag is incomplete, later calls only search the new bytes for its end, so that the tag
    /// is not parsed again on every call.
    fn tag(
        &mut self,
        bytes: &[u8],
        limits: &Limits,
        root: &Root,
    ) -> Result<ElementProgress, XmlError> {
        let rest = bytes.get(self.read_bytes..).unwrap_or_default();
        if let Some(length) = self.plain_end_tag(bytes, rest) {
            self.end = EndOfTag::default();
            let start = self.read_bytes;
            self.read_bytes += length;
            return Ok(self.end_element(start));
        }
        let was_cut = self.end.is_sought();
        if was_cut && self.end.find(rest).is_none() {
            return Ok(ElementProgress::Incomplete);
        }
        let mark = self.scope.mark();
        let found = self.read_complete_tag(bytes, limits, root);
        if found.is_err() && !was_cut && self.end.find(rest).is_none() {
            // the error may only mean that the tag is incomplete
            self.scope.back(mark);
            self.inherited = None;
            return Ok(ElementProgress::Incomplete);
        }
        self.end = EndOfTag::default();
        found
    }

    /// Fast path for end tags, nearly all of which need no parsing. If the next tag closes the
    /// innermost open element and contains no white space, returns the length of the tag.
    fn plain_end_tag(&self, bytes: &[u8], rest: &[u8]) -> Option<usize> {
        let tag = rest.strip_prefix(b"</")?;
        let after = tag.strip_prefix(self.open.last()?.name.bytes(bytes))?;
        (after.first() == Some(&b'>')).then(|| rest.len() - after.len() + 1)
    }

    fn read_complete_tag(
        &mut self,
        bytes: &[u8],
        limits: &Limits,
        root: &Root,
    ) -> Result<ElementProgress, XmlError> {
        let start = self.read_bytes;
        let mut reader = Reader::new(bytes, start);
        let (kind, name) = reader.open()?;
        if kind == Kind::End {
            reader.close()?;
            self.read_bytes = reader.at();
            return self.end_tag(name, start, bytes);
        }
        let mark = self.scope.mark();
        let (attributes, kind) = self.attributes(&mut reader, bytes, limits, root)?;
        self.read_bytes = reader.at();
        let ns = self.namespace(name, bytes, root)?;
        self.elements = self.elements.saturating_add(1);
        if self.elements > limits.elements_max {
            return Err(XmlError::TooManyElements);
        }
        if self.open.len() >= usize::from(limits.depth_max) {
            return Err(XmlError::TooDeep);
        }
        match (&mut self.head, self.open.len()) {
            (None, _) => {
                let content = Span::new(self.read_bytes..self.read_bytes);
                let is_prefixed = name.whole != name.local;
                self.head = Some(Head {
                    name: name.local,
                    is_prefixed,
                    ns,
                    attributes,
                    content,
                    child: None,
                    children: 0,
                    has_text: false,
                });
            }
            (Some(head), 1) => {
                head.child.get_or_insert((name.local, ns));
                head.children = head.children.saturating_add(1);
            }
            _ => {}
        }
        if kind == Kind::Empty {
            self.scope.back(mark);
            return Ok(if self.open.is_empty() {
                ElementProgress::Complete
            } else {
                ElementProgress::Part
            });
        }
        self.open.push(OpenElement { name: name.whole, mark });
        Ok(ElementProgress::Part)
    }

    fn end_tag(
        &mut self,
        name: QName,
        start: usize,
        bytes: &[u8],
    ) -> Result<ElementProgress, XmlError> {
        match self.open.last() {
            Some(open) if open.name.bytes(bytes) == name.whole.bytes(bytes) => {
                Ok(self.end_element(start))
            }
            _ => Err(XmlError::NotWellFormed),
        }
    }

    /// Ends the innermost open element, whose end tag begins at `start`.
    fn end_element(&mut self, start: usize) -> ElementProgress {
        if let Some(open) = self.open.pop() {
            self.scope.back(open.mark);
        }
        if !self.open.is_empty() {
            return ElementProgress::Part;
        }
        if let Some(head) = &mut self.head {
            head.content = Span::new(head.content.range().start..start);
        }
        ElementProgress::Complete
    }

    /// Reads the attributes and namespace declarations of a tag, and rejects duplicates.
    fn attributes(
        &mut self,
        reader: &mut Reader<'_>,
        bytes: &[u8],
        limits: &Limits,
        root: &Root,
    ) -> Result<(SmallVec<[Attribute; 6]>, Kind), XmlError> {
        let mut attributes: SmallVec<[Attribute; 6]> = SmallVec::new();
        let mut prefixed: SmallVec<[QName; 4]> = SmallVec::new();
        let (mut plain, mut declared) = (0, 0);
        let kind = loop {
            match reader.attribute()? {
                Next::End(kind) => break kind,
                Next::Attribute(name, value) => {
                    if self.scope.declare(name, value, bytes)? {
                        declared += 1;
                    } else {
                        plain += 1;
                        if name.whole != name.local {
                            prefixed.push(name);
                        }
                    }
                    if plain > usize::from(limits.attributes_max) {
                        return Err(XmlError::TooManyAttributes);
                    }
                    if declared > usize::from(limits.namespaces_max) {
                        return Err(XmlError::TooManyNamespaces);
                    }
                    let is_duplicate =
                        |known: &Attribute| known.name.bytes(bytes) == name.whole.bytes(bytes);
                    if attributes.len() < COMPARED_MAX && attributes.iter().any(is_duplicate) {
                        return Err(XmlError::NotWellFormed);
                    }
                    attributes.push(Attribute { name: name.whole, value });
                }
            }
        };
        if attributes.len() > COMPARED_MAX {
            // prefixed attributes are compared below, by namespace and local name
            let mut skipped = prefixed.iter().peekable();
            let others = attributes
                .iter()
                .filter(|one| skipped.next_if(|it| it.whole == one.name).is_none());
            refuse_duplicates(&mut others.map(|one| one.name.bytes(bytes)).collect::<Vec<_>>())?;
        }
        if !prefixed.is_empty() {
            // `a:x` and `b:x` are duplicates if both prefixes stand for the same namespace
            let mut names: SmallVec<[(u64, &[u8]); 4]> = SmallVec::new();
            for name in prefixed {
                let Some(ns_hash) = self.scope.hash_of_attribute(name, bytes) else {
                    self.inherited = root.declared(name.prefix.of(bytes));
                    return Err(XmlError::NotWellFormed);
                };
                names.push((ns_hash, name.local.bytes(bytes)));
            }
            refuse_duplicates(&mut names)?;
        }
        Ok((attributes, kind))
    }

    /// Resolves the namespace of an element's name. The element may be the first-level element or
    /// one of its descendants.
    ///
    /// If the name has a prefix other than `xml`, the prefix must be declared in one of these
    /// places:
    /// - On the element or on an ancestor, not counting the stream header.
    /// - In the stream header, but only for the stream or dialback prefix of a first-level element.
    ///   Examples are `stream:features` and `db:result`.
    ///
    /// Otherwise returns an error. If the stream header declares the prefix, the framer normally
    /// recovers from the error with [`Self::inherit`].
    fn namespace(&mut self, name: QName, bytes: &[u8], root: &Root) -> Result<Ns, XmlError> {
        let prefix = name.prefix.of(bytes);
        let of_stream = || self.open.is_empty().then(|| root.meaning(prefix)).flatten();
        let ns = self.scope.of_element(name, bytes).or_else(of_stream);
        if ns.is_none() {
            self.inherited = root.declared(prefix);
        }
        ns.ok_or(XmlError::NotWellFormed)
    }

    /// Repairs a first-level element that uses a prefix declared only in the stream header. Call
    /// this after `step` has failed. Copies the header's namespace declarations into the element's
    /// start tag, so that the element has the same meaning on any other stream.
    ///
    /// Returns `true` if the element was repaired. The element is then read again from its
    /// beginning. If `step` failed for another reason, returns `false` and changes nothing.
    pub(super) fn inherit(&mut self, buffer: &mut BytesMut, root: &Root) -> bool {
        let Some(used) = self.inherited.take() else { return false };
        let mut reader = Reader::new(buffer, 0);
        let Ok((_, name)) = reader.open() else { return false };
        let mut declared: SmallVec<[&str; 4]> = SmallVec::new();
        while let Ok(Next::Attribute(attribute, _)) = reader.attribute() {
            declared.extend(attribute.whole.of(buffer).strip_prefix("xmlns:"));
        }
        let declarations = root.declarations(&used, &declared);
        drop(declared);
        let (before, after) = buffer.split_at(name.whole.range().end.min(buffer.len()));
        let whole = [before, declarations.as_bytes(), after].concat();
        *buffer = BytesMut::from(&whole[..]);
        *self = Self::default();
        true
    }

    fn text(&mut self, rest: &[u8]) -> Result<ElementProgress, XmlError> {
        let mut at = 0;
        loop {
            let here = rest.get(at..).unwrap_or_default();
            let step = match here {
                [] | [b'<', ..] => break,
                [b']', b']', b'>', ..] => return Err(XmlError::NotWellFormed),
                [b']'] | [b']', b']'] => Step::Cut,
                [b']' | b'\t' | b'\n' | b'\r', ..] => Step::Character(1),
                [b'&', ..] => characters::reference(here)?,
                [0x80..=0xFF, ..] => match characters::letters(here) {
                    0 => characters::wide(here)?,
                    length => Step::Character(length),
                },
                _ => match characters::plain_run(here) {
                    0 => return Err(XmlError::NotWellFormed),
                    length => Step::Character(length),
                },
            };
            match step {
                Step::Character(length) => at += length,
                Step::Cut => break,
            }
        }
        if at == 0 {
            return Ok(ElementProgress::Incomplete);
        }
        self.note_text(rest.get(..at).unwrap_or_default());
        self.read_bytes += at;
        Ok(ElementProgress::Part)
    }

    /// Reads `<![CDATA[…]]>`. Everything else that begins with `<!` is forbidden.
    fn character_data(&mut self, rest: &[u8]) -> Result<ElementProgress, XmlError> {
        const OPENING: &[u8] = b"<![CDATA[";
        let seen = rest.len().min(OPENING.len());
        if rest.get(..seen) != OPENING.get(..seen) {
            return Err(XmlError::Restricted);
        }
        if rest.len() < OPENING.len() {
            return Ok(ElementProgress::Incomplete);
        }
        if self.open.is_empty() {
            return Err(XmlError::TextBetweenStanzas);
        }
        let Some(length) = self.end.find_data_end(rest, OPENING.len()) else {
            return Ok(ElementProgress::Incomplete);
        };
        self.end = EndOfTag::default();
        let data = rest.get(OPENING.len()..length - 3).unwrap_or_default();
        let text = std::str::from_utf8(data).map_err(|_| XmlError::NotWellFormed)?;
        if !text.chars().all(characters::is_character) {
            return Err(XmlError::NotWellFormed);
        }
        self.note_text(data);
        self.read_bytes += length;
        Ok(ElementProgress::Part)
    }

    fn note_text(&mut self, text: &[u8]) {
        if let (Some(head), 1) = (&mut self.head, self.open.len()) {
            head.has_text |= text.iter().any(|byte| !is_space(*byte));
        }
    }

    /// Returns the element that `bytes` consist of, when only its start tag was read. Returns `None`
    /// if they do not end with its end tag.
    pub(super) fn skip_content(&mut self, bytes: &Bytes) -> Option<Raw> {
        let name = self.open.last()?.name.bytes(bytes);
        let end = bytes.strip_suffix(b">")?.strip_suffix(name)?.strip_suffix(b"</")?.len();
        let head = Head { content: Span::new(self.read_bytes..end), ..self.head.take()? };
        (self.read_bytes <= end).then(|| Raw { bytes: bytes.clone(), head })
    }

    /// Takes the element out of the buffer and returns it. Resets the state for the next element.
    /// Call this only after [`ElementProgress::Complete`].
    pub(super) fn take_element(&mut self, buffer: &mut BytesMut) -> Option<Raw> {
        let bytes = buffer.split_to(self.read_bytes).freeze();
        self.read_bytes = 0;
        self.elements = 0;
        self.scope.back(0);
        self.head.take().map(|head| Raw { bytes, head })
    }
}

/// Sorts the names of the attributes of a tag, and fails if two of them are equal.
fn refuse_duplicates<T: Ord>(names: &mut [T]) -> Result<(), XmlError> {
    names.sort_unstable();
    match names.is_sorted_by(|one, next| one < next) {
        true => Ok(()),
        false => Err(XmlError::NotWellFormed),
    }
}

/// Rejects `<?…`: a processing instruction, which is forbidden, or an XML declaration in the wrong
/// place.
fn instruction(rest: &[u8]) -> Result<ElementProgress, XmlError> {
    const DECLARATION: &[u8] = b"<?xml";
    let seen = rest.len().min(DECLARATION.len());
    match rest.get(..seen) == DECLARATION.get(..seen) {
        false => Err(XmlError::Restricted),
        true if seen < DECLARATION.len() => Ok(ElementProgress::Incomplete),
        true => Err(XmlError::NotWellFormed),
    }
}
