//! Mocks of APNs, FCM and Web Push on loopback, real or simulated. They refuse what the vendors'
//! documents forbid, and a test fails if it has not asked for such a refusal. What they accept reaches a
//! device as `phone` describes.

mod apns;
mod fcm;
mod phone;
mod server;
mod tokens;
pub mod web;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;

use data_encoding::{BASE64URL_NOPAD, HEXLOWER};
use jabiru_host::fs;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::oneshot;

use self::phone::Phone;
use self::tokens::now;
use self::web::BrowserKeys;
use super::{TempDir, succeed, tempdir, wait_for};

pub const KEY_ID: &str = "KEY1234567";
pub const TEAM_ID: &str = "TEAM123456";
pub const APP: &str = "org.example.chat";
pub const PROJECT: &str = "example-chat";
pub const CONTACT: &str = "mailto:admin@example.org";
const SERVICE_ACCOUNT: &str = "push@example-chat.iam.gserviceaccount.com";
const SERVICE_ACCOUNT_KEY: &str = include_str!("service_account_key.txt");

/// Each has a port of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Service {
    Apns,
    ApnsDevelopment,
    Fcm,
    /// Google's service that issues access tokens.
    OAuth,
    Web,
    /// A service of Web Push without HTTP/2.
    WebHttp1,
}

/// What a request gets instead of its answer.
#[derive(Debug, Clone)]
pub enum Fault {
    /// A status and a body, with `Retry-After` and `Location`.
    Answer(u16, String),
    /// A status without these headers.
    Status(u16),
    /// No answer.
    Hang,
    /// Its connection is closed.
    Close,
    /// Its connection stays open, and is neither read nor written any more.
    Freeze,
}

/// A request that a mock has accepted.
#[derive(Debug, Clone)]
pub struct Push {
    pub headers: BTreeMap<String, String>,
    pub is_http2: bool,
    /// As it was sent.
    pub body: Vec<u8>,
    /// The JSON in the body, decrypted.
    pub payload: Value,
    /// The header and the claims of the request's JWT. For FCM, those that bought the access token.
    pub token: [Value; 2],
}

struct Device {
    service: Service,
    is_gone: bool,
    /// Only browsers have keys.
    keys: Option<BrowserKeys>,
    taken: VecDeque<Push>,
    phone: Phone,
}

impl Device {
    fn accept(&mut self, push: Push) {
        self.phone.accept(self.service, push.clone(), now());
        self.taken.push_back(push);
    }
}

#[derive(Default)]
struct State {
    apns_public_key: Vec<u8>,
    vapid_public_key: String,
    /// By token, or by the last part of the URL.
    devices: BTreeMap<String, Device>,
    /// Headers `Authorization` that APNs has seen, with whether they count as expired.
    provider_tokens: BTreeMap<String, bool>,
    /// The provider token of each connection, and when it came first.
    connection_tokens: BTreeMap<usize, (String, u64)>,
    /// Access tokens of FCM, with their end and the assertion.
    access_tokens: BTreeMap<String, (u64, [Value; 2])>,
    faults: BTreeMap<Service, VecDeque<Fault>>,
    hanging: BTreeSet<Service>,
    connections: Vec<Service>,
    requests: Vec<Service>,
    violations: Vec<String>,
}

/// The mocks, and the files with the keys that they accept.
pub struct PushMocks {
    state: Arc<Mutex<State>>,
    ports: BTreeMap<Service, u16>,
    folder: TempDir,
    _stop: oneshot::Sender<()>,
}

impl PushMocks {
    pub fn start() -> Self {
        let folder = tempdir();
        let file = |name: &str| folder.path().join(name);
        let apns_key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        fs::write(file("apns.p8"), apns_key.serialize_pem()).expect("writable");
        let vapid = succeed(&["push", "vapid", file("vapid.pem").to_str().expect("text")], "");
        let state = Arc::new(Mutex::new(State {
            apns_public_key: apns_key.public_key_raw().to_vec(),
            vapid_public_key: vapid.trim().to_owned(),
            ..State::default()
        }));
        let names = ["127.0.0.1", "localhost"].map(String::from);
        let identity = rcgen::generate_simple_self_signed(names).expect("a certificate");
        fs::write(file("ca.pem"), identity.cert.pem()).expect("writable");
        let (stop, stopped) = oneshot::channel();
        let ports = server::start(&state, &identity.cert, &identity.signing_key, stopped);
        let this = Self { state, ports, folder, _stop: stop };
        let account = json!({
            "type": "service_account",
            "project_id": PROJECT,
            "private_key_id": "0123abcd",
            "private_key": SERVICE_ACCOUNT_KEY.split_once('\n').expect("a comment").1,
            "client_email": SERVICE_ACCOUNT,
            "token_uri": format!("{}/token", this.url(Service::OAuth)),
        });
        fs::write(this.file("fcm.json"), account.to_string()).expect("writable");
        if jabiru_simulator::is_active() {
            jabiru_simulator::disk::sync_all(this.folder.path());
        }
        this
    }

    /// One of `apns.p8`, `fcm.json`, `vapid.pem` and `ca.pem`.
    pub fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub fn port(&self, service: Service) -> u16 {
        self.ports[&service]
    }

    pub fn url(&self, service: Service) -> String {
        format!("https://127.0.0.1:{}", self.port(service))
    }

    /// The sections with which a node sends to the mocks, and to no other host.
    pub fn config(&self) -> String {
        let [apns, development, fcm] =
            [Service::Apns, Service::ApnsDevelopment, Service::Fcm].map(|one| self.url(one));
        let [key, account, vapid, ca] =
            ["apns.p8", "fcm.json", "vapid.pem", "ca.pem"].map(|name| self.file(name));
        format!(
            "[push.apns]\nkey_file = {key:?}\nkey_id = '{KEY_ID}'\nteam_id = '{TEAM_ID}'\n\
             topics = ['{APP}']\nurl = '{apns}'\ndevelopment_url = '{development}'\nca_file = {ca:?}\n\
             [push.fcm]\nservice_account_file = {account:?}\nurl = '{fcm}'\nca_file = {ca:?}\n\
             [push.web]\nkey_file = {vapid:?}\ncontact = '{CONTACT}'\n\
             allowed_networks = ['127.0.0.1']\nca_file = {ca:?}\n"
        )
    }

    pub fn vapid_public_key(&self) -> String {
        self.state.lock().vapid_public_key.clone()
    }

    /// Installs an app, and returns its token of APNs or FCM.
    pub fn token(&self, service: Service) -> String {
        let random: [u8; 32] = rand::random();
        let token = match service {
            Service::Fcm => format!("app:APA91b{}", BASE64URL_NOPAD.encode(&random)),
            _ => HEXLOWER.encode(&random),
        };
        self.add_device(&token, service, None);
        token
    }

    /// Installs an app that FCM knows by this installation id.
    pub fn add_installation(&self, id: &str) {
        self.add_device(id, Service::Fcm, None);
    }

    /// Subscribes a browser, and returns what `PushSubscription.toJSON()` would.
    pub fn subscribe(&self, service: Service) -> Value {
        let keys = BrowserKeys::generate();
        let id = HEXLOWER.encode(&rand::random::<[u8; 16]>());
        let subscription = json!({
            "endpoint": format!("{}/send/{id}", self.url(service)),
            "expirationTime": null,
            "keys": {
                "p256dh": BASE64URL_NOPAD.encode(&keys.public()),
                "auth": BASE64URL_NOPAD.encode(&keys.auth),
            },
        });
        self.add_device(&id, service, Some(keys));
        subscription
    }

    fn add_device(&self, id: &str, service: Service, keys: Option<BrowserKeys>) {
        let device = Device {
            service,
            is_gone: false,
            keys,
            taken: VecDeque::new(),
            phone: Phone::default(),
        };
        self.state.lock().devices.insert(id.to_owned(), device);
    }

    /// `address` is a token or the URL of a subscription, here and below.
    fn with_device<T>(&self, address: &str, read: impl FnOnce(&mut Device) -> T) -> T {
        let id = address.rsplit('/').next().expect("a part");
        read(self.state.lock().devices.get_mut(id).expect("a device of the mocks"))
    }

    pub fn browser_keys(&self, address: &str) -> BrowserKeys {
        self.with_device(address, |device| device.keys.clone().expect("a browser"))
    }

    /// Removes the app from a device.
    pub fn uninstall(&self, address: &str) {
        self.with_device(address, |device| device.is_gone = true);
    }

    /// Sets whether the service can reach a device.
    pub fn set_in_reach(&self, address: &str, is_in_reach: bool) {
        self.with_device(address, |device| device.phone.set_in_reach(is_in_reach, now()));
    }

    /// The wake-ups that have reached a device, the oldest first.
    pub fn delivered(&self, address: &str) -> Vec<Push> {
        self.with_device(address, |device| device.phone.delivered(now()))
    }

    /// The texts of the notifications on the screen of a phone, the oldest first.
    pub fn screen(&self, address: &str) -> Vec<String> {
        self.with_device(address, |device| device.phone.screen(now()))
    }

    /// The oldest wake-up that the service has accepted for a device, and that no test has looked at.
    pub fn take(&self, address: &str) -> Option<Push> {
        self.with_device(address, |device| device.taken.pop_front())
    }

    /// As [`Self::take`], but waits for one.
    #[track_caller]
    pub fn next(&self, address: &str) -> Push {
        let mut push = None;
        wait_for("a device is woken", || {
            assert_eq!(self.take_violations(), [""; 0]);
            push = self.take(address);
            push.is_some()
        });
        push.expect("it has come")
    }

    /// Makes APNs and FCM refuse the tokens that are in use, as too old.
    pub fn expire_tokens(&self) {
        let mut state = self.state.lock();
        state.provider_tokens.values_mut().for_each(|is_expired| *is_expired = true);
        state.access_tokens.clear();
    }

    /// The number of different provider tokens that APNs has seen.
    pub fn provider_tokens(&self) -> usize {
        self.state.lock().provider_tokens.len()
    }

    /// Applies to the next request that no earlier fault waits for.
    pub fn fail_next(&self, service: Service, fault: Fault) {
        self.state.lock().faults.entry(service).or_default().push_back(fault);
    }

    /// Takes back the faults that no request has got yet.
    pub fn clear_faults(&self) {
        self.state.lock().faults.clear();
    }

    /// Sets the services that answer no new request.
    pub fn set_hanging(&self, services: &[Service]) {
        self.state.lock().hanging = services.iter().copied().collect();
    }

    /// How many TCP connections a service has accepted.
    pub fn connections(&self, service: Service) -> usize {
        self.state.lock().connections.iter().filter(|one| **one == service).count()
    }

    /// How many requests a service has got, whatever their answers.
    pub fn requests(&self, service: Service) -> usize {
        self.state.lock().requests.iter().filter(|one| **one == service).count()
    }

    /// The rules that requests have broken since the last call.
    pub fn take_violations(&self) -> Vec<String> {
        std::mem::take(&mut self.state.lock().violations)
    }
}

impl Drop for PushMocks {
    fn drop(&mut self) {
        let violations = self.take_violations();
        assert!(violations.is_empty() || std::thread::panicking(), "refused: {violations:?}");
    }
}
