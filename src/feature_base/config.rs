//! Tools for the configuration section `[xep]`. Each key has a type in the feature that reads it,
//! with its default and its limits. `features/lib.rs` lists the keys.

use std::ops::RangeInclusive;

use jabiru_util::units::{SecretText, Size};

use crate::external_service::ExternalService;

/// A number in the configuration: its key, its value and the permitted range. A configuration with
/// a value outside its range is refused.
pub type Bounded = (&'static str, u64, RangeInclusive<u64>);

/// The value of one key of `[xep]`.
pub trait Setting: Default {
    /// Returns the numbers that the configuration check must validate in this setting. Each entry
    /// has a key, the configured number and the permitted range.
    fn bounds(&self) -> Vec<Bounded> {
        Vec::new()
    }

    /// The secrets in this value, each with a label that says what it is for. Secrets are never
    /// serialised, so a configuration reload uses this list to detect whether they have changed.
    fn secrets(&self) -> Vec<(&str, Option<&SecretText>)> {
        Vec::new()
    }

    /// The services outside XMPP that this value names.
    fn external_services(&self) -> &[ExternalService] {
        &[]
    }
}

impl Setting for bool {}

impl Setting for Vec<String> {}

impl Setting for Vec<ExternalService> {
    fn secrets(&self) -> Vec<(&str, Option<&SecretText>)> {
        self.iter().map(|service| (&*service.host, service.secret.as_ref())).collect()
    }

    fn external_services(&self) -> &[ExternalService] {
        self
    }
}

/// A configured count or size. It converts to a number, which is checked against the permitted
/// range.
pub trait Amount: Copy {
    /// The value as a number; sizes are in bytes.
    fn amount(self) -> u64;
}

impl Amount for usize {
    fn amount(self) -> u64 {
        self as u64
    }
}

impl Amount for Size {
    fn amount(self) -> u64 {
        self.bytes() as u64
    }
}

/// Defines a newtype for a configuration key that holds a single numeric limit. The arguments are
/// `Name(type), key, default, range`.
#[macro_export]
macro_rules! limit {
    ($(#[$doc:meta])* $name:ident($value:ty), $key:literal, $default:expr, $range:expr) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $value);

        impl Default for $name {
            fn default() -> Self {
                Self($default)
            }
        }

        impl $crate::config::Setting for $name {
            fn bounds(&self) -> Vec<$crate::config::Bounded> {
                vec![($key, $crate::config::Amount::amount(self.0), $range)]
            }
        }
    };
}

/// Defines `Config` from a list of keys and their types, each of which implements [`Setting`].
#[macro_export]
macro_rules! section {
    ($($key:ident: $value:ty,)*) => {
        /// The section `[xep]`.
        #[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
        #[serde(default, deny_unknown_fields)]
        pub struct Config {
            $(
                #[doc = concat!("`[xep] ", stringify!($key), "`.")]
                pub $key: $value,
            )*
        }

        impl $crate::config::Setting for Config {
            fn bounds(&self) -> Vec<$crate::config::Bounded> {
                [$(self.$key.bounds()),*].concat()
            }

            fn secrets(&self) -> Vec<(&str, Option<&jabiru_util::units::SecretText>)> {
                [$(self.$key.secrets()),*].concat()
            }

            fn external_services(&self) -> &[$crate::external_service::ExternalService] {
                let lists = [$(self.$key.external_services()),*];
                lists.into_iter().find(|list| !list.is_empty()).unwrap_or_default()
            }
        }
    };
}

pub use {limit, section};
