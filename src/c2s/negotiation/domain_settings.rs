//! Gives a stream the settings of the domain in its header. They are looked up for each stream, because a
//! reload of the configuration can add and remove domains.

use std::sync::Arc;

use jabiru_xmpp::error::{StreamCondition, StreamError};
use jabiru_xmpp::jid::Domain;

use crate::negotiation::{ClientStreamEvent, ClientStreamSettings};

/// Knows the domains at which clients may log in, and their settings.
pub trait DomainSource: Send + Sync {
    /// Whether clients may log in at a domain.
    fn is_open(&self, domain: &Domain) -> bool;

    /// Overwrites the domain-specific fields of `settings` with the values for `domain`.
    fn fill(&self, domain: &Domain, settings: &mut ClientStreamSettings);
}

/// Where the settings of a stream come from.
#[derive(Clone, Default)]
pub enum DomainLookup {
    /// The settings are complete, and apply to all of [`ClientStreamSettings::domains`].
    #[default]
    Fixed,
    /// The stream has not named a domain yet.
    Pending(Arc<dyn DomainSource>),
    /// The settings were looked up for the single domain in [`ClientStreamSettings::domains`].
    Done(Arc<dyn DomainSource>),
}

/// If `event` is a stream header that names a new domain, replaces `settings` with those of that domain.
///
/// # Errors
/// The stream's domain was removed.
pub(super) fn follow(
    settings: &mut Arc<ClientStreamSettings>,
    event: &ClientStreamEvent<'_>,
) -> Result<(), StreamError> {
    let (source, known) = match &settings.lookup {
        DomainLookup::Fixed => return Ok(()),
        DomainLookup::Pending(source) => (source, None),
        DomainLookup::Done(source) => (source, settings.domains.first()),
    };
    let named = match event {
        ClientStreamEvent::Opened(header) => header.to.as_deref().map(Domain::parse),
        ClientStreamEvent::Element(_) => None,
        _ => return Ok(()),
    };
    if known.is_some_and(|known| !source.is_open(known)) {
        return Err(StreamCondition::HostGone.into());
    }
    let Some(domain) = named.and_then(Result::ok).filter(|named| Some(named) != known) else {
        return Ok(());
    };
    if !source.is_open(&domain) {
        // The domain is not served. Usually `header::check` refuses it later, so that other mistakes in the
        // header are reported first. But `header::check` knows only `settings.domains`. If a removed domain
        // is still in that list, it must be refused here.
        return match settings.domains.contains(&domain) {
            true => Err(StreamCondition::HostUnknown.into()),
            false => Ok(()),
        };
    }
    let mut own = (**settings).clone();
    source.fill(&domain, &mut own);
    (own.domains, own.lookup) = (vec![domain], DomainLookup::Done(Arc::clone(source)));
    *settings = Arc::new(own);
    Ok(())
}
