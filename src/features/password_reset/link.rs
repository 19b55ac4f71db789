//! The token in a link that resets a password, and the row that makes it valid.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jabiru_router::extension::Modules;
use jabiru_store::engine::StoreError;
use jabiru_store::schema::BackupPolicy;
use jabiru_store::table::{OwnerTable, PostcardValue};
use jabiru_util::unix_time::now_seconds;
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

/// URL path of the pages; the token follows.
pub(super) const PATH: &str = "/reset/";

/// The latest link of each account. A restore must not revive one.
pub(super) const LINKS: OwnerTable<(), StoredLink> =
    OwnerTable::of_accounts(99, "links that reset passwords").with_backup(BackupPolicy::Excluded);

const SECRET_BYTES: usize = 18;

/// What a link contains: a secret, and the account, so that its row is found without an index.
pub(super) struct ResetToken {
    secret: [u8; SECRET_BYTES],
    pub(super) account: BareJid,
}

/// What a node knows of a link without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LinkProof {
    pub(super) account: BareJid,
    pub(super) secret_hash: [u8; 32],
}

/// A link as it is stored. New fields may only be added at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredLink {
    pub(super) secret_hash: [u8; 32],
    /// In seconds since 1970.
    pub(super) expires_at: u64,
    /// Identifies the password that the link replaces. The one write that sets a new password thus
    /// ends the link too.
    pub(super) fingerprint: Vec<u8>,
    /// Whether the account was an administrator when the link was created. The API creates no such
    /// links, and none of its links may become one.
    pub(super) is_for_administrator: bool,
}

impl PostcardValue for StoredLink {}

impl ResetToken {
    pub(super) fn new(account: BareJid) -> Self {
        Self { secret: rand::random(), account }
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (secret, account) = bytes.split_first_chunk()?;
        let account = BareJid::parse(str::from_utf8(account).ok()?).ok()?;
        Some(Self { secret: *secret, account })
    }

    pub(super) fn encode(&self) -> String {
        URL_SAFE_NO_PAD.encode([&self.secret, self.account.as_str().as_bytes()].concat())
    }

    pub(super) fn proof(&self) -> LinkProof {
        LinkProof { account: self.account.clone(), secret_hash: Sha256::digest(self.secret).into() }
    }
}

impl LinkProof {
    /// Whether the link may set a password at this moment.
    pub(super) async fn is_valid(&self, modules: &Modules) -> Result<bool, StoreError> {
        let Self { account, secret_hash } = self;
        if account.local().is_none() || !modules.serves(account.domain()) {
            return Ok(false);
        }
        let stored = modules.durable.load(account.as_str()).await?.get(&LINKS, &())?;
        let Some(link) = stored.filter(|link| link.secret_hash.ct_eq(secret_hash).into()) else {
            return Ok(false);
        };
        let credentials = modules.accounts.credentials(account)?;
        Ok(link.expires_at > now_seconds()
            && credentials.is_some_and(|current| current.fingerprint() == link.fingerprint)
            && modules.accounts.may_be_used(account)?
            && modules.accounts.auth_service(account).is_none()
            && (link.is_for_administrator || !modules.administrators.contains(account)))
    }
}

#[cfg(test)]
mod tests {
    use jabiru_store::table::RowValue;
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn reset_token_is_parsed_only_if_it_is_whole() {
        let token = ResetToken::new(BareJid::parse("jürgen@example.org").expect("an address"));
        let text = token.encode();
        assert_eq!(ResetToken::parse(&text).map(|parsed| parsed.proof()), Some(token.proof()));
        for wrong in ["", "AAAA", &text[..24], &format!("{text}/"), &format!("{text}=")] {
            assert!(ResetToken::parse(wrong).is_none(), "{wrong}");
        }
    }

    #[test]
    fn reset_link_row_format() {
        let mut wire_format = WireFormatTest::load("help_desk", "reset links");
        wire_format.check_encoding("a key", LINKS.remove("juliet@im", &()).stored_key());
        let link = StoredLink {
            secret_hash: [7; 32],
            expires_at: 1_790_000_000,
            fingerprint: vec![1, 2],
            is_for_administrator: false,
        };
        let decode = |row: &[u8]| StoredLink::from_row(row.to_vec().into());
        wire_format.check_codec("a link", &link, |link| link.to_row().to_vec(), decode);
        wire_format.finish();
    }
}
