//! Finds the keys that a reload of the configuration changes.

use std::collections::BTreeSet;

use jabiru_features::config::Setting as _;
use jabiru_util::compact::CompactCollect;
use jabiru_util::units::SecretText;
use toml::{Table, Value};

use crate::config::Config;

/// Returns the keys whose values differ between two configurations, as `section.key` and in
/// alphabetical order. Secrets are not listed by key: if any of them differ, the list ends with the
/// literal text `"a secret"`.
pub fn differing_keys(one: &Config, other: &Config) -> Vec<String> {
    let table = |config: &Config| Table::try_from(config).unwrap_or_default();
    let mut keys = Vec::new();
    compare("", &table(one), &table(other), &mut keys);
    // secrets are not in the tables, so they are compared separately
    if secrets(one) != secrets(other) || keys.is_empty() && one != other {
        keys.push("a secret".into());
    }
    keys
}

/// Returns the secrets that are written directly in the configuration, rather than in separate
/// files. Each is paired with a name: the domain of the component, or the host of the STUN or TURN
/// server, that uses the secret.
fn secrets(config: &Config) -> Vec<(&str, Option<&SecretText>)> {
    let components = config.component.domains.iter();
    let components =
        components.map(|(domain, component)| (domain.as_str(), component.secret.as_ref()));
    components.chain(config.xep.secrets()).collect()
}

fn compare(section: &str, one: &Table, other: &Table, keys: &mut Vec<String>) {
    let names: BTreeSet<&String> = one.keys().chain(other.keys()).collect_set();
    for name in names {
        let key = match section {
            "" => name.clone(),
            "domain" => format!("domain.\"{name}\""),
            _ => format!("{section}.{name}"),
        };
        match (one.get(name), other.get(name)) {
            (one, other) if one == other => {}
            (Some(Value::Table(one)), Some(Value::Table(other))) => {
                compare(&key, one, other, keys);
            }
            _ => keys.push(key),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn differing_keys_are_listed_without_secrets() {
        let read = |text: &str| Config::from_text(text).expect("TOML");
        let check = |one: &str, other: &str, expected: &[&str]| {
            assert_eq!(differing_keys(&read(one), &read(other)), expected, "{one} | {other}");
        };
        check("", "", &[]);
        check("log.level = 'info'", "", &[]);
        check(
            "log.level = 'debug'",
            "c2s.websocket.listen = []",
            &["c2s.websocket.listen", "log.level"],
        );
        check("", "cluster.name = 'a'", &["cluster.name"]);
        let secret = |secret: &str| format!("component.domains.'x.im'.secret = '{secret}'");
        check(&secret("one"), &secret("other"), &["a secret"]);
        let more = format!("log.level = 'debug'\n{}", secret("other"));
        check(&secret("one"), &more, &["log.level", "a secret"]);
    }
}
