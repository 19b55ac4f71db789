//! Sets up the data directory and keeps track of this node's generation. The generation is a number
//! in the node id that increases each time the node starts.

use std::io::{self, Write};
use std::path::Path;

use jabiru_cluster::node::NodeId;
use jabiru_host::fs;
use jabiru_store::backup::replace_file;
use jabiru_util::folders::create_synced_folder;
use jabiru_util::unix_time::now_millis;
use tracing::warn;

use crate::server::errors::ServerStartError;

/// Name of the file in the data directory that stores the generation from the node's most recent
/// start.
const GENERATION_FILE: &str = "generation";

/// Creates the data directory, accessible only to its owner.
pub(super) fn create_data_directory(path: &Path) -> Result<(), ServerStartError> {
    create_synced_folder(path, 0o700)
        .map_err(|source| ServerStartError::DataDirectory { path: path.to_owned(), source })
}

/// Checks that `path` is a directory, or that a directory could be created there. This function
/// creates nothing. It does not check permissions, because `jabiru check` may run as a different
/// user from the server.
pub(super) fn check_data_directory(path: &Path) -> Result<(), ServerStartError> {
    let to_error = |source| ServerStartError::DataDirectory { path: path.to_owned(), source };
    let path = fs::absolute(path).map_err(to_error)?;
    let mut folder = path.as_path();
    let metadata = loop {
        match fs::metadata(folder) {
            Ok(metadata) => break metadata,
            // the missing folder would be created in its parent folder
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                folder = folder.parent().ok_or(error).map_err(to_error)?;
            }
            Err(error) => return Err(to_error(error)),
        }
    };
    if !metadata.is_dir() {
        let text = format!("{} is not a directory", folder.display());
        return Err(to_error(io::Error::new(io::ErrorKind::NotADirectory, text)));
    }
    Ok(())
}

/// Returns a new node id whose generation is higher than at any earlier start, even if the clock
/// was set back. The generation is written to disk before the node uses it, so this guarantee also
/// holds after a power failure.
pub(super) fn next_node_id(data_dir: &Path) -> Result<NodeId, ServerStartError> {
    let path = data_dir.join(GENERATION_FILE);
    let last = fs::read_to_string(&path).ok().and_then(|text| text.trim().parse().ok());
    let clock = now_millis();
    if let Some(last) = last.filter(|last: &u64| *last > clock) {
        warn!(seconds = (last - clock) / 1_000, "the clock is behind the last start of this node");
    }
    let generation = last.map_or(clock, |last: u64| clock.max(last.saturating_add(1)));
    save_generation(&path, generation)
        .map_err(|source| ServerStartError::DataDirectory { path, source })?;
    Ok(NodeId::new(generation, rand::random()))
}

fn save_generation(path: &Path, generation: u64) -> io::Result<()> {
    let text = generation.to_string();
    match replace_file(path, |error| error, |mut file| file.write_all(text.as_bytes())) {
        // This needs no space. The number never gets shorter, and is within one sector.
        Err(error) if error.kind() == io::ErrorKind::StorageFull => {
            let mut file = fs::File::options().write(true).open(path).map_err(|_| error)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()
        }
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generation_grows_with_each_start() {
        let folder = tempfile::tempdir().expect("a folder");
        let first = next_node_id(folder.path()).expect("writable");
        let second = next_node_id(folder.path()).expect("writable");
        assert!(second.generation > first.generation);
        let future = u64::MAX - 5;
        std::fs::write(folder.path().join(GENERATION_FILE), future.to_string()).expect("writable");
        assert_eq!(next_node_id(folder.path()).expect("writable").generation, future + 1);
    }
}
