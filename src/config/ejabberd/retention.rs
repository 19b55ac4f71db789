//! Translates what decides how long data stays: archives, offline messages, uploads and unused
//! accounts. Where ejabberd has no limit, the key gets the largest value that Jabiru allows.

use super::access::domain_of;
use super::hosts::{Host, note_rule};
use super::output::Unit::{Bytes, Count, Seconds};
use super::output::{Limit, Output};
use super::tree::{Entry, UNLIMITED};

pub(super) fn translate<'a>(host: &Host<'a>, output: &mut Output<'a>) {
    archives(host, output);
    offline_messages(host, output);
    uploads(host, output);
    if let Some(rule) = host.rules.definition("protect_old_users") {
        rule.take("storage.never_purged");
        let grant = host.rules.widest_grant(&rule.key);
        let accounts = grant.allowed_accounts().filter(|account| domain_of(account) == host.name);
        let whole = grant.allows_others_of(host.name).then_some(host.name);
        output.set_for(host.name, "storage.never_purged", Vec::from_iter(accounts.chain(whole)));
        if whole.is_some() && (grant.is_inexact || !grant.allows_all_of(host.name)) {
            rule.leave_out("storage.never_purged cannot express this, and keeps all accounts");
        }
    }
}

fn archives<'a>(host: &Host<'a>, output: &mut Output<'a>) {
    output.set("archive.keep", "100y");
    output.set("archive.messages_max", 10_000_000);
    // it counts over the time of `keep`, so it would silence a sender for good
    output.set("archive.sender_bytes_max", "0B");
    let module = host.module("mod_mam", "[archive]");
    output.set_for(host.name, "archive.enabled", module.is_some());
    let module = module.unwrap_or_default();
    let key = "archive.preference_changes";
    output.set_for(host.name, key, host.switch(module.get("access_preferences"), "all", key));
    let default = module.take("default", "archive.default");
    let default = default.and_then(|entry| entry.one_of(&["always", "never", "roster"]));
    output.set_for(host.name, "archive.default", default.unwrap_or("never"));
    if let Some(entry) = module.take("request_activates_archiving", "").filter(|it| it.is_on()) {
        entry.leave_out("archive.default also applies before a client's first request");
    }
}

fn offline_messages<'a>(host: &Host<'a>, output: &mut Output<'a>) {
    let Some(module) = host.module("mod_offline", "[session_manager]") else {
        return output.set_for(host.name, "storage.without_offline_store", vec![host.name]);
    };
    let option = module.get("access_max_user_messages");
    let count = host.rules.largest(option, "max_user_offline_messages").unwrap_or(UNLIMITED);
    output.raise(
        count,
        option,
        Limit("session_manager.offline_messages_max", Count, 0..=1_000_000),
    );
    output.set("session_manager.offline_bytes_max", "1GiB");
}

fn uploads<'a>(host: &Host<'a>, output: &mut Output<'a>) {
    let quota = host.module("mod_http_upload_quota", "[upload]").unwrap_or_default();
    let max_days = quota.get("max_days");
    // ejabberd refuses 0; it is meant as "no limit"
    let days = max_days.and_then(Entry::number).filter(|days| *days > 0).unwrap_or(UNLIMITED);
    let keep = Limit("upload.keep", Seconds, 3_600..=3_660 * 86_400);
    output.raise(days.saturating_mul(86_400), max_days, keep);
    // above this size the oldest files would be deleted; `free_bytes_min` still protects the disk
    output.set("upload.bytes_max", "1048576GiB");
    let Some(module) = host.module("mod_http_upload", "[upload]") else {
        return output.set_for(host.name, "upload.enabled", false);
    };
    let by_service = module.get("append_module_config");
    note_rule(by_service, false, "upload.enabled");
    let is_on = host.switch(module.get("access"), "local", "upload.enabled");
    if !is_on && module.get("access").is_none() {
        note_rule(host.modules.last("mod_http_upload"), false, "upload.enabled");
    }
    output.set_for(host.name, "upload.enabled", is_on && by_service.is_none());
    if let Some(entry) = module.take("rm_on_unregister", "").filter(|entry| !entry.is_on()) {
        entry.leave_out("CLOSED: files are deleted with their account, so register.removal is off");
        output.set_for(host.name, "register.removal", false);
    }
    let max_size = module.get("max_size");
    if let Some(size) = max_size.and_then(Entry::number) {
        let limit = Limit("upload.file_bytes_max", Bytes, 1..=16 << 30);
        let (size, value) = limit.fit(size, max_size);
        output.set_for(host.name, limit.0, value.clone());
        // a day's quota must hold one file
        if size > 1 << 30 {
            output.set_for(host.name, "upload.account_bytes_per_day_max", value);
        }
    }
    let Some(put_url) = module.take("put_url", "upload.url") else { return };
    let url = host.expand(put_url.text().unwrap_or_default());
    let url = url.parse::<hyper::Uri>().ok().filter(|url| url.scheme_str() == Some("https"));
    let is_external = module.get("external_secret").is_some_and(|secret| !secret.is(""));
    match url.as_ref().and_then(|url| Some((url.authority()?, url.path()))) {
        _ if is_external => put_url.leave_out("the nodes store the files, or [upload.s3]"),
        Some((authority, path)) => {
            output.set_for(host.name, "upload.url", format!("https://{authority}"));
            if path.trim_matches('/') != "upload" {
                put_url.leave_out("upload.url has its host, but new files are below /upload");
            }
        }
        None => put_url.leave_out("upload.url must be an HTTPS address"),
    }
}
