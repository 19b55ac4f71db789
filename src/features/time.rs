//! Entity time (XEP-0202) of the server, in UTC.

use std::time::SystemTime;

use time::OffsetDateTime;

use crate::router::extension::{Answer, Extension, ExtensionInfo, IqAddressee, IqContext};
use crate::util::unix_time::since_1970;
use crate::xmpp::error::StanzaCondition;
use crate::xmpp::kind::{IqType, Kind};
use crate::xmpp::namespaces::TIME;
use crate::xmpp::stanza::{ChildName, Stanza};

/// Answers queries for the time.
#[derive(Debug)]
pub struct Time;

impl Extension for Time {
    fn about(&self) -> ExtensionInfo {
        ExtensionInfo {
            specification: "XEP-0202: Entity Time",
            host_features: &[TIME],
            requests: &[TIME],
            ..ExtensionInfo::default()
        }
    }

    fn answer<'a>(
        &'a self,
        cx: &'a IqContext<'_>,
        request: &'a Stanza,
        child: &'a ChildName,
    ) -> Answer<'a> {
        Box::pin(async move {
            if cx.addressee != IqAddressee::Host {
                return Err(StanzaCondition::ServiceUnavailable.into());
            }
            match request.kind {
                Kind::Iq(IqType::Get) if &*child.name == "time" => {
                    let utc = utc(cx.now);
                    Ok(format!("<time xmlns='{TIME}'><tzo>+00:00</tzo><utc>{utc}</utc></time>")
                        .into())
                }
                _ => Err(StanzaCondition::BadRequest.into()),
            }
        })
    }
}

/// Formats a time as in XEP-0082, to the second.
pub fn utc(now: SystemTime) -> String {
    let seconds = since_1970(now).as_secs();
    let now =
        i64::try_from(seconds).ok().and_then(|now| OffsetDateTime::from_unix_timestamp(now).ok());
    let now = now.unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let (year, month, day) = (now.year(), u8::from(now.month()), now.day());
    let (hour, minute, second) = now.to_hms();
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z")
}

/// Formats a time as in XEP-0082, to the millisecond.
pub fn utc_millis(now: SystemTime) -> String {
    let millis = since_1970(now).subsec_millis();
    format!("{}.{millis:03}Z", utc(now).trim_end_matches('Z'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Duration, UNIX_EPOCH};

    #[track_caller]
    fn check(seconds: u64, expected: &str) {
        assert_eq!(utc(UNIX_EPOCH + Duration::from_secs(seconds)), expected);
    }

    #[test]
    fn utc_formats_dates() {
        check(0, "1970-01-01T00:00:00Z");
        check(951_782_399, "2000-02-28T23:59:59Z");
        check(951_782_400, "2000-02-29T00:00:00Z");
        check(951_868_800, "2000-03-01T00:00:00Z");
        check(1_709_164_800, "2024-02-29T00:00:00Z");
        check(4_107_542_400, "2100-03-01T00:00:00Z");
        check(1_795_516_496, "2026-11-24T10:34:56Z");
        let moment = UNIX_EPOCH + Duration::from_millis(951_782_400_007);
        assert_eq!(utc_millis(moment), "2000-02-29T00:00:00.007Z");
    }
}
