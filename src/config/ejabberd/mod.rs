//! Translates `ejabberd.yml` into the keys of `jabiru.toml`, for `jabiru init --from-ejabberd`.
//!
//! `yaml` reads the files into a `tree`. A file for each subject takes its keys from there and writes
//! to `output`. The `report` lists the whole tree, so a key that nothing has read is named too.
//!
//! A rule that cannot be expressed closes, and no data is deleted sooner than by ejabberd.
//!
//! The rules that cannot be expressed have these results:
//! - If `mod_register` is limited to some networks or names, or needs a CAPTCHA, registration is off. If its
//!   rule only denies a list of names, registration stays on for all other names.
//! - If a rule denies some users rooms, uploads or roster changes (`access`), archive preferences
//!   (`access_preferences`) or registering in rooms (`access_register`), that feature is off for all users
//!   of the domain. Roster changes are off in all domains.
//! - Only accounts that `access_create`, `access_persistent` and `access_mam` all allow can create rooms.
//!   With `regexp_room_id`, only administrators can.
//! - A client port whose `access` rule denies patterns or whole domains is not opened.
//!
//! Macros are resolved, including those from `EJABBERD_MACRO_` variables.

mod access;
mod authentication;
mod certificates;
mod components;
mod hosts;
mod listeners;
mod output;
mod registration;
mod report;
mod restrictions;
mod retention;
mod rooms;
mod services;
mod tree;
mod yaml;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::rc::Rc;

use jabiru_host::fs;
use jabiru_xmpp::jid::Domain;
use toml::Table;

use self::access::Rules;
use self::hosts::Host;
use self::listeners::Listeners;
use self::output::{Limit, Output, Unit};
use self::report::Report;
use self::tree::{Entry, Options};
use crate::config::source::{ConfigError, merge};

/// The folder beside `jabiru.toml` for the report, and for the copies of secrets and certificates.
pub(crate) const FILES_FOLDER: &str = "from-ejabberd";

/// The configuration of an ejabberd, in Jabiru's terms.
pub(crate) struct Translation {
    pub(crate) domains: Vec<Domain>,
    /// The content of each file that the keys name, by its relative path.
    pub(crate) files: BTreeMap<String, String>,
    pub(crate) report: Report,
    keys: Table,
}

impl Translation {
    /// Reads `path` and the files that it names. Nothing is written, started or connected.
    pub(crate) fn read(path: &Path) -> Result<Self, Vec<ConfigError>> {
        let mut folder = fs::absolute(path).unwrap_or_default();
        folder.pop();
        let document = yaml::read(path, &folder).map_err(|error| vec![error])?;
        let general = document.root.options();
        let names = general.list("hosts", "server.domains").into_iter();
        let names = names.filter_map(|it| it.parse("a domain", |text| Domain::parse(text).ok()));
        let mut served = BTreeSet::new();
        let domains = Vec::from_iter(names.filter(|name| served.insert(name.as_str().to_owned())));
        let mut output = Output::new(folder);
        translate(&general, &served, &mut output);
        let keys = output.finish(served.len());
        let report = Report::new(&document)?;
        if domains.is_empty() {
            return Err(vec![document.root.error("expected `hosts` with at least one domain")]);
        }
        let files = output.files.into_iter().map(|(content, path)| (path, content)).collect();
        Ok(Self { domains, files, report, keys })
    }

    pub(crate) fn has_certificate(&self) -> bool {
        self.keys.contains_key("tls")
    }

    /// The text of `jabiru.toml`: the keys of `base`, and the translated ones over them.
    pub(crate) fn configuration(&self, mut base: Table) -> String {
        merge(&mut base, self.keys.clone());
        let [first, last] =
            ["server", "domain"].map(|key| Table::from_iter(base.remove_entry(key)));
        format!(
            "# Translated from ejabberd: {FILES_FOLDER}/report.txt says what became of each key.\n\
             # The file reference.toml has all keys, and `jabiru check` names mistakes.\n\n\
             {first}\n{base}\n{last}"
        )
    }
}

fn translate<'a>(general: &Options<'a>, served: &'a BTreeSet<String>, output: &mut Output<'a>) {
    let rules = Rc::new(Rules::new(general, served));
    let hosts = Host::all(general, &rules, served);
    let mut listeners = Listeners::translate(general, &rules, &hosts, output);
    let mut taken = components::translate(&listeners.services, general, &rules, &hosts, output);
    taken.extend(served.iter().cloned());
    let closed = authentication::translate(&hosts, output);
    for host in &hosts {
        let has_federation = services::federation(host, listeners.has_federation, output);
        rooms::translate(host, has_federation, &mut taken, output);
        registration::translate(host, !closed.contains(host.name), output);
        retention::translate(host, output);
        services::built_in(host);
        services::sessions(host, output);
        services::strangers(host, output);
        services::spammer_list(host, output);
        services::discovery(host, output);
        services::call_relays(host, output);
        listeners.certificates.extend(certificates::named_in(&host.options));
    }
    services::administrators(&hosts, output);
    services::rosters(&hosts, output);
    services::api_version(&hosts, output);
    services::server_trust(&hosts, output);
    services::pubsub(&hosts, &taken, output);
    certificates::translate(listeners.certificates, output);
    certificates::translate_acme(general, output);
    translate_general(general, output);
}

fn translate_general<'a>(general: &Options<'a>, output: &mut Output<'a>) {
    let mut choose = |option, key, expected, choice: fn(&str) -> Option<&'static str>| {
        let entry = general.last(option).inspect(|entry| entry.take(key));
        if let Some(value) = entry.and_then(|entry| entry.parse(expected, choice)) {
            output.set(key, value);
        }
    };
    choose("loglevel", "log.level", "a level, such as info", |level| match level {
        "0" | "1" | "2" | "none" | "emergency" | "alert" | "critical" | "error" => Some("error"),
        "3" | "warning" => Some("warn"),
        "4" | "notice" | "info" => Some("info"),
        "5" | "debug" => Some("debug"),
        _ => None,
    });
    let expected = "acceptnew, closeold, closenew or setresource";
    choose("resource_conflict", "session_manager.conflict", expected, |action| match action {
        "acceptnew" | "closeold" => Some("replace"),
        "closenew" => Some("refuse"),
        "setresource" => Some("rename"),
        _ => None,
    });
    let origins = general.list("websocket_origin", "c2s.websocket.origins").into_iter();
    for origin in origins.filter_map(Entry::text).flat_map(str::split_whitespace) {
        output.push("c2s.websocket.origins", origin);
    }
    let interval = general.last("websocket_ping_interval").filter(|entry| !entry.is("0"));
    output.copy(interval, Limit("c2s.websocket.ping_interval", Unit::Seconds, 1..=3_600));
}
