//! How much each account has lately sent to a room. Only the room's home node counts, so the counts
//! begin anew when the room moves.

use std::collections::HashMap;

use jabiru_xmpp::jid::BareJid;

const MINUTE_MILLIS: u64 = 60_000;

/// Accounts whose counts have run out are dropped from this number of accounts on.
const SWEPT_MIN: usize = 256;

/// The maximum number of accounts that a room counts for. Further ones are not limited. This is an
/// unmeasured default, ten times the largest number of occupants.
const ACCOUNTS_MAX: usize = 50_000;

/// A kind of stanza with a limit of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Traffic {
    /// What a person sends: texts, reactions and invitations.
    Message,
    /// What a client sends by itself: typing notifications, receipts and markers.
    Signal,
    /// Entering, and changes of nickname or status.
    Presence,
    /// Requests for voice, and registrations.
    Request,
}

/// Times in milliseconds since 1970.
#[derive(Debug, Clone, Copy, Default)]
struct AccountRates {
    /// For each kind of [`Traffic`], when the account has its whole allowance again.
    rested_at: [u64; 4],
    /// When the account's last text was accepted in slow mode, and when its pause ends.
    pause: (u64, u64),
}

/// The counts of one room.
#[derive(Debug, Clone, Default)]
pub(super) struct Rates {
    accounts: HashMap<BareJid, AccountRates>,
    swept_at: u64,
}

impl Rates {
    /// Counts a stanza, unless the account has used up its `per_minute`. It may send all of them at
    /// once. `now` is in milliseconds since 1970.
    pub(super) fn admit(
        &mut self,
        account: &BareJid,
        traffic: Traffic,
        per_minute: u32,
        now: u64,
    ) -> bool {
        let Some(cost) = MINUTE_MILLIS.checked_div(per_minute.into()) else { return true };
        let Some(rates) = self.of(account, now) else { return true };
        let rested_at = &mut rates.rested_at[traffic as usize];
        // the upper bound is for a clock that was set back
        *rested_at = (*rested_at).clamp(now, now + MINUTE_MILLIS);
        let is_admitted = *rested_at + cost <= now + MINUTE_MILLIS;
        *rested_at += if is_admitted { cost } else { 0 };
        is_admitted
    }

    /// Begins a pause of `seconds`, unless the account's last one began less than that ago.
    pub(super) fn begin_pause(&mut self, account: &BareJid, seconds: u32, now: u64) -> bool {
        let Some(rates) = self.of(account, now) else { return true };
        let (millis, (began, _)) = (u64::from(seconds) * 1_000, rates.pause);
        let is_over = !(began..began + millis).contains(&now);
        if is_over {
            rates.pause = (now, now + millis);
        }
        is_over
    }

    fn of(&mut self, account: &BareJid, now: u64) -> Option<&mut AccountRates> {
        if self.accounts.len() >= SWEPT_MIN && self.swept_at.abs_diff(now) >= MINUTE_MILLIS {
            self.swept_at = now;
            self.accounts.retain(|_, rates| {
                rates.pause.1 > now || rates.rested_at.iter().any(|rested_at| *rested_at > now)
            });
        }
        if self.accounts.len() < ACCOUNTS_MAX && !self.accounts.contains_key(account) {
            self.accounts.insert(account.clone(), AccountRates::default());
        }
        self.accounts.get_mut(account)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_790_000_000_000;

    #[test]
    fn allowance_can_be_used_at_once_and_returns_evenly() {
        let (mut rates, ann) = (Rates::default(), BareJid::parse("ann@im").expect("an address"));
        let mut admitted = |traffic, per_minute, now| {
            (0..100).filter(|_| rates.admit(&ann, traffic, per_minute, now)).count()
        };
        assert_eq!(admitted(Traffic::Message, 20, NOW), 20);
        assert_eq!(admitted(Traffic::Presence, 5, NOW), 5);
        assert_eq!(admitted(Traffic::Message, 20, NOW + 2_999), 0);
        assert_eq!(admitted(Traffic::Message, 20, NOW + 9_000), 3);
        assert_eq!(admitted(Traffic::Message, 20, NOW + 900_000), 20);
        assert_eq!(admitted(Traffic::Message, 20, NOW), 0, "the clock was set back");
        assert_eq!(admitted(Traffic::Message, 20, NOW + 3_000), 1);
        assert_eq!(admitted(Traffic::Request, 0, NOW), 100, "0 is no limit");
    }
}
