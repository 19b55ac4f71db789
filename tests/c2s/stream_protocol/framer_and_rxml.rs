//! Compares the framer with rxml, a parser of another project, on random input. A fuzz target runs
//! the same comparison.

use proptest::prelude::{Strategy, any, prop, proptest};

use super::compare::{HEADER, compare};

/// Parts of valid and invalid XML.
const PIECES: [&str; 64] = [
    "<a>",
    "</a>",
    "<a/>",
    "<b xmlns='urn:x'>",
    "</b>",
    "<p:c xmlns:p='urn:p' p:k='v'>",
    "</p:c>",
    "<p:c/>",
    "<d k='1' l=\"2\"/>",
    "<message to='x' type=\"chat\">",
    "</message>",
    "text",
    " ",
    "\n",
    "\t",
    "&amp;",
    "&lt;",
    "&apos;",
    "&#65;",
    "&#x41;",
    "&#0;",
    "&#xD800;",
    "&#x1F600;",
    "&foo;",
    "&",
    "]]>",
    "]]",
    "<![CDATA[",
    "<![CDATA[x<&y]]>",
    "<!-- x -->",
    "<?pi x?>",
    "<!DOCTYPE a>",
    "<!ENTITY x 'y'>",
    "<e a='1' a='2'/>",
    "<e x:a='1' xmlns:x='u' xmlns:y='u' y:a='2'/>",
    "<f a=1/>",
    "<f a='<'/>",
    "<f a='&lt;&#10;'/>",
    "<f a='\n'/>",
    "<f a/>",
    "<1a/>",
    "<é/>",
    "é",
    "\u{FFFE}",
    "\u{1}",
    "<a:b:c/>",
    "<:a/>",
    "<a:/>",
    "<xml:a/>",
    "<xmlns:a/>",
    "<a xmlns:p=''/>",
    "<a xmlns=''/>",
    "<a xmlns:xml='urn:x'/>",
    "<a xmlns:xmlns='urn:x'/>",
    "<a xml:lang='en'/>",
    "<a xmlns:q='http://www.w3.org/XML/1998/namespace'/>",
    "</stream:stream>",
    "<a",
    "/>",
    ">",
    "'",
    "<a b='c'",
    "</ a>",
    "<a ></a >",
];

fn stream() -> impl Strategy<Value = Vec<u8>> {
    let pieces = prop::collection::vec(prop::sample::select(&PIECES[..]), 0..12);
    let changes = prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..3);
    (pieces, changes).prop_map(|(pieces, changes)| {
        let mut bytes = [HEADER, &pieces.concat()].concat().into_bytes();
        for (offset, byte) in changes {
            let offset = offset.index(bytes.len() + 8).min(bytes.len() - 1);
            if offset >= HEADER.len() {
                bytes[offset] = byte;
            }
        }
        bytes
    })
}

proptest! {
    #![proptest_config(proptest::prelude::ProptestConfig::with_cases(20_000))]
    #[test]
    fn random_streams_are_read_like_rxml(
        bytes in stream(),
        cuts in prop::collection::vec(any::<usize>(), 0..6),
    ) {
        compare(&bytes, &cuts);
    }
}

#[test]
fn single_elements_are_read_like_rxml() {
    for piece in PIECES {
        compare(format!("{HEADER}{piece}<z/>").as_bytes(), &[]);
        compare(format!("{HEADER}<y>{piece}</y><z/>").as_bytes(), &[]);
        compare(format!("{HEADER}<y xmlns:p='urn:q'>{piece}{piece}</y><z/>").as_bytes(), &[]);
    }
}
