//! Flood counters: how much each account has recently sent to a room. The room's home node counts. Other
//! nodes get the counters appended to the room's steps and to its state.

use std::collections::HashMap;

use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};

const MINUTE_MILLIS: u64 = 60_000;

/// If a room has counters for at least this many accounts, it drops the expired counters once a minute.
const SWEPT_MIN: usize = 256;

/// The maximum number of accounts with counters in one room. Further accounts have no flood limits.
/// Unmeasured default: ten times the largest number of occupants.
const ACCOUNTS_MAX: usize = 50_000;

/// When the encoded counters reach this size, further accounts are left out. It is enough for
/// [`ACCOUNTS_MAX`] addresses of usual length.
const ENCODED_BYTES_MAX: usize = 4 << 20;

/// A kind of stanza with a flood limit of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Traffic {
    /// What a person sends: texts, reactions and invitations.
    Message,
    /// What a client sends by itself: typing notifications, receipts and markers.
    Signal,
    /// Entering, and changes of nickname or status.
    Presence,
    /// Requests for voice, and registrations.
    Request,
}

/// The flood counters of one account. All are times, in milliseconds since 1970.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
struct AccountRates {
    /// For each kind of [`Traffic`], the time at which the account can send a full burst again.
    rested_at: [u64; 4],
    /// When the account's last text was accepted in slow mode, and when its pause ends.
    pause: (u64, u64),
}

/// The counts of one room.
#[derive(Debug, Clone, Default)]
pub(crate) struct Rates {
    accounts: HashMap<BareJid, AccountRates>,
    swept_at: u64,
    /// When a stanza was last counted.
    counted_at: u64,
    /// The account whose counters have changed since they were last attached to a step.
    uncopied: Option<BareJid>,
}

impl Rates {
    /// Counts a stanza, or returns `false` if the account has used up its allowance of `per_minute` stanzas.
    /// The whole allowance can be used in one burst. `now` is in milliseconds since 1970.
    pub(crate) fn admit(
        &mut self,
        account: &BareJid,
        traffic: Traffic,
        per_minute: u32,
        now: u64,
    ) -> bool {
        let Some(cost) = MINUTE_MILLIS.checked_div(per_minute.into()) else { return true };
        // if the clock was set back, the counters go back with it, so that each account keeps its allowance
        if now < self.counted_at {
            let setback = self.counted_at - now;
            for rested_at in self.accounts.values_mut().flat_map(|rates| &mut rates.rested_at) {
                *rested_at = rested_at.saturating_sub(setback);
            }
        }
        let Some(rates) = self.of(account, now) else { return true };
        let rested_at = &mut rates.rested_at[traffic as usize];
        // the upper bound keeps a counter from another node's wrong clock from blocking the account for long
        *rested_at = (*rested_at).clamp(now, now + MINUTE_MILLIS);
        let is_admitted = *rested_at + cost <= now + MINUTE_MILLIS;
        if is_admitted {
            *rested_at += cost;
            self.uncopied = Some(account.clone());
        }
        is_admitted
    }

    /// Begins a slow-mode pause of `seconds`. Returns `false` instead if the account's last pause began less
    /// than `seconds` ago.
    pub(crate) fn begin_pause(&mut self, account: &BareJid, seconds: u32, now: u64) -> bool {
        let Some(rates) = self.of(account, now) else { return true };
        let (millis, (began, _)) = (u64::from(seconds) * 1_000, rates.pause);
        let is_over = !(began..began + millis).contains(&now);
        if is_over {
            rates.pause = (now, now + millis);
            self.uncopied = Some(account.clone());
        }
        is_over
    }

    /// Encodes the counters that have changed since the last call: those of one account, or none.
    pub(crate) fn take_uncopied(&mut self) -> Vec<u8> {
        let account = self.uncopied.take();
        self.encode_some(account.and_then(|account| self.accounts.get_key_value(&account)))
    }

    /// Encodes the flood counters of all accounts. Empty if there are none.
    pub(crate) fn encode(&self) -> Vec<u8> {
        self.encode_some(&self.accounts)
    }

    fn encode_some<'a>(
        &self,
        accounts: impl IntoIterator<Item = (&'a BareJid, &'a AccountRates)>,
    ) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (account, rates) in accounts {
            if bytes.len() < ENCODED_BYTES_MAX {
                let entry = (account, self.counted_at, rates);
                postcard::to_extend(&entry, &mut bytes).expect("postcard knows its fields");
            }
        }
        bytes
    }

    /// Raises this node's counters to those that another node has encoded in `bytes`. Returns the bytes that
    /// follow the counters.
    pub(crate) fn merge<'a>(&mut self, mut bytes: &'a [u8]) -> &'a [u8] {
        while let Ok(((account, now, theirs), rest)) =
            postcard::take_from_bytes::<(BareJid, u64, AccountRates)>(bytes)
        {
            if let Some(ours) = self.of(&account, now) {
                ours.pause = ours.pause.max(theirs.pause);
                for (ours, theirs) in ours.rested_at.iter_mut().zip(theirs.rested_at) {
                    *ours = theirs.max(*ours);
                }
            }
            bytes = rest;
        }
        bytes
    }

    fn of(&mut self, account: &BareJid, now: u64) -> Option<&mut AccountRates> {
        self.counted_at = now;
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
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    const NOW: u64 = 1_790_000_000_000;

    #[test]
    fn counts_against_floods_keep_their_format() {
        let mut wire_format = WireFormatTest::load("xep", "floods");
        let mut rates = Rates::default();
        rates.admit(&BareJid::parse("a@b").expect("an address"), Traffic::Message, 600, 1);
        let mut copy = Rates::default();
        copy.merge(&rates.take_uncopied());
        assert!(rates.take_uncopied().is_empty());
        wire_format.check_encoding("counts", &copy.encode());
        wire_format.finish();
    }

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
        assert_eq!(admitted(Traffic::Message, 20, NOW), 0, "an earlier time restores nothing");
        assert_eq!(admitted(Traffic::Message, 20, NOW + 3_000), 1);
        assert_eq!(admitted(Traffic::Request, 0, NOW), 100, "0 is no limit");
    }

    #[test]
    fn accounts_keep_their_allowance_if_the_clock_is_set_back() {
        let mut rates = Rates::default();
        let accounts = ["ann@im", "bob@im"].map(|jid| BareJid::parse(jid).expect("an address"));
        for account in &accounts {
            assert!(rates.admit(account, Traffic::Message, 20, NOW + 80_000));
        }
        for account in &accounts {
            let admitted = (0..100).filter(|_| rates.admit(account, Traffic::Message, 20, NOW));
            assert_eq!(admitted.count(), 19);
        }
    }
}
