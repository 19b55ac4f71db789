//! Reads the `groups_file` of Prosody's `mod_groups`. A line `[NAME]` begins a shared group, and
//! `[+NAME]` one that all accounts see. Each other line is a member: `JID` or `JID=NAME`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use jabiru_admin::import::PIE_JABIRU;
use jabiru_admin::import_elements::shared_group;
use jabiru_util::compact::CompactCollect;
use jabiru_xml::element::Element;
use jabiru_xmpp::jid::BareJid;

use crate::source::{ImportFileError, ImportOrigin, ImportRecord, ImportSink, read_text};
use crate::stored_xml::skipped;

/// Maximum size of the file in bytes. This is an unmeasured default, enough for 100,000 members.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// The name of the group through which all accounts of a domain see the public groups. No one sees
/// this group itself.
const EVERYONE: &str = "everyone";

/// The members of a group, each with the name that the file gives it.
type Members<'a> = Vec<(BareJid, &'a str)>;

pub(super) fn read(path: &Path, sink: &mut ImportSink<'_>) -> Result<(), ImportFileError> {
    let text = read_text(path, FILE_BYTES_MAX)?;
    let text = String::from_utf8_lossy(&text);
    let origin = |line| ImportOrigin { file: path.into(), line };
    let mut groups: BTreeMap<&str, (u64, Members<'_>)> = BTreeMap::new();
    let (mut current, mut public) = ("default", BTreeSet::new());
    for (number, line) in (1..).zip(text.lines().map(str::trim)) {
        if let Some(name) = line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
            if name.len() > 1_023 {
                let why = "the name of a group is too long".into();
                return Err(ImportFileError::Content { origin: origin(number), why });
            }
            current = name.strip_prefix('+').unwrap_or(name);
            public.extend(name.strip_prefix('+'));
            continue;
        }
        let (jid, name) = line.split_once('=').unwrap_or((line, ""));
        match BareJid::parse(jid.trim()).ok().filter(|jid| jid.local().is_some()) {
            Some(jid) => {
                groups.entry(current).or_insert((number, Vec::new())).1.push((jid, name.trim()));
            }
            None if line.is_empty() => {}
            None => sink(origin(number), skipped("a member of a group", "it is no account"))?,
        }
    }
    // these groups span all hosts of the server
    let mut send = |line, element| {
        sink(origin(line), ImportRecord::DomainData { domain: String::new(), element })
    };
    for (&name, (line, members)) in &groups {
        let members = members.iter().map(|(jid, name)| {
            Element::new("member", PIE_JABIRU).attr("jid", jid.as_str()).attr("name", *name)
        });
        let group = shared_group(name, "", [name], Vec::<String>::new());
        send(*line, members.fold(group, Element::child))?;
    }
    let public: Vec<_> = public.into_iter().filter_map(|it| groups.get_key_value(it)).collect();
    if public.is_empty() {
        return Ok(());
    }
    let members = public.iter().flat_map(|(_, (_, members))| members);
    let domains: BTreeSet<&str> = members.map(|(jid, _)| jid.domain()).collect_set();
    let mut names = (1..).map(|n| if n == 1 { EVERYONE.into() } else { format!("{EVERYONE}-{n}") });
    let name = names.find(|name: &String| !groups.contains_key(name.as_str())).unwrap_or_default();
    send(1, shared_group(&name, "", public.iter().map(|(name, _)| **name), domains))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::source::tests::describe_records;

    #[test]
    fn shared_groups_are_read_with_names_and_public_groups() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("groups.txt");
        let text = "[Team]\r\na@d=Ann A.\r\n\r\nno address\n[+Help]\nb@d\n";
        std::fs::write(&path, text).expect("writable");
        let found = describe_records(|sink| read(&path, sink));
        assert_eq!(found.len(), 4, "{found:?}");
        for (record, part) in found.iter().zip([
            "line 4: a member of a group: it is no account",
            "<sees><group name='Help'/></sees><member jid='b@d' name=''/>",
            "<sees><group name='Team'/></sees><member jid='a@d' name='Ann A.'/>",
            "name='everyone' label=''><sees><group name='Help'/></sees><member jid='d'/>",
        ]) {
            assert!(record.contains(part), "{part} is not in {record}");
        }
    }
}
