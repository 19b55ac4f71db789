//! Any bytes as an export in the format of XEP-0227.

use jabiru::cli::import::fuzzing::read_input;

/// Panics if the input reveals a fault.
pub fn check(data: &[u8]) {
    // other files would be read as SQL
    if data.starts_with(b"<") {
        read_input(&super::write_file("export.xml", data));
    }
}
