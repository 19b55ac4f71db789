//! Tests that the encoding of what catching up sends and stores does not change.

use bytes::Bytes;
use jabiru_cluster::node::{NodeId, NodeName};
use jabiru_session_manager::dedup::DedupId;
use jabiru_util::wire_format::WireFormatTest;
use jabiru_xmpp::jid::BareJid;

use super::absence_ledger::{Absence, Debt, Ledger, Testimony};
use super::messages::{READ, ReadPage};
use super::rosters::{LateContacts, PUSH};
use super::settings::PUSH_SETTINGS;
use super::stored_absences::COMPARE;
use super::{LEAD, MEETING, OPEN, PREPARE, RESTORED, Round, SWEEP};
use crate::archive::period::{Coverage, Period, PeriodMessage, PeriodPage};

#[test]
fn catching_up_keeps_its_wire_format() {
    let mut test = WireFormatTest::load("router", "catching up");
    let [account, contact] = ["a@b", "c@d"].map(|jid| BareJid::parse(jid).expect("an address"));
    let node: NodeName = "n".parse().expect("a name");
    let id = NodeId::new(3, 4);
    let period = Period { first: 1, last: 2 };
    let absences = vec![Absence {
        node: node.clone(),
        process: Some(id),
        is_silent: true,
        period,
        company: vec![node.clone()],
        is_lasting: true,
        unnoticed_micros: 0,
        is_abrupt: false,
    }];
    let testimony = Testimony { node: node.clone(), absences: absences.clone() };
    test.check_encoding("absences", &COMPARE.sample(&testimony, &testimony));
    let debts = vec![Debt { node, period, is_swept: true, is_lasting: true }];
    let mut ledger = Ledger { absences, debts, deferred: Vec::new() };
    test.check_encoding("file", &postcard::to_vec(&ledger).expect("encoded"));
    ledger.remove_paid(true, |_| true);
    test.check_encoding("deferred debt", &postcard::to_vec(&ledger).expect("encoded"));
    let round = Round { number: 5, period, members: vec![id] };
    test.check_encoding("lead", &LEAD.sample(&(period, vec![id]), &true));
    test.check_encoding("open", &OPEN.sample(&(), &Some(period)));
    test.check_encoding("prepare", &PREPARE.sample(&round, &true));
    test.check_encoding("sweep", &SWEEP.sample(&round, &true));
    let messages = vec![PeriodMessage {
        dedup_id: DedupId::from_bits(6),
        micros: 7,
        message: Bytes::from_static(b"m"),
    }];
    let page = PeriodPage { messages, rest: Some(period), coverage: Coverage::Whole };
    let answer =
        ReadPage { page, occupants: vec![contact.clone().into()], coverage: Coverage::Whole };
    test.check_encoding("messages", &READ.sample(&(account.clone(), period), &Some(answer)));
    let partial = Some(ReadPage { coverage: Coverage::Partial, ..ReadPage::default() });
    test.check_encoding("partial messages", &READ.sample(&(account.clone(), period), &partial));
    test.check_encoding("settings", &PUSH_SETTINGS.sample(&(account.clone(), period), &true));
    let late = LateContacts { account, contacts: [(contact, true)].into() };
    test.check_encoding("contacts", &PUSH.sample(&(late, "v".to_owned()), &true));
    test.check_encoding("meeting", &MEETING.sample(&vec![id], &()));
    test.check_encoding("restored", &RESTORED.sample(&id, &()));
    test.finish();
}
