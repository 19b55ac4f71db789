//! Translates `mod_register` and `mod_invites`.

use super::hosts::{Host, is_nobody, note_rule};
use super::output::{Limit, Output, Unit};
use super::tree::{Entry, Options, UNLIMITED};
use crate::config::Config;

/// The options of `mod_register`. Any other may be a mistyped restriction.
const OPTIONS: &str = "access access_from access_remove allow_modules captcha_protected ip_access \
    password_strength registration_watchers redirect_url welcome_message iqdisc";

const ENABLED: &str = "register.enabled";
const INVITERS: &str = "invitations.accounts";

/// `is_possible`: whether the host's authentication permits new accounts.
pub(super) fn translate<'a>(host: &Host<'a>, is_possible: bool, output: &mut Output<'a>) {
    let module = host.module("mod_register", "[register]");
    let is_loaded = module.is_some();
    let module = module.unwrap_or_default();
    if let Some(entry) = host.modules.last("mod_register").filter(|_| !is_possible) {
        entry.leave_out("CLOSED at hosts that have only guests, or whose auth_method is left out");
    }
    let is_allowed = allows_accounts(host, &module, output) && is_loaded && is_possible;
    let ways = module.take("allow_modules", ENABLED).map_or(vec!["all"], Entry::texts);
    let allows = |way| is_allowed && (ways.contains(&"all") || ways.contains(&way));
    let obstacles = [
        module.take("captcha_protected", ENABLED).filter(|captcha| captcha.is_on()),
        module.take("redirect_url", ENABLED).filter(|url| !url.is("")),
    ];
    obstacles.iter().for_each(|obstacle| note_rule(*obstacle, false, ENABLED));
    let is_open = allows("mod_register") && obstacles.iter().all(Option::is_none);
    output.set_for(host.name, ENABLED, is_open);
    output.set_for(host.name, "register.password_change", is_loaded);
    let can_remove = host.switch(module.get("access_remove"), "all", "register.removal");
    output.set_for(host.name, "register.removal", is_loaded && can_remove);
    let for_others = module.get("access_from");
    note_rule(for_others, is_nobody(&host.rules.grant(for_others, "none")), "[register]");

    let strength = module.get("password_strength");
    let bits = strength.and_then(|entry| entry.parse("a number", |it| it.parse::<f64>().ok()));
    if let Some(bits) = bits {
        // so many characters have this entropy even if all are digits
        let length = (bits / std::f64::consts::LOG2_10).ceil() as u64;
        let limit = Limit("register.password_characters_min", Unit::Count, 1..=256);
        output.set_for(host.name, limit.0, limit.fit(length.max(1), strength).1);
    }
    let welcome = module.joined("welcome_message");
    let parts = ["subject", "body"].map(|key| welcome.take(key, "register.welcome")?.text());
    let text = Vec::from_iter(parts.into_iter().flatten()).join("\n");
    if !text.trim().is_empty() {
        output.set_for(host.name, "register.welcome", text.trim().replace("@HOST@", "{domain}"));
    }
    let pause = host.options.last("registration_timeout");
    if let Some(pause) = pause {
        pause.needless("registration is off");
    }
    if is_open {
        let (count, seconds) = match pause.and_then(Entry::seconds).unwrap_or(600) {
            UNLIMITED => (UNLIMITED, 1),
            seconds => (1, seconds),
        };
        output.raise(count, None, Limit("register.per_address_max", Unit::Count, 1..=1_000_000));
        let interval = Limit("register.per_address_interval", Unit::Seconds, 1..=30 * 86_400);
        output.raise(seconds, pause, interval);
    }
    invitations(host, allows("mod_invites"), output);
}

/// Applies the rules that hold for all ways to an account. Names that they deny become reserved.
fn allows_accounts<'a>(host: &Host<'a>, module: &Options<'a>, output: &mut Output<'a>) -> bool {
    let access = module.get("access");
    let names = host.rules.grant(access, "all");
    let mut is_allowed = names.allows_others_of(host.name);
    note_rule(access, is_allowed || is_nobody(&names), ENABLED);
    if names.denied_names(host.name).next().is_some() {
        let mut reserved = Config::default().register.reserved;
        reserved.extend(names.denied_names(host.name).map(str::to_owned));
        output.set_for(host.name, "register.reserved", reserved);
    }
    let ip_access = module.get("ip_access");
    let addresses = host.rules.grant(ip_access, "all");
    note_rule(ip_access, addresses.remote || is_nobody(&addresses), ENABLED);
    for unknown in module.0.iter().filter(|it| !OPTIONS.split(' ').any(|name| name == it.key)) {
        unknown.leave_out("CLOSED: this option is unknown, so registration is off");
        is_allowed = false;
    }
    is_allowed && addresses.remote
}

fn invitations<'a>(host: &Host<'a>, is_allowed: bool, output: &mut Output<'a>) {
    let module = host.module("mod_invites", "[invitations]").unwrap_or_default();
    let access = module.get("access_create_account");
    let grant = host.rules.grant(access, "none");
    let admins = host.rules.administrators();
    let (inviters, is_exact) = if !is_allowed || is_nobody(&grant) {
        ("nobody", is_nobody(&grant))
    } else if grant.allows_all_of(host.name) {
        ("users", true)
    } else if admins.allowed_accounts().all(|admin| grant.allows_account(admin)) {
        ("admins", grant.is_list() && grant.allowed_accounts().eq(admins.allowed_accounts()))
    } else {
        ("nobody", false)
    };
    note_rule(access, is_exact, INVITERS);
    output.set_for(host.name, INVITERS, inviters);
    let count = Limit("invitations.per_user_max", Unit::Count, 1..=1_000);
    output.copy_for(host.name, module.get("max_invites"), count);
    let time = Limit("invitations.keep", Unit::Seconds, 60..=366 * 86_400);
    output.copy_for(host.name, module.get("token_expire_seconds"), time);
}
