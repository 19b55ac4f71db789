//! Finds links and files in what a stranger sends. Pure functions.
//!
//! Besides plain messages, the checks cover formatted text, status texts, invitations and their room
//! names, and guests' private messages in rooms.

use jabiru_session_manager::description::Description;
use jabiru_session_manager::description::texts::has_link;
use jabiru_xml::element::Element;

use crate::abuse::AbuseRefusal;
use crate::abuse::config::Config;

/// Checks the children of a stranger's stanza against `links` and `files`.
pub(super) fn check(rules: &Config, elements: &[Element]) -> Result<(), AbuseRefusal> {
    if !rules.files && Description::of_children(elements).has_file() {
        return Err(AbuseRefusal::Files);
    }
    if !rules.links && elements.iter().any(has_link) {
        return Err(AbuseRefusal::Links);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use jabiru_xmpp::namespaces::CLIENT;

    use super::*;

    #[test]
    fn links_are_found_wherever_clients_show_them() {
        let rules = Config { links: false, ..Config::default() };
        for (payload, has_link) in [
            ("<status>www.spam.example</status>", true),
            ("<nick xmlns='n'>https://spam.example</nick>", true),
            ("<x xmlns='jabber:x:conference' jid='a@b' reason='see www.spam.example'/>", true),
            ("<x xmlns='u'><invite><reason>xmpp:a@b?join</reason></invite></x>", true),
            ("<html xmlns='h'><body><a href='//spam.example'>hi</a></body></html>", true),
            ("<html xmlns='h'><body><b>https:/</b><i>/spam.example</i></body></html>", true),
            ("<x xmlns='jabber:x:oob'/>", true),
            ("<body>hi</body><c xmlns='http://caps' node='https://client.example'/>", false),
            ("<encryption xmlns='urn:xmpp:eme:0' namespace='urn:xmpp:omemo:2'/>", false),
        ] {
            let elements = Element::parse_all(payload.as_bytes(), CLIENT).expect("XML");
            assert_eq!(check(&rules, &elements).is_err(), has_link, "{payload}");
        }
    }
}
