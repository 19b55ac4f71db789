//! Finds out from DNS whether a subdomain has a server of its own, even if that server is down.

use std::net::SocketAddr;

use jabiru_xmpp::jid::Domain;

use crate::manager::resolver::{ResolveError, S2sResolver};

impl S2sResolver {
    /// Whether DNS leads `name` to another place than its `parent`, and than a wildcard leads every
    /// subdomain of the parent.
    ///
    /// # Errors
    /// [`ResolveError::QueryFailed`].
    pub async fn has_own_server(
        &self,
        name: &Domain,
        parent: &Domain,
    ) -> Result<bool, ResolveError> {
        let (places, has_srv) = self.places(name).await?;
        if places.is_empty() {
            return Ok(false);
        }
        let mut shared = self.places(parent).await?.0;
        if let Ok(unused) = Domain::parse(&format!("x{:x}.{parent}", rand::random::<u64>())) {
            shared.extend(self.places(&unused).await?.0);
        }
        // without an SRV record, nobody has chosen the port
        let is_shared = |place: &SocketAddr| {
            shared.iter().any(|one| one == place || !has_srv && one.ip() == place.ip())
        };
        Ok(!places.iter().any(is_shared))
    }

    /// The addresses at which this server may reach `domain`, and whether they are from SRV records.
    async fn places(&self, domain: &Domain) -> Result<(Vec<SocketAddr>, bool), ResolveError> {
        let (mut places, mut has_srv) = (Vec::new(), false);
        for endpoint in found(self.endpoints(domain).await)? {
            // only the target of a record is an absolute name
            has_srv |= endpoint.host.ends_with('.');
            places.extend(found(self.addresses(domain, &endpoint).await)?);
        }
        Ok((places, has_srv))
    }
}

/// Treats the answer that there is nothing as an empty list.
fn found<T>(result: Result<Vec<T>, ResolveError>) -> Result<Vec<T>, ResolveError> {
    match result {
        Err(error @ ResolveError::QueryFailed { .. }) => Err(error),
        result => Ok(result.unwrap_or_default()),
    }
}
