//! Carries out the actions that the state machine in `c2s::negotiation` requests while a client
//! logs in, such as looking up the account or binding a session. Resumption is in `resumption`.

use std::fmt::Display;
use std::sync::Arc;

use bytes::Bytes;
use jabiru_accounts::accounts::login_tokens::IssuedLoginToken;
use jabiru_accounts::guests::is_guest;
use jabiru_features::guests::Guests;
use jabiru_host::thread::spawn_blocking;
use jabiru_sasl::failure::{SaslFailure, SaslRefusal};
use jabiru_sasl::plain::PlainPasswordCheck;
use jabiru_sasl::token::{FastTokenLogin, TokenMechanism};
use jabiru_session_manager::csi::CsiState;
use jabiru_session_manager::delivery_token::Transit;
use jabiru_session_manager::server_events::ServerEvent;
use jabiru_session_manager::session;
use jabiru_util::{info, metrics};
use jabiru_xmpp::date::utc;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::{BareJid, FullJid};
use jabiru_xmpp::namespaces::FAST;

use crate::login_state::LoginState;
use crate::negotiation::{InlineFeatures, LOGIN_OUTDATED, SaslAccountLookup, VerifiedFastToken};
use crate::pending_client::PendingClient;
use crate::stream::login_pause::PauseBefore;
use crate::stream::stream_management::EnableRequest;

impl PendingClient<'_> {
    async fn load_account(&mut self, account: &BareJid) -> Result<(), SaslFailure> {
        let had_silent_nodes = self.listener.router.adoption.absences.has_silent_nodes();
        let before = self.listener.cluster.members();
        let loaded = self.listener.accounts.load_credentials(account).await;
        // Find out whether a node fell silent while the account was loaded. The member list is used for this,
        // because `absences` records a silent node only after a delay.
        let after = self.listener.cluster.members();
        self.has_waited_through_silence =
            !had_silent_nodes && before.others().any(|member| after.is_silent(member.node.id));
        loaded.map_err(unreadable_account)
    }

    /// Counts a successful login, and records that the account is in use, even if no session is bound.
    pub(super) fn count_login(&self) {
        metrics::add(metrics::LOGINS, 1);
        if let Some(state) = &self.login_state {
            self.listener.router.modules.uses.note(state.account.as_str());
        }
    }

    pub(super) async fn look_up_account(
        &mut self,
        account: &BareJid,
    ) -> Result<SaslAccountLookup, SaslFailure> {
        self.load_account(account).await?;
        self.note_login_state(account)?;
        let accounts = &self.listener.accounts;
        let is_administrator = self.listener.router.modules.administrators.contains(account);
        self.temporary_passwords =
            accounts.temporary_passwords(account, is_administrator).map_err(unreadable_account)?;
        if accounts.auth_service(account).is_some() {
            return Ok(SaslAccountLookup::External);
        }
        Ok(match accounts.login_credentials(account).map_err(unreadable_account)? {
            Some(credentials) if self.temporary_passwords.is_empty() => {
                SaslAccountLookup::Known(credentials)
            }
            Some(credentials) => {
                SaslAccountLookup::KnownWithTemporary(credentials, self.temporary_passwords.clone())
            }
            None => self.look_up_unapproved(account),
        })
    }

    /// Whether `password` is a temporary one of the account that was looked up for this attempt.
    fn is_temporary_password(&mut self, password: &str) -> bool {
        let passwords = std::mem::take(&mut self.temporary_passwords);
        self.has_temporary_password = passwords.iter().any(|known| known.matches(password));
        self.has_temporary_password
    }

    fn note_login_state(&mut self, account: &BareJid) -> Result<(), SaslFailure> {
        self.login_state =
            LoginState::read(&self.listener.accounts, account).map_err(unreadable_account)?;
        Ok(())
    }

    /// Checks that the account was not removed, created again or given another password since the client
    /// authenticated. Also checks that the account is neither disabled nor in `refused_accounts`.
    pub(super) fn check_login_state(&self, account: &BareJid) -> Result<(), StanzaError> {
        if self.listener.config.refused_accounts.contains(account) {
            return Err(StanzaError::from(StanzaCondition::NotAllowed)
                .with_text("this account may not log in"));
        }
        let refusal = StanzaError::from(StanzaCondition::NotAuthorized);
        let current = LoginState::read(&self.listener.accounts, account)?;
        if current.is_none() || current != self.login_state {
            return Err(refusal.with_text(LOGIN_OUTDATED));
        }
        if self.listener.accounts.may_be_used(account)? { Ok(()) } else { Err(refusal) }
    }

    /// Lets the external service of the account check a password.
    pub(super) async fn verify_externally(
        &mut self,
        account: &BareJid,
        password: &str,
    ) -> Result<(), SaslRefusal> {
        if self.is_temporary_password(password) {
            return Ok(());
        }
        self.listener.accounts.log_in(account, password).await?;
        // at an account's first login, there was no state to read before `log_in` stored the account
        if self.login_state.is_none() {
            self.note_login_state(account)?;
        }
        Ok(())
    }

    /// Looks for `account` among the registrations that wait for an administrator's approval.
    ///
    /// Such an account is returned as disabled. Only a client with the right password learns of
    /// that state: a wrong password gets the same answer as an unknown account.
    fn look_up_unapproved(&self, account: &BareJid) -> SaslAccountLookup {
        match self.listener.invites().pending_credentials(account) {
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
    pub(super) async fn verify_password(&mut self, check: PlainPasswordCheck) -> bool {
        if self.is_temporary_password(check.password()) {
            return true;
        }
        let checked = spawn_blocking(|| match check.run() {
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
        &mut self,
        login: &FastTokenLogin,
    ) -> Result<VerifiedFastToken, SaslFailure> {
        self.load_account(&login.account).await?;
        self.note_login_state(&login.account)?;
        let lifetime = self.listener.config.token_time_max.get();
        let (server_proof, new_token) = self.listener.accounts.redeem(login, lifetime).await?;
        self.has_unbound_token = login.proof.mechanism == TokenMechanism::None;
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
        // Issue no token if the client has used a temporary password, or if the account has changed during
        // the login. The token would be bound to the current password, which the client might not know.
        if self.has_temporary_password || self.check_login_state(account).is_err() {
            return Bytes::new();
        }
        let lifetime = self.listener.config.token_time_max.get();
        let token = self.listener.accounts.issue_token(account, device, mechanism, lifetime).await;
        token.as_ref().map_or_else(Bytes::new, token_element)
    }

    /// Creates a session and returns its full JID. If `resource` is `None`, the server chooses one.
    ///
    /// Fails if the account was removed or disabled during the login, or got another password. The account is
    /// checked before the session can replace another one, and again after it is in the session table. If the
    /// account is disabled later, the code that disables it finds and closes the session.
    pub(super) fn bind(
        &mut self,
        account: &BareJid,
        resource: Option<&str>,
    ) -> Result<FullJid, StanzaError> {
        let (listener, outbox) = (self.listener, Arc::clone(&self.outbox));
        listener.router.catch_up.note_work();
        let bind = || listener.sessions.bind(account, resource, self.address, outbox);
        let session = if is_guest(account.as_str()) {
            let modules = &listener.router.modules;
            Guests::of(modules).admit(modules, (account, self.address.ip()), bind)?
        } else {
            self.check_login_state(account)?;
            let session = bind()?;
            self.check_login_state(account).inspect_err(|_| listener.sessions.release(&session))?;
            session
        };
        if self.has_tried_to_resume {
            session.note_failed_resumption();
        }
        let started = ServerEvent::SessionStarted(&session.jid, session.row().bound);
        // A failure to report the session's start is ignored. The webhooks feature later compares the
        // sessions that it has reported with the live ones, and then reports the missing start.
        let _ = listener.sessions.events.report(started, Transit::default);
        let jid = session.jid.clone();
        self.session = Some(session);
        Ok(jid)
    }

    /// Enables the features that the client has requested together with its new session (XEP-0386). Returns
    /// the `<enabled/>` element, or empty bytes if the client has not requested stream management.
    pub(super) fn enable_features(&mut self, features: &InlineFeatures) -> Bytes {
        let Some(session) = &self.session else { return Bytes::new() };
        if features.has_carbons {
            self.listener.sessions.set_flag(session, session::CARBONS, true);
        }
        if features.is_inactive {
            // cannot fail: a new session has no held-back stanzas to write
            let _ = session.set_csi_state(CsiState::Inactive);
        }
        let Some(is_resumable) = features.stream_management else { return Bytes::new() };
        let lang = features.lang.as_deref();
        let request = EnableRequest {
            is_resumable,
            seconds_max: features.resume_seconds_max,
            is_inline: true,
        };
        let (stream_management, enabled) =
            self.listener.enable_stream_management(session, request, lang);
        self.stream_management = Some((stream_management, 0));
        self.pause = Some(PauseBefore::Stanza);
        enabled
    }
}

/// Logs a failed read of an account, and returns the failure for the client.
fn unreadable_account(error: impl Display) -> SaslFailure {
    info!(%error, "cannot read an account");
    SaslFailure::TemporaryAuthFailure
}

/// Builds the `<token/>` element that gives the client a new login token (XEP-0484 §3.3).
fn token_element(issued: &IssuedLoginToken) -> Bytes {
    let (token, expiry) = (&issued.token, utc(issued.expires));
    format!("<token xmlns='{FAST}' expiry='{expiry}' token='{token}'/>").into()
}
