//! Personal Eventing Protocol (XEP-0163).

use crate::client::log_in;
use crate::support::Nodes;

#[test]
fn limits_and_removal_with_the_account() {
    let limits = "[xep.pep]\nnodes_max = 1\nitems_max = 100\nitem_bytes_max = \"50B\"\n\
                  bytes_max = \"2000B\"\n";
    let nodes = Nodes::start_with(1, limits);
    nodes.account("romeo", "secret");
    let mut romeo = log_in(&nodes.list[0], "romeo", "garden");
    let pubsub = |inside: &str| {
        format!("<pubsub xmlns='http://jabber.org/protocol/pubsub'>{inside}</pubsub>")
    };
    // ids of the maximum length, so that their keys do not fit into one change
    let id = |number: usize| format!("{number:03071}");
    let publish = |node: &str, number: usize, text: &str| {
        let item = format!("<item id='{}'><a xmlns='u'>{text}</a></item>", id(number));
        pubsub(&format!("<publish node='{node}'>{item}</publish>"))
    };
    let options = "<publish-options><x xmlns='jabber:x:data' type='submit'>\
                <field var='pubsub#max_items'><value>max</value></field></x></publish-options>";
    let first = publish("n", 0, "").replace("</pubsub>", &format!("{options}</pubsub>"));
    romeo.succeed("set", "", &first);
    for number in 1..=100 {
        romeo.succeed("set", "", &publish("n", number, ""));
    }
    let items = romeo.succeed("get", "", &pubsub("<items node='n'/>"));
    assert_eq!(items.matches("<item ").count(), 100);
    assert!(!items.contains(&id(0)) && items.contains(&id(1)), "the oldest item is deleted");
    romeo.fail("set", "", &publish("n", 1, &"x".repeat(50)), "not-acceptable");
    romeo.fail("set", "", &publish("m", 1, ""), "resource-constraint");
    for number in 101..=200 {
        let text = "x".repeat(20);
        let answer = romeo.request("set", "", &publish("n", number, &text));
        if answer.contains("<resource-constraint ") {
            break;
        }
        assert!(number < 200, "`bytes_max` is not enforced");
    }
    // a new account with the same name does not get the old data
    nodes.list[0].jabiru(&["user", "remove", "romeo@localhost"], "");
    nodes.account("romeo", "secret");
    let mut romeo = log_in(&nodes.list[0], "romeo", "garden");
    romeo.fail("get", "", &pubsub("<items node='n'/>"), "item-not-found");
    romeo.succeed("set", "", &publish("n", 7, ""));
    let items = romeo.succeed("get", "", &pubsub("<items node='n'/>"));
    assert_eq!(items.matches("<item ").count(), 1);
}
