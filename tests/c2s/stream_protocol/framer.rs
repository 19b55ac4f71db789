//! The XML framer: what it accepts and refuses, and that the size of the chunks does not matter.

use bytes::BytesMut;
use jabiru::xml::error::XmlError;
use jabiru::xml::framer::{Frame, Framer};
use jabiru::xml::limits::Limits;
use proptest::prelude::{any, prop, proptest};
use proptest::strategy::Strategy;

const HEADER: &str = "<stream:stream xmlns='jabber:client' \
    xmlns:stream='http://etherx.jabber.org/streams' to='example.org' version='1.0'>";

/// What the framer returns for these chunks, as text.
fn parse(pieces: &[&[u8]], limits: Limits) -> Vec<String> {
    let mut framer = Framer::new(limits);
    let mut buffer = BytesMut::new();
    let mut frames = Vec::new();
    for piece in pieces {
        buffer.extend_from_slice(piece);
        loop {
            match framer.next(&mut buffer) {
                Ok(None) => break,
                Ok(Some(Frame::Open(header))) => frames.push(format!("open {header:?}")),
                Ok(Some(Frame::Close)) => frames.push("close".into()),
                Ok(Some(Frame::Element(raw))) => {
                    let text = String::from_utf8_lossy(&raw.bytes).into_owned();
                    frames.push(format!("{text} {:?}", raw.head));
                }
                Err(error) => {
                    frames.push(format!("{error:?}"));
                    return frames;
                }
            }
        }
    }
    frames
}

/// The error that the framer returns for these bytes.
fn error(bytes: &[u8], limits: Limits) -> Option<XmlError> {
    let mut framer = Framer::new(limits);
    let mut buffer = BytesMut::from(bytes);
    loop {
        match framer.next(&mut buffer) {
            Ok(None) => return None,
            Ok(Some(_)) => {}
            Err(error) => return Some(error),
        }
    }
}

fn error_in_stream(stanza: &[u8]) -> Option<XmlError> {
    error(&[HEADER.as_bytes(), stanza].concat(), Limits::client())
}

fn error_at_start(bytes: &[u8]) -> Option<XmlError> {
    error(bytes, Limits::unauthenticated())
}

#[track_caller]
fn assert_refused(stanza: impl AsRef<[u8]>, error: XmlError) {
    let stanza = stanza.as_ref();
    let input: String = String::from_utf8_lossy(stanza).chars().take(99).collect();
    assert_eq!(error_in_stream(stanza), Some(error), "{input}");
}

#[track_caller]
fn assert_accepted(stanza: &str) {
    assert_eq!(error_in_stream(stanza.as_bytes()), None, "{stanza}");
    let frames = parse(&[HEADER.as_bytes(), stanza.as_bytes()], Limits::client());
    assert_eq!(frames.len(), 2, "{stanza} is one stanza: {frames:?}");
}

#[test]
fn ordinary_stanzas_pass() {
    assert_accepted("<message/>");
    assert_accepted("<message to='a@b'><body>hi</body></message>");
    assert_accepted("<message to=\"a@b\"\n\t><body\n>hi</body ></message >");
    assert_accepted(
        "<message><body>&lt;&gt;&amp;&quot;&apos;&#x41;&#65;&#x1F600;</body></message>",
    );
    assert_accepted("<message><body>é漢\u{1F600}\u{FEFF}</body></message>");
    assert_accepted("<message><body>]] > ] ]] ></body></message>");
    assert_accepted("<message xmlns:x='u' x:a='1' a='2'><x:b/></message>");
    assert_accepted("<message><x xmlns='u'><y xmlns=''/></x></message>");
    assert_accepted("<message xml:lang='en'/>");
    assert_accepted("<é:ü xmlns:é='u'/>");
    assert_accepted("<message a='&#10;&#9;&quot;&apos;&lt;'/>");
    assert_accepted("<message><body><![CDATA[<not> & ]] markup]]></body></message>");
    assert_accepted("<stream:error/>");
}

/// Some clients declare in the stream header the prefixes that they use in stanzas.
#[test]
fn stanza_inherits_namespaces_of_the_header() {
    let header = HEADER.replace(" to=", " xmlns:d='u:d' xmlns:e=\"u:'e\" xmlns:f='u:f' to=");
    let framed = |stanza: &str| {
        let mut framer = Framer::new(Limits::client());
        let mut buffer = BytesMut::from(format!("{header}{stanza}").as_bytes());
        framer.next(&mut buffer).expect("a header");
        match framer.next(&mut buffer) {
            Ok(Some(Frame::Element(raw))) => String::from_utf8_lossy(&raw.bytes).into_owned(),
            other => format!("{other:?}"),
        }
    };
    let all = "xmlns:d='u:d' xmlns:e=\"u:'e\" xmlns:f='u:f'";
    assert_eq!(framed("<iq><d:x/></iq>"), format!("<iq {all}><d:x/></iq>"));
    assert_eq!(framed("<iq a='1' e:b='2'/>"), format!("<iq {all} a='1' e:b='2'/>"));
    assert_eq!(
        framed("<iq xmlns:d='own'><d:x/><e:x/></iq>"),
        "<iq xmlns:e=\"u:'e\" xmlns:f='u:f' xmlns:d='own'><d:x/><e:x/></iq>"
    );
    assert_eq!(framed("<iq><x/></iq>"), "<iq><x/></iq>", "no declaration is needed");
    assert_eq!(framed("<iq><g:x/></iq>"), "Err(NotWellFormed)", "undeclared prefix");
    assert_eq!(
        framed("<iq><stream:x/></iq>"),
        format!("<iq xmlns:stream='http://etherx.jabber.org/streams' {all}><stream:x/></iq>")
    );
}

/// Some clients send a line break after `</auth>` or `</response>`, before they open the stream
/// again.
#[test]
fn whitespace_between_streams_is_ignored() {
    let mut framer = Framer::new(Limits::client());
    let mut buffer = BytesMut::from(HEADER.as_bytes());
    assert!(matches!(framer.next(&mut buffer), Ok(Some(Frame::Open(_)))));
    framer.restart();
    buffer.extend_from_slice(b"\r\n");
    assert!(matches!(framer.next(&mut buffer), Ok(None)));
    buffer.extend_from_slice(format!(" \t<?xml version='1.0'?>{HEADER}").as_bytes());
    assert!(matches!(framer.next(&mut buffer), Ok(Some(Frame::Open(_)))));
    assert!(error_at_start(format!("\n<?xml version='1.0'?>{HEADER}").as_bytes()).is_some());
}

/// Inputs that RFC 6120 §11 forbids. quick-xml, a tokenizer, accepts 15 of the first 23.
#[test]
fn forbidden_and_malformed_xml_is_refused() {
    use XmlError::{NotWellFormed, Restricted, TextBetweenStanzas};
    assert_refused("<message><body></message>", NotWellFormed);
    assert_refused("<message><body>&foo;</body></message>", Restricted);
    assert_refused("<message>\u{1}</message>", NotWellFormed);
    assert_refused("<1a/>", NotWellFormed);
    assert_refused("<message a='<'/>", NotWellFormed);
    assert_refused("<message>]]></message>", NotWellFormed);
    assert_refused("<x:message/>", NotWellFormed);
    assert_refused("<message><!-- hi --></message>", Restricted);
    assert_refused("<message><?php ?></message>", Restricted);
    assert_refused("<!DOCTYPE x>", Restricted);
    assert_refused("<message a='1' a='2'/>", NotWellFormed);
    assert_refused("<message xmlns:a='u' xmlns:b='u' a:k='1' b:k='2'/>", NotWellFormed);
    assert_refused("<message a=1/>", NotWellFormed);
    assert_refused("<message a='1'b='2'/>", NotWellFormed);
    assert_refused("<message a/>", NotWellFormed);
    assert_refused("<message>&#0;</message>", NotWellFormed);
    assert_refused("<message>&#x1E;</message>", NotWellFormed);
    assert_refused("<message>& </message>", NotWellFormed);
    assert_refused(b"<message>\xED\xA0\x80</message>", NotWellFormed);
    assert_refused(b"<message>\xEF\xBF\xBF</message>", NotWellFormed);
    assert_refused(b"<body>\xE2\x82</body>", NotWellFormed);
    assert_refused("<a:b:c xmlns:a='u'/>", NotWellFormed);
    assert_refused("<message xmlns:a=''/>", NotWellFormed);
    // further malformed UTF-8
    assert_refused(b"<message>\xF5\x80\x80\x80</message>", NotWellFormed);
    assert_refused(b"<message>\xC0\xAF</message>", NotWellFormed);
    assert_refused(b"<message a='\xFF'/>", NotWellFormed);
    assert_refused(b"<mess\xFFage/>", NotWellFormed);
    assert_refused("<message xmlns:xml='evil'/>", NotWellFormed);
    assert_refused("<message xmlns:xmlns='x'/>", NotWellFormed);
    assert_refused("<message xmlns='http://www.w3.org/2000/xmlns/'/>", NotWellFormed);
    assert_refused("<message></Message>", NotWellFormed);
    assert_refused("</message>", NotWellFormed);
    assert_refused("<!-- between -->", Restricted);
    assert_refused("<?xml version='1.0'?>", NotWellFormed);
    assert_refused("<message>&#xD800;</message>", NotWellFormed);
    assert_refused("<message>&#x110000;</message>", NotWellFormed);
    assert_refused("<message>&;</message>", NotWellFormed);
    assert_refused("<message>&#;</message>", NotWellFormed);
    assert_refused("<message>&toolongtobeareference;</message>", NotWellFormed);
    assert_refused("<message><![CDATA[\u{0}]]></message>", NotWellFormed);
    assert_refused("<![CDATA[x]]>", TextBetweenStanzas);
    assert_refused("hello", TextBetweenStanzas);
    assert_refused("\u{FEFF}<message/>", TextBetweenStanzas);
    assert_refused("<message / >", NotWellFormed);
    assert_refused("< message/>", NotWellFormed);
    assert_refused("<message a = '1' = '2'/>", NotWellFormed);
    assert_refused("<'/>'>", NotWellFormed);
}

#[test]
fn stream_starts_with_a_utf_8_header() {
    use XmlError::{NotWellFormed, Restricted, UnsupportedEncoding, UnsupportedVersion};
    #[track_caller]
    fn check(bytes: impl AsRef<[u8]>, error: Option<XmlError>) {
        let input = String::from_utf8_lossy(bytes.as_ref()).into_owned();
        assert_eq!(error_at_start(bytes.as_ref()), error, "{input}");
    }
    let with = |prolog: &str| format!("{prolog}{HEADER}");
    check(with(""), None);
    check(with("<?xml version='1.0'?>"), None);
    check(with("\u{FEFF}<?xml version=\"1.0\" encoding='utf-8' standalone='yes'?>\n"), None);
    check(with(" \n"), None);
    check(with("<?xml version='1.1'?>"), Some(UnsupportedVersion));
    check(with("<?xml version='1.0' encoding='UTF-16'?>"), Some(UnsupportedEncoding));
    check(with("<?xml version='1.0' encoding='ISO-8859-1'?>"), Some(UnsupportedEncoding));
    check(b"\xFE\xFF\x00<", Some(UnsupportedEncoding));
    check(with(" <?xml version='1.0'?>"), Some(Restricted));
    check(with("<!DOCTYPE x [<!ENTITY a 'ha'>]>"), Some(Restricted));
    check(with("<?xml version='1.0'?><!DOCTYPE x>"), Some(Restricted));
    check(with("<!-- -->"), Some(Restricted));
    check(b"<'/>", Some(NotWellFormed));
    check(b"GET / HTTP/1.1\r\nHost: x\r\n", Some(NotWellFormed));
    check(b"SSH-2.0-OpenSSH", Some(NotWellFormed));
    check([0; 64], Some(NotWellFormed));
    check(b"<x:stream/>", Some(NotWellFormed));
    check(b"</stream:stream>", Some(NotWellFormed));
}

#[test]
fn prefixes_and_duplicates_are_found_among_many() {
    use XmlError::NotWellFormed;
    let declared: String = (0..14).map(|n| format!(" xmlns:p{n}='u{n}'")).collect();
    let within = |content: &str| format!("<a{declared}>{content}</a>");
    assert_accepted(&within("<p0:b p13:x='' p12:x=''/><p13:b/>"));
    assert_refused(within("<p14:b/>"), NotWellFormed);
    assert_refused(within("<b xmlns:q='u'/><q:b/>"), NotWellFormed);
    // an inner declaration hides an outer one, until its element ends
    for prefix in ["p0", "p13"] {
        let both = format!("<c {prefix}:x='' p12:x=''/>");
        let hiding = format!("<b xmlns:{prefix}='&#117;12'>");
        assert_refused(within(&format!("{hiding}{both}</b>")), NotWellFormed);
        assert_accepted(&within(&format!("{hiding}</b>{both}")));
    }
    let attributes: String = (0..40).map(|n| format!(" a{n}=''")).collect();
    for name in ["a0", "a20", "a39"] {
        assert_refused(format!("<a{attributes} {name}=''/>"), NotWellFormed);
    }
    for twice in [" p0:x=''", " xmlns:q='u'", " xml:lang=''"] {
        assert_accepted(&within(&format!("<b{attributes}{twice} p1:x=''/>")));
        assert_refused(within(&format!("<b{attributes}{twice} p1:x=''{twice}/>")), NotWellFormed);
    }
    let long = "u".repeat(2_000);
    assert_accepted(&format!("<a xmlns:p='{long}1' xmlns:q='{long}2' p:x='' q:x=''/>"));
    assert_refused(format!("<a xmlns:p='{long}' xmlns:q='{long}' p:x='' q:x=''/>"), NotWellFormed);
}

#[test]
fn sizes_are_limited() {
    use XmlError::{TooDeep, TooLarge, TooManyAttributes, TooManyElements, TooManyNamespaces};
    let limits = Limits::client();
    let depth = usize::from(limits.depth_max);
    assert_accepted(&("<a>".repeat(depth) + &"</a>".repeat(depth)));
    assert_refused("<a>".repeat(depth + 1), TooDeep);
    let many = |count: usize, each: fn(usize) -> String| -> String {
        format!("<a {}/>", (0..count).map(each).collect::<String>())
    };
    assert_accepted(&many(64, |n| format!(" a{n}=''")));
    assert_refused(many(65, |n| format!(" a{n}=''")), TooManyAttributes);
    assert_accepted(&many(16, |n| format!(" xmlns:a{n}='u'")));
    assert_refused(many(17, |n| format!(" xmlns:a{n}='u'")), TooManyNamespaces);
    assert_refused(format!("<a>{}</a>", "<b/>".repeat(8192)), TooManyElements);
    let long = "x".repeat(limits.stanza_bytes_max);
    assert_refused(format!("<a>{long}</a>"), TooLarge);
    assert_refused(format!("<{long}"), TooLarge);
    assert_refused(format!("<a b='{long}"), TooLarge);
    let long = format!("<stream:stream a='{}", "x".repeat(16 * 1024));
    assert_eq!(error_at_start(long.as_bytes()), Some(TooLarge));
}

#[test]
fn whitespace_between_stanzas_is_ignored() {
    let frames = parse(&[HEADER.as_bytes(), b" \n\t", b" <a/> \n <b/> "], Limits::client());
    assert_eq!(frames.len(), 3, "{frames:?}");
}

#[test]
fn nothing_is_read_after_the_end() {
    let frames = parse(&[HEADER.as_bytes(), b"</stream:stream><message/>"], Limits::client());
    assert_eq!(frames.last().map(String::as_str), Some("close"));
}

#[test]
fn head_has_name_attributes_and_first_child() {
    let stanza =
        "<iq to='a@b&apos;c' type=\"get\" xmlns:x='urn:x&amp;y'> <x:q/><z xmlns='u'/></iq>";
    let mut framer = Framer::new(Limits::client());
    let mut buffer = BytesMut::from(format!("{HEADER}{stanza}").as_bytes());
    assert!(matches!(framer.next(&mut buffer), Ok(Some(Frame::Open(_)))));
    let Ok(Some(Frame::Element(raw))) = framer.next(&mut buffer) else { panic!("one stanza") };
    assert!(raw.is("iq", "jabber:client", "jabber:client"));
    assert_eq!(raw.attribute("to").as_deref(), Some("a@b'c"));
    assert_eq!(raw.attribute("type").as_deref(), Some("get"));
    assert_eq!(raw.attribute("from"), None);
    assert_eq!(raw.child("jabber:client"), Some(("q", "urn:x&y".into())));
    assert_eq!((raw.head.children, raw.head.has_text), (2, false));
    assert_eq!(raw.content(), " <x:q/><z xmlns='u'/>");
}

/// Generates valid, invalid, and nearly valid streams.
fn stream() -> impl Strategy<Value = Vec<u8>> {
    let pieces = prop::sample::select(vec![
        "<message to='a@b'>",
        "</message>",
        "<body>",
        "</body>",
        "<iq type='get'/>",
        "text",
        " ",
        "&amp;",
        "&#x41;",
        "&bad;",
        "&",
        "]]>",
        "]",
        "<![CDATA[x]]>",
        "<![CDATA[",
        "é",
        "\u{1F600}",
        "<x:y xmlns:x='u'/>",
        "<x:y/>",
        "<a b='>' c=\"'\"/>",
        "<!--",
        "<?xml?>",
        "</stream:stream>",
        "\u{FFFF}",
        "<",
        ">",
        "'",
        "<a b='1' b='2'/>",
    ]);
    let text = prop::collection::vec(pieces, 0..24)
        .prop_map(|pieces| format!("{HEADER}{}", pieces.concat()).into_bytes());
    let flip = prop::option::of((any::<prop::sample::Index>(), any::<u8>()));
    (text, flip).prop_map(|(mut bytes, flip)| {
        if let Some((index, byte)) = flip {
            let index = index.index(bytes.len());
            bytes[index] = byte;
        }
        bytes
    })
}

proptest! {
    #[test]
    fn chunking_does_not_change_the_result(
        bytes in stream(),
        cuts in prop::collection::vec(any::<prop::sample::Index>(), 0..8),
    ) {
        let whole = parse(&[&bytes], Limits::client());
        let single: Vec<&[u8]> = bytes.chunks(1).collect();
        assert_eq!(parse(&single, Limits::client()), whole);
        let mut offsets: Vec<usize> = cuts.iter().map(|cut| cut.index(bytes.len())).collect();
        offsets.extend([0, bytes.len()]);
        offsets.sort_unstable();
        let pieces: Vec<&[u8]> = offsets.windows(2).map(|ends| &bytes[ends[0]..ends[1]]).collect();
        assert_eq!(parse(&pieces, Limits::client()), whole);
    }

    #[test]
    fn random_bytes_cause_no_panic(bytes in prop::collection::vec(any::<u8>(), 0..256)) {
        let whole = [HEADER.as_bytes(), &bytes].concat();
        let _ = parse(&[&whole], Limits::client());
        let _ = parse(&[&bytes], Limits::client());
    }
}
