//! Any bytes as an Erlang term in a table of ejabberd or MongooseIM, and as a message that ejabberd
//! has compressed.

/// Panics if the input reveals a fault.
pub fn check(data: &[u8]) {
    jabiru::cli::import::fuzzing::read_erlang(data);
}
