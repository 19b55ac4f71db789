//! The part of `jabiru check` that tries the database.

use jabiru_store::database::{self, CheckedDatabase, DatabaseError};

use crate::cli::Exit;
use crate::config::Config;

/// Prints what it finds. Returns whether the database is also set up to lose nothing.
pub(super) fn check(config: &Config) -> Result<bool, Exit> {
    if !config.database.is_on() {
        return Ok(true);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| DatabaseError::Unusable(error.to_string()));
    match runtime.and_then(|runtime| runtime.block_on(database::check(&config.database))) {
        Ok(CheckedDatabase { description, warnings }) => {
            println!("database: {description}");
            warnings.iter().for_each(|warning| eprintln!("database: {warning}"));
            Ok(warnings.is_empty())
        }
        Err(error) => {
            eprintln!("database: {error}");
            Err(Exit::Failed)
        }
    }
}
