//! Decides when to order certificates from the ACME authority. A certificate is renewed at the time
//! that the authority suggests (RFC 9773), or else after two thirds of its lifetime. It is also
//! renewed if it lacks a configured name. Failed orders are retried after increasing pauses.
//!
//! Certificates are stored in replicated rows. The node that is responsible for these rows, called
//! the home node, places the orders. The backup node is the node that would take over if the home
//! node failed. It places an urgent order itself if the home node does not.
//!
//! Private keys are stored encrypted with the cluster's cookie, a secret that all nodes share.
//!
//! If the request for a suggested time fails, the last suggestion holds, and the authority is asked
//! again in an hour.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use jabiru_cluster::node::NodeId;
use jabiru_store::change::DurableChange;
use jabiru_store::nodes::readiness::wait_until_joined;
use jabiru_util::aligned_sleep::aligned_sleep;
use jabiru_util::backoff::{Backoff, Jitter};
use jabiru_util::compact::CompactCollect;
use jabiru_util::metrics;
use jabiru_util::unix_time::now_seconds;
use jabiru_util::{debug, info, warn};
use tokio::time::{Instant, sleep, timeout};

use crate::acme::http::SharedRetryAfter;
use crate::acme::order::{AcmeOrderError, certificate_id};
use crate::acme::rows::{
    AcmeRow, AcmeRows, IssuedCertificate, OWNER, OrderAttempt, ROWS, former_key, former_name,
};
use crate::acme::{Acme, CHECK_INTERVAL, LeafCertificate};

/// Upper limit for the pause between failed orders. This is an unmeasured default. It leaves time
/// for many attempts, because renewal starts when a third of the certificate's lifetime is left.
const PAUSE_MAX: Duration = Duration::from_secs(6 * 3_600);

/// Time limit for an order. This is an unmeasured default.
const ORDER_TIME_MAX: Duration = Duration::from_secs(600);

/// How long the backup node waits before it places an urgent order itself. An order is urgent, for
/// example, if the certificate is missing or close to expiry.
///
/// The backup node is needed if the home node runs a version of the server without ACME support,
/// and so never places orders.
const HOME_NODE_TIME_MAX: Duration = Duration::from_secs(600);

/// How long the cluster membership must be stable before a node orders certificates. The wait is
/// needed because, while a cluster starts, several nodes may each believe that they are the home
/// node. This is an unmeasured default.
const STABLE_MEMBERS_TIME: Duration = Duration::from_secs(2);

/// Minimum time between two requests for the authority's suggested renewal time. The authority says
/// in each response when to ask again. If it names a shorter wait, this value is used instead. This
/// is an unmeasured default.
const ASK_INTERVAL_MIN: Duration = Duration::from_secs(3_600);
/// Maximum time between two requests for the authority's suggested renewal time. If the authority
/// asks for a longer wait, this value is used instead. This is an unmeasured default.
const ASK_INTERVAL_MAX: Duration = Duration::from_secs(86_400);

/// Why a certificate is ordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RenewalReason {
    /// There is no certificate yet, the present one is due for renewal, or an operator has
    /// requested a new one.
    Age,
    /// The present certificate lacks names.
    MissingNames,
    /// The authority has probably revoked the present certificate.
    Revocation,
}

/// The authority's suggestion when to renew a certificate (RFC 9773).
#[derive(Debug)]
struct Suggestion {
    /// Expiry time of the certificate, in seconds since 1970. It identifies the certificate to
    /// which the suggestion applies.
    not_after: u64,
    /// When to renew, in seconds since 1970. `None` if the authority has not suggested a time.
    renew_at: Option<u64>,
    ask_again: Instant,
}

impl Acme {
    /// Orders each certificate when it becomes due, provided that this node is responsible for the
    /// order. Never returns.
    pub async fn order_when_due(self: Arc<Self>) {
        wait_until_joined(self.durable.cluster()).await;
        let mut suggestions: BTreeMap<String, Suggestion> = BTreeMap::new();
        let mut due_since: BTreeMap<String, Instant> = BTreeMap::new();
        let (mut rows, mut leaves, mut loaded) = (AcmeRows::default(), BTreeMap::new(), None);
        let (mut members, mut members_changed_at) =
            (self.durable.cluster().watch_members(), Instant::now());
        loop {
            aligned_sleep(CHECK_INTERVAL).await;
            if members.has_changed().unwrap_or(false) {
                members.mark_unchanged();
                members_changed_at = Instant::now();
            }
            if members_changed_at.elapsed() < STABLE_MEMBERS_TIME {
                continue;
            }
            // the counter is read before the rows, so that a change in between causes another read
            let changes = self.durable.global().write_count(&ROWS);
            if loaded != Some(changes) {
                match AcmeRows::load(&self.durable) {
                    Ok(read) => {
                        (rows, loaded) = (read, Some(changes));
                        let usable = rows
                            .issued
                            .iter()
                            .filter(|(domain, issued)| self.can_use(domain, issued));
                        let leaf = |(domain, issued): (&String, _)| {
                            Some((domain.clone(), LeafCertificate::parse(issued)?))
                        };
                        leaves = usable.filter_map(leaf).collect_map();
                    }
                    // `Acme::install` logs the error
                    Err(error) => {
                        debug!(%error, "cannot read the certificates of the cluster");
                        continue;
                    }
                }
            }
            for (domain, names) in self.certificate_names().iter() {
                let (leaf, attempt) = (leaves.get(domain), rows.attempts.get(domain));
                let issued = rows.issued.get(domain).filter(|_| leaf.is_some());
                let is_responsible =
                    self.is_responsible(due_since.get(domain).map(Instant::elapsed));
                if let Some((issued, leaf)) = issued.zip(leaf).filter(|_| is_responsible) {
                    self.refresh_suggestion(domain, (issued, leaf), &mut suggestions).await;
                    self.reseal_key(domain, issued).await;
                }
                // a suggestion about an earlier certificate does not count
                let is_current = |suggestion: &&Suggestion| {
                    leaf.is_some_and(|leaf| leaf.not_after == suggestion.not_after)
                };
                let suggested = suggestions.get(domain).filter(is_current);
                let suggested = suggested.and_then(|suggestion| suggestion.renew_at);
                let members = self.durable.cluster().members();
                let may_start = self.may_order(names, attempt, |node| members.contains(node));
                // the home node may have other settings: if the backup node ordered by its own
                // settings, the two nodes would replace each other's certificates in turn
                let is_due = |_: &RenewalReason| {
                    let present = || rows.issued.get(domain).and_then(LeafCertificate::parse);
                    may_start
                        && (self.is_responsible(None) || is_overdue(present().as_ref(), attempt))
                };
                let reason = reason(names, leaf, attempt, suggested).filter(is_due);
                let Some(reason) = reason else {
                    due_since.remove(domain);
                    continue;
                };
                if is_responsible {
                    self.attempt_order((domain, names), reason, (issued, attempt), &rows).await;
                    due_since.remove(domain);
                    // the order has changed the rows: read them again
                    break;
                }
                due_since.entry(domain.clone()).or_insert_with(Instant::now);
            }
        }
    }

    /// Whether this node is responsible for placing an order. The home node always is. The backup
    /// node is too, once an order has been due for longer than `HOME_NODE_TIME_MAX`.
    ///
    /// `due` is how long the order has been due, or `None` if it is not due. On the backup node,
    /// the caller counts only urgent orders as due.
    fn is_responsible(&self, due: Option<Duration>) -> bool {
        let members = self.durable.cluster().members();
        let home = members.home_node(OWNER.as_bytes());
        let is_late = due.is_some_and(|due| due > HOME_NODE_TIME_MAX);
        home == members.me()
            || is_late && members.next_home_node(OWNER.as_bytes(), home) == Some(members.me())
    }

    /// Whether a certificate comes from the configured authority, and this node can decrypt its
    /// key.
    fn can_use(&self, domain: &str, issued: &IssuedCertificate) -> bool {
        Some(&issued.directory) == self.config.directory.as_ref()
            && self.keyring.open(domain, &issued.key).is_some()
    }

    /// Whether a certificate for `names` may be ordered now. Normally, an order must wait until
    /// [`OrderAttempt::retry_at`] of the previous `attempt`. There is no wait in two cases:
    /// - The names or the configured authority have changed.
    /// - `attempt` was a first try, and a node's crash interrupted it.
    ///
    /// After an interrupted retry, the wait does apply. Otherwise a node that crashes repeatedly
    /// would order at each start.
    ///
    /// `is_alive` returns whether a node is still in the cluster.
    fn may_order(
        &self,
        names: &BTreeSet<String>,
        attempt: Option<&OrderAttempt>,
        is_alive: impl Fn(NodeId) -> bool,
    ) -> bool {
        let Some(attempt) = attempt else { return true };
        // an attempt with other settings does not delay an order with the present ones
        let is_other = Some(&attempt.directory) != self.config.directory.as_ref()
            || !attempt.names.iter().eq(names);
        // an order that a crash interrupted is repeated at once, but only the first one, so that a
        // node that crashes again and again does not order at each start
        let was_cut_off = attempt.is_running && attempt.failures <= 1 && !is_alive(attempt.node);
        is_other || was_cut_off || attempt.retry_at <= now_seconds()
    }

    /// Places an order, and stores its result. `issued` is the current certificate. `before` is the
    /// previous attempt to order a certificate.
    async fn attempt_order(
        &self,
        (domain, names): (&str, &BTreeSet<String>),
        reason: RenewalReason,
        (issued, before): (Option<&IssuedCertificate>, Option<&OrderAttempt>),
        rows: &AcmeRows,
    ) {
        let failures = before.map_or(0, |before| before.failures).saturating_add(1);
        let pause = pause(self.config.retry_interval.get(), failures, rand::random());
        // keeps other nodes from ordering the certificate while this node does
        let reserved_until = now_seconds().saturating_add(pause.max(ORDER_TIME_MAX).as_secs());
        let mut attempt = OrderAttempt {
            node: self.durable.cluster().me().id,
            is_running: true,
            directory: self.config.directory.clone().unwrap_or_default(),
            names: names.iter().cloned().collect(),
            failures,
            retry_at: reserved_until,
            error: before.map(|before| before.error.clone()).unwrap_or_default(),
            is_renewal_requested: before.is_some_and(|before| before.is_renewal_requested),
        };
        // stored before the order is made, so that the next home node knows of the attempt if this
        // node crashes
        if !self.store(domain, Vec::new(), Some(&attempt)).await {
            return sleep(pause).await;
        }
        info!(domain, names = attempt.names.join(", "), "ordering a certificate");
        let retry_after = SharedRetryAfter::default();
        let ordered =
            self.order_without_refused_names((domain, names), reason, issued, &retry_after);
        let (new, error) = match timeout(ORDER_TIME_MAX, ordered).await {
            Ok((new, error)) => (new, error),
            Err(_) => (None, Some(AcmeOrderError::Other("the authority takes too long".into()))),
        };
        let changes = |new: Option<&IssuedCertificate>| {
            new.map(|new| replacement(rows, (domain, names), new, reason)).unwrap_or_default()
        };
        if error.is_none() && self.store(domain, changes(new.as_ref()), None).await {
            metrics::count(metrics::ACME_ORDERS, "issued");
            return;
        }
        metrics::count(metrics::ACME_ORDERS, "failed");
        // if there is no error, the order succeeded but its certificate could not be stored, so the
        // certificate is lost
        let new = new.filter(|_| error.is_some());
        let error = error.unwrap_or_else(|| {
            AcmeOrderError::Other("the new certificate could not be stored".into())
        });
        attempt.is_running = false;
        attempt.is_renewal_requested &= new.is_none();
        attempt.error = error.message(self.config.challenge);
        let retry_after = *retry_after.lock();
        attempt.retry_at = now_seconds().saturating_add(pause.as_secs()).max(retry_after);
        let is_stored = self.store(domain, changes(new.as_ref()), Some(&attempt)).await;
        let retry_at = if is_stored { attempt.retry_at } else { reserved_until };
        let result = match (&new, issued) {
            (Some(_), _) if is_stored => "a certificate was ordered without some names",
            (_, Some(_)) => "no certificate was ordered: the present one stays in use",
            (_, None) => "no certificate was ordered, and there is none yet",
        };
        warn!(
            domain,
            error = attempt.error,
            failures,
            next_try_seconds = retry_at.saturating_sub(now_seconds()),
            "{result}"
        );
    }

    /// Orders a certificate. If the authority refuses some of the names, places a second order for
    /// the remaining names.
    ///
    /// There is no second order if keeping the current certificate is better (see
    /// [`LeafCertificate::is_better_than_partial`]).
    ///
    /// Returns a new certificate, an error, or both. Both are present if the second order succeeds:
    /// the error then lists the refused names.
    async fn order_without_refused_names(
        &self,
        (domain, names): (&str, &BTreeSet<String>),
        reason: RenewalReason,
        issued: Option<&IssuedCertificate>,
        retry_after: &SharedRetryAfter,
    ) -> (Option<IssuedCertificate>, Option<AcmeOrderError>) {
        let error = match self.order((domain, names), issued, retry_after).await {
            Ok(new) => return (Some(new), None),
            Err(error) => error,
        };
        let AcmeOrderError::Names(refused) = &error else { return (None, Some(error)) };
        let is_left = |name: &&String| refused.iter().all(|(refused, _)| refused != *name);
        let rest: BTreeSet<String> = names.iter().filter(is_left).cloned().collect_set();
        let present = issued.and_then(LeafCertificate::parse);
        let is_present_better = present.is_some_and(|present| {
            present.is_better_than_partial(names, &rest, reason, now_seconds())
        });
        if rest.is_empty() || rest.len() == names.len() || is_present_better {
            return (None, Some(error));
        }
        match self.order((domain, &rest), issued, retry_after).await {
            Ok(new) => (Some(new), Some(error)),
            Err(other) => (None, Some(other)),
        }
    }

    /// Stores the state of an order for `domain`. `changes` store the newly issued certificate, if
    /// there is one. `attempt` replaces the stored record of the last attempt. If `attempt` is `None`,
    /// that record is removed. Returns whether the write succeeded.
    async fn store(
        &self,
        domain: &str,
        mut changes: Vec<DurableChange>,
        attempt: Option<&OrderAttempt>,
    ) -> bool {
        changes.push(match attempt {
            Some(attempt) => attempt.put(domain),
            None => ROWS.remove(&OrderAttempt::key(domain)),
        });
        let written = self.durable.change(changes).await;
        if let Err(error) = &written {
            warn!(domain, %error, "cannot store the state of a certificate");
        }
        written.is_ok()
    }

    /// If a certificate's private key is still encrypted with an old cookie, re-encrypts it with
    /// the cluster's current cookie.
    async fn reseal_key(&self, domain: &str, issued: &IssuedCertificate) {
        let opened = self.keyring.open(domain, &issued.key).filter(|opened| opened.is_old);
        let Some(key) = opened.and_then(|opened| self.keyring.seal(domain, &opened.secret)) else {
            return;
        };
        // the account is re-encrypted first, because this function returns early once the key uses
        // the current cookie
        if let Err(error) = self.reseal_account().await {
            let error = error.message(self.config.challenge);
            warn!(error, "cannot store the account with the certificate authority");
            return;
        }
        let new = IssuedCertificate { key, ..issued.clone() };
        if let Err(error) = self.durable.change([new.put(domain)]).await {
            warn!(domain, %error, "cannot store the key of a certificate");
        }
    }

    /// Asks the authority when to renew a certificate, if it is time to ask again, and stores the
    /// answer in `suggestions`.
    async fn refresh_suggestion(
        &self,
        domain: &str,
        (issued, leaf): (&IssuedCertificate, &LeafCertificate),
        suggestions: &mut BTreeMap<String, Suggestion>,
    ) {
        let known = suggestions.get(domain).filter(|known| known.not_after == leaf.not_after);
        if known.is_some_and(|known| known.ask_again > Instant::now()) {
            return;
        }
        let short_interval = ASK_INTERVAL_MIN.min(Duration::from_secs(leaf.lifetime() / 10));
        let (renew_at, interval) = match known {
            // the authority is not asked about a new certificate at once: if the authority
            // suggested an immediate renewal by mistake, one order would follow the other
            None => (None, short_interval),
            Some(known) => match self.fetch_suggestion(issued, leaf).await {
                Ok((renew_at, interval)) => (Some(renew_at), interval),
                Err(error) => {
                    let error = error.message(self.config.challenge);
                    debug!(domain, %error, "the authority does not suggest when to renew");
                    // the suggestion is how the authority announces a revocation
                    (known.renew_at, short_interval)
                }
            },
        };
        let ask_again = Instant::now() + interval;
        suggestions.insert(
            domain.to_owned(),
            Suggestion { not_after: leaf.not_after, renew_at, ask_again },
        );
    }

    /// Asks the authority when to renew a certificate. Returns that time, in seconds since 1970,
    /// and how long to wait before asking again.
    async fn fetch_suggestion(
        &self,
        issued: &IssuedCertificate,
        leaf: &LeafCertificate,
    ) -> Result<(u64, Duration), AcmeOrderError> {
        let Some(id) = certificate_id(issued) else {
            return Err(AcmeOrderError::Other("the certificate has no id".into()));
        };
        let account = self.account(false, &SharedRetryAfter::default()).await?;
        let (info, interval) = account.renewal_info(&id).await?;
        let seconds =
            |time: time::OffsetDateTime| u64::try_from(time.unix_timestamp()).unwrap_or(0);
        let window = &info.suggested_window;
        let (start, end) = (seconds(window.start), seconds(window.end));
        // a time in the window that is the same at each request and on each node
        let spread = leaf.not_after % (end.saturating_sub(start).max(1));
        Ok((start.saturating_add(spread), interval.clamp(ASK_INTERVAL_MIN, ASK_INTERVAL_MAX)))
    }
}

/// The changes that make `new` the certificate of `domain`. If it lacks some of the wanted `names`,
/// the unexpired certificates that have them are kept as former certificates, except a revoked one.
fn replacement(
    rows: &AcmeRows,
    (domain, names): (&str, &BTreeSet<String>),
    new: &IssuedCertificate,
    reason: RenewalReason,
) -> Vec<DurableChange> {
    let covered = LeafCertificate::parse(new).map(|leaf| leaf.names).unwrap_or_default();
    let if_needed = |issued: &IssuedCertificate| {
        LeafCertificate::parse(issued).filter(|leaf| {
            leaf.not_after > now_seconds()
                && names.difference(&covered).any(|name| leaf.names.contains(name))
        })
    };
    let obsolete = rows.former_of(domain).filter(|(_, former)| if_needed(former).is_none());
    let mut changes: Vec<_> = obsolete.map(|(name, _)| ROWS.remove(&former_key(name))).collect();
    if let Some(present) = rows.issued.get(domain).filter(|_| reason != RenewalReason::Revocation)
        && let Some(leaf) = if_needed(present)
    {
        let key = former_key(&former_name(domain, leaf.not_after));
        changes.push(ROWS.put(&key, &present.encode().into()));
    }
    changes.push(new.put(domain));
    changes
}

/// Returns the reason to order a new certificate, or `None` if the current certificate can stay in
/// use. `leaf` is the current certificate. `suggested` is the renewal time that the authority
/// suggests, in seconds since 1970.
fn reason(
    names: &BTreeSet<String>,
    leaf: Option<&LeafCertificate>,
    attempt: Option<&OrderAttempt>,
    suggested: Option<u64>,
) -> Option<RenewalReason> {
    let is_wanted = attempt.is_some_and(|attempt| attempt.is_renewal_requested);
    let Some(leaf) = leaf else { return Some(RenewalReason::Age) };
    match is_wanted || leaf.renewal_time(suggested) <= now_seconds() {
        true if leaf.is_probably_revoked(suggested) => Some(RenewalReason::Revocation),
        true => Some(RenewalReason::Age),
        false => (!names.is_subset(&leaf.names)).then_some(RenewalReason::MissingNames),
    }
}

/// Whether an order is urgent, which is the case if one of these holds:
/// - There is no certificate.
/// - The certificate has at most a sixth of its lifetime left.
/// - An operator has requested a new certificate.
///
/// The result is always `false` during the pause that follows the last `attempt`. `leaf` is the
/// current certificate, whichever authority issued it.
///
/// The backup node places only urgent orders, because its settings may differ from the home node's.
/// Without this rule, each node could find the other's certificate unsuitable, and replace it again
/// and again.
fn is_overdue(leaf: Option<&LeafCertificate>, attempt: Option<&OrderAttempt>) -> bool {
    let is_young = leaf.is_some_and(|leaf| now_seconds() < leaf.latest_renewal());
    match attempt {
        Some(attempt) => {
            attempt.retry_at <= now_seconds() && (attempt.is_renewal_requested || !is_young)
        }
        None => !is_young,
    }
}

impl LeafCertificate {
    fn lifetime(&self) -> u64 {
        self.not_after.saturating_sub(self.not_before)
    }

    /// The deadline for renewing the certificate, in seconds since 1970. At that time, a sixth of
    /// the certificate's lifetime is left.
    fn latest_renewal(&self) -> u64 {
        self.not_after.saturating_sub(self.lifetime() / 6)
    }

    /// Whether to keep this certificate after the authority has refused some of the wanted `names`.
    /// The alternative is to order a partial certificate for the remaining names, `rest`.
    ///
    /// This certificate is kept in two cases:
    /// - It covers a refused name, is not revoked, and has not reached [`Self::latest_renewal`].
    ///   Waiting is worthwhile, because the authority may accept that name again later.
    /// - The `reason` for the renewal is that names are missing, but this certificate already
    ///   covers all of `rest`.
    fn is_better_than_partial(
        &self,
        names: &BTreeSet<String>,
        rest: &BTreeSet<String>,
        reason: RenewalReason,
        now: u64,
    ) -> bool {
        let has_lost = names.difference(rest).any(|name| self.names.contains(name));
        let may_wait = reason != RenewalReason::Revocation && now < self.latest_renewal();
        has_lost && may_wait || reason == RenewalReason::MissingNames && rest.is_subset(&self.names)
    }

    /// Whether the authority has probably revoked the certificate, or is about to.
    ///
    /// The sign of this is an unusually early `suggested` renewal time: within the first two fifths
    /// of the certificate's lifetime. Let's Encrypt normally suggests renewal after half or two
    /// thirds of the lifetime.
    fn is_probably_revoked(&self, suggested: Option<u64>) -> bool {
        let earliest_usual = self.not_before.saturating_add(self.lifetime() / 5 * 2);
        suggested.is_some_and(|time| time < earliest_usual)
    }

    /// When to renew the certificate, in seconds since 1970. This is the time that the authority
    /// suggests, but not later than [`Self::latest_renewal`]. Without a suggestion, it is at two
    /// thirds of the lifetime.
    fn renewal_time(&self, suggested: Option<u64>) -> u64 {
        suggested.map_or(self.not_after.saturating_sub(self.lifetime() / 3), |time| {
            time.min(self.latest_renewal())
        })
    }
}

/// Returns how long to wait after `failures` failed orders. `first` is the pause after one failure.
/// The pause doubles with each further failure, up to `PAUSE_MAX`.
///
/// `random`, a number from 0 to 1, then lengthens the pause by at most 50 %. This jitter keeps
/// clusters whose orders failed at the same time from retrying at the same time.
fn pause(first: Duration, failures: u32, random: f64) -> Duration {
    Jitter::Lengthen.apply(Backoff::new(first, PAUSE_MAX.max(first)).pause_after(failures), random)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_pause_doubles_up_to_its_maximum() {
        let minutes =
            |failures, random| pause(Duration::from_secs(120), failures, random).as_secs() / 60;
        assert_eq!([1, 2, 3, 4, 5].map(|count| minutes(count, 0.0)), [2, 4, 8, 16, 32]);
        assert_eq!((minutes(9, 0.0), minutes(u32::MAX, 0.0)), (360, 360));
        assert_eq!((minutes(1, 1.0), minutes(9, 1.0)), (3, 540));
    }

    #[test]
    fn a_name_is_given_up_only_shortly_before_the_certificate_expires() {
        fn set(names: &[&str]) -> BTreeSet<String> {
            names.iter().map(|name| (*name).to_owned()).collect()
        }
        let stays = |names: &[&str], reason: RenewalReason, now: u64| {
            let present =
                LeafCertificate { not_before: 1_000, not_after: 1_900, names: set(names) };
            present.is_better_than_partial(&set(&["a", "b"]), &set(&["a"]), reason, now)
        };
        assert!(stays(&["a", "b"], RenewalReason::Age, 1_600));
        assert!(!stays(&["a", "b"], RenewalReason::Age, 1_800));
        // the present certificate does not have the name "b", so a new one without "b" loses
        // nothing
        assert!(!stays(&["a"], RenewalReason::Age, 1_600));
        assert!(stays(&["a"], RenewalReason::MissingNames, 1_100), "a new one would be the same");
        assert!(!stays(&["b"], RenewalReason::MissingNames, 1_800));
        assert!(!stays(&["a", "b"], RenewalReason::Revocation, 1_100), "it is revoked");
    }

    #[test]
    fn a_certificate_is_taken_for_revoked_if_the_authority_suggests_to_renew_it_early() {
        let reason_at = |age: u64, suggested: Option<u64>| {
            let not_before = now_seconds() - age;
            let names = BTreeSet::new();
            let leaf = LeafCertificate { not_before, not_after: not_before + 900, names };
            reason(&BTreeSet::new(), Some(&leaf), None, suggested)
        };
        let suggested = Some(now_seconds() - 10);
        assert_eq!(reason_at(100, None), None);
        assert_eq!(reason_at(100, suggested), Some(RenewalReason::Revocation));
        assert_eq!(reason_at(450, suggested), Some(RenewalReason::Age));
    }

    #[test]
    fn a_backup_node_orders_only_what_is_due_with_any_settings() {
        let leaf = |not_before: u64, not_after: u64| LeafCertificate {
            not_before,
            not_after,
            names: BTreeSet::new(),
        };
        let (young, old) = (leaf(now_seconds(), now_seconds() + 9_000), leaf(0, now_seconds()));
        let attempt = |retry_at: u64, is_renewal_requested: bool| OrderAttempt {
            node: NodeId::new(7, 9),
            is_running: false,
            directory: String::new(),
            names: Vec::new(),
            failures: 1,
            retry_at,
            error: String::new(),
            is_renewal_requested,
        };
        assert!(is_overdue(None, None) && is_overdue(Some(&old), None));
        assert!(!is_overdue(Some(&young), None));
        assert!(!is_overdue(Some(&young), Some(&attempt(0, false))));
        assert!(is_overdue(Some(&young), Some(&attempt(0, true))));
        assert!(!is_overdue(None, Some(&attempt(u64::MAX, true))), "the home node tries again");
    }

    #[test]
    fn a_certificate_is_renewed_at_two_thirds_or_when_the_authority_suggests_it() {
        let leaf = LeafCertificate { not_before: 1_000, not_after: 1_900, names: BTreeSet::new() };
        assert_eq!(leaf.renewal_time(None), 1_600);
        assert_eq!(leaf.renewal_time(Some(1_100)), 1_100);
        assert_eq!(leaf.renewal_time(Some(9_999)), 1_750);
    }
}
