//! Sends wake-ups to the push services of Apple (APNs), Google (FCM) and browsers (Web Push).
//! Which device is woken, and whether a failure is tried again, is the caller's business.
//!
//! A service that hangs does not delay the others. If a device is out of reach, its service keeps the wake-up
//! for a call briefly or not at all, so that it does not ring late: 10 s for a VoIP device, a minute for a
//! silent FCM device or a browser, and not at all for other devices.

mod apns;
mod commands;
mod encryption;
mod fcm;
mod keys;
mod metrics;
mod origins;
mod payload;
mod request;
mod service_account;
mod target;
mod web;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use jabiru_feature_base::setup::{Configuration, SetupError};
use jabiru_router::extension::Modules;
use jabiru_util::log_rate_limiter::LogRateLimiter;
use jabiru_util::warn;
use parking_lot::{Mutex, RwLock};

use crate::feature::Feature;
use crate::push::vendors::apns::Apns;
use crate::push::vendors::fcm::Fcm;
pub use crate::push::vendors::payload::Wake;
use crate::push::vendors::request::Failure;
pub use crate::push::vendors::target::{ApnsEnvironment, ApnsStyle, Target, TargetError, Vendor};
use crate::push::vendors::web::WebPush;
use crate::push_config::Config;

pub(crate) const FEATURE: Feature = Feature {
    declare: commands::declare,
    metrics: metrics::ALL,
    check: |config, opened| {
        let vendors = Arc::new(Vendors::read(config.section())?);
        opened.insert(CurrentVendors(Arc::new(RwLock::new(vendors))));
        Ok(())
    },
    reload: Some(("push", reload)),
    ..Feature::NONE
};

/// What has become of one wake-up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The service has taken it.
    Sent,
    /// The service does not know the device, which must be forgotten. APNs says since when, in
    /// milliseconds since 1970: a later registration stays.
    Gone(Option<u64>),
    /// A later try may succeed. The service may have asked for this pause.
    Retry(Option<Duration>),
    /// Another try would fail as well, but the fault may be the operator's: the device is kept.
    Refused,
}

impl Outcome {
    fn word(self) -> &'static str {
        match self {
            Self::Sent => "sent",
            Self::Gone(_) => "gone",
            Self::Retry(_) => "failed",
            Self::Refused => "refused",
        }
    }
}

/// The services that the operator has configured.
pub struct Vendors {
    apns: Option<Apns>,
    fcm: Option<Fcm>,
    web: Option<WebPush>,
    /// One for each [`Vendor`].
    warnings: [Mutex<LogRateLimiter>; 3],
}

#[derive(Clone)]
struct CurrentVendors(Arc<RwLock<Arc<Vendors>>>);

impl CurrentVendors {
    fn of(modules: &Modules) -> &RwLock<Arc<Vendors>> {
        &modules.shared.get::<Self>().expect("the start of a node checks each feature").0
    }
}

impl Vendors {
    /// Reads the keys. Opens no connection, and starts no task.
    ///
    /// # Errors
    /// What is wrong with which key of the configuration.
    pub fn read(config: &Config) -> Result<Self, SetupError> {
        let within = |section| move |fault: String| format!("push.{section}.{fault}");
        Ok(Self {
            apns: config.apns.as_ref().map(Apns::read).transpose().map_err(within("apns"))?,
            fcm: config.fcm.as_ref().map(Fcm::read).transpose().map_err(within("fcm"))?,
            web: config.web.as_ref().map(WebPush::read).transpose().map_err(within("web"))?,
            warnings: Default::default(),
        })
    }

    /// Those of this node. A reload replaces them.
    pub fn of(modules: &Modules) -> Arc<Self> {
        Arc::clone(&CurrentVendors::of(modules).read())
    }

    /// Whether no service is configured.
    pub fn is_empty(&self) -> bool {
        self.apns.is_none() && self.fcm.is_none() && self.web.is_none()
    }

    /// Whether this service is configured.
    pub fn has(&self, vendor: Vendor) -> bool {
        match vendor {
            Vendor::Apns => self.apns.is_some(),
            Vendor::Fcm => self.fcm.is_some(),
            Vendor::Web => self.web.is_some(),
        }
    }

    /// Checks a device that is being registered. Asks no service.
    ///
    /// # Errors
    /// A field is not valid, or the vendor is not configured.
    pub fn validate(&self, target: &Target) -> Result<(), TargetError> {
        match target {
            Target::Apns { token, topic, style, .. } => {
                configured(&self.apns, target)?.check(token, topic.as_deref(), *style).map(drop)
            }
            Target::Fcm { token, .. } => configured(&self.fcm, target).and(fcm::check(token)),
            Target::Web { endpoint, p256dh, auth } => {
                configured(&self.web, target)?.check(endpoint, p256dh, auth)
            }
        }
    }

    /// Sends a wake-up, and waits for the answer within the service's time limit. Returns
    /// [`Outcome::Retry`] at once if too many wait for that service. Logs and counts failures.
    pub async fn send(&self, target: &Target, wake: &Wake) -> Outcome {
        let failure = self.send_and_report(target, wake).await.err();
        failure.map_or(Outcome::Sent, |failure| failure.outcome)
    }

    async fn send_and_report(&self, target: &Target, wake: &Wake) -> Result<(), Failure> {
        let vendor = target.vendor();
        let Err(failure) = self.try_send(target, wake).await else {
            metrics::of(vendor).count(Outcome::Sent.word());
            return Ok(());
        };
        metrics::of(vendor).count(failure.outcome.word());
        if !matches!(failure.outcome, Outcome::Gone(_))
            && let Some(warnings) = self.warnings.get(vendor as usize)
            && let Some(failures) = warnings.lock().record_event()
        {
            let service = vendor.name();
            let reason = failure.reason.as_str();
            warn!(service, failures, reason, "a push service has not taken a wake-up");
        }
        Err(failure)
    }

    async fn try_send(&self, target: &Target, wake: &Wake) -> Result<(), Failure> {
        if !target.takes(wake) {
            return Err(Failure::refused("the device takes no wake-up of this kind"));
        }
        match target {
            Target::Apns { token, topic, environment, style } => {
                let apns = configured(&self.apns, target)?;
                let topic = apns.check(token, topic.as_deref(), *style)?;
                let style = if wake.is_shown() { *style } else { ApnsStyle::Silent };
                apns.send(token, &topic, *environment, style, wake).await
            }
            Target::Fcm { token, silent } => {
                let silent = *silent || !wake.is_shown();
                configured(&self.fcm, target)?.send(token, silent, wake).await
            }
            Target::Web { endpoint, p256dh, auth } => {
                configured(&self.web, target)?.send(endpoint, p256dh, auth, wake).await
            }
        }
    }
}

// not derived: the services have keys and tokens
impl fmt::Debug for Vendors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Vendors").finish_non_exhaustive()
    }
}

fn configured<'a, T>(service: &'a Option<T>, target: &Target) -> Result<&'a T, TargetError> {
    let name = target.vendor().name();
    let missing = || TargetError::new("service", format!("this server has no [push.{name}]"));
    service.as_ref().ok_or_else(missing)
}

fn reload(modules: &Modules, effective: &mut dyn Configuration, new: &dyn Configuration) {
    match Vendors::read(new.section()) {
        Ok(vendors) => {
            *CurrentVendors::of(modules).write() = Arc::new(vendors);
            effective.set_section(new.section::<Config>().clone());
        }
        // a file has changed since the reload has checked it
        Err(error) => warn!(%error, "the push services stay as they are"),
    }
}
