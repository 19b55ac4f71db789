//! The commands of `jabiru ctl` for shared groups.

use jabiru_features::shared_groups::of_domain::DomainGroups;
use jabiru_features::shared_groups::operations::{add_members, remove_members};
use jabiru_util::terminal::single_line;
use jabiru_xmpp::jid::BareJid;

use super::{
    CtlResult, account_address, check_served, error_text, ignore_missing, output_lines, parse_list,
    without_output,
};
use crate::Admin;

pub(super) async fn run(admin: &Admin, name: &str, arguments: &[&str]) -> CtlResult {
    let of = |host| {
        check_served(admin, host)?;
        DomainGroups::read(&admin.modules, host).map_err(error_text)
    };
    match (name, arguments) {
        ("srg_list", &[host]) => Ok(output_lines(of(host)?.names().into_iter())),
        ("srg_create", &[group, host, label, description, display]) => {
            // older versions of ejabberd separate the names by `\n`
            let display = parse_list(&display.replace("\\n", ";").replace('\n', ";"));
            without_output(of(host)?.set(group, label, description, &display).await)
        }
        ("srg_delete", &[group, host]) => ignore_missing(of(host)?.remove(group).await),
        ("srg_get_info", &[group, host]) => Ok(info(&of(host)?, group)),
        ("srg_get_members", &[group, host]) => {
            let groups = of(host)?;
            let accounts = groups.get(group).into_iter().flat_map(|group| group.accounts.keys());
            Ok(output_lines(accounts.map(BareJid::as_str)))
        }
        ("srg_user_add", &[user, host, group, group_host]) => {
            let group = of(group_host)?.full_name(group);
            without_output(add_members(&admin.modules, &group, &[member(user, host)]).await)
        }
        ("srg_user_del", &[user, host, group, group_host]) => {
            let group = of(group_host)?.full_name(group);
            ignore_missing(remove_members(&admin.modules, &group, &[member(user, host)]).await)
        }
        _ => Err(format!("Error: unknown command '{name}'.\n")),
    }
}

fn info(groups: &DomainGroups<'_>, name: &str) -> String {
    let Some(group) = groups.get(name) else { return String::new() };
    let seen = match &group.sees {
        Some(sees) => Vec::from_iter(sees.iter().map(|seen| groups.short_name(seen))).join(","),
        None => name.to_owned(),
    };
    let description = single_line(&group.description);
    format!("label\t{}\ndisplayed_groups\t{seen}\ndescription\t{description}\n", group.label)
}

/// The account `user@host`, or the whole domain `host` if `user` is `@all@`.
fn member(user: &str, host: &str) -> String {
    if user == "@all@" { host.to_owned() } else { account_address(user, host) }
}
