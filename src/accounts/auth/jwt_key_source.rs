//! Keeps the keys of an issuer of signed tokens current, from a file or from a URL. Whatever is not
//! a usable set of keys leaves the old ones in use.
//!
//! A change from public keys to a shared secret needs a restart. Such a secret has at least 32
//! characters.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use jabiru_host::fs;
use jabiru_net::http_client::{HttpClient, HttpLimits, Method, Repeat};
use jabiru_net::secret_file::read_secret_bytes;
use jabiru_util::units::utf8;
use jabiru_util::unix_time::now_millis;
use jabiru_util::{info, warn};
use jsonwebtoken::Algorithm;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::auth::jwt_key_set::JwtKeySet;
use crate::auth::{ServiceError, ServiceFault, config, no_answer_within, unreadable};

/// Maximum size of the keys in bytes. This is an unmeasured default, large enough for hundreds of
/// keys.
const KEYS_BYTES_MAX: usize = 1 << 20;

/// Minimum interval between two checks whether the key file has changed.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How often keys are fetched from a URL. This is an unmeasured default.
const FETCH_INTERVAL: Duration = Duration::from_secs(3_600);

/// The time after which a failed fetch is repeated. This is an unmeasured default.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Minimum interval between two fetches for tokens with an unknown key id, which any client can
/// send. This is an unmeasured default.
const UNKNOWN_ID_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct JwtKeySource {
    place: KeyPlace,
    algorithms: Vec<Algorithm>,
    state: Mutex<KeyState>,
}

#[derive(Debug)]
enum KeyPlace {
    File(PathBuf),
    Url(Box<KeyUrl>),
}

#[derive(Debug)]
struct KeyUrl {
    client: HttpClient,
    /// Time limit for one fetch. It is shorter than that of a login, so that tokens with unknown key
    /// ids cannot make the whole service count as failing.
    time_max: Duration,
    /// When the last fetch for an unknown key id began. Locked during each fetch.
    unknown_id_at: tokio::sync::Mutex<Option<Instant>>,
}

#[derive(Debug)]
struct KeyState {
    /// `None` until a URL has answered for the first time.
    keys: Option<Arc<JwtKeySet>>,
    /// Why the last attempt to read the keys has failed.
    fault: Option<ServiceFault>,
    file_version: KeyFileVersion,
    /// When the file is checked or the URL is asked next.
    due_at: Instant,
}

/// The modification time and size of the key file, or `None` if they cannot be determined.
type KeyFileVersion = Option<(SystemTime, u64)>;

impl JwtKeySource {
    /// Reads the key file, if the section has one. A URL is not asked yet. `login_time_max` is the
    /// time limit of a login.
    pub(super) fn new(
        section: &config::JwtConfig,
        algorithms: Vec<Algorithm>,
        login_time_max: Duration,
    ) -> Result<Self, ServiceError> {
        let mut state =
            KeyState { keys: None, fault: None, file_version: None, due_at: Instant::now() };
        let place = if section.key_url.is_empty() {
            state.file_version = file_version(&section.key_file);
            state.keys = Some(Arc::new(read_file(&section.key_file, &algorithms)?));
            KeyPlace::File(section.key_file.clone())
        } else {
            let (url, time_max) = (&section.key_url, login_time_max * 4 / 5);
            let limits =
                HttpLimits { time_max, answer_bytes_max: KEYS_BYTES_MAX, connections_max: 1 };
            let client = HttpClient::new(url, section.ca_file.as_deref(), limits);
            KeyPlace::Url(Box::new(KeyUrl {
                client: client
                    .map_err(|error| ServiceError::of_url("auth.jwt.key_url", url, error))?,
                time_max,
                unknown_id_at: tokio::sync::Mutex::default(),
            }))
        };
        Ok(Self { place, algorithms, state: Mutex::new(state) })
    }

    /// Why the keys in use may be outdated.
    pub(super) fn fault(&self) -> Option<ServiceFault> {
        self.state.lock().fault.clone()
    }

    /// Reads the keys again if that is due.
    pub(super) async fn refresh(&self) {
        match &self.place {
            KeyPlace::File(path) => self.check_file(path),
            KeyPlace::Url(url) => {
                let _fetching = url.unknown_id_at.lock().await;
                let is_due = self.state.lock().due_at <= Instant::now();
                if is_due {
                    self.fetch(url).await;
                }
            }
        }
    }

    /// The keys for a token with the key id `id`. Returns `None` if the issuer may have a key with
    /// this id, but cannot be asked at the moment.
    ///
    /// # Errors
    /// [`ServiceError`] if the issuer has never sent any keys.
    pub(super) async fn keys_for(
        &self,
        id: Option<&str>,
    ) -> Result<Option<Arc<JwtKeySet>>, ServiceError> {
        let url = match &self.place {
            KeyPlace::Url(url) => url,
            KeyPlace::File(path) => {
                self.check_file(path);
                return Ok(self.state.lock().keys.clone());
            }
        };
        let known = || {
            let keys = self.state.lock().keys.clone();
            keys.filter(|set| set.keys.iter().any(|key| key.fits(id)))
        };
        if let Some(keys) = known() {
            return Ok(Some(keys));
        }
        // one time limit for the wait and the fetch; a fetch that it cuts off records no fault
        let fetch = async {
            let mut last = url.unknown_id_at.lock().await;
            // the fetch that this login has waited for may have brought the key
            if known().is_some() || last.is_some_and(|at| at.elapsed() < UNKNOWN_ID_INTERVAL) {
                return false;
            }
            *last = Some(Instant::now());
            self.fetch(url).await
        };
        let is_fresh = timeout(url.time_max * 9 / 8, fetch).await.unwrap_or(false);
        let keys = self.state.lock().keys.clone();
        match keys {
            Some(keys) => Ok(if is_fresh { Some(keys) } else { known() }),
            None => Err(self
                .fault()
                .map_or_else(|| no_answer_within(url.time_max), |fault| ServiceError(fault.words))),
        }
    }

    fn check_file(&self, path: &Path) {
        let (known, has_failed) = {
            let mut state = self.state.lock();
            if Instant::now() < state.due_at {
                return;
            }
            state.due_at = Instant::now() + CHECK_INTERVAL;
            (state.file_version, state.fault.is_some())
        };
        let version = file_version(path);
        // repaired permissions do not change the version
        if version == known && !has_failed {
            return;
        }
        let form = self.state.lock().keys.as_ref().map(|keys| keys.form);
        let read = read_file(path, &self.algorithms).and_then(|keys| match Some(keys.form) > form {
            true => Err(unreadable(
                path,
                &"it has a text in place of the keys: if that is a new shared secret, restart the node",
            )),
            false => Ok(keys),
        });
        self.state.lock().file_version = version;
        self.record(read);
    }

    /// Asks the issuer for its keys. Returns whether it has sent usable ones.
    async fn fetch(&self, url: &KeyUrl) -> bool {
        let request = url.client.request(Method::GET, Bytes::new());
        let body = url.client.fetch(request, Repeat::Harmless).await;
        let keys = body.map_err(ServiceError::of_connection).and_then(|body| {
            let keys =
                JwtKeySet::parse(&utf8(body.into()), &self.algorithms).map_err(ServiceError)?;
            match keys.has_secret() {
                true => Err(ServiceError::new("it has something other than public keys")),
                false => Ok(keys),
            }
        });
        let is_good = keys.is_ok();
        let pause = if is_good { FETCH_INTERVAL } else { RETRY_INTERVAL };
        self.state.lock().due_at = Instant::now() + pause;
        self.record(keys.map_err(|error| ServiceError(format!("auth.jwt.key_url: {error}"))));
        is_good
    }

    fn record(&self, read: Result<JwtKeySet, ServiceError>) {
        let mut state = self.state.lock();
        match read {
            Ok(set) => {
                info!(keys = set.keys.len(), "keys for signed tokens read");
                (state.keys, state.fault) = (Some(Arc::new(set)), None);
            }
            Err(error) => {
                let result = if state.keys.is_some() { "the old ones stay" } else { "it has none" };
                let words = format!("cannot get the keys for signed tokens, and {result}: {error}");
                if state.fault.as_ref().is_none_or(|fault| fault.words != words) {
                    warn!("{words}");
                }
                let since = state.fault.as_ref().map_or_else(now_millis, |fault| fault.since);
                state.fault = Some(ServiceFault { words, since });
            }
        }
    }

    /// Makes the next check or fetch due.
    #[cfg(test)]
    pub(super) fn expire(&self) {
        self.state.lock().due_at = Instant::now();
    }
}

fn file_version(path: &Path) -> KeyFileVersion {
    let data = fs::metadata(path).ok()?;
    Some((data.modified().ok()?, data.len()))
}

fn read_file(path: &Path, algorithms: &[Algorithm]) -> Result<JwtKeySet, ServiceError> {
    let bytes = read_secret_bytes(path).map_err(|error| unreadable(path, &error))?.to_vec();
    JwtKeySet::parse(&utf8(bytes), algorithms).map_err(|error| unreadable(path, &error))
}
