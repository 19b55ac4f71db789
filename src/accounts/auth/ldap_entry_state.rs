//! Tells from the entry of an account whether its password has changed or it was locked, without
//! knowing the password.

use std::time::SystemTime;

use jabiru_util::unix_time::since_1970;
use jabiru_xmpp::date::utc;
use sha2::{Digest, Sha256};

use crate::auth::{DirectoryEntry, PasswordStamp};

/// When the password was changed: OpenLDAP with `ppolicy`, Active Directory, 389 Directory Server.
const PASSWORD_TIMES: [&str; 3] = ["pwdchangedtime", "pwdlastset", "pwdupdatetime"];

/// When anything in the entry was changed. Used if the directory has none of `PASSWORD_TIMES`.
const ENTRY_TIMES: [&str; 2] = ["entrycsn", "modifytimestamp"];

/// Attributes that change when the account is locked or disabled, or replaced by another one.
const LOCKS: [&str; 5] = [
    "pwdaccountlockedtime",
    "useraccountcontrol",
    "msds-user-account-control-computed",
    "nsaccountlock",
    "entryuuid",
];

/// When the account ends in Active Directory: in units of 100 ns since 1601, or 0 for never.
const ACCOUNT_EXPIRES: &str = "accountexpires";

/// When the password ends in OpenLDAP, as generalized time.
const PASSWORD_END: &str = "pwdendtime";

/// Seconds from 1601 to 1970.
const WINDOWS_EPOCH_SECONDS: u64 = 11_644_473_600;

/// The attributes that [`stamp`] reads. A directory ignores those that it does not know.
pub(super) fn attributes() -> impl Iterator<Item = &'static str> {
    let ends = [ACCOUNT_EXPIRES, PASSWORD_END];
    PASSWORD_TIMES.into_iter().chain(ENTRY_TIMES).chain(LOCKS).chain(ends)
}

/// The stamp of an entry at the time `now`. `None` if the entry does not show changes.
pub(super) fn stamp(entry: &DirectoryEntry, now: SystemTime) -> Option<PasswordStamp> {
    let value = |name: &str| entry.attributes.get(name).and_then(|values| values.first());
    let changed = PASSWORD_TIMES.into_iter().chain(ENTRY_TIMES).find_map(value)?;
    let seconds = since_1970(now).as_secs() + WINDOWS_EPOCH_SECONDS;
    let expires = value(ACCOUNT_EXPIRES).and_then(|text| text.parse::<u64>().ok());
    let digits: String = utc(now).chars().filter(char::is_ascii_digit).collect();
    let has_ended = expires.is_some_and(|at| at != 0 && at / 10_000_000 <= seconds)
        || value(PASSWORD_END).is_some_and(|end| *end <= digits);
    let mut hash = Sha256::new_with_prefix([u8::from(has_ended)]);
    for text in LOCKS.into_iter().map(value).chain([Some(changed)]) {
        hash.update(text.map_or("", String::as_str));
        hash.update([0]);
    }
    Some(PasswordStamp(hash.finalize().into()))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    fn stamp_at(seconds: u64, attributes: &[(&str, &str)]) -> Option<PasswordStamp> {
        let pair = |(name, value): &(&str, &str)| (name.to_lowercase(), vec![(*value).to_owned()]);
        let entry =
            DirectoryEntry { dn: "cn=x".into(), attributes: attributes.iter().map(pair).collect() };
        stamp(&entry, UNIX_EPOCH + Duration::from_secs(seconds))
    }

    #[test]
    fn stamp_changes_with_password_lock_and_expiry_only() {
        assert_eq!(stamp_at(0, &[("uid", "romeo")]), None);
        let with = |seconds, attribute| stamp_at(seconds, &[("pwdLastSet", "1"), attribute]);
        let plain = with(0, ("uid", "romeo"));
        for same in [("modifyTimestamp", "2"), ("accountExpires", "0")] {
            assert_eq!(with(0, same), plain, "{same:?}");
        }
        for other in [("pwdLastSet", "2"), ("userAccountControl", "514"), ("nsAccountLock", "true")]
        {
            assert_ne!(with(0, other), plain, "{other:?}");
        }
        // both are 100 s after 1970 began
        for end in [("accountExpires", "116444737000000000"), ("pwdEndTime", "19700101000140Z")] {
            assert_eq!(with(99, end), plain, "{end:?}");
            assert_ne!(with(101, end), plain, "{end:?}");
        }
    }
}
