//! The domains to which the caller of an action is limited, for example by its token.

use std::collections::BTreeSet;
use std::sync::Arc;

use jabiru_router::extension::Modules;
use jabiru_xmpp::jid::Jid;

use crate::operator::{ActionError, ActionResult};

tokio::task_local! {
    static CURRENT: Reach;
}

/// The addresses on which a caller may act. The default is all.
#[derive(Debug, Clone, Default)]
pub struct Reach(Option<Arc<Limit>>);

#[derive(Debug)]
struct Limit {
    domains: BTreeSet<Box<str>>,
    modules: Arc<Modules>,
}

impl Reach {
    /// The accounts of `domains`, and the rooms and services that belong to them.
    pub fn of_domains(
        modules: &Arc<Modules>,
        domains: impl IntoIterator<Item = impl Into<Box<str>>>,
    ) -> Self {
        let domains = domains.into_iter().map(Into::into).collect();
        Self(Some(Arc::new(Limit { domains, modules: Arc::clone(modules) })))
    }

    /// The reach of the caller of the running action. A task that the action spawns does not
    /// inherit it.
    pub fn current() -> Self {
        CURRENT.try_with(Clone::clone).unwrap_or_default()
    }

    /// Runs `action` with this as the [current](Self::current) reach.
    pub fn scope<F: Future>(self, action: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, action)
    }

    /// Whether some addresses are out of reach.
    pub fn is_limited(&self) -> bool {
        self.0.is_some()
    }

    /// The domains, if the caller is limited.
    pub fn domains(&self) -> Option<&BTreeSet<Box<str>>> {
        self.0.as_ref().map(|limit| &limit.domains)
    }

    /// Whether the caller may act on an address or a domain. An invalid one is out of a limited
    /// caller's reach.
    pub fn has(&self, address: &str) -> bool {
        self.0.as_ref().is_none_or(|limit| Jid::parse(address).is_ok_and(|jid| limit.has(&jid)))
    }

    /// Refuses an address or a domain that is out of reach.
    ///
    /// # Errors
    /// [`ActionError::Forbidden`].
    pub fn check(&self, address: &str) -> ActionResult<()> {
        match self.has(address) {
            true => Ok(()),
            false => Err(ActionError::Forbidden(format!(
                "{address:?} is outside the domains to which the caller is limited"
            ))),
        }
    }

    /// The domain of accounts, or of rooms, by which a list must be filtered: `chosen`, or else the
    /// only one of a limited caller. `None` stands for all.
    ///
    /// # Errors
    /// If `chosen` is out of reach, or if the caller has several and has not chosen one.
    pub fn one_domain(
        &self,
        chosen: Option<String>,
        of_rooms: bool,
    ) -> ActionResult<Option<String>> {
        let Some(limit) = &self.0 else { return Ok(chosen) };
        if let Some(chosen) = chosen {
            return self.check(&chosen).map(|()| Some(chosen));
        }
        let mut own: Vec<String> = match of_rooms {
            true => limit.modules.muc_domains.iter().map(ToString::to_string).collect(),
            false => limit.domains.iter().map(ToString::to_string).collect(),
        };
        own.retain(|domain| self.has(domain) && (of_rooms || limit.modules.serves(domain)));
        match own.len() {
            0 => Err(ActionError::Forbidden("the caller has no such domain".into())),
            1 => Ok(own.pop()),
            _ => Err(ActionError::argument("domain", format!("name one of: {}", own.join(", ")))),
        }
    }
}

impl Limit {
    fn has(&self, jid: &Jid) -> bool {
        let domain = jid.domain();
        let is_owned = || self.modules.owner_of(domain).is_some_and(|by| self.domains.contains(by));
        let is_service = || jid.local().is_none() || self.modules.muc_domains.contains(domain);
        self.domains.contains(domain) || (is_owned() && is_service())
    }
}
