//! A server that cannot authenticate is refused on either side, and messages are returned to their
//! senders.

use super::Fixture;
use super::ours::OURS;
use super::peer::{Kind, Proof};
use super::person::Person;
use super::world::{CertificateFiles, World};
use crate::servers::authority::CertificateKind;
use crate::support::run_program;
use crate::support::wire::attribute;

/// Why a certificate is not accepted.
#[derive(Clone, Copy, Debug)]
enum Defect {
    Expired,
    OfAnotherName,
    OfAnUnknownAuthority,
}

impl Defect {
    fn certificate_files(self, world: &World, name: &str) -> CertificateFiles {
        match self {
            Defect::Expired => world.certificate_files(name, &CertificateKind::Expired),
            Defect::OfAnotherName => {
                world.certificate_files(name, &CertificateKind::Other("other.example".into()))
            }
            Defect::OfAnUnknownAuthority => world.untrusted_certificate_files(name),
        }
    }
}

/// The other server has an invalid certificate.
pub async fn check_peer_is_refused(kind: Kind) {
    check_refusal(kind, kind.domain()).await;
}

/// This server has an invalid certificate, and the other one requires a valid one.
pub async fn check_cluster_is_refused(kind: Kind) {
    check_refusal(kind, OURS).await;
}

/// Debian's ejabberd accepts only certificates for client authentication; `jabiru check s2s` says so.
pub async fn check_missing_purpose_is_named() {
    let fixture =
        Fixture::with_certificates(Kind::Ejabberd, Proof::External, 1, "", |world, name| {
            (name == OURS).then(|| world.certificate_files(name, &CertificateKind::ServerOnly))
        });
    let node = &fixture.ours.nodes.list[0];
    let config = format!("--config={}", node.folder.join("jabiru.toml").display());
    let mut words: Vec<&str> = node.placement.wrapper.iter().map(String::as_str).collect();
    words.extend([&*node.placement.program, "check", "s2s", fixture.peer.domain, &config]);
    let output = run_program(words[0], &words[1..], "");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        !output.status.success() && text.contains("not for client authentication"),
        "{output:?}"
    );
}

async fn check_refusal(kind: Kind, domain: &str) {
    for defect in [Defect::Expired, Defect::OfAnotherName, Defect::OfAnUnknownAuthority] {
        eprintln!("    {domain} shows a certificate that is {defect:?}");
        let fixture = Fixture::with_certificates(kind, Proof::External, 1, "", |world, name| {
            (name == domain).then(|| defect.certificate_files(world, name))
        });
        let mut romeo = fixture.local_client("romeo", 0).await;
        let mut anna = fixture.remote_client("anna").await;
        let (local_jid, remote_jid) = (romeo.jid.clone(), anna.jid.clone());
        assert_bounces(&mut romeo, &remote_jid, defect).await;
        assert_bounces(&mut anna, &local_jid, defect).await;
    }
}

/// Checks that a message does not arrive, and that its sender gets an error.
async fn assert_bounces(person: &mut Person, to: &str, defect: Defect) {
    let text = format!("in-vain-{}", person.jid.len());
    person.send_chat(to, &text).await;
    let answer = person.read_message(&text).await;
    assert_eq!(attribute(&answer, "type"), Some("error"), "{defect:?}: {answer}");
    assert!(answer.contains("remote-server-"), "{defect:?}: {answer}");
}
