//! A server that cannot authenticate is refused on either side, and messages are returned to their
//! senders.

use super::Two;
use super::ours::OURS;
use super::peer::{Kind, Proof};
use super::person::Person;
use super::world::{CertificateFiles, World};
use crate::servers::authority::Shown;
use crate::support::wire::attribute;

/// Why a certificate is not accepted.
#[derive(Clone, Copy, Debug)]
enum Bad {
    Expired,
    OfAnotherName,
    OfAnUnknownAuthority,
}

impl Bad {
    fn certificate_files(self, world: &World, name: &str) -> CertificateFiles {
        match self {
            Bad::Expired => world.certificate_files(name, &Shown::Expired),
            Bad::OfAnotherName => world.certificate_files(name, &Shown::Other("other.test".into())),
            Bad::OfAnUnknownAuthority => world.untrusted_certificate_files(name),
        }
    }
}

/// The other server has an invalid certificate.
pub async fn they_are_refused(kind: Kind) {
    refuse(kind, kind.domain()).await;
}

/// This server has an invalid certificate, and the other one requires a valid one.
pub async fn we_are_refused(kind: Kind) {
    refuse(kind, OURS).await;
}

async fn refuse(kind: Kind, who: &str) {
    for bad in [Bad::Expired, Bad::OfAnotherName, Bad::OfAnUnknownAuthority] {
        eprintln!("    {who} shows a certificate that is {bad:?}");
        let two = Two::with_papers(kind, Proof::External, 1, "", |world, name| {
            (name == who).then(|| bad.certificate_files(world, name))
        });
        let mut romeo = two.here("romeo", 0).await;
        let mut anna = two.there("anna").await;
        let (here, there) = (romeo.jid.clone(), anna.jid.clone());
        bounces(&mut romeo, &there, bad).await;
        bounces(&mut anna, &here, bad).await;
    }
}

/// Checks that a message does not arrive, and that its sender gets an error.
async fn bounces(person: &mut Person, to: &str, bad: Bad) {
    let text = format!("in-vain-{}", person.jid.len());
    person.write(to, &text).await;
    let answer = person.read(&text).await;
    assert_eq!(attribute(&answer, "type"), Some("error"), "{bad:?}: {answer}");
    assert!(answer.contains("remote-server-"), "{bad:?}: {answer}");
}
