//! Translates `auth_method`, the options of each method, and `disable_sasl_mechanisms`.

use std::collections::{BTreeMap, BTreeSet};

use jabiru_accounts::auth::AuthServices;
use jabiru_host::fs;
use jabiru_xmpp::jid::Domain;
use toml::{Table, Value};

use super::hosts::{Host, is_nobody};
use super::output::{Limit, Output, Unit, table};
use super::tree::Entry;
use super::yaml::read_text;
use crate::config::SaslSection;

/// The methods by which ejabberd stores the passwords itself.
const INTERNAL: [&str; 4] = ["internal", "mnesia", "sql", "odbc"];

/// Returns the hosts at which nobody may register: they have only guests, or some of their accounts
/// are unknown here, so that a stranger could take their names.
pub(super) fn translate<'a>(hosts: &[Host<'a>], output: &mut Output<'a>) -> BTreeSet<&'a str> {
    let mut closed = BTreeSet::new();
    let mut sections = BTreeMap::<String, (Table, Vec<&str>)>::new();
    for host in hosts {
        let mut methods = host.options.list("auth_method", "");
        if methods.extract_if(.., |method| method.is("anonymous")).count() > 0 {
            let protocol = host.options.last("anonymous_protocol");
            match protocol.inspect(|protocol| protocol.take("guests.enabled")) {
                Some(one) if one.is("login_anon") => one.leave_out("guests need SASL ANONYMOUS"),
                _ => output.set_for(host.name, "guests.enabled", true),
            }
            closed.extend(methods.is_empty().then_some(host.name));
        }
        let is_internal = |method: &Entry| INTERNAL.iter().any(|name| method.is(name));
        let jwt_only = host.options.last("jwt_auth_only_rule").inspect(|it| it.take("[auth.jwt]"));
        let needs_jwt = !is_nobody(&host.rules.grant(jwt_only, "none"));
        let chosen = methods.iter().position(|it| needs_jwt && it.is("jwt")).unwrap_or(0);
        if methods.iter().all(|method| is_internal(method)) {
            continue;
        }
        let method = methods.remove(chosen);
        for other in methods {
            other.leave_out("CLOSED: a domain has one source of accounts; registration is off");
            closed.insert(host.name);
        }
        let service = match method.text().unwrap_or_default() {
            _ if is_internal(method) => continue,
            "ldap" => ldap(host, output).map(|keys| ("ldap", keys)),
            "external" => program(host).map(|keys| ("program", keys)),
            "jwt" => jwt(host, output).map(|keys| ("jwt", keys)),
            _ => Err("Jabiru does not have this method"),
        };
        match service {
            Ok((kind, keys)) => {
                let mut section = table([(kind, keys.into())]);
                section.extend(cache_time(host).map(|time| ("cache_time".into(), time)));
                let same =
                    sections.entry(format!("{kind} {section}")).or_insert((section, Vec::new()));
                same.1.push(host.name);
            }
            Err(reason) => {
                method.leave_out(&format!(
                    "CLOSED: {reason}. Its accounts need a section [[auth]]; registration is off"
                ));
                closed.insert(host.name);
            }
        }
    }
    mechanisms(hosts, !sections.is_empty(), output);
    for (mut section, domains) in sections.into_values() {
        section.insert("domains".into(), domains.into());
        output.push("auth", section);
    }
    closed
}

fn cache_time(host: &Host<'_>) -> Option<Value> {
    let limit = Limit("auth.cache_time", Unit::Seconds, 0..=30 * 86_400);
    let option = |key| host.options.last(&format!("auth_{key}")).or(host.options.last(key));
    if let Some(off) = option("use_cache").filter(|entry| !entry.is_on()) {
        return Some(limit.fit(0, Some(off)).1);
    }
    let time = option("cache_life_time")?;
    Some(limit.fit(time.seconds()?, Some(time)).1)
}

fn ldap(host: &Host<'_>, output: &mut Output<'_>) -> Result<Table, &'static str> {
    let options = &host.options;
    let entry = |key| options.last(key).inspect(|entry| entry.take("[auth.ldap]"));
    let text = |key| entry(key).and_then(Entry::text).unwrap_or_default();
    if options.last("ldap_dn_filter").is_some_and(|filter| !filter.items().is_empty()) {
        return Err("ldap_dn_filter cannot be expressed; see group_filter");
    }
    let uids = options.list("ldap_uids", "[auth.ldap]");
    uids.iter().skip(1).for_each(|uid| uid.leave_out("only the first attribute names accounts"));
    let (attribute, format) = match uids.first().map(|uid| (&*uid.key, uid.scalar.as_deref())) {
        Some(("" | "ldap_uids", Some(attribute))) => (attribute, "%u"),
        Some((attribute, format)) => (attribute, format.unwrap_or("%u")),
        None => ("uid", "%u"),
    };
    if !["%u", "%u@%d", &format!("%u@{}", host.name)].contains(&format) {
        return Err("the attribute of ldap_uids must have the user name or the address");
    }
    let filter = match text("ldap_filter").trim() {
        "" => format!("({attribute}={format})"),
        filter => format!("(&({attribute}={format}){filter})"),
    };
    let encryption = entry("ldap_encrypt").and_then(|it| it.one_of(&["none", "tls", "starttls"]));
    let (scheme, port) = if encryption == Some("tls") { ("ldaps", 636) } else { ("ldap", 389) };
    let port = entry("ldap_port").and_then(Entry::number).unwrap_or(port);
    let names = |key| options.list(key, "[auth.ldap]").into_iter().filter_map(Entry::text);
    let mut servers = Vec::from_iter(names("ldap_servers"));
    servers.extend(servers.is_empty().then_some("localhost"));
    let servers = servers.into_iter().chain(names("ldap_backups")).map(|name| {
        let name = if name.contains(':') { format!("[{name}]") } else { name.to_owned() };
        format!("{scheme}://{name}:{port}")
    });
    let mut keys = table([
        ("servers", Vec::from_iter(servers).into()),
        ("start_tls", (encryption == Some("starttls")).into()),
        ("base", text("ldap_base").into()),
        ("filter", filter.replace("%u", "{name}").replace("%d", "{domain}").into()),
        ("name_attribute", attribute.into()),
    ]);
    if !text("ldap_rootdn").is_empty() {
        let file = entry("ldap_password").and_then(|it| output.secret_file("ldap.password", it));
        keys.insert("password_file".into(), file.ok_or("ldap_password is not usable")?.into());
        keys.insert("bind_dn".into(), text("ldap_rootdn").into());
    }
    if let Some(verify) = entry("ldap_tls_verify").filter(|verify| !verify.is("hard")) {
        verify.leave_out("the directory's certificate is always verified");
    }
    if let Some(file) = entry("ldap_tls_cacertfile") {
        let pem = read_named(file, output).ok_or("ldap_tls_cacertfile cannot be read")?;
        keys.insert("ca_file".into(), output.file("ldap-ca.pem", &pem).into());
    }
    Ok(keys)
}

fn read_named(file: &Entry, output: &Output<'_>) -> Option<String> {
    let path = output.source_folder.join(file.text()?);
    fs::is_file(&path).then(|| read_text(&path).ok())?
}

/// Whether `jabiru check` accepts this service. Nothing is started or connected.
fn is_usable(host: &Host<'_>, kind: &str, keys: &Table) -> bool {
    let section = table([(kind, keys.clone().into())]).try_into();
    let domains = Vec::from_iter(Domain::parse(host.name));
    section.is_ok_and(|section| AuthServices::new(&[section], &domains).is_ok())
}

fn program(host: &Host<'_>) -> Result<Table, &'static str> {
    let entry = host.options.last("extauth_program").ok_or("extauth_program is missing")?;
    let line = entry.text().unwrap_or_default();
    // ejabberd gives the line to a shell
    let is_plain = line.chars().all(|c| c.is_alphanumeric() || " /._-".contains(c));
    let command =
        if is_plain { line.split_whitespace().collect() } else { vec!["/bin/sh", "-c", line] };
    let mut keys = table([("command", command.into())]);
    if !is_usable(host, "program", &keys) {
        return Err("extauth_program is not on this machine");
    }
    entry.take("auth.program.command");
    let pool = host.options.last("extauth_pool_size").or(host.options.last("extauth_instances"));
    if let Some(size) = pool.and_then(Entry::number) {
        let limit = Limit("processes_max", Unit::Count, 1..=100);
        keys.insert(limit.0.into(), limit.fit(size, pool).1);
    }
    Ok(keys)
}

fn jwt(host: &Host<'_>, output: &mut Output<'_>) -> Result<Table, &'static str> {
    let file = host.options.last("jwt_key").ok_or("jwt_key is missing")?;
    let text = read_named(file, output).ok_or("jwt_key cannot be read")?;
    let json: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
    let key = json.pointer("/keys/0").unwrap_or(&json);
    let field = |name| key.get(name).and_then(serde_json::Value::as_str);
    let algorithms = field("alg").unwrap_or(match field("crv").or(field("kty")) {
        Some("oct") => "HS256 HS384 HS512",
        Some("P-256") => "ES256",
        Some("P-384") => "ES384",
        Some("Ed25519") => "EdDSA",
        _ => "RS256 RS384 RS512 PS256 PS384 PS512",
    });
    let claim = host.options.last("jwt_jid_field").inspect(|claim| claim.take("[auth.jwt]"));
    let path = output.source_folder.join(file.text().unwrap_or_default());
    let mut keys = table([
        ("key_file", path.display().to_string().into()),
        ("algorithms", Vec::from_iter(algorithms.split(' ')).into()),
        ("account_claim", claim.and_then(Entry::text).unwrap_or("jid").into()),
    ]);
    if !is_usable(host, "jwt", &keys) {
        return Err("the key in jwt_key is too short, or of an unknown kind");
    }
    file.take("auth.jwt.key_file");
    keys.insert("key_file".into(), output.file("jwt.key", &text).into());
    Ok(keys)
}

/// A mechanism that any host disables is off for all.
fn mechanisms<'a>(hosts: &[Host<'a>], needs_plain: bool, output: &mut Output<'a>) {
    let Ok(Value::Array(mut offered)) = Value::try_from(SaslSection::default().mechanisms) else {
        return;
    };
    let count = offered.len();
    for host in hosts {
        for entry in host.options.list("disable_sasl_mechanisms", "sasl.mechanisms") {
            match &*entry.text().unwrap_or_default().to_uppercase() {
                "PLAIN" if needs_plain => entry.leave_out("[[auth]] needs PLAIN, inside TLS"),
                "ANONYMOUS" => output.set_for(host.name, "guests.enabled", false),
                name => offered.retain(|mechanism| mechanism.as_str() != Some(name)),
            }
        }
    }
    if offered.len() < count {
        output.set("sasl.mechanisms", offered);
    }
}
