//! The shared groups as `ejabberdctl` names them: each domain has names of its own.
//!
//! Names are unique in the server. The first domain that uses one gets it as it is, and the groups
//! of further domains are `NAME@DOMAIN`, as after an import.

use std::collections::BTreeSet;

use jabiru_router::extension::Modules;

use crate::operator::{ActionError, ActionResult, check_text};
use crate::shared_groups::SharedGroups;
use crate::shared_groups::definition::{GROUPS_MAX, GroupDefinition, GroupDefinitions};
use crate::shared_groups::operations::{self, change_commanded, check_group_name};
use crate::shared_groups::stored::StatedRows;

/// The groups, as one domain sees them.
#[derive(Debug)]
pub struct DomainGroups<'a> {
    modules: &'a Modules,
    domain: &'a str,
    all: GroupDefinitions,
}

impl<'a> DomainGroups<'a> {
    /// Reads the groups.
    ///
    /// # Errors
    /// [`ActionError::Unable`].
    pub fn read(modules: &'a Modules, domain: &'a str) -> ActionResult<Self> {
        Ok(Self { modules, domain, all: SharedGroups::of(modules).all()? })
    }

    /// The domain's names of its groups.
    pub fn names(&self) -> BTreeSet<&str> {
        let own = self.all.iter().filter(|(_, group)| group.is_of(self.domain));
        own.map(|(name, _)| self.short_name(name)).collect()
    }

    /// The reverse of [`Self::full_name`].
    pub fn short_name<'n>(&self, name: &'n str) -> &'n str {
        name.strip_suffix(self.domain).and_then(|name| name.strip_suffix('@')).unwrap_or(name)
    }

    /// The server's name for the domain's group `name`, which need not exist.
    pub fn full_name(&self, name: &str) -> String {
        full_name(&self.all, name, self.domain)
    }

    /// The domain's group `name`.
    pub fn get(&self, name: &str) -> Option<&GroupDefinition> {
        self.all.get(&self.full_name(name))
    }

    /// Creates or changes a group. Its members see the groups in `display`, which names one of
    /// another domain as `NAME@DOMAIN`.
    ///
    /// # Errors
    /// [`ActionError`].
    pub async fn set(
        &self,
        name: &str,
        label: &str,
        description: &str,
        display: &BTreeSet<String>,
    ) -> ActionResult<()> {
        let full = self.full_name(name);
        let label = if label.is_empty() && full != name { name } else { label };
        let sees = BTreeSet::from_iter(display.iter().map(|seen| match seen.rsplit_once('@') {
            Some((name, domain)) if self.modules.serves(domain) && self.get(seen).is_none() => {
                let full = full_name(&self.all, name, domain);
                if domain == self.domain || self.all.contains_key(&full) {
                    full
                } else {
                    seen.clone()
                }
            }
            _ => self.full_name(seen),
        }));
        check_group_name("group", &full)?;
        sees.iter().try_for_each(|seen| check_group_name("sees", seen))?;
        if !label.is_empty() {
            check_group_name("label", label)?;
        }
        if !description.is_empty() {
            check_text(description)?;
        }
        if SharedGroups::of(self.modules).configured().contains_key(&full) {
            let text =
                format!("the group {full:?} is defined in the configuration: change it there");
            return Err(ActionError::Refused(text));
        }
        if self.get(name).is_none() && self.all.len() >= GROUPS_MAX {
            return Err(ActionError::Refused(format!("there are {GROUPS_MAX} groups already")));
        }
        let change = change_commanded(self.modules, Some(StatedRows::Settings(&full)), |groups| {
            let group = groups.entry(full.clone()).or_default();
            if !self.is_shared(name) {
                self.domain.clone_into(&mut group.host);
            }
            label.clone_into(&mut group.label);
            description.clone_into(&mut group.description);
            group.sees = Some(sees);
            Ok(())
        });
        change.await.map(drop)
    }

    /// Removes a group. One that other domains have too loses only the members of this one.
    ///
    /// # Errors
    /// [`ActionError`].
    pub async fn remove(&self, name: &str) -> ActionResult<()> {
        let full = self.full_name(name);
        let Some(group) = self.get(name).filter(|_| self.is_shared(name)) else {
            return operations::remove(self.modules, &full).await.map(drop);
        };
        let accounts = group.accounts.keys().filter(|account| account.domain() == self.domain);
        let whole = group.domains.iter().filter(|domain| domain.as_str() == self.domain);
        let own =
            Vec::from_iter(accounts.map(ToString::to_string).chain(whole.map(ToString::to_string)));
        operations::remove_members(self.modules, &full, &own).await.map(drop)
    }

    fn is_shared(&self, name: &str) -> bool {
        self.get(name).is_some_and(|group| {
            group.host.is_empty() && group.member_domains().any(|domain| domain != self.domain)
        })
    }
}

fn full_name(all: &GroupDefinitions, name: &str, domain: &str) -> String {
    // a group that does not exist yet belongs to those that see it
    let is_own = |name: &str| {
        let sees_it = |group: &&GroupDefinition| group.sees.iter().any(|sees| sees.contains(name));
        all.get(name).or_else(|| all.values().find(sees_it)).map(|group| group.is_of(domain))
    };
    let mut qualified = format!("{name}@{domain}");
    while all.get(&qualified).is_some_and(|group| !group.is_of(domain)) {
        qualified = format!("{qualified}@{domain}");
    }
    if is_own(&qualified).is_some() && (all.contains_key(&qualified) || !all.contains_key(name))
        || is_own(name) == Some(false)
    {
        qualified
    } else {
        name.to_owned()
    }
}
