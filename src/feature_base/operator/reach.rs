//! The caller of the running action, and the errors for what `router/authority` denies it.

use std::collections::BTreeSet;
use std::sync::Arc;

use jabiru_router::authority::{Act, Caller};
use jabiru_router::extension::Modules;
use jabiru_util::compact::CompactCollect;
use jabiru_xmpp::jid::{BareJid, Jid};

use crate::operator::{ActionError, ActionResult};

tokio::task_local! {
    static CURRENT: Reach;
}

/// The addresses on which a caller may act. The default is that of an operator.
#[derive(Debug, Clone, Default)]
pub struct Reach(Option<Arc<Token>>);

#[derive(Debug)]
struct Token {
    domains: Option<BTreeSet<Box<str>>>,
    modules: Arc<Modules>,
}

impl Reach {
    /// The reach of a token of the HTTP API. Without `domains`, it has all.
    pub fn of_token(
        modules: &Arc<Modules>,
        domains: impl IntoIterator<Item = impl Into<Box<str>>>,
    ) -> Self {
        let domains: BTreeSet<Box<str>> = domains.into_iter().map(Into::into).collect_set();
        let domains = Some(domains).filter(|domains| !domains.is_empty());
        Self(Some(Arc::new(Token { domains, modules: Arc::clone(modules) })))
    }

    fn permits(&self, act: Act<'_>) -> bool {
        self.0
            .as_ref()
            .is_none_or(|token| token.modules.permits(Caller::Token(token.domains.as_ref()), act))
    }

    fn permits_on(&self, address: &str, act: fn(&BareJid) -> Act<'_>) -> bool {
        Jid::parse(address).map_or(!self.is_limited(), |jid| self.permits(act(&jid.bare())))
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
        !self.permits(Act::ManageServer)
    }

    /// The domains, if the caller is limited.
    pub fn domains(&self) -> Option<&BTreeSet<Box<str>>> {
        self.0.as_ref()?.domains.as_ref()
    }

    /// Whether the caller may act on an address or a domain. An invalid one is out of a limited
    /// caller's reach.
    pub fn has(&self, address: &str) -> bool {
        self.permits_on(address, |jid| Act::Manage(jid))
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

    /// Refuses an address that the caller may not [represent](Act::Represent).
    ///
    /// # Errors
    /// [`ActionError::Forbidden`].
    pub fn check_represent(&self, address: &str) -> ActionResult<()> {
        self.check(address)?;
        if self.permits_on(address, |jid| Act::Represent(jid)) {
            return Ok(());
        }
        Err(ActionError::Forbidden(format!(
            "{address:?} administers more than the domains to which the caller is limited"
        )))
    }

    /// Refuses an account that the caller may not [control](Act::Control).
    ///
    /// # Errors
    /// [`ActionError::Forbidden`].
    pub fn check_control(&self, account: &str) -> ActionResult<()> {
        self.check(account)?;
        if self.permits_on(account, |jid| Act::Control(jid)) {
            return Ok(());
        }
        let message = "the account of an administrator cannot be changed through the API, nor its rights be used";
        Err(ActionError::Forbidden(message.into()))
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
        let Some((limit, domains)) = self.0.as_ref().zip(self.domains()) else { return Ok(chosen) };
        if let Some(chosen) = chosen {
            self.check(&chosen)?;
            // the caller must also reach what is listed
            return self.check(&format!("any@{chosen}")).map(|()| Some(chosen));
        }
        let mut own: Vec<String> = match of_rooms {
            true => limit.modules.muc_domains.iter().map(ToString::to_string).collect(),
            false => domains.iter().map(ToString::to_string).collect(),
        };
        own.retain(|domain| self.has(domain) && (of_rooms || limit.modules.serves(domain)));
        match own.len() {
            0 => Err(ActionError::Forbidden("the caller has no such domain".into())),
            1 => Ok(own.pop()),
            _ => Err(ActionError::argument("domain", format!("name one of: {}", own.join(", ")))),
        }
    }
}
