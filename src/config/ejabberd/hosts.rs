//! The options that hold for each host: the general ones, `host_config` and `append_host_config`.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::access::{Grant, Rules};
use super::tree::{Entry, Options, parse_domain};

pub(super) struct Host<'a> {
    pub(super) name: &'a str,
    /// The names of all hosts.
    pub(super) served: &'a BTreeSet<String>,
    pub(super) options: Options<'a>,
    pub(super) modules: Options<'a>,
    pub(super) rules: Rc<Rules<'a>>,
}

impl<'a> Host<'a> {
    pub(super) fn all(
        general: &Options<'a>,
        rules: &Rc<Rules<'a>>,
        served: &'a BTreeSet<String>,
    ) -> Vec<Self> {
        let mut replaced = blocks(general, "host_config", served);
        let mut appended = blocks(general, "append_host_config", served);
        let host = |name: &'a String| {
            let mut own = replaced.remove(name).unwrap_or_default();
            let mut options = general.clone();
            for entry in options.0.extract_if(.., |entry| own.iter().any(|it| it.key == entry.key))
            {
                entry.needless("host_config replaces it");
            }
            own.extend(appended.remove(name).unwrap_or_default());
            let has_rules = own.iter().any(|entry| Rules::KEYS.contains(&&*entry.key));
            options.0.extend(own);
            let rules =
                if has_rules { Rc::new(Rules::new(&options, served)) } else { Rc::clone(rules) };
            Self { name, served, modules: options.joined("modules"), options, rules }
        };
        served.iter().map(host).collect()
    }

    /// The options of a module, if the host has it. They go into the section `target`.
    pub(super) fn module(&self, name: &str, target: &str) -> Option<Options<'a>> {
        let module = self.find_module(name)?;
        module.take(target);
        Some(module.options())
    }

    /// One option of a module, without a verdict on either.
    pub(super) fn option(&self, module: &str, key: &str) -> Option<&'a Entry> {
        self.find_module(module)?.options().get(key)
    }

    fn find_module(&self, name: &str) -> Option<&'a Entry> {
        // ejabberd still accepts the former names of modules that use SQL
        self.modules.last(name).or_else(|| self.modules.last(&format!("{name}_odbc")))
    }

    /// A text with `@HOST@` replaced.
    pub(super) fn expand(&self, text: &str) -> String {
        text.replace("@HOST@", self.name).replace("@HOST_URL_ENCODE@", self.name)
    }

    /// The domains that a module names for its service.
    pub(super) fn service_names(&self, module: &Options<'a>, target: &str) -> Vec<String> {
        let single = module.list("host", target);
        let several = module.list("hosts", target);
        let names = if several.is_empty() { single } else { several };
        let parse = |name: &Entry| name.parse("a domain", |text| parse_domain(&self.expand(text)));
        names.into_iter().filter_map(parse).collect()
    }

    /// Decides the switch `target` by a rule: it is on only if all accounts of the host are allowed.
    pub(super) fn switch(&self, option: Option<&'a Entry>, default: &str, target: &str) -> bool {
        let grant = self.rules.grant(option, default);
        let is_on = grant.allows_all_of(self.name);
        note_rule(option, is_on || is_nobody(&grant), target);
        is_on
    }
}

pub(super) fn is_nobody(grant: &Grant) -> bool {
    grant.is_list() && grant.allowed_accounts().next().is_none()
}

/// Reports whether `target` says what the rule in `option` says.
pub(super) fn note_rule(option: Option<&Entry>, is_exact: bool, target: &str) {
    match option {
        Some(option) if is_exact => option.take(target),
        Some(option) => {
            option.leave_out(&format!("CLOSED: {target} cannot express this, and allows less"));
        }
        None => {}
    }
}

fn blocks<'a>(
    general: &Options<'a>,
    key: &str,
    served: &BTreeSet<String>,
) -> BTreeMap<String, Vec<&'a Entry>> {
    let mut blocks = BTreeMap::<_, Vec<_>>::new();
    for block in general.joined(key).0 {
        match block.key_as_domain().filter(|name| served.contains(name)) {
            Some(name) => {
                block.take("");
                blocks.entry(name).or_default().extend(block.options().0);
            }
            None => block.leave_out("it is not in hosts"),
        }
    }
    blocks
}
