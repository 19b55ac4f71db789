//! Counts the failed logins of clients, and logs each one in a fixed format, which
//! `config/fail2ban/filter.d/jabiru.conf` reads.

use std::fmt::{self, Display};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use jabiru_accounts::failed_logins::FailedByAccount;
use jabiru_sasl::failure::SaslFailure;
use jabiru_util::metrics;
use jabiru_util::{info, warn};
use parking_lot::Mutex;

use crate::negotiation::FailedLogin;

/// The log target of failed logins, for filters and for `[log] level`.
const TARGET: &str = "jabiru::login";

/// Maximum number of log lines that one [`LoginLogLimiter`] allows per second. Further failed
/// logins are counted, but not logged. This is an unmeasured default. At this rate, fail2ban sees
/// all IP addresses of a large attack within seconds, and the log grows by about 1 GB a day.
const LINES_PER_SECOND_MAX: u32 = 100;

/// Maximum length of an account's JID in the log, in characters. A JID can have 3,071 bytes, but
/// its beginning is enough for the log.
const ACCOUNT_CHARACTERS_MAX: usize = 256;

/// Counts and logs the failed logins of all clients of this node.
#[derive(Debug, Default)]
pub(super) struct Logins {
    /// Limiter for log lines about password guesses: wrong passwords and unknown accounts. Other failures are
    /// cheap to cause. They use `others`, so that an attacker cannot hide guesses behind a flood of them.
    guesses: Mutex<LoginLogLimiter>,
    others: Mutex<LoginLogLimiter>,
    /// The latest failed logins of each account, for operators. Logins to accounts that do not
    /// exist are not included.
    pub(super) by_account: FailedByAccount,
}

/// Limits the number of log lines per second, and counts the lines that are left out.
#[derive(Debug, Default)]
struct LoginLogLimiter {
    begin: Option<Instant>,
    lines: u32,
    left_out: u64,
}

impl LoginLogLimiter {
    /// Decides whether another line may be logged now. Lines are counted in windows of one second.
    ///
    /// Also returns the number of lines that were left out in the previous window, for the caller
    /// to report. Only the first call in a window returns that number; the others return 0.
    fn allow_line(&mut self, now: Instant) -> (bool, u64) {
        let is_over = |begin| now.saturating_duration_since(begin) >= Duration::from_secs(1);
        let mut left_out = 0;
        if self.begin.is_none_or(is_over) {
            left_out = std::mem::take(&mut self.left_out);
            (self.begin, self.lines) = (Some(now), 0);
        }
        let is_allowed = self.lines < LINES_PER_SECOND_MAX;
        match is_allowed {
            true => self.lines += 1,
            false => self.left_out += 1,
        }
        (is_allowed, left_out)
    }
}

/// The log line of a failed login. All text from the client is quoted, escaped and placed after the
/// IP address, so a crafted account name cannot end the line or fake another address.
struct FailedLoginLogLine<'a> {
    address: IpAddr,
    failed: &'a FailedLogin,
}

impl Display for FailedLoginLogLine<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "login failed: address={} account=", self.address)?;
        match &self.failed.account {
            None => f.write_str("-")?,
            Some(account) => {
                let account: String = account.chars().take(ACCOUNT_CHARACTERS_MAX).collect();
                write!(f, "{account:?}")?;
            }
        }
        write!(f, " reason={}", self.failed.reason())
    }
}

impl Logins {
    /// Counts a failed login from this address, and logs it unless too many failed logins were
    /// logged in the same second.
    pub(super) fn record_failure(&self, address: IpAddr, failed: &FailedLogin) {
        metrics::count(metrics::LOGINS_FAILED, failed.reason());
        if let Some(account) = failed.account.as_deref().filter(|_| !failed.is_unknown) {
            self.by_account.note(account, address, failed.reason());
        }
        let limiter = match failed.failure {
            SaslFailure::NotAuthorized => &self.guesses,
            _ => &self.others,
        };
        let (is_allowed, left_out) = limiter.lock().allow_line(Instant::now());
        if left_out > 0 {
            warn!(count = left_out, "too many failed logins in a second: some were not logged");
        }
        if is_allowed {
            // log outside the connection's span, which at some log levels would change the line's format
            let line = FailedLoginLogLine { address, failed };
            info!(target: TARGET, parent: None::<jabiru_util::log::Id>, "{line}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log_line(account: Option<&str>, is_unknown: bool, failure: SaslFailure) -> String {
        let failed = FailedLogin { account: account.map(str::to_owned), is_unknown, failure };
        let address = IpAddr::from([192, 0, 2, 1]);
        FailedLoginLogLine { address, failed: &failed }.to_string()
    }

    #[test]
    fn failed_login_log_line_escapes_the_account() {
        assert_eq!(
            log_line(Some("romeo@localhost"), false, SaslFailure::NotAuthorized),
            "login failed: address=192.0.2.1 account=\"romeo@localhost\" reason=not-authorized"
        );
        assert_eq!(
            log_line(None, false, SaslFailure::InvalidMechanism),
            "login failed: address=192.0.2.1 account=- reason=invalid-mechanism"
        );
        assert_eq!(
            log_line(
                Some("a\" reason=x\r\n\u{2028}\u{202e}\u{1b}[1m@im"),
                true,
                SaslFailure::NotAuthorized
            ),
            "login failed: address=192.0.2.1 account=\"a\\\" reason=x\\r\\n\\u{2028}\\u{202e}\\u{1b}[1m@im\" reason=no-such-account"
        );
        let long = "a".repeat(10_000);
        let line = log_line(Some(long.as_str()), true, SaslFailure::Aborted);
        assert!(line.len() < 400, "{line}");
    }

    #[test]
    fn failed_login_log_lines_are_limited() {
        let (mut limiter, begin) = (LoginLogLimiter::default(), Instant::now());
        let written = (0..250).filter(|_| limiter.allow_line(begin).0).count();
        assert_eq!(written, LINES_PER_SECOND_MAX as usize);
        let next = begin + Duration::from_secs(1);
        assert_eq!(
            limiter.allow_line(next),
            (true, 150),
            "the number of omitted lines is returned once"
        );
        assert_eq!(limiter.allow_line(next), (true, 0));
    }
}
