//! The database commits a change after its request has got an error.

use super::*;
use crate::support::wait_for;

#[test]
fn late_change_of_a_roster_is_pushed() {
    let server = Postgres::start();
    let schema = Schema::at(&server.url());
    let nodes = start(1, &format!("{}wait_time_max = '2s'\n", schema.sections), &["romeo"]);
    let mut romeo = Person::online(&nodes.list[0], "romeo");
    romeo.roster();
    // a lock on the contact's row holds up its next change, and no other
    romeo.add_contact("juliet");
    let name = &schema.name;
    let row = server.begin(&format!(
        "UPDATE {name}.items SET details = details WHERE details->>'jid' = 'juliet@localhost'"
    ));
    let change =
        "<query xmlns='jabber:iq:roster'><item jid='juliet@localhost' name='Sun'/></query>";
    romeo.send(&format!("<iq type='set' id='change'>{change}</iq>"));
    let waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'transactionid'";
    wait_for("the statement waits", || server.sql(waiting) != "0");
    let table = server.begin(&format!("LOCK TABLE {name}.records"));
    assert!(romeo.hear_error("change").contains("type='wait'"));
    drop((row, table));
    romeo.hear("name='Sun'");
}
