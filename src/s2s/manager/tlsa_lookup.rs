//! Looks up the TLSA records of a server's host. Only records validated by DNSSEC are used
//! (RFC 7673 §3).

use hickory_resolver::proto::rr::{RData, RecordType};
use jabiru_xmpp::jid::Domain;

use crate::manager::dane::{RECORDS_MAX, Tlsa};
use crate::manager::endpoint::S2sEndpoint;
use crate::manager::resolver::{ResolveError, S2sResolver};

impl S2sResolver {
    /// The TLSA records of a host; empty if there are none or DNSSEC does not prove them.
    ///
    /// # Errors
    /// [`ResolveError`] if the lookup fails, so that it is unknown whether records exist. The host
    /// must then not be used, because an attacker may be suppressing its records (RFC 6698 §4.1).
    pub async fn tlsa_records(
        &self,
        domain: &Domain,
        endpoint: &S2sEndpoint,
    ) -> Result<Vec<Tlsa>, ResolveError> {
        if !endpoint.is_dnssec_proved {
            return Ok(Vec::new());
        }
        let host = endpoint.host.trim_end_matches('.');
        let name = format!("_{}._tcp.{host}.", endpoint.port);
        let (records, is_proved) = self.look_up(domain, name, RecordType::TLSA).await?;
        if !is_proved {
            return Ok(Vec::new());
        }
        let tlsa = |data| match data {
            RData::TLSA(tlsa) => Some(Tlsa {
                usage: tlsa.cert_usage.into(),
                selector: tlsa.selector.into(),
                matching: tlsa.matching.into(),
                association: tlsa.cert_data,
            }),
            _ => None,
        };
        Ok(records.into_iter().filter_map(tlsa).take(RECORDS_MAX).collect())
    }
}
