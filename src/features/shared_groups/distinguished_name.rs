//! Compares distinguished names (RFC 4514) as directories do (RFC 4518).

use jabiru_util::compact::CompactSort;
use unicode_normalization::UnicodeNormalization as _;

/// Returns a text that is equal for all spellings of a distinguished name: with other escapes,
/// letter case, spaces, composition of characters, or order within a part. A text without `=` is a
/// user name, and is only trimmed.
///
/// Letters are not folded to several others, as `ß` to `ss`, because some directories have separate
/// entries for such names.
pub(super) fn dn_key(dn: &str) -> String {
    if !dn.contains('=') {
        return dn.trim().to_owned();
    }
    let (mut parts, mut pairs, mut pair) = (Vec::new(), Vec::new(), Vec::new());
    let (mut rest, mut is_quoted) = (dn.as_bytes(), false);
    while let Some((&byte, after)) = rest.split_first() {
        rest = after;
        match byte {
            b'\\' => {
                let digits = rest
                    .get(..2)
                    .and_then(|two| data_encoding::HEXLOWER_PERMISSIVE.decode(two).ok());
                let length = if digits.is_some() { 2 } else { 1 };
                pair.extend(digits.as_deref().unwrap_or(rest).first());
                rest = rest.get(length..).unwrap_or_default();
            }
            // quotes and semicolons are the older notation of RFC 1779
            b'"' => is_quoted = !is_quoted,
            b'+' | b',' | b';' if !is_quoted => {
                pairs.push(pair_key(&std::mem::take(&mut pair)));
                if byte != b'+' {
                    parts.push(part_key(&mut pairs));
                }
            }
            _ => pair.push(byte),
        }
    }
    pairs.push(pair_key(&pair));
    parts.push(part_key(&mut pairs));
    parts.join(",")
}

fn part_key(pairs: &mut Vec<String>) -> String {
    pairs.compact_sort();
    std::mem::take(pairs).join("+")
}

/// Normalises `type=value`, whose escapes are resolved.
fn pair_key(pair: &[u8]) -> String {
    let pair = String::from_utf8_lossy(pair);
    let (name, value) = pair.split_once('=').unwrap_or(("", &pair));
    let value = value.chars().filter(|c| !stringprep::tables::commonly_mapped_to_nothing(*c));
    let value: String = value.nfkc().flat_map(char::to_lowercase).nfkc().collect();
    let value = value.split_whitespace().collect::<Vec<_>>().join(" ");
    let value = value.replace('\\', "\\5c").replace(',', "\\2c").replace('+', "\\2b");
    format!("{}={value}", name.trim().to_ascii_lowercase())
}

/// Removes the identifier that may follow the distinguished name in a value of `uniqueMember`, as
/// in `cn=romeo,dc=company#'0101'B` (RFC 4517 §3.3.21).
pub(super) fn without_unique_id(member: &str) -> &str {
    let id = member.strip_suffix("'B").and_then(|member| member.rsplit_once("#'"));
    id.filter(|(_, bits)| bits.bytes().all(|bit| matches!(bit, b'0' | b'1')))
        .map_or(member, |(dn, _)| dn)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinguished_names_are_compared_as_directories_do() {
        for (one, other) in [
            ("UID = Romeo  Montague , ou=People,DC=x", "uid=romeo montague,OU=people, dc=x"),
            ("cn=Klein\\, Bert,dc=x", "cn=Klein\\2C Bert,dc=x"),
            ("cn=\"Klein, Bert\";dc=x", "cn=klein\\2c bert,dc=x"),
            ("cn=özil,dc=x", "cn=\\C3\\96zil,dc=x"),
            ("cn=O\u{308}zil,dc=x", "cn=özil,dc=x"),
            ("cn=a+uid=b,dc=x", "uid=b + cn=a,dc=x"),
        ] {
            assert_eq!(dn_key(one), dn_key(other));
        }
        for (one, other) in [
            ("cn=a\\,ou=b,dc=x", "cn=a,ou=b,dc=x"),
            ("cn=a\\+uid=b,dc=x", "cn=a+uid=b,dc=x"),
            ("cn=a\\5c2c,dc=x", "cn=a\\2c,dc=x"),
            ("cn=Weiß,dc=x", "cn=Weiss,dc=x"),
            ("cn=ozil,dc=x", "cn=özil,dc=x"),
        ] {
            assert_ne!(dn_key(one), dn_key(other));
        }
        assert_eq!(without_unique_id("cn=romeo,dc=x#'0101'B"), "cn=romeo,dc=x");
        for name in ["cn=#'x'B", "cn=romeo#1", "romeo"] {
            assert_eq!(without_unique_id(name), name);
        }
    }
}
