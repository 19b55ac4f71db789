//! Ad-hoc commands that wait for the user to submit a form ("sessions" in XEP-0050 §3.3). Each
//! waiting command is stored only on the node to which the user is connected. If the stream moves, its
//! new node accepts the form: an id grants nothing, because its user could begin the command anew.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use jabiru_features::operator::form::FormValues;
use jabiru_xmpp::jid::Jid;
use parking_lot::Mutex;

/// Maximum number of waiting commands on this node. Further commands are refused. This is an
/// unmeasured default, chosen to be far higher than the number of forms that users normally have
/// open.
const WAITING_MAX: usize = 1_000;

/// How many of the [`WAITING_MAX`] slots for waiting commands are reserved for administrators, so
/// that other users cannot fill all slots. This is an unmeasured default.
const ADMIN_RESERVED: usize = 100;

/// Maximum number of waiting commands per account. At the limit, a new command replaces the
/// account's oldest one. This is an unmeasured default.
const PER_ACCOUNT_MAX: usize = 10;

/// Time limit for filling in a form. This is an unmeasured default.
const FILL_TIME_MAX: Duration = Duration::from_secs(15 * 60);

/// Age at which a waiting command is forgotten. It is longer than [`FILL_TIME_MAX`], so that a late
/// form gets the error `session-expired` rather than `bad-sessionid`.
const EXPIRED_TIME_MAX: Duration = Duration::from_secs(60 * 60);

/// The commands on this node that wait for a user to submit a form.
#[derive(Debug)]
pub(super) struct AdHocSessions {
    waiting: Mutex<HashMap<String, AdHocSession>>,
    /// Begins the ids that this process gives out.
    prefix: String,
}

impl Default for AdHocSessions {
    fn default() -> Self {
        Self { waiting: Mutex::default(), prefix: format!("{:016x}", rand::random::<u64>()) }
    }
}

#[derive(Debug)]
struct AdHocSession {
    user: Jid,
    node: &'static str,
    started: Instant,
    /// The progress of a partly finished command, as form values. If the user chooses to continue,
    /// the command runs again with these values. `None` if the command has not run yet.
    next_values: Option<FormValues>,
}

/// Why a command cannot continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AdHocSessionError {
    /// No waiting command matches the given session id, user and command name (the attribute `node`
    /// in XEP-0050).
    Unknown,
    /// The user has not submitted the form in time.
    Expired,
}

/// Too many commands are waiting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TooManyAdHocSessions;

impl AdHocSessions {
    /// Stores a command until the user submits the form. Returns a random session id.
    ///
    /// # Errors
    ///
    /// [`TooManyAdHocSessions`].
    pub(super) fn begin(
        &self,
        user: &Jid,
        is_admin: bool,
        node: &'static str,
        now: Instant,
    ) -> Result<String, TooManyAdHocSessions> {
        let id = format!("{}{:016x}", self.prefix, rand::random::<u64>());
        self.keep(&id, user, is_admin, node, now).map(|()| id)
    }

    /// Whether the form `id` was given out by another node, and does not wait here yet. A form that
    /// `is_repeated` may also be one that this node has carried out before the stream came back.
    pub(super) fn is_of_other_node(&self, id: &str, is_repeated: bool) -> bool {
        id.len() == 2 * self.prefix.len()
            && (is_repeated || !id.starts_with(&self.prefix))
            && !self.waiting.lock().contains_key(id)
    }

    /// Like [`Self::begin`], with this id.
    pub(super) fn keep(
        &self,
        id: &str,
        user: &Jid,
        is_admin: bool,
        node: &'static str,
        now: Instant,
    ) -> Result<(), TooManyAdHocSessions> {
        let mut waiting = self.waiting.lock();
        let age = |session: &AdHocSession| now.duration_since(session.started);
        waiting.retain(|_, session| age(session) < EXPIRED_TIME_MAX);
        let waiting_max = if is_admin { WAITING_MAX } else { WAITING_MAX - ADMIN_RESERVED };
        if waiting.len() >= waiting_max {
            waiting.retain(|_, session| age(session) < FILL_TIME_MAX);
        }
        if waiting.len() >= waiting_max {
            return Err(TooManyAdHocSessions);
        }
        let is_own = |session: &&AdHocSession| session.user.bare_str() == user.bare_str();
        if waiting.values().filter(is_own).count() >= PER_ACCOUNT_MAX {
            let own = waiting.iter().filter(|(_, session)| is_own(session));
            let oldest = own.min_by_key(|(_, session)| session.started).map(|(id, _)| id.clone());
            if let Some(oldest) = oldest {
                waiting.remove(&oldest);
            }
        }
        let session = AdHocSession { user: user.clone(), node, started: now, next_values: None };
        waiting.insert(id.to_owned(), session);
        Ok(())
    }

    /// Checks that the command with this id still waits for a form from this user.
    ///
    /// # Errors
    ///
    /// [`AdHocSessionError`].
    pub(super) fn check(
        &self,
        id: &str,
        user: &Jid,
        node: &str,
        now: Instant,
    ) -> Result<(), AdHocSessionError> {
        let mut waiting = self.waiting.lock();
        let session =
            waiting.get(id).filter(|session| session.user == *user && session.node == node);
        match session {
            None => Err(AdHocSessionError::Unknown),
            Some(session) if now.duration_since(session.started) >= FILL_TIME_MAX => {
                waiting.remove(id);
                Err(AdHocSessionError::Expired)
            }
            Some(_) => Ok(()),
        }
    }

    /// Stores the form values with which the unfinished command `id` will continue. Also restarts
    /// the time limit for the user's answer.
    ///
    /// A long command, such as a purge, works in steps. After each step, it asks the user whether
    /// to continue.
    pub(super) fn set_next_values(&self, id: &str, values: FormValues, now: Instant) {
        let mut waiting = self.waiting.lock();
        if let Some(session) = waiting.get_mut(id) {
            session.started = now;
            session.next_values = Some(values);
        }
    }

    /// Returns the form values that were stored for the next run of the partly finished command
    /// `id`. Returns `None` if the command has not run yet and is still waiting for its form.
    pub(super) fn next_values(&self, id: &str) -> Option<FormValues> {
        let waiting = self.waiting.lock();
        waiting.get(id)?.next_values.clone()
    }

    /// Removes a command that is completed or cancelled.
    pub(super) fn remove(&self, id: &str) {
        self.waiting.lock().remove(id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn jid(text: &str) -> Jid {
        Jid::parse(text).expect("an address")
    }

    #[test]
    fn session_is_bound_to_its_id_user_and_command() {
        let sessions = AdHocSessions::default();
        let (romeo, juliet, now) = (jid("romeo@im/a"), jid("juliet@im/a"), Instant::now());
        let id = sessions.begin(&romeo, false, "x", now).expect("room");
        assert_eq!(sessions.check(&id, &romeo, "x", now), Ok(()));
        assert_eq!(sessions.check(&id, &juliet, "x", now), Err(AdHocSessionError::Unknown));
        assert_eq!(sessions.check(&id, &romeo, "y", now), Err(AdHocSessionError::Unknown));
        assert_eq!(sessions.check("1", &romeo, "x", now), Err(AdHocSessionError::Unknown));
        let late = now + FILL_TIME_MAX;
        assert_eq!(sessions.check(&id, &romeo, "x", late), Err(AdHocSessionError::Expired));
        assert_eq!(sessions.check(&id, &romeo, "x", late), Err(AdHocSessionError::Unknown));
    }

    #[test]
    fn session_keeps_the_values_with_which_its_command_continues() {
        let sessions = AdHocSessions::default();
        let (romeo, now) = (jid("romeo@im/a"), Instant::now());
        let id = sessions.begin(&romeo, true, "x", now).expect("room");
        assert_eq!(sessions.next_values(&id), None);
        let values = FormValues::from([("from", vec!["juliet@im".to_owned()])]);
        sessions.set_next_values(&id, values.clone(), now + FILL_TIME_MAX / 2);
        assert_eq!(sessions.next_values(&id), Some(values));
        assert_eq!(sessions.check(&id, &romeo, "x", now + FILL_TIME_MAX), Ok(()), "more time");
        sessions.remove(&id);
        assert_eq!(sessions.next_values(&id), None);
    }

    #[test]
    fn new_session_of_an_account_replaces_its_oldest() {
        let sessions = AdHocSessions::default();
        let (romeo, now) = (jid("romeo@im/a"), Instant::now());
        let first = sessions.begin(&romeo, false, "x", now).expect("room");
        let later = now + std::time::Duration::from_millis(1);
        let second = sessions.begin(&romeo, false, "x", later).expect("room");
        for _ in 1..PER_ACCOUNT_MAX {
            sessions.begin(&romeo, false, "x", later + later.duration_since(now)).expect("room");
        }
        assert_eq!(sessions.check(&first, &romeo, "x", later), Err(AdHocSessionError::Unknown));
        assert_eq!(sessions.check(&second, &romeo, "x", later), Ok(()));
    }

    #[test]
    fn number_of_sessions_is_limited() {
        let sessions = AdHocSessions::default();
        let (romeo, now) = (jid("romeo@im/a"), Instant::now());
        let mut last = String::new();
        for number in 0..WAITING_MAX - ADMIN_RESERVED {
            let user = jid(&format!("u{number}@im/a"));
            last = sessions.begin(&user, false, "x", now).expect("room");
        }
        assert_eq!(sessions.begin(&romeo, false, "x", now), Err(TooManyAdHocSessions));
        sessions.remove(&last);
        assert!(sessions.begin(&romeo, false, "x", now).is_ok());
        for number in 0..ADMIN_RESERVED {
            let admin = jid(&format!("admin{number}@im/a"));
            assert!(sessions.begin(&admin, true, "x", now).is_ok(), "users cannot take it");
        }
        assert_eq!(sessions.begin(&romeo, true, "x", now), Err(TooManyAdHocSessions));
        let later = now + FILL_TIME_MAX;
        assert!(sessions.begin(&romeo, false, "x", later).is_ok(), "old ones make room");
    }
}
