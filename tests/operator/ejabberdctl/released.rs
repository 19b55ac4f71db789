//! `jabiru ctl` keeps its released output, which is that of Debian's `ejabberdctl`.

use jabiru::sasl::hash::HashFunction;

use super::server::{Ejabberd, NODE};
use super::{jabiru_ctl, read};
use crate::support::raw::Raw;
use crate::support::{DOMAIN, Nodes, wait_for};

/// The sorted lines, with a placeholder for each time.
fn sorted(text: &str) -> Vec<String> {
    let is_time =
        |field: &str| field.len() >= 20 && field.ends_with('Z') && field.starts_with("20");
    let line = |line: &str| {
        let fields = line.split('\t').map(|field| if is_time(field) { "TIME" } else { field });
        fields.collect::<Vec<_>>().join("\t")
    };
    let mut lines: Vec<String> = text.lines().map(line).collect();
    lines.sort();
    lines
}

#[test]
fn output_and_exit_codes_match_ejabberdctl() {
    let nodes = Nodes::start(1);
    let ejabberd = Ejabberd::start(&read("tests/operator/ejabberdctl/ejabberd.yml"));
    let compare = |line: &str| {
        let args: Vec<&str> = line.split('|').collect();
        let ours = jabiru_ctl(&nodes, &args);
        let (code, theirs) = ejabberd.ctl(&args);
        let theirs = theirs.replace(NODE, "n0").replace("ejabberd 23.01-1", "SERVER");
        // ejabberd stores no value for a contact without a pending request
        let theirs = theirs.replace("\tundefined\t", "\tnone\t");
        assert_eq!((ours.0, sorted(&ours.1)), (code, sorted(&theirs)), "{line}");
    };
    for line in [
        "status",
        "register|romeo|localhost|secret",
        "register|romeo|localhost|secret",
        "register|romeo|nowhere|secret",
        "register|a b|localhost|secret",
        "register|x|localhost|",
        "register|juliet|localhost|secret",
        "registered_users|localhost",
        "registered_users|nowhere",
        "registered_vhosts",
        "check_account|romeo|localhost",
        "check_account|nobody|localhost",
        "check_password|romeo|localhost|secret",
        "check_password|romeo|localhost|wrong",
        "change_password|nobody|localhost|new",
        "change_password|juliet|localhost|",
        "get_last|romeo|localhost",
        "get_last|nobody|localhost",
        "connected_users_number",
    ] {
        compare(line);
    }
    let clients = [("romeo", "garden"), ("juliet", "home")].map(|(user, resource)| {
        [ejabberd.connect(), Raw::direct(&nodes.list[0])].map(|mut raw| {
            raw.scram_by((HashFunction::Sha1, "SCRAM-SHA-1"), DOMAIN, (user, "secret"), resource);
            raw.send(b"<presence/>");
            raw.read_until("<presence");
            raw
        })
    });
    for line in [
        "connected_users",
        "connected_users_number",
        "connected_users_vhost|localhost",
        "user_resources|romeo|localhost",
        "num_resources|romeo|localhost",
        "stats|registeredusers",
        "stats|onlineusers",
        "stats_host|onlineusers|other.localhost",
        "get_last|romeo|localhost",
        "kick_session|juliet|localhost|home|go away",
        "kick_user|romeo|localhost",
        "kick_user|nobody|localhost",
    ] {
        compare(line);
    }
    // ejabberd answers before it has ended the sessions
    wait_for("the sessions have ended", || {
        ejabberd.ctl(&["connected_users_number"]).1.trim() == "0"
    });
    for line in [
        "connected_users",
        "add_rosteritem|juliet|localhost|romeo|localhost|Romy|Friends;Montague|both",
        "get_roster|juliet|localhost",
        "get_roster|romeo|localhost",
        "delete_rosteritem|juliet|localhost|romeo|localhost",
        "get_roster|juliet|localhost",
        "send_message|chat|juliet@localhost|romeo@localhost||hello",
        "create_room|hall|conference.localhost|localhost",
        "create_room|hall|conference.localhost|localhost",
        "create_room|hall|nowhere|localhost",
        "set_room_affiliation|hall|conference.localhost|romeo@localhost|owner",
        "set_room_affiliation|hall|conference.localhost|romeo@localhost|king",
        "set_room_affiliation|cellar|conference.localhost|romeo@localhost|owner",
        "muc_online_rooms|global",
        "muc_online_rooms|conference.localhost",
        "destroy_room|hall|conference.localhost",
        "destroy_room|hall|conference.localhost",
        "muc_online_rooms|global",
        "get_offline_count|romeo|localhost",
        "get_offline_count|juliet|localhost",
        "get_vcard|romeo|localhost|FN",
        "set_vcard|romeo|localhost|FN|Romeo <3",
        "set_vcard|romeo|localhost|URL|example.org",
        "get_vcard|romeo|localhost|FN",
        "get_vcard|romeo|localhost|EMAIL",
        "srg_create|bots|localhost|Bots|Robots|bots",
        "srg_create|staff|localhost|Staff|All of us|staff",
        "srg_create|staff|localhost|Our staff|All of us|staff\\nbots",
        "srg_create|quiet|localhost|Quiet||",
        "srg_list|localhost",
        "srg_delete|quiet|localhost",
        "srg_user_add|romeo|localhost|staff|localhost",
        "srg_user_add|romeo|localhost|staff|localhost",
        "srg_get_members|staff|localhost",
        "srg_get_members|none|localhost",
        "srg_user_del|romeo|localhost|staff|localhost",
        "srg_user_del|romeo|localhost|staff|localhost",
        "srg_get_members|staff|localhost",
        "srg_delete|staff|localhost",
        "srg_delete|staff|localhost",
        "srg_delete|bots|localhost",
        "srg_list|localhost",
        "reload_config",
        "ban_account|romeo|localhost|spam",
        "check_password|romeo|localhost|secret",
        "unregister|romeo|localhost",
        "unregister|romeo|localhost",
        "unregister|romeo|nowhere",
        "delete_old_messages|30",
        "delete_old_mam_messages|chat|30",
        "delete_old_mam_messages|all|30",
        "delete_old_users|1000",
        "delete_old_users|0",
        "registered_users|localhost",
    ] {
        compare(line);
    }
    drop(clients);
}
