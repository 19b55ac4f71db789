//! Carries out the actions that the state machine in `c2s::negotiation` requests while a client
//! logs in, such as looking up the account, binding a session or resuming one.

use std::sync::Arc;

use bytes::Bytes;
use tracing::info;

use crate::c2s::negotiation::{
    ClientResumeRequest, InlineFeatures, ResumedClientStream, SaslAccountLookup, VerifiedFastToken,
};
use crate::c2s::pending_client::PendingClient;
use crate::c2s::resumption::ResumedSession;
use crate::sasl::failure::SaslFailure;
use crate::sasl::plain::PlainPasswordCheck;
use crate::sasl::token::{FastTokenLogin, TokenMechanism};
use crate::session_manager::accounts::login_tokens::IssuedLoginToken;
use crate::session_manager::csi::CsiState;
use crate::session_manager::session;
use crate::xmpp::date::utc;
use crate::xmpp::error::{StanzaCondition, StanzaError};
use crate::xmpp::jid::{BareJid, FullJid};
use crate::xmpp::namespaces::FAST;

impl PendingClient<'_> {
    pub(super) fn look_up_account(&self, account: &BareJid) -> SaslAccountLookup {
        if self.listener.accounts.auth_service(account).is_some() {
            return SaslAccountLookup::External;
        }
        match self.listener.accounts.login_credentials(account) {
            Ok(Some(credentials)) => SaslAccountLookup::Known(credentials),
            Ok(None) => self.look_up_unapproved(account),
            Err(error) => {
                info!(%error, "cannot read an account");
                SaslAccountLookup::Unavailable
            }
        }
    }

    /// Looks for `account` among the registrations that wait for an administrator's approval.
    ///
    /// Such an account is returned as disabled. Only a client with the right password learns of
    /// that state: a wrong password gets the same answer as an unknown account.
    fn look_up_unapproved(&self, account: &BareJid) -> SaslAccountLookup {
        match self.listener.invites.pending_credentials(account) {
            Ok(Some(mut credentials)) => {
                credentials.is_disabled = true;
                SaslAccountLookup::Known(credentials)
            }
            Ok(None) => SaslAccountLookup::Unknown,
            Err(error) => {
                info!(%error, "cannot read a registration");
                SaslAccountLookup::Unavailable
            }
        }
    }

    /// Returns whether a password is correct. If it is correct and the account lacks SCRAM-SHA-512
    /// keys, also derives these keys from the password and stores them.
    pub(super) async fn verify_password(&self, check: PlainPasswordCheck) -> bool {
        let checked = tokio::task::spawn_blocking(|| match check.run() {
            true => (true, check.into_upgrade()),
            false => (false, None),
        });
        // if the task panicked, the password counts as wrong
        let (is_right, upgrade) = checked.await.unwrap_or_default();
        if let Some((account, credentials)) = upgrade {
            self.listener.accounts.add_sha512_keys(&account, &credentials).await;
        }
        is_right
    }

    /// Verifies a login with a token (XEP-0484), and fails if the token is not valid. The result
    /// contains the server's proof that it also knows the token. It also contains a new token if
    /// the client has requested one, or if the old token must be replaced.
    pub(super) async fn redeem_token(
        &self,
        login: &FastTokenLogin,
    ) -> Result<VerifiedFastToken, SaslFailure> {
        let lifetime = self.listener.config.token_time_max.get();
        let (server_proof, new_token) = self.listener.accounts.redeem(login, lifetime).await?;
        Ok(VerifiedFastToken {
            server_proof,
            new_token: new_token.as_ref().map_or_else(Bytes::new, token_element),
        })
    }

    /// Creates a login token for a device, and returns the `<token/>` element for the client.
    /// Returns empty bytes if no token can be created at the moment.
    pub(super) async fn issue_token(
        &self,
        account: &BareJid,
        device: &str,
        mechanism: TokenMechanism,
    ) -> Bytes {
        let lifetime = self.listener.config.token_time_max.get();
        let token = self.listener.accounts.issue_token(account, device, mechanism, lifetime).await;
        token.as_ref().map_or_else(Bytes::new, token_element)
    }

    /// Creates a session and returns its full JID. If `resource` is `None`, the server chooses one.
    ///
    /// Fails if the account was disabled during the login. To avoid a race, the account is checked
    /// after the session is in the session table. If the account is disabled before the check, the
    /// check fails. If it is disabled later, the code that disables it finds and closes the
    /// session.
    pub(super) fn bind(
        &mut self,
        account: &BareJid,
        resource: Option<&str>,
    ) -> Result<FullJid, StanzaError> {
        let outbox = Arc::clone(&self.outbox);
        let session = self.listener.sessions.bind(account, resource, self.address, outbox)?;
        if !self.listener.accounts.may_be_used(account).unwrap_or(true) {
            self.listener.sessions.release(&session);
            return Err(StanzaCondition::NotAuthorized.into());
        }
        let jid = session.jid.clone();
        self.session = Some(session);
        Ok(jid)
    }

    /// Enables the features that the client has requested together with its new session (XEP-0386).
    /// Returns the `<enabled/>` element, or empty bytes if the client has not requested stream
    /// management.
    pub(super) fn enable_features(&mut self, features: &InlineFeatures) -> Bytes {
        let Some(session) = &self.session else { return Bytes::new() };
        if features.has_carbons {
            self.listener.sessions.set_flag(session, session::CARBONS, true);
        }
        if features.is_inactive {
            // a new session has no delayed stanzas that could fail to be written
            let _ = session.set_csi_state(CsiState::Inactive);
        }
        let Some(is_resumable) = features.stream_management else { return Bytes::new() };
        let lang = features.lang.as_deref();
        let (stream_management, enabled) =
            self.listener.enable_stream_management(session, &self.outbox, is_resumable, lang);
        self.stream_management = Some((stream_management, 0));
        enabled
    }

    /// Resumes an earlier session of this client. Returns `None` if the session cannot be resumed.
    pub(super) async fn resume(
        &mut self,
        account: BareJid,
        previous: ClientResumeRequest,
    ) -> Option<ResumedClientStream> {
        let connection = (self.address, &self.outbox);
        let resumed = self.listener.resume(account, previous, connection).await?;
        let ResumedSession { session, stream_management, h, answer } = resumed;
        let jid = session.jid.clone();
        (self.session, self.stream_management) = (Some(session), Some((stream_management, h)));
        Some(ResumedClientStream { jid, resumed_element: answer })
    }
}

/// Builds the `<token/>` element that gives the client a new login token (XEP-0484 §3.3).
fn token_element(issued: &IssuedLoginToken) -> Bytes {
    let (token, expiry) = (&issued.token, utc(issued.expires));
    format!("<token xmlns='{FAST}' expiry='{expiry}' token='{token}'/>").into()
}
