//! How a feature declares the keys that may differ by domain, and publishes what follows from them.

use std::any::Any;
use std::collections::BTreeMap;

use axum::http::Extensions;
use jabiru_router::domains::Administrators;
use jabiru_session_manager::per_domain::PerDomain;

use crate::setup::Configuration;

/// A key that may differ by domain. Code must read it through `Modules::settings`.
#[derive(Debug)]
pub struct DomainKey {
    /// The section and the path within it, with dots.
    pub name: &'static str,
    /// Checks the type of a value, and sets the key to it.
    pub set: fn(&mut dyn Configuration, toml::Value) -> Result<(), toml::de::Error>,
    /// Copies the key's value.
    pub copy: fn(to: &mut dyn Configuration, from: &dyn Configuration),
}

/// Lists [`DomainKey`]s, given the name and the type of a section and the paths of fields.
#[macro_export]
macro_rules! domain_keys {
    ($name:literal, $section:ty: $($($field:ident).+),+ $(,)?) => {
        &[$($crate::domain_settings::DomainKey {
            name: concat!($name $(, ".", stringify!($field))+),
            set: |config, value| {
                config.section_mut::<$section>()$(.$field)+ = value.try_into()?;
                Ok(())
            },
            copy: |to, from| {
                let from = &from.section::<$section>()$(.$field)+;
                to.section_mut::<$section>()$(.$field)+.clone_from(from);
            },
        }),+]
    };
}

/// Fills the tables of `Modules::settings`, at the start and at each reload.
pub struct DomainSettings<'a> {
    /// The general configuration.
    pub config: &'a dyn Configuration,
    /// Each name that has settings of its own, with the domain of accounts that they come from.
    pub names: Vec<(&'a str, &'a str)>,
    /// The administrators by this configuration.
    pub administrators: &'a Administrators,
    /// A [`PerDomain`] for each type of settings.
    pub tables: &'a mut Extensions,
}

impl DomainSettings<'_> {
    /// Publishes the section of the type `T` as it is.
    pub fn publish_section<T: Any + Clone + PartialEq + Send + Sync>(&mut self) {
        self.publish(|config| config.section::<T>().clone());
    }

    /// Publishes what `read` takes from the configuration, as it holds for each domain.
    pub fn publish<T: Any + Clone + PartialEq + Send + Sync>(
        &mut self,
        read: impl Fn(&dyn Configuration) -> T,
    ) {
        self.publish_for(&[], |_, config| read(config));
    }

    /// Like [`Self::publish`], with the arguments of [`Self::fill`].
    pub fn publish_for<T: Any + Clone + PartialEq + Send + Sync>(
        &mut self,
        further: &[&str],
        read: impl Fn(&str, &dyn Configuration) -> T,
    ) {
        let table =
            self.tables.get_or_insert_with(|| PerDomain::new(read("", self.config))).clone();
        self.fill(&table, further, read);
    }

    /// Fills `table`. `read` also gets the domain, which is empty for the general value. It is called
    /// for the domains that have a section, and for those in `further`.
    pub fn fill<T: Clone + PartialEq>(
        &self,
        table: &PerDomain<T>,
        further: &[&str],
        read: impl Fn(&str, &dyn Configuration) -> T,
    ) {
        let mut own = Vec::new();
        let mut places = BTreeMap::new();
        let mut add = |domain: &str, config: &dyn Configuration| {
            places.insert(domain.to_owned(), own.len());
            own.push(read(domain, config));
        };
        further.iter().for_each(|domain| add(domain, self.config));
        self.config.for_each_domain(&mut add);
        let value = |owner: &str| own.get(*places.get(owner)?).cloned();
        let values = self.names.iter().map(|(name, owner)| (*name, value(owner)));
        table.replace(read("", self.config), values);
    }
}
