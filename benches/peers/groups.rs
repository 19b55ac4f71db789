//! Measures chat rooms and publish-subscribe: many recipients, and many members. Archives are on.
//!
//! `room` fills a room and measures the last entries; `publish` subscribes accounts to a node. Both then
//! count the deliveries for each second of CPU time, of texts that are sent singly or several at once. Each
//! client has its own connection, and checks that it gets every text once and in order. A single text
//! takes one `send` for each recipient, and so does the presence of a client that enters.
//!
//! `members` measures the change of one member in a small group and in a large one.

use std::fs;

use serde_json::Value;

use crate::ejabberd::{self, Ejabberd};
use crate::prosody::{self, Prosody};
use crate::server::{Service, write};
use crate::table::Table;
use crate::{SOURCES, Setup, cap_to_file_limit, support};

const ROOMS: &str = "conference.localhost";
const OCCUPANTS: usize = 1_000;
const SUBSCRIBERS: usize = 10_000;

/// The sizes of the groups in which one member is changed.
const MEMBERS: [usize; 2] = [250, 100_000];

/// The modules of ejabberd. Its rooms have at most 200 occupants by default.
const EJABBERD_MODULES: &str = "  mod_muc: { max_users: 2000, max_users_presence: 2000, \
    default_room_options: { max_users: 2000, mam: true } }\n\
    \x20 mod_pubsub: { plugins: [flat] }\n";

/// Logins are not measured here, and hashing 10,000 passwords would take the peers minutes.
const EJABBERD_PASSWORDS: &str = "host_config: { localhost: { auth_password_format: plain } }\n";

const PROSODY: &str = "authentication = \"internal_plain\"\n\
    Component \"conference.localhost\" \"muc\"\nmodules_enabled = { \"muc_mam\" }\n\
    Component \"pubsub.localhost\" \"pubsub\"\nadmins = { \"load0@localhost\" }\n\
    storage = { pubsub_nodes = \"forgetful\" }\n";

/// Prosody writes all subscribers of a node for each new one, which would take minutes. This storage
/// drops them. Publications do not use it.
const PROSODY_STORAGE: &str = "local nothing = function() end\n\
    local store = { get = nothing, set = function() return true end, \
    users = function() return nothing end }\n\
    module:provides('storage', { open = function() return store end })\n";

/// Starts one node of each server. They stop when the first value is dropped.
fn start() -> (Vec<Box<dyn Service>>, Setup) {
    let setup = Setup { has_archives: true, ..Setup::new() };
    let (folder, tls) = (setup.folder.path(), support::tls());
    let extra = [EJABBERD_MODULES, ejabberd::ARCHIVES, EJABBERD_PASSWORDS].concat();
    let certificate = setup.write_certificate_file();
    let ejabberd = Ejabberd::start_with(setup.placements(1), folder, &certificate, &extra);
    ejabberd.speed_up_archives();
    let (chain, key) = (tls.join("cert.pem"), tls.join("key.pem"));
    let extra = [prosody::ARCHIVES, PROSODY].concat();
    fs::create_dir_all(folder.join("prosody")).expect("writable");
    write(&folder.join("prosody/mod_storage_forgetful.lua"), PROSODY_STORAGE);
    let prosody = Prosody::start(setup.wrapper(), folder, &chain, &key, &extra);
    let mut services = vec![setup.ours(1), Box::new(ejabberd), Box::new(prosody)];
    if std::env::var_os("JABIRU_WITHOUT_PROSODY").is_some() {
        services.pop();
    }
    services.extend(setup.previous_build(1));
    (services, setup)
}

/// Creates `users` accounts, and runs the load generator with them. It makes all runs, because
/// filling a room or a node takes longer than they do.
fn load(setup: &Setup, service: &dyn Service, users: usize, command: &str) -> Value {
    let users = ["--users", &users.to_string(), "--sources", SOURCES];
    setup.load("register", service, false, &users);
    // Jabiru offers PLAIN only with TLS
    let mechanism = if service.name().starts_with("Jabiru") { "scram1" } else { "plain" };
    let command = format!("{command} --mechanism {mechanism} --rounds {}", setup.runs);
    let words: Vec<&str> = command.split(' ').chain(users).collect();
    setup.load(words[0], service, false, &words[1..])
}

fn add_deliveries(table: &mut Table, to: &str, service: &dyn Service, results: &Value) {
    let row = format!("deliveries to {to} a CPU second");
    table.add(&format!("{row}, singly"), service.name(), &results["deliveries_a_cpu_second"]);
    table.add(&format!("{row}, 20 at once"), service.name(), &results["in_bursts"]);
    table.add_kernel_share(&format!("single deliveries to {to}"), service.name(), results);
}

/// Runs the part `room`.
pub fn room(_: &Setup, table: &mut Table) {
    let (services, setup) = start();
    for service in services {
        let results = load(&setup, &*service, OCCUPANTS, &format!("room --service {ROOMS}"));
        let room = format!("a room of {OCCUPANTS}");
        let row = format!("entering {room}, ms of CPU");
        table.add(&row, service.name(), &results["entry_cpu_milliseconds"]);
        add_deliveries(table, &room, &*service, &results);
    }
}

/// Runs the part `publish`.
pub fn publish(_: &Setup, table: &mut Table) {
    let ((services, setup), count) = (start(), cap_to_file_limit(SUBSCRIBERS));
    for service in services {
        let results = load(&setup, &*service, count, "publish --service pubsub.localhost");
        add_deliveries(table, &format!("{count} subscribers"), &*service, &results);
    }
}

/// Runs the part `members`.
pub fn members(_: &Setup, table: &mut Table) {
    let (services, setup) = start();
    for service in services {
        for count in MEMBERS {
            let (name, mut added) = (format!("of{count}"), count);
            if service.name() == "Prosody" {
                write_room_of_prosody(&setup, &name, std::mem::take(&mut added));
            }
            let command = format!("members --service {ROOMS} --name {name} --members {added}");
            let results = load(&setup, &*service, 2, &command);
            let row = format!("changing one of {count} members, ms of CPU");
            table.add(&row, service.name(), &results["change_cpu_milliseconds"]);
        }
    }
}

/// Prosody takes one member for each request, and then writes all of them: filling would take hours.
fn write_room_of_prosody(setup: &Setup, name: &str, count: usize) {
    let folder = setup.folder.path().join("prosody/data/conference%2elocalhost/config");
    fs::create_dir_all(&folder).expect("writable");
    let member = |number| format!("[\"member{number}@localhost\"] = \"member\";\n");
    let room = format!(
        "return {{ _jid = \"{name}@{ROOMS}\"; _data = {{ persistent = true }};\n\
         [\"load0@localhost\"] = \"owner\";\n{} }};\n",
        String::from_iter((0..count).map(member))
    );
    write(&folder.join(format!("{name}.dat")), &room);
}
