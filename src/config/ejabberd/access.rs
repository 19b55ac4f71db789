//! Evaluates `acl`, `access_rules` and `shaper_rules`.
//!
//! A rule treats all addresses alike that it does not name. So it is evaluated once for each account
//! and domain that it names, once for the other accounts of this server, and once for the rest.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use jabiru_xmpp::jid::BareJid;

use super::tree::{Entry, Options, UNLIMITED, parse_domain, parse_number};

/// Whom a rule allows.
#[derive(Default)]
pub(super) struct Grant {
    /// The answers for the accounts that the rule names.
    pub(super) accounts: BTreeMap<String, bool>,
    /// Those for the other accounts of the domains that it names, also as `*.example.org`.
    pub(super) domains: BTreeMap<String, bool>,
    /// Those for the other domains of this server, and of other servers.
    pub(super) local: bool,
    pub(super) remote: bool,
    /// Whether some answers are the safe ones, because they depend on more than a list can say.
    pub(super) is_inexact: bool,
}

impl Grant {
    /// The answer for the accounts of a host that the rule does not name.
    pub(super) fn allows_others_of(&self, host: &str) -> bool {
        self.domains.get(host).copied().unwrap_or(self.local)
    }

    pub(super) fn denied_names(&self, domain: &str) -> impl Iterator<Item = &str> {
        let denied = self.accounts.iter().filter(|(_, is_allowed)| !**is_allowed);
        denied.filter_map(move |(account, _)| account.strip_suffix(domain)?.strip_suffix('@'))
    }

    pub(super) fn allows_all_of(&self, host: &str) -> bool {
        self.allows_others_of(host) && self.denied_names(host).next().is_none()
    }

    pub(super) fn allows_account(&self, account: &str) -> bool {
        let named = self.accounts.get(account).copied();
        named.unwrap_or_else(|| self.allows_others_of(domain_of(account)))
    }

    pub(super) fn allows_remote(&self, domain: &str) -> bool {
        patterns_for(domain)
            .find_map(|name| self.domains.get(&name).copied())
            .unwrap_or(self.remote)
    }

    pub(super) fn allows_local(&self) -> bool {
        self.local && self.accounts.values().chain(self.domains.values()).all(|answer| *answer)
    }

    pub(super) fn allows_everyone(&self) -> bool {
        self.remote && self.allows_local()
    }

    /// Whether only named accounts are allowed.
    pub(super) fn is_list(&self) -> bool {
        !(self.local || self.remote || self.is_inexact || self.domains.values().any(|it| *it))
    }

    pub(super) fn allowed_accounts(&self) -> impl Iterator<Item = &str> {
        self.accounts.iter().filter(|(_, is_allowed)| **is_allowed).map(|(account, _)| &**account)
    }

    /// The named domains in which all accounts are allowed.
    pub(super) fn allowed_domains(&self) -> impl Iterator<Item = &str> {
        let domains = self.domains.keys().map(String::as_str);
        domains.filter(|domain| !domain.starts_with('*') && self.allows_all_of(domain))
    }
}

pub(super) fn domain_of(account: &str) -> &str {
    account.split_once('@').map_or(account, |(_, domain)| domain)
}

/// The domain, and the wildcards that cover it.
fn patterns_for(domain: &str) -> impl Iterator<Item = String> {
    let wildcards = domain.match_indices('.').map(|(at, _)| format!("*{}", domain.split_at(at).1));
    std::iter::once(domain.to_owned()).chain(wildcards)
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Match {
    #[default]
    No,
    /// It depends on a pattern, a resource, a shared group or an IP address.
    Maybe,
    Yes,
}

/// The addresses that an ACL matches.
#[derive(Default)]
struct Acl {
    everyone: Match,
    local: Match,
    domains: BTreeMap<String, Match>,
    accounts: BTreeSet<String>,
}

impl Acl {
    fn matches(&self, address: &str, is_local: bool) -> Match {
        if self.accounts.contains(address) {
            return Match::Yes;
        }
        let domains = patterns_for(domain_of(address));
        let named = domains.filter_map(|name| self.domains.get(&name).copied());
        named.chain(is_local.then_some(self.local)).fold(self.everyone, Match::max)
    }

    /// Adds one value of a key such as `user`.
    fn add(&mut self, key: &Entry, value: &Entry, hosts: &BTreeSet<String>) {
        let Some(text) = value.text() else { return };
        let is_pair = key.scalar.is_none() && !value.key.is_empty();
        let (name, domain) = match text.split_once('@') {
            _ if is_pair => (&*value.key, Some(text)),
            Some((name, domain)) => (name, Some(domain)),
            None => (text, None),
        };
        let is_any = if key.key.ends_with("_glob") {
            name == "*"
        } else {
            matches!(name, "" | "\"\"" | ".*" | "^.*" | "^.*$")
        };
        let pattern = if is_any { Match::Yes } else { Match::Maybe };
        let below = text.strip_prefix("*.").filter(|rest| !rest.contains(['*', '?', '[']));
        let (slot, found) = match (&*key.key, domain) {
            ("user", _) => {
                let all = || hosts.iter().map(String::as_str).collect();
                for domain in domain.map_or_else(all, |domain| vec![domain]) {
                    match BareJid::parse(&format!("{name}@{domain}")) {
                        Ok(account) => self.accounts.extend([account.as_str().to_owned()]),
                        // Debian's file has an empty name if there is no administrator
                        Err(_) if matches!(name, "" | "\"\"") => {}
                        Err(_) => value.refuse("an account"),
                    }
                }
                return;
            }
            ("server", _) => (self.domain(value, "", text), Match::Yes),
            ("server_glob", _) if !text.contains(['*', '?', '[']) => {
                (self.domain(value, "", text), Match::Yes)
            }
            ("server_glob", _) if below.is_some() => {
                (self.domain(value, "*.", below.unwrap_or_default()), Match::Yes)
            }
            ("user_regexp" | "user_glob", Some(domain)) => {
                (self.domain(value, "", domain), pattern)
            }
            ("user_regexp" | "user_glob", None) => (&mut self.local, pattern),
            ("server_regexp" | "server_glob", _) => (&mut self.everyone, pattern),
            _ => (&mut self.everyone, Match::Maybe),
        };
        *slot = found.max(*slot);
        if found == Match::Maybe {
            key.leave_out("only accounts and domains can be listed; rules that use this close");
        }
    }

    fn domain(&mut self, value: &Entry, prefix: &str, text: &str) -> &mut Match {
        let domain = value.parse("a domain", |_| parse_domain(text)).unwrap_or_default();
        self.domains.entry(format!("{prefix}{domain}")).or_default()
    }
}

/// One line of a rule. The first whose conditions all match gives the result.
struct Clause<'a> {
    result: &'a str,
    conditions: Vec<Rc<Acl>>,
}

/// The rules of a host. Hosts without rules of their own share them.
pub(super) struct Rules<'a> {
    hosts: &'a BTreeSet<String>,
    acls: BTreeMap<&'a str, &'a Entry>,
    /// Each rule, and whether it has the form `ACL: result` that ejabberd used until 16.06.
    rules: BTreeMap<&'a str, (&'a Entry, bool)>,
    shapers: Options<'a>,
    read_acls: RefCell<BTreeMap<String, Rc<Acl>>>,
    grants: RefCell<BTreeMap<String, Rc<Grant>>>,
}

impl<'a> Rules<'a> {
    /// The keys from which rules are made.
    pub(super) const KEYS: [&'static str; 5] =
        ["acl", "access", "access_rules", "shaper_rules", "shaper"];

    pub(super) fn new(options: &Options<'a>, hosts: &'a BTreeSet<String>) -> Self {
        let [acls, old, access, shaping, shapers] = Self::KEYS.map(|key| {
            let all = options.joined(key).0;
            all.iter().for_each(|entry| entry.needless("no key that is taken over uses it"));
            all
        });
        let new = shaping.into_iter().chain(access).map(|rule| (&*rule.key, (rule, false)));
        Self {
            hosts,
            acls: acls.into_iter().map(|acl| (&*acl.key, acl)).collect(),
            rules: old.into_iter().map(|rule| (&*rule.key, (rule, true))).chain(new).collect(),
            shapers: Options(shapers),
            read_acls: RefCell::default(),
            grants: RefCell::default(),
        }
    }

    pub(super) fn definition(&self, name: &str) -> Option<&'a Entry> {
        self.rules.get(name).map(|(rule, _)| *rule)
    }

    fn acl(&self, name: &str) -> Rc<Acl> {
        let mut read = self.read_acls.borrow_mut();
        Rc::clone(read.entry(name.to_owned()).or_insert_with(|| Rc::new(self.read_acl(name))))
    }

    fn read_acl(&self, name: &str) -> Acl {
        let mut acl = Acl::default();
        if name == "all" {
            acl.everyone = Match::Yes;
        } else if let Some(entry) = self.acls.get(name) {
            entry.take("where it is used");
            for key in entry.options().0 {
                key.take("");
                key.items().into_iter().for_each(|value| acl.add(key, value, self.hosts));
            }
        }
        acl
    }

    fn conditions(&self, clause: &Entry) -> Vec<Rc<Acl>> {
        let mut conditions = Vec::new();
        for key in clause.items() {
            if clause.scalar.is_some() || matches!(&*key.key, "" | "acl") {
                conditions.extend(key.texts().into_iter().map(|name| self.acl(name)));
                continue;
            }
            for value in key.items() {
                let mut acl = Acl::default();
                acl.add(key, value, self.hosts);
                conditions.push(Rc::new(acl));
            }
        }
        conditions
    }

    fn clauses(&self, rule: &'a Entry, is_old: bool) -> Vec<Clause<'a>> {
        let clause = |item: &'a Entry| match item.scalar.as_deref() {
            Some(result) if rule.scalar.is_some() || item.key.is_empty() => {
                Clause { result, conditions: vec![self.acl("all")] }
            }
            Some(result) if is_old => Clause { result, conditions: vec![self.acl(&item.key)] },
            _ => Clause { result: &item.key, conditions: self.conditions(item) },
        };
        rule.items().into_iter().map(clause).collect()
    }

    /// The rule that `option` names or contains, or else the one named `default`.
    fn find(&self, option: Option<&'a Entry>, default: &str) -> Option<(&'a Entry, bool)> {
        match option.map_or(Some(default), |option| option.scalar.as_deref()) {
            Some(name) => self.rules.get(name).copied().inspect(|it| it.0.take("where it is used")),
            None => option.map(|option| (option, false)),
        }
    }

    fn evaluate(&self, clauses: &[Clause<'_>], wanted: &str, in_doubt: bool) -> Grant {
        let mut is_inexact = false;
        let mut answer = |address: &str, is_local: bool| {
            for Clause { result, conditions } in clauses {
                let is_wanted = *result == wanted;
                let found = conditions.iter().map(|acl| acl.matches(address, is_local)).min();
                is_inexact |= found == Some(Match::Maybe);
                match found {
                    Some(Match::Yes) => return is_wanted,
                    Some(Match::Maybe) if is_wanted == in_doubt => return is_wanted,
                    _ => {}
                }
            }
            false
        };
        let mut grant =
            Grant { local: answer("", true), remote: answer("", false), ..Grant::default() };
        let mut named =
            |name: &String| (name.clone(), answer(name, self.hosts.contains(domain_of(name))));
        let mut seen = BTreeSet::new();
        let acls = clauses.iter().flat_map(|clause| &clause.conditions);
        for acl in acls.filter(|acl| seen.insert(Rc::as_ptr(acl))) {
            grant.accounts.extend(acl.accounts.iter().map(&mut named));
            grant.domains.extend(acl.domains.keys().map(&mut named));
            for suffix in acl.domains.keys().filter_map(|domain| domain.strip_prefix('*')) {
                let covered = self.hosts.iter().filter(|host| host.ends_with(suffix));
                grant.domains.extend(covered.map(&mut named));
            }
        }
        Grant { is_inexact, ..grant }
    }

    fn access(&self, option: Option<&'a Entry>, default: &str, in_doubt: bool) -> Rc<Grant> {
        let name = option.map_or(Some(default), |option| option.scalar.as_deref());
        let rule = self.find(option, default).filter(|_| !matches!(name, Some("all" | "none")));
        let Some((rule, is_old)) = rule else {
            let is_all = name == Some("all");
            return Rc::new(Grant { local: is_all, remote: is_all, ..Grant::default() });
        };
        self.cached(format!("{rule:p} {in_doubt}"), || {
            let clauses = self.clauses(rule, is_old);
            if clauses.iter().any(|clause| !matches!(clause.result, "allow" | "deny")) {
                rule.refuse("`allow: NAME` or `deny: NAME`");
            }
            self.evaluate(&clauses, "allow", in_doubt)
        })
    }

    fn cached(&self, key: String, evaluate: impl FnOnce() -> Grant) -> Rc<Grant> {
        Rc::clone(self.grants.borrow_mut().entry(key).or_insert_with(|| Rc::new(evaluate())))
    }

    /// Whom the rule in `option`, or else the one named `default`, certainly allows.
    pub(super) fn grant(&self, option: Option<&'a Entry>, default: &str) -> Rc<Grant> {
        self.access(option, default, false)
    }

    /// Whom the rule with this name possibly allows.
    pub(super) fn widest_grant(&self, name: &str) -> Rc<Grant> {
        self.access(None, name, true)
    }

    /// Whom the rule `configure` allows, or without it the ACL `admin`.
    pub(super) fn administrators(&self) -> Rc<Grant> {
        if self.rules.contains_key("configure") {
            return self.grant(None, "configure");
        }
        self.cached("admin".into(), || {
            let clause = Clause { result: "allow", conditions: vec![self.acl("admin")] };
            self.evaluate(&[clause], "allow", false)
        })
    }

    /// The rule or ACL that [`administrators`](Self::administrators) reads.
    pub(super) fn administrators_source(&self) -> Option<&'a Entry> {
        self.definition("configure").or(self.acls.get("admin").copied())
    }

    /// The largest number that a rule gives to any account.
    pub(super) fn largest(&self, option: Option<&'a Entry>, default: &str) -> Option<u64> {
        let Some((rule, _)) = self.find(option, default) else {
            return parse_number(option?.scalar.as_deref()?);
        };
        let number =
            |item: &Entry| parse_number(&item.key).or_else(|| parse_number(item.scalar.as_ref()?));
        let numbers = BTreeSet::from_iter(rule.items().into_iter().filter_map(number));
        if numbers.len() > 1 {
            rule.leave_out("all accounts get the largest of these numbers");
        }
        numbers.last().copied()
    }

    /// The traffic limit that a listener's `shaper` gives by its last clause.
    pub(super) fn shaper(&self, option: &'a Entry) -> Option<Shaper> {
        let rule = self.find(Some(option), "");
        let clauses = rule.map(|(rule, is_old)| self.clauses(rule, is_old)).unwrap_or_default();
        if clauses.iter().filter(|clause| clause.result != "none").count() > 1 {
            option.leave_out("the last rate of the rule applies to all");
        }
        let name = clauses.last().map(|last| last.result).or(option.scalar.as_deref())?;
        let shaper = self.shapers.last(name)?;
        shaper.take("where it is used");
        let options = Options::of(Some(shaper).filter(|shaper| shaper.scalar.is_none()));
        let rate = options.take("rate", "").unwrap_or(shaper).number()?;
        let burst = options.take("burst_size", "").and_then(Entry::number).unwrap_or(rate);
        Some(Shaper {
            bytes_per_second: if rate == UNLIMITED { 0 } else { rate },
            burst_seconds: burst.div_ceil(rate.max(1)),
            exempt: self.evaluate(&clauses, "none", false),
        })
    }
}

/// A limit of traffic.
pub(super) struct Shaper {
    /// 0: no limit.
    pub(super) bytes_per_second: u64,
    pub(super) burst_seconds: u64,
    pub(super) exempt: Grant,
}
