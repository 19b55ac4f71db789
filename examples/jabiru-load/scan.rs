//! Splits the output of a server into stanzas. To save CPU time, this code looks only at names and
//! some attributes, and assumes that the XML is well-formed.

/// A complete stanza, or another part of the stream such as its start tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Element<'a> {
    /// The whole text, from the first `<` to the last `>`.
    pub text: &'a [u8],
    /// The name of the element, with its prefix.
    pub name: &'a [u8],
}

impl<'a> Element<'a> {
    /// The value of an attribute in the start tag.
    pub fn attribute(&self, name: &str) -> Option<&'a str> {
        let end = memchr::memchr(b'>', self.text)?;
        let tag = self.text.get(..end)?;
        for at in memchr::memmem::find_iter(tag, name.as_bytes()) {
            let before = tag.get(at.checked_sub(1)?)?;
            let rest = tag.get(at + name.len()..)?;
            if let (b' ', [b'=', quote @ (b'\'' | b'"'), rest @ ..]) = (before, rest) {
                let end = memchr::memchr(*quote, rest)?;
                return std::str::from_utf8(rest.get(..end)?).ok();
            }
        }
        None
    }

    pub fn is(&self, name: &str) -> bool {
        self.name == name.as_bytes()
    }

    pub fn is_error(&self) -> bool {
        self.attribute("type") == Some("error")
    }
}

/// Returns the first stanza in `bytes`, and the offset at which it ends. `None`: the stanza is not
/// complete yet.
pub fn next(bytes: &[u8]) -> Option<(Element<'_>, usize)> {
    let start = memchr::memchr(b'<', bytes)?;
    let rest = bytes.get(start..)?;
    let tag = memchr::memchr(b'>', rest)?;
    let name_end = rest.iter().position(|byte| matches!(byte, b' ' | b'>' | b'/' | b'\n'))?;
    let element_up_to = |end: usize| {
        let text = rest.get(..end)?;
        let name = rest.get(1..name_end.max(1)).unwrap_or_default();
        Some((Element { text, name }, start + end))
    };
    // an empty element, the XML declaration, or the start or end tag of the stream
    let is_single_tag = rest.get(tag.checked_sub(1)?) == Some(&b'/')
        || matches!(rest.get(1), Some(b'?' | b'/'))
        || rest.starts_with(b"<stream:stream");
    if is_single_tag {
        return element_up_to(tag + 1);
    }
    // A stanza ends at the first end tag with its name. Only archived messages contain an element
    // with their own name: the end tags that remain after them are returned as stanzas without a
    // name.
    let name = rest.get(1..name_end)?;
    let mut from = tag;
    loop {
        let at = from + memchr::memmem::find(rest.get(from..)?, b"</")?;
        let after = rest.get(at + 2..)?;
        if after.starts_with(name) && after.get(name.len()) == Some(&b'>') {
            return element_up_to(at + 3 + name.len());
        }
        from = at + 2;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(bytes: &str, name: &str, length: usize) {
        let (element, end) = next(bytes.as_bytes()).expect("a complete element");
        assert_eq!((std::str::from_utf8(element.name), end), (Ok(name), length));
    }

    #[test]
    fn stanzas_are_found() {
        check("<message id='1'><body>x</body></message><a/>", "message", 40);
        check("<presence from='x'/><a/>", "presence", 20);
        check(" \n<iq type='result'></iq>", "iq", 25);
        check("<?xml version='1.0'?><stream:stream>", "?xml", 21);
        check("<stream:stream to='x'><a/>", "stream:stream", 22);
        check("</stream:stream>", "", 16);
        assert_eq!(next(b"<message><body>x</body></mess"), None);
        assert_eq!(next(b"<message id='1"), None);
        assert_eq!(next(b""), None);
    }

    #[test]
    fn archived_message_counts_once() {
        let text = "<message><result><forwarded><message id='1'><body>x</body></message>\
                    </forwarded></result></message><iq/>";
        let (mut rest, mut names) = (text.as_bytes(), Vec::new());
        while let Some((element, end)) = next(rest) {
            names.push(std::str::from_utf8(element.name).expect("text"));
            rest = &rest[end..];
        }
        assert_eq!(names, ["message", "", "", "", "iq"]);
    }

    #[test]
    fn attributes_are_those_of_the_own_tag() {
        let (element, _) =
            next(b"<m xid='2' id=\"7\" type='error'><b id='3'/></m>").expect("complete");
        assert_eq!(element.attribute("id"), Some("7"));
        assert_eq!(element.attribute("to"), None);
        assert!(element.is_error());
    }
}
