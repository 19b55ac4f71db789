//! Stands in for `driver` in a build without the feature `postgres`.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use super::config::Config;
use super::sql::{DatabaseError, Parameter, Row};

#[derive(Debug)]
pub(super) enum Endpoint {}

#[derive(Debug)]
pub(super) enum Connection {}

impl Endpoint {
    pub(super) fn all(_: &Config) -> Result<Vec<Self>, DatabaseError> {
        Err(DatabaseError::Unusable("this program was built without the feature `postgres`".into()))
    }

    pub(super) fn name(&self) -> &str {
        match *self {}
    }
}

impl Connection {
    pub(super) async fn open(
        endpoint: &Endpoint,
        _: Arc<AtomicU64>,
    ) -> Result<Self, DatabaseError> {
        match *endpoint {}
    }

    pub(super) fn is_closed(&self) -> bool {
        match *self {}
    }

    pub(super) async fn run(
        &self,
        _: &str,
        _: Option<&[Parameter]>,
        _: Option<&str>,
    ) -> Result<Vec<Row>, DatabaseError> {
        match *self {}
    }
}
