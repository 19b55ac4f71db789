//! Finds the rules that no key can express or close. While a file has one, the ports of clients stay
//! closed, so that the operator decides to do without it.

use super::hosts::Host;
use super::tree::Entry;

/// Reports each such rule, and returns whether there is one.
pub(super) fn close_clients(hosts: &[Host<'_>]) -> bool {
    let all = Vec::from_iter(hosts.iter().flat_map(inexpressible));
    for (entry, reason) in &all {
        entry.leave_out(&format!("CLOSED: {reason}, so no port of clients is open"));
    }
    !all.is_empty()
}

/// The rules, each with what Jabiru does instead.
fn inexpressible<'a>(host: &Host<'a>) -> Vec<(&'a Entry, &'static str)> {
    let mut found = Vec::new();
    let mut add = |entry: Option<&'a Entry>, reason| found.extend(entry.map(|it| (it, reason)));
    let option = |module, key| host.option(module, key).inspect(|it| it.needless("built in"));
    for module in ["mod_filter", "mod_isolation"] {
        add(host.modules.last(module), "Jabiru does not filter stanzas between accounts");
    }
    let clears = option("mod_mam", "clear_archive_on_room_destroy");
    add(clears.filter(|it| !it.is_on()), "a room's archive would be deleted with the room");
    let drops = option("mod_block_strangers", "drop").is_none_or(Entry::is_on);
    let captcha = option("mod_block_strangers", "captcha").filter(|it| drops && it.is_on());
    add(captcha, "subscription requests would need no CAPTCHA");

    let has_pep = option("mod_pubsub", "plugins").is_some_and(|it| it.texts().contains(&"pep"));
    let creation = host.option("mod_pubsub", "access_createnode");
    if has_pep && !host.rules.grant(creation, "all").allows_all_of(host.name) {
        add(creation, "each account could create its own PEP nodes");
    }
    let forced = option("mod_pubsub", "force_node_config").into_iter();
    let forced = forced.flat_map(|all| all.options().0).map(|node| (node, true));
    let defaults = option("mod_pubsub", "default_node_config").map(|all| (all, false));
    for (node, is_forced) in forced.chain(defaults) {
        node.needless("");
        for entry in node.options().0 {
            if node.key == "storage:bookmarks" && entry.is("whitelist") {
                entry.needless("these bookmarks are always private");
            } else if protects_items(entry, is_forced) {
                add(Some(entry), "a node would have only the options that its owner sets");
            } else {
                entry.leave_out("a node has the options that its owner sets");
            }
        }
    }
    found
}

/// Whether a node without this option could admit more users, or drop items sooner.
fn protects_items(option: &Entry, is_forced: bool) -> bool {
    match &*option.key {
        "access_model" => !option.is("open"),
        "publish_model" => is_forced && !option.is("open"),
        "subscribe" => !option.is_on(),
        "max_items" => !option.is("0") && !option.is("1"),
        "persist_items" => is_forced && option.is_on(),
        "item_expire" | "roster_groups_allowed" => is_forced,
        _ => false,
    }
}
