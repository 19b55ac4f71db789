//! Stands in for `driver` in a build without the feature `postgres`.

use super::config::Config;
use super::sql::{DatabaseError, Row, Statement};

#[derive(Debug)]
pub(super) enum Server {}

#[derive(Debug)]
pub(super) enum Connection {}

impl Server {
    pub(super) fn all(_: &Config) -> Result<Vec<Self>, DatabaseError> {
        Err(DatabaseError::Unusable("this program was built without the feature `postgres`".into()))
    }

    pub(super) fn name(&self) -> &str {
        match *self {}
    }

    pub(super) async fn connection(&self) -> Result<Connection, DatabaseError> {
        match *self {}
    }

    pub(super) fn close_idle(&self) {}
}

impl Connection {
    pub(super) async fn run(&self, _: &Statement) -> Result<Vec<Row>, DatabaseError> {
        match *self {}
    }

    pub(super) fn release(self) {}
}
