//! Any bytes as a file in Prosody's data folder. The first line says which file it is.

use jabiru::cli::import::fuzzing::read_input;

use super::write_file;

/// The stores that are tried, each with the ending of its files.
const STORES: [(&str, &str); 10] = [
    ("accounts", "dat"),
    ("roster", "dat"),
    ("private", "dat"),
    ("vcard", "dat"),
    ("blocklist", "dat"),
    ("pep", "dat"),
    ("config", "dat"),
    ("archive", "list"),
    ("offline", "list"),
    ("muc_log", "list"),
];

/// Panics if the input reveals a fault.
pub fn check(data: &[u8]) {
    let Some(end) = data.iter().position(|byte| *byte == b'\n') else { return };
    let (store, content) = data.split_at(end);
    let known = STORES.iter().find(|(known, _)| known.as_bytes() == store);
    let Some((store, ending)) = known else { return };
    let is_room = ["config", "muc_log"].contains(store);
    let first = match is_room {
        true => write_file("rooms/host/config/a.dat", b"return { _data = { persistent = true } };"),
        false => write_file("accounts/host/accounts/a.dat", b"return { password = \"a\" };"),
    };
    let folder = first.ancestors().nth(3).expect("the data folder");
    let top = if is_room { "rooms" } else { "accounts" };
    let file = write_file(&format!("{top}/host/{store}/a.{ending}"), content);
    read_input(folder);
    std::fs::remove_file(file).expect("it was written");
}
