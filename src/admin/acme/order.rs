//! Carries out one ACME order (RFC 8555 §7.4): loads or creates the cluster's account at the
//! certificate authority, answers the challenges for all names, and fetches the certificate.
//!
//! Private keys and account credentials are stored encrypted ("sealed") with the cluster's cookie,
//! a secret that all nodes share.
//!
//! If the authority does not know the stored account, a new account is created.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::future::pending;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::{URL_SAFE, URL_SAFE_NO_PAD};
use instant_acme::{
    Account, AccountBuilder, AccountCredentials, AuthorizationStatus, CertificateIdentifier,
    ChallengeType, Error, ExternalAccountKey, Identifier, NewAccount, NewOrder, Order, OrderStatus,
    Problem, RetryPolicy,
};
use jabiru_net::acme_challenges::AcmeChallenge;
use jabiru_net::crypto::generate_key;
use jabiru_net::secret_file::SecretFile;
use jabiru_net::tls::parse_combined;
use jabiru_util::compact::CompactSort;
use jabiru_util::error_chain::error_chain;
use jabiru_util::terminal::single_line;
use jabiru_util::{debug, warn};
use rcgen::{CertificateParams, CertificateSigningRequest, DistinguishedName, KeyPair};
use tokio::time::sleep;
use zeroize::Zeroizing;

use crate::acme::config::ChallengeKind;
use crate::acme::http::{AcmeHttpClient, SharedRetryAfter};
use crate::acme::rows::{IssuedCertificate, ROWS, account_key};
use crate::acme::{Acme, CHALLENGES, LeafCertificate};

/// How long the authority may take for each of two steps: checking the names, and issuing the
/// certificate.
const POLLS: RetryPolicy = RetryPolicy::new().timeout(Duration::from_secs(120));

/// How long to wait for the authority to check the remaining names of a failed order. The wait lets
/// the error list every name that fails. This is an unmeasured default.
const OTHERS_TIME_MAX: Duration = Duration::from_secs(30);

/// Pause between two polls of the authority after one name of an order has failed validation. This
/// node keeps polling to learn whether the other names fail too.
const NAMES_PAUSE: Duration = Duration::from_millis(500);

/// Time limit for another node to confirm that it has received the challenges of an order. Every
/// node needs them, because the authority's validation request may arrive at any node.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(2);

/// Maximum length of a text from the authority, in characters; the rest is cut off.
const TEXT_CHARACTERS_MAX: usize = 300;

/// Prefix of the ACME error types (RFC 8555 §6.7).
const PROBLEM: &str = "urn:ietf:params:acme:error:";

/// Why an order did not produce a certificate.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum AcmeOrderError {
    /// The names that the authority could not check or does not accept, each with the reason.
    Names(Vec<(String, String)>),
    /// Any other reason.
    Other(String),
}

impl AcmeOrderError {
    /// Returns a message that tells operators why the order failed and what they can do about it.
    /// The advice depends on `challenge`, the method by which the authority validates names.
    pub(super) fn message(&self, challenge: ChallengeKind) -> String {
        let names = match self {
            Self::Other(reason) => return reason.clone(),
            Self::Names(names) => names.iter().map(|(name, reason)| format!("{name}: {reason}")),
        };
        let cure = match challenge {
            ChallengeKind::Http => "port 80 to [acme] listen of any node",
            ChallengeKind::Tls => "port 443 to a TLS port for clients of any node",
        };
        let names = names.collect::<Vec<_>>().join("; ");
        format!("{names}; DNS must lead each name to this cluster, and {cure}")
    }
}

impl From<Error> for AcmeOrderError {
    fn from(error: Error) -> Self {
        let Error::Api(problem) = error else {
            return Self::Other(without_control_characters(&error_chain(&error)));
        };
        let names = problem.subproblems.iter().filter_map(|subproblem| {
            let Some(Identifier::Dns(name)) = &subproblem.identifier else { return None };
            Some((
                without_control_characters(name),
                without_control_characters(subproblem.detail.as_deref().unwrap_or("refused")),
            ))
        });
        let names: Vec<_> = names.collect();
        if !names.is_empty() {
            return Self::Names(names);
        }
        let cure = match kind(&problem) {
            "externalAccountRequired" => "; set [acme] external_account",
            "unsupportedContact" | "invalidContact" => "; correct [acme] contact",
            "userActionRequired" => "; accept the new terms on the website of the authority",
            _ => "",
        };
        Self::Other(format!("the authority refuses: {}{cure}", reason(&problem)))
    }
}

/// Sanitises the authority's `text` for logs and terminals, and limits its length.
fn without_control_characters(text: &str) -> String {
    single_line(text).chars().take(TEXT_CHARACTERS_MAX).collect()
}

fn kind(problem: &Problem) -> &str {
    problem.r#type.as_deref().and_then(|kind| kind.strip_prefix(PROBLEM)).unwrap_or_default()
}

fn reason(problem: &Problem) -> String {
    without_control_characters(problem.detail.as_deref().unwrap_or(kind(problem)))
}

/// The request for a certificate. It has the names only as alternative names, which may be longer than a subject.
fn signing_request(
    names: &BTreeSet<String>,
    key: &KeyPair,
) -> Result<CertificateSigningRequest, rcgen::Error> {
    let mut params = CertificateParams::new(Vec::from_iter(names.iter().cloned()))?;
    params.distinguished_name = DistinguishedName::new();
    params.serialize_request(key)
}

fn failed(error: impl std::fmt::Display) -> AcmeOrderError {
    AcmeOrderError::Other(error.to_string())
}

impl Acme {
    /// Orders a certificate for `names`.
    /// - `domain` is the domain under which the certificate is stored.
    /// - `replaced` is the present certificate, if there is one.
    /// - `retry_after` is an output: it is set to the end of any pause that the authority asks for.
    pub(super) async fn order(
        &self,
        (domain, names): (&str, &BTreeSet<String>),
        replaced: Option<&IssuedCertificate>,
        retry_after: &SharedRetryAfter,
    ) -> Result<IssuedCertificate, AcmeOrderError> {
        let mut order = self.open_order(names, replaced, retry_after).await?;
        let kind = match self.config.challenge {
            ChallengeKind::Http => ChallengeType::Http01,
            ChallengeKind::Tls => ChallengeType::TlsAlpn01,
        };
        let mut challenges = Vec::new();
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            if authorization.status != AuthorizationStatus::Pending {
                continue;
            }
            let name = authorization.identifier().to_string();
            let Some(challenge) = authorization.challenge(kind.clone()) else {
                return Err(failed("the authority does not offer the kind of [acme] challenge"));
            };
            let answer = challenge.key_authorization().as_str().to_owned();
            challenges.push(AcmeChallenge { name, token: challenge.token.clone(), answer });
        }
        self.share_challenges(challenges.clone()).await;
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            if authorization.status == AuthorizationStatus::Pending
                && let Some(mut challenge) = authorization.challenge(kind.clone())
            {
                challenge.set_ready().await?;
            }
        }
        let checked = tokio::select! {
            checked = order.poll_ready(&POLLS) => checked,
            never = self.share_challenges_with_new_nodes(challenges) => match never {},
        };
        match checked {
            Ok(OrderStatus::Ready) => {}
            checked => {
                let refused = refused_names(&mut order).await;
                return Err(match checked {
                    _ if !refused.is_empty() => AcmeOrderError::Names(refused),
                    Ok(_) => failed("the authority has cancelled the order"),
                    Err(error) => error.into(),
                });
            }
        }
        let key = generate_key().map_err(failed)?;
        order.finalize_csr(signing_request(names, &key).map_err(failed)?.der()).await?;
        let key = Zeroizing::new(key.serialize_pem());
        let chain = order.poll_certificate(&POLLS).await?;
        self.check_and_seal(domain, names, (&key, chain))
    }

    /// Opens an order for `names`. `replaced` is the certificate that the new one replaces. If the
    /// authority no longer knows the cluster's account, a new account is created.
    async fn open_order(
        &self,
        names: &BTreeSet<String>,
        replaced: Option<&IssuedCertificate>,
        retry_after: &SharedRetryAfter,
    ) -> Result<Order, AcmeOrderError> {
        let identifiers: Vec<Identifier> = names.iter().cloned().map(Identifier::Dns).collect();
        let account = self.account(false, retry_after).await?;
        if let Some(id) = replaced.and_then(certificate_id) {
            // an order that names the certificate that it replaces is exempt from some rate limits
            // (RFC 9773 §5)
            match account.new_order(&NewOrder::new(&identifiers).replaces(id)).await {
                Ok(order) => return Ok(order),
                Err(error) => debug!(%error, "ordering without naming the replaced certificate"),
            }
        }
        match account.new_order(&NewOrder::new(&identifiers)).await {
            Err(Error::Api(problem)) if kind(&problem) == "accountDoesNotExist" => {
                let account = self.account(true, retry_after).await?;
                Ok(account.new_order(&NewOrder::new(&identifiers)).await?)
            }
            order => Ok(order?),
        }
    }

    /// Returns the cluster's account at the authority. Creates a new account if none is stored, or
    /// if `is_lost` is `true`. The caller sets `is_lost` when the authority no longer knows the
    /// stored account.
    pub(super) async fn account(
        &self,
        is_lost: bool,
        retry_after: &SharedRetryAfter,
    ) -> Result<Account, AcmeOrderError> {
        let directory = self.config.directory.as_deref().unwrap_or_default();
        let stored = self.durable.global().get(&ROWS, &account_key(directory)).map_err(failed)?;
        let opened = stored.and_then(|sealed| self.keyring.open(directory, &sealed));
        if let Some(opened) = opened.filter(|_| !is_lost)
            && let Ok(known) = serde_json::from_slice::<AccountCredentials>(&opened.secret)
        {
            if opened.is_old {
                self.store_account(directory, &opened.secret).await?;
            }
            return Ok(self.client(retry_after)?.from_credentials(known).await?);
        }
        let contact = self.config.contact.iter().map(|mail| format!("mailto:{mail}"));
        let contact: Vec<String> = contact.collect();
        let new = NewAccount {
            contact: &contact.iter().map(String::as_str).collect::<Vec<_>>(),
            terms_of_service_agreed: self.config.accept_terms,
            only_return_existing: false,
        };
        let external = self.external_account()?;
        let client = self.client(retry_after)?;
        let (account, new) = client.create(&new, directory.to_owned(), external.as_ref()).await?;
        let new = Zeroizing::new(serde_json::to_vec(&new).map_err(failed)?);
        self.store_account(directory, &new).await?;
        Ok(account)
    }

    /// Re-encrypts the stored credentials of the ACME account after the cluster's cookie has
    /// changed. Does nothing if they are already encrypted with the current cookie.
    pub(super) async fn reseal_account(&self) -> Result<(), AcmeOrderError> {
        let directory = self.config.directory.as_deref().unwrap_or_default();
        let stored = self.durable.global().get(&ROWS, &account_key(directory)).map_err(failed)?;
        match stored.and_then(|sealed| self.keyring.open(directory, &sealed)) {
            Some(opened) if opened.is_old => self.store_account(directory, &opened.secret).await,
            _ => Ok(()),
        }
    }

    /// Stores `secret`, the credentials of the cluster's ACME account, encrypted with the cookie.
    ///
    /// `directory` is the URL of the authority's ACME directory. The URL is a further input to the
    /// encryption, so decryption needs both the cookie and the same URL.
    async fn store_account(&self, directory: &str, secret: &[u8]) -> Result<(), AcmeOrderError> {
        let sealed =
            self.keyring.seal(directory, secret).ok_or_else(|| failed("there is no cookie"))?;
        let change = ROWS.put(&account_key(directory), &sealed.into());
        self.durable.change([change]).await.map(drop).map_err(failed)
    }

    fn client(&self, retry_after: &SharedRetryAfter) -> Result<AccountBuilder, AcmeOrderError> {
        let client = AcmeHttpClient::new(&self.config, Arc::clone(retry_after)).map_err(failed)?;
        Ok(Account::builder_with_http(Box::new(client)))
    }

    fn external_account(&self) -> Result<Option<ExternalAccountKey>, AcmeOrderError> {
        let (id, file) = (&self.config.external_account, &self.config.external_account_key_file);
        let Some((id, file)) = id.as_ref().zip(file.as_ref()) else { return Ok(None) };
        let key = read_external_key(file).map_err(failed)?;
        Ok(Some(ExternalAccountKey::new(id.clone(), &key)))
    }

    /// Tells all nodes how to answer the challenges, and waits until they have confirmed it, but
    /// not longer than `ANSWER_TIME_MAX`.
    async fn share_challenges(&self, challenges: Vec<AcmeChallenge>) {
        self.certificates.challenges().add(challenges.clone(), Instant::now());
        let cluster = self.durable.cluster();
        let others = cluster.members().others().map(|member| member.node.clone()).collect();
        let answers =
            cluster.call_each(CHALLENGES.deadline(ANSWER_TIME_MAX), others, &challenges).await;
        for (node, error) in
            answers.into_iter().filter_map(|(node, answer)| Some((node.name, answer.err()?)))
        {
            warn!(
                %node,
                %error,
                "a node did not receive the ACME challenge: the order fails if the certificate \
                 authority connects to that node"
            );
        }
    }

    /// Sends the challenges to all nodes again whenever the cluster's membership changes. A node
    /// that joins during an order can thus answer them too. Never returns.
    async fn share_challenges_with_new_nodes(&self, challenges: Vec<AcmeChallenge>) -> Infallible {
        let mut members = self.durable.cluster().watch_members();
        loop {
            if members.changed().await.is_err() {
                // the cluster has ended, and the process ends too
                pending::<()>().await;
            }
            self.share_challenges(challenges.clone()).await;
        }
    }

    /// Checks that the issued certificate matches its private key and has all `names`, and encrypts
    /// the key. `key` and `chain` are in PEM.
    fn check_and_seal(
        &self,
        domain: &str,
        names: &BTreeSet<String>,
        (key, chain): (&str, String),
    ) -> Result<IssuedCertificate, AcmeOrderError> {
        let text = Zeroizing::new([key, &chain].concat());
        parse_combined(Path::new("the answer of the authority"), text.as_bytes())
            .map_err(failed)?;
        let sealed = self.keyring.seal(domain, key.as_bytes());
        let key = sealed.ok_or_else(|| failed("there is no cookie"))?;
        let directory = self.config.directory.clone().unwrap_or_default();
        let issued = IssuedCertificate { directory, chain, key };
        match LeafCertificate::parse(&issued).is_some_and(|leaf| names.is_subset(&leaf.names)) {
            true => Ok(issued),
            false => Err(failed("the authority has issued a certificate for other names")),
        }
    }
}

/// Reads the key for external account binding (RFC 8555 §7.3.4) from `file`.
///
/// # Errors
/// Returns a message that names the file and says what is wrong with it.
pub(super) fn read_external_key(file: &Path) -> Result<Zeroizing<Vec<u8>>, String> {
    let named = |error: &dyn std::fmt::Display| {
        format!("{} (acme.external_account_key_file): {error}", file.display())
    };
    let lines = SecretFile::open(file).map_err(|error| named(&error))?.all();
    // `base64` breaks long lines
    let text = Zeroizing::new(String::from_iter(lines.iter().map(|line| line.as_str())));
    let key = URL_SAFE_NO_PAD.decode(&*text).or_else(|_| URL_SAFE.decode(&*text));
    key.map(Zeroizing::new).map_err(|_| named(&"expected the key as base64url"))
}

/// Returns the names that the authority has refused in a failed order, each with the reason. Waits
/// up to `OTHERS_TIME_MAX` for names that the authority is still checking.
async fn refused_names(order: &mut Order) -> Vec<(String, String)> {
    let begin = Instant::now();
    loop {
        let (mut refused, mut is_checking) = (Vec::new(), false);
        let mut authorizations = order.authorizations();
        while let Some(Ok(mut authorization)) = authorizations.next().await {
            if authorization.refresh().await.is_err() {
                continue;
            }
            is_checking |= authorization.status == AuthorizationStatus::Pending;
            if authorization.status == AuthorizationStatus::Invalid {
                let error =
                    authorization.challenges.iter().find_map(|challenge| challenge.error.as_ref());
                let reason = error.map_or_else(|| "it cannot be checked".to_owned(), reason);
                refused.push((authorization.identifier().to_string(), reason));
            }
        }
        if !is_checking || begin.elapsed() > OTHERS_TIME_MAX {
            refused.compact_sort();
            return refused;
        }
        sleep(NAMES_PAUSE).await;
    }
}

/// Returns the id that tells the authority which certificate is being renewed (RFC 9773 §4.1).
/// Returns `None` if the certificate lacks the fields from which the id is built.
pub(super) fn certificate_id(issued: &IssuedCertificate) -> Option<CertificateIdentifier<'static>> {
    let certificate = issued.certificate()?;
    CertificateIdentifier::try_from(&certificate).ok().map(CertificateIdentifier::into_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(text: &str) -> AcmeOrderError {
        Error::Api(serde_json::from_str(text).expect("a problem")).into()
    }

    #[test]
    fn order_error_says_what_is_wrong_and_what_to_do() {
        let refused = problem(
            r#"{"type": "urn:ietf:params:acme:error:rejectedIdentifier", "detail": "some",
                "subproblems": [{"identifier": {"type": "dns", "value": "a.example"},
                "type": "urn:ietf:params:acme:error:rejectedIdentifier", "detail": "no\u001b[1m"}]}"#,
        );
        assert_eq!(refused, AcmeOrderError::Names(vec![("a.example".into(), "no [1m".into())]));
        let message = refused.message(ChallengeKind::Tls);
        assert!(message.starts_with("a.example: no [1m; DNS must lead"), "{message}");
        assert!(message.contains("port 443"), "{message}");
        let account = problem(
            r#"{"type": "urn:ietf:params:acme:error:externalAccountRequired", "detail": "bind"}"#,
        );
        let message = account.message(ChallengeKind::Http);
        assert_eq!(message, "the authority refuses: bind; set [acme] external_account");
    }
}
