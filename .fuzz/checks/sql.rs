//! Any bytes as a SQL dump of ejabberd, MongooseIM or Prosody.

use jabiru::cli::import::fuzzing::read_input;

/// Panics if the input reveals a fault.
pub fn check(data: &[u8]) {
    read_input(&super::write_file("dump.sql", data));
}
