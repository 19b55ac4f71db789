//! Reads Erlang terms in two formats. ejabberd uses the text format to store the options of a chat
//! room in SQL. MongooseIM uses Erlang's binary "external format" to store archived messages.

use miniz_oxide::inflate::decompress_to_vec_zlib_with_limit;

/// Maximum depth of nested lists and tuples.
const DEPTH_MAX: usize = 64;

/// Maximum size in bytes of a term in the external format. Such a term holds one message, and no
/// server accepts so large a message from a client.
const BINARY_BYTES_MAX: usize = 8 << 20;

/// Maximum number of terms within one term. The largest legal ones are the options of a chat room,
/// with eight terms for each affiliation. This is an unmeasured default.
const TERMS_MAX: usize = 500_000;

/// First byte of every term in the external format.
pub(super) const FORMAT_VERSION: u8 = 131;

/// The byte after [`FORMAT_VERSION`] if the term is compressed.
const COMPRESSED: u8 = 80;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ErlangTerm {
    /// An atom or a number, as text.
    Word(String),
    /// A binary or a string.
    Text(String),
    /// A list.
    List(Vec<ErlangTerm>),
    /// A tuple.
    Tuple(Vec<ErlangTerm>),
}

/// Reads a file with one list of tuples of texts. `None` if it has anything else but comments on
/// lines of their own.
pub fn parse_tuples(file: &str) -> Option<Vec<Vec<String>>> {
    let lines = Vec::from_iter(file.lines().filter(|line| !line.trim_start().starts_with('%')));
    let term = ErlangTerm::parse(lines.join("\n").trim().strip_suffix('.')?)?;
    let ErlangTerm::List(tuples) = &term else { return None };
    let texts = |tuple: &ErlangTerm| {
        tuple.parts().iter().map(|part| part.text().map(str::to_owned)).collect::<Option<_>>()
    };
    tuples.iter().map(texts).collect()
}

impl ErlangTerm {
    /// The text of a string, a binary, an atom or a number; `None` for a list or a tuple.
    pub(super) fn text(&self) -> Option<&str> {
        match self {
            Self::Word(text) | Self::Text(text) => Some(text),
            _ => None,
        }
    }

    /// The elements of a list or a tuple; empty for other terms.
    pub(super) fn parts(&self) -> &[Self] {
        match self {
            Self::List(parts) | Self::Tuple(parts) => parts,
            _ => &[],
        }
    }

    /// Treats this term as a property list: each entry is `{Name, Value}`, or a name alone, which
    /// stands for itself. Returns `None` if the term is anything else.
    pub(super) fn properties(&self) -> Option<Vec<(&str, &Self)>> {
        let Self::List(entries) = self else { return None };
        let properties = entries.iter().map(|entry| match entry.parts() {
            [name, value] => Some((name.text()?, value)),
            _ => Some((entry.text()?, entry)),
        });
        properties.collect()
    }

    /// Parses one term. A map becomes a list of pairs. `None` if the text is not valid.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut reader = ErlangParser { text, at: 0, count: 0 };
        let term = reader.term(0)?;
        reader.peek().is_none().then_some(term)
    }

    /// Decodes a term from Erlang's external format, as `term_to_binary` writes it. A map becomes a
    /// list of pairs.
    ///
    /// Returns `None` if the term is not valid, or contains an unsupported type such as a number.
    /// Only the types that occur in stored messages are supported.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes = bytes.strip_prefix(&[FORMAT_VERSION])?;
        let Some(compressed) = bytes.strip_prefix(&[COMPRESSED]) else {
            return ErlangDecoder { rest: bytes, count: 0 }.term(0);
        };
        let mut decoder = ErlangDecoder { rest: compressed, count: 0 };
        let size = decoder.number(4).filter(|size| *size <= BINARY_BYTES_MAX)?;
        let data = decompress_to_vec_zlib_with_limit(decoder.rest, size).ok()?;
        ErlangDecoder { rest: &data, count: 0 }.term(0)
    }
}

/// Decodes a term in the external format.
struct ErlangDecoder<'a> {
    rest: &'a [u8],
    /// The number of terms so far.
    count: usize,
}

impl<'a> ErlangDecoder<'a> {
    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.rest.split_at_checked(count)?;
        self.rest = rest;
        Some(taken)
    }

    /// Reads a big-endian unsigned integer that is `bytes` bytes long. Returns `None` if not enough
    /// data is left.
    fn number(&mut self, bytes: usize) -> Option<usize> {
        let bytes = self.take(bytes)?.iter();
        Some(bytes.fold(0, |number, byte| number << 8 | usize::from(*byte)))
    }

    /// Reads a string that is prefixed with its length. The prefix is `length_bytes` bytes long.
    /// Returns `None` if not enough data is left.
    fn text(&mut self, length_bytes: usize) -> Option<String> {
        let length = self.number(length_bytes)?;
        Some(String::from_utf8_lossy(self.take(length)?).into_owned())
    }

    fn terms(&mut self, count: usize, depth: usize) -> Option<Vec<ErlangTerm>> {
        (0..count).map(|_| self.term(depth + 1)).collect()
    }

    fn term(&mut self, depth: usize) -> Option<ErlangTerm> {
        self.count += 1;
        if depth > DEPTH_MAX || self.count > TERMS_MAX {
            return None;
        }
        Some(match self.number(1)? {
            // atoms, in the formats of older and newer versions
            100 | 118 => ErlangTerm::Word(self.text(2)?),
            115 | 119 => ErlangTerm::Word(self.text(1)?),
            // SMALL_TUPLE_EXT
            104 => {
                let count = self.number(1)?;
                ErlangTerm::Tuple(self.terms(count, depth)?)
            }
            // NIL_EXT: the empty list
            106 => ErlangTerm::List(Vec::new()),
            // LIST_EXT: an empty list follows the elements
            108 => {
                let count = self.number(4)?;
                let parts = self.terms(count, depth)?;
                self.term(depth + 1)?;
                ErlangTerm::List(parts)
            }
            // BINARY_EXT
            109 => ErlangTerm::Text(self.text(4)?),
            // MAP_EXT
            116 => {
                let count = self.number(4)?;
                let pairs = (0..count).map(|_| self.terms(2, depth).map(ErlangTerm::Tuple));
                ErlangTerm::List(pairs.collect::<Option<_>>()?)
            }
            _ => return None,
        })
    }
}

struct ErlangParser<'a> {
    text: &'a str,
    at: usize,
    /// The number of terms so far.
    count: usize,
}

impl ErlangParser<'_> {
    fn peek(&mut self) -> Option<char> {
        let rest = self.text.get(self.at..)?;
        let trimmed = rest.trim_start();
        self.at += rest.len() - trimmed.len();
        trimmed.chars().next()
    }

    fn take(&mut self, expected: &str) -> bool {
        self.peek();
        let is_next = self.text.get(self.at..).is_some_and(|rest| rest.starts_with(expected));
        if is_next {
            self.at += expected.len();
        }
        is_next
    }

    fn term(&mut self, depth: usize) -> Option<ErlangTerm> {
        self.count += 1;
        if depth > DEPTH_MAX || self.count > TERMS_MAX {
            return None;
        }
        match self.peek()? {
            '[' => self.parts("]", depth).map(ErlangTerm::List),
            '{' => self.parts("}", depth).map(ErlangTerm::Tuple),
            '#' => self.map(depth).map(ErlangTerm::List),
            '<' => self.binary(),
            '"' => self.quoted('"').map(ErlangTerm::Text),
            '\'' => self.quoted('\'').map(ErlangTerm::Word),
            _ => self.word().map(ErlangTerm::Word),
        }
    }

    fn parts(&mut self, end: &str, depth: usize) -> Option<Vec<ErlangTerm>> {
        self.at += 1;
        let mut parts = Vec::new();
        while !self.take(end) {
            parts.push(self.term(depth + 1)?);
            let has_more = self.take(",");
            let is_end = self.text.get(self.at..)?.trim_start().starts_with(end);
            if has_more == is_end {
                return None;
            }
        }
        Some(parts)
    }

    /// Parses `#{Key => Value, …}`.
    fn map(&mut self, depth: usize) -> Option<Vec<ErlangTerm>> {
        self.take("#{").then_some(())?;
        let mut pairs = Vec::new();
        while !self.take("}") {
            let key = self.term(depth + 1)?;
            self.take("=>").then_some(())?;
            pairs.push(ErlangTerm::Tuple(vec![key, self.term(depth + 1)?]));
            self.take(",");
        }
        Some(pairs)
    }

    fn word(&mut self) -> Option<String> {
        let rest = self.text.get(self.at..)?;
        let is_part = |character: char| character.is_alphanumeric() || "_@.#+-".contains(character);
        let length = rest.find(|character| !is_part(character)).unwrap_or(rest.len());
        self.at += length;
        rest.get(..length).filter(|word| !word.is_empty()).map(ToOwned::to_owned)
    }

    /// Parses a binary: `<<"text">>`, `<<"text"/utf8>>`, or its bytes as numbers, such as
    /// `<<104,105>>`. Returns `None` if the next term is not a valid binary.
    fn binary(&mut self) -> Option<ErlangTerm> {
        if !self.take("<<") {
            return None;
        }
        let mut bytes = Vec::new();
        while !self.take(">>") {
            match self.peek()? {
                '"' => {
                    let text = self.quoted('"')?;
                    match self.take("/utf8") {
                        true => bytes.extend(text.bytes()),
                        // without `/utf8`, each character is a byte
                        false => {
                            let single =
                                text.chars().map(|character| u8::try_from(u32::from(character)));
                            match single.collect::<Result<Vec<u8>, _>>() {
                                Ok(single) => bytes.extend(single),
                                Err(_) => bytes.extend(text.bytes()),
                            }
                        }
                    }
                }
                _ => bytes.push(self.word()?.parse().ok()?),
            }
            self.take(",");
        }
        match String::from_utf8(bytes) {
            Ok(text) => Some(ErlangTerm::Text(text)),
            Err(error) => {
                Some(ErlangTerm::Text(error.into_bytes().into_iter().map(char::from).collect()))
            }
        }
    }

    fn quoted(&mut self, quote: char) -> Option<String> {
        self.at += 1;
        let mut out = String::new();
        loop {
            let next = self.text.get(self.at..)?.chars().next()?;
            self.at += next.len_utf8();
            match next {
                '\\' => out.push(self.escaped()?),
                next if next == quote => return Some(out),
                next => out.push(next),
            }
        }
    }

    /// Parses what follows a backslash.
    fn escaped(&mut self) -> Option<char> {
        let rest = self.text.get(self.at..)?;
        let octal = rest.bytes().take(3).take_while(|byte| matches!(byte, b'0'..=b'7')).count();
        let (code, length) = match rest.strip_prefix("x{") {
            Some(digits) => {
                let length = digits.bytes().take(7).position(|byte| byte == b'}')?;
                (u32::from_str_radix(digits.get(..length)?, 16).ok()?, length + 3)
            }
            None if octal > 0 => (u32::from_str_radix(rest.get(..octal)?, 8).ok()?, octal),
            None => {
                let next = rest.chars().next()?;
                let codes = [8, 9, 10, 11, 12, 13, 27, 32, 127];
                let known = "btnvfresd".find(next).and_then(|at| codes.get(at).copied());
                (known.unwrap_or(u32::from(next)), next.len_utf8())
            }
        };
        self.at += length;
        char::from_u32(code)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    #[test]
    fn options_of_a_room_are_read() {
        let text = "[{title,<<\"The \\\"Hall\\\"\">>},{public,true},{max_users,200},{subject,[]},\
                    {escapes,\"\\e\\101\\x{2600}\\s\"},{map,#{a => 1.0e+3}},\
                    {lang,<<195,169>>},{name,<<\"é\"/utf8>>},\n \
                    {affiliations,[{{<<\"a\">>,<<\"b\">>,<<>>},{owner,<<>>}}]}]";
        let term = ErlangTerm::parse(text).expect("a term");
        let options: HashMap<_, _> = term.properties().expect("a list").into_iter().collect();
        let value = |name: &str| options[name].text();
        assert_eq!(value("escapes"), Some("\u{1b}A\u{2600} "));
        assert_eq!(options["map"].parts()[0].parts()[1].text(), Some("1.0e+3"));
        assert_eq!(value("title"), Some("The \"Hall\""));
        assert_eq!((value("public"), value("max_users")), (Some("true"), Some("200")));
        assert_eq!((value("lang"), value("name")), (Some("é"), Some("é")));
        let affiliations = options["affiliations"].parts();
        let [who, what] = affiliations[0].parts() else { panic!("{affiliations:?}") };
        assert_eq!(who.parts()[0].text(), Some("a"));
        assert_eq!(what.parts()[0].text(), Some("owner"));
    }

    #[test]
    fn external_format_is_decoded() {
        // {a, [<<"b">>], #{c => []}}
        let term = b"\x83h\x03w\x01al\0\0\0\x01m\0\0\0\x01bjt\0\0\0\x01d\0\x01cj";
        let word = |text: &str| ErlangTerm::Word(text.into());
        let pair = ErlangTerm::Tuple(vec![word("c"), ErlangTerm::List(Vec::new())]);
        let list = ErlangTerm::List(vec![ErlangTerm::Text("b".into())]);
        let expected = ErlangTerm::Tuple(vec![word("a"), list, ErlangTerm::List(vec![pair])]);
        assert_eq!(ErlangTerm::decode(term), Some(expected));
        for end in 0..term.len() {
            assert_eq!(ErlangTerm::decode(&term[..end]), None, "{end}");
        }
        let deep = [&[FORMAT_VERSION][..], &b"h\x01".repeat(100_000)].concat();
        assert_eq!(ErlangTerm::decode(&deep), None);
        assert_eq!(ErlangTerm::decode(b"\x83P\xff\xff\xff\xff"), None);
        assert_eq!(ErlangTerm::decode(b"\x83l\xff\xff\xff\xffj"), None);
    }

    #[test]
    fn invalid_terms_are_refused() {
        for text in ["", "[", "{a,}", "[a b]", "<<\"a\"", "<<300>>", "\"a", "a b", "<a>"] {
            assert_eq!(ErlangTerm::parse(text), None, "{text}");
        }
        for start in ["[", "#{"] {
            assert_eq!(ErlangTerm::parse(&start.repeat(100_000)), None);
        }
    }
}
