//! Reloads the configuration, certificates and the cluster's cookies (the secrets that all nodes
//! share) while the server runs.

use jabiru_admin::control_protocol::{ControlResponse, NEEDS_RESTART, done, failed};
use jabiru_admin::servers::close_refused;
use jabiru_cluster::cookie::COOKIE_VARIABLE;
use jabiru_cluster::history::ClusterHistoryEvent;
use jabiru_util::error_chain::error_chain;
use tracing::{debug, error, info, warn};

use crate::config::Config;
use crate::config::difference::differing_keys;
use crate::server::startup_checks::check;
use crate::server::{RunningServer, feature_state};

/// The configuration keys that a reload applies without a restart, besides those of
/// `feature_state`. All other keys need a restart.
const RELOADABLE_KEYS: [&str; 5] =
    ["log.level", "s2s_manager.allow", "s2s_manager.block", "server.stop_time_max", "tls"];

/// Sets the log level. The argument has the format of `[log] level`.
pub type SetLogLevel = Box<dyn Fn(&str) -> Result<(), String> + Send + Sync>;

/// The result of one reload: the configuration keys whose values have changed.
#[derive(Debug, Default, PartialEq, Eq)]
struct ReloadSummary {
    /// Keys whose new values have taken effect.
    changed: Vec<String>,
    /// Keys whose new values need a restart.
    needs_restart: Vec<String>,
}

impl ReloadSummary {
    /// Finds the keys that differ between the configuration in effect and the new one.
    fn between(old: &Config, new: &Config) -> Self {
        let is_reloadable = |key: &String| {
            RELOADABLE_KEYS.contains(&key.as_str()) || feature_state::is_reloadable(key)
        };
        let (changed, needs_restart) =
            differing_keys(old, new).into_iter().partition(is_reloadable);
        Self { changed, needs_restart }
    }

    /// Tells the operator which keys have taken effect, and which need a restart.
    fn message(&self) -> String {
        let mut message = match self.changed.is_empty() {
            true => "configuration read again, no change holds at once".to_owned(),
            false => format!("configuration read again, changed: {}", self.changed.join(", ")),
        };
        if self.changed.is_empty() && self.needs_restart.is_empty() {
            message = "configuration read again, nothing has changed".into();
        }
        if !self.needs_restart.is_empty() {
            message += &format!("; {NEEDS_RESTART}: {}", self.needs_restart.join(", "));
        }
        message
    }
}

impl RunningServer {
    /// Reloads the configuration and all files that it names. If any of them is invalid, the
    /// running configuration stays unchanged.
    pub(super) fn reload(&mut self) -> ControlResponse {
        match self.reload_config() {
            Ok(reloaded) => {
                let message = reloaded.message();
                info!("{message}");
                if reloaded != ReloadSummary::default() {
                    self.cluster.history.note(ClusterHistoryEvent::Said { words: message.clone() });
                }
                done(message)
            }
            Err(errors) => {
                for error in &errors {
                    error!(%error, "cannot reload the configuration; the old one stays in use");
                }
                failed(format!("nothing has changed: {}", errors.join("\n")))
            }
        }
    }

    fn reload_config(&mut self) -> Result<ReloadSummary, Vec<String>> {
        let to_strings =
            |errors: Vec<_>| errors.iter().map(ToString::to_string).collect::<Vec<_>>();
        let mut new = self.origin.load().map_err(to_strings)?;
        check(&new)
            .map_err(|errors| errors.iter().map(|error| error_chain(error)).collect::<Vec<_>>())?;
        let replaced = if new.acme.enabled && !self.config.acme.enabled {
            // ACME starts at the next restart: until then, the domains of removed `[[tls]]`
            // sections need their former certificates
            self.certificates.replace_and_keep_removed(new.tls.clone()).map(|files| new.tls = files)
        } else {
            self.certificates.replace(new.tls.clone())
        };
        replaced.map_err(|error| vec![error_chain(&error)])?;
        info!("certificates read again");
        let reloaded = ReloadSummary::between(&self.configured, &new);
        if new.log.level != self.configured.log.level
            && let Err(error) = (self.set_log_level)(&new.log.level)
        {
            warn!(%error, "cannot change the level of the log");
        }
        for warning in new.warnings() {
            warn!("{warning}");
        }
        self.config.server.stop_time_max = new.server.stop_time_max;
        if let Ok(rules) = new.s2s_manager.clone().normalised() {
            self.admin.s2s_links.trust().set_lists(rules.allow, rules.block);
            close_refused(&self.admin);
        }
        feature_state::reload(&self.admin.modules, &mut self.configured, &new);
        // copy only the keys that took effect, so that the next reload reports the others again
        self.configured.log.level = new.log.level;
        self.configured.server.stop_time_max = new.server.stop_time_max;
        self.configured.s2s_manager.allow = new.s2s_manager.allow;
        self.configured.s2s_manager.block = new.s2s_manager.block;
        self.configured.tls = new.tls;
        self.admin.set_settings_hashes(self.configured.shared_hashes());
        Ok(reloaded)
    }

    /// Reloads the certificate files after they have changed. If that fails, the old certificates
    /// stay in use. A failure is not logged as a warning, because the operator may be in the middle
    /// of replacing the files. If the problem persists, `CertificateWatch` reports it.
    pub(super) fn reload_certificates(&self) {
        match self.certificates.reload() {
            Ok(()) => info!("certificates read again"),
            Err(error) => debug!(error = %error_chain(&error), "certificates cannot be read again"),
        }
    }

    /// Reads the cookie file if it has changed. If it cannot be read, the old cookies stay.
    /// `last_error` keeps the last logged error, so that the same error is not logged again.
    pub(super) fn reload_cookies(&self, last_error: &mut String) {
        if std::env::var(COOKIE_VARIABLE).is_ok() {
            return;
        }
        match self.admin.keyring.reload(&self.config.cluster.cookie_file) {
            Ok(false) => {}
            Ok(true) => {
                let cookies = self.admin.keyring.fingerprints();
                info!(?cookies, "cookies read again; the first is used");
                let text = format!("cookies read again: {} is used", cookies.join(", then "));
                self.cluster.history.note(ClusterHistoryEvent::Said { words: text });
            }
            Err(error) => {
                // this runs every two seconds: log each error once
                let text = error_chain(&error);
                if *last_error != text {
                    error!(error = %text, "cookies cannot be read again: the old ones stay");
                    *last_error = text;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reload_message_lists_changes_and_keys_that_need_a_restart() {
        let read = |text: &str| -> Config { toml::from_str(text).expect("TOML") };
        let check = |new: &str, expected: &str| {
            let message = ReloadSummary::between(&Config::default(), &read(new)).message();
            assert_eq!(message, format!("configuration read again, {expected}"), "{new}");
        };
        check("", "nothing has changed");
        check("log.level = 'debug'", "changed: log.level");
        check("muc.enabled = false", "no change holds at once; needs a restart: muc.enabled");
        check(
            "log.level = 'debug'\nmuc.enabled = false",
            "changed: log.level; needs a restart: muc.enabled",
        );
    }
}
