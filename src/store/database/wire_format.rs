//! Checks that what nodes with a database send and store keeps its encoding. The expected bytes are
//! in `tests/wire/database`.

use jabiru_util::wire_format::WireFormatTest;
use serde::Serialize;

use super::lineage::{Lineage, Timeline};
use super::loading::CopyRequest;
use super::moving::MoveStep;
use super::owner_copy::{OwnerCopy, OwnerUpdate, Version};
use super::phase::MarkState;
use super::sql::owner_id;
use super::{DatabaseMark, LINEAGE, Phase};

fn encoded(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("plain data")
}

#[test]
fn encodings_stay() {
    let mut test = WireFormatTest::load("database", "database");
    let (from, to) = (Version { number: 1, change: -2 }, Version { number: 2, change: 3 });
    let rows = vec![(b"\x07a@b\0c".to_vec(), vec![9])];
    let update = OwnerUpdate { owner: "a@b".into(), from, to, rows };
    let mut copy = OwnerCopy::default();
    copy.apply(&update);
    copy.insert(b"\x06a@b".to_vec(), None);
    let request = CopyRequest { owner: "a@b".into(), may_load: true };
    test.check_encoding("request", &encoded(&request));
    test.check_encoding("copy", &encoded(&Some(copy)));
    test.check_encoding("update", &encoded(&Some(update)));
    let steps =
        [Phase::Embedded, Phase::Frozen, Phase::Moving, Phase::Database].map(MoveStep::Follow);
    test.check_encoding("steps", &encoded(&(steps, MoveStep::CatchUp)));
    let marks = [MarkState::Prepared, MarkState::Moved, MarkState::Claimed]
        .map(|state| DatabaseMark { id: "1f".into(), state });
    test.check_encoding("marks", &encoded(&marks));
    test.check_encoding("owner", &owner_id(b"a@b"));
    let mut lineage = Lineage::default();
    lineage.follow(Timeline { system: 1, accepted: 3, number: 4 });
    test.check_encoding("lineage", &encoded(&lineage));
    test.check_encoding("lineage-key", &LINEAGE.stored_key("", &()));
    test.finish();
}
