//! Chooses the reader for an input of `jabiru import`.

use std::io;
use std::path::Path;

use crate::cli::import::source::{self, ImportFileError, ImportSink, ReadOptions};
use crate::cli::import::{ejabberd, pie, prosody, prosody_sql, sql};

/// Detects the format of a file or folder, and reads it.
pub(super) fn read_source(
    path: &Path,
    options: ReadOptions<'_>,
    sink: &mut ImportSink<'_>,
) -> Result<(), ImportFileError> {
    if path.is_dir() {
        // some stores may be in files, and others in the database
        let (has_files, database) =
            (prosody::is_data_folder(path), path.join(prosody_sql::DATABASE_FILE));
        if has_files {
            prosody::read_all(path, sink)?;
        }
        if database.is_file() {
            return prosody_sql::read(&database, sink);
        }
        let why = io::Error::other("this folder has no data of Prosody");
        return if has_files { Ok(()) } else { Err(ImportFileError::file(path)(why)) };
    }
    let mut start = Vec::new();
    let first = source::open_text(path).and_then(|mut text| {
        let read = io::BufRead::fill_buf(&mut text)?;
        start.extend_from_slice(read);
        Ok(())
    });
    first.map_err(ImportFileError::file(path))?;
    match start.trim_ascii_start().first() {
        Some(b'<') => pie::read(path, sink),
        Some(_) => {
            let is_known = |table: &str| prosody_sql::is_table(table) || ejabberd::is_table(table);
            match sql::find_table(path, is_known)? {
                Some(table) if prosody_sql::is_table(&table) => prosody_sql::read(path, sink),
                _ => ejabberd::read(path, options.domain, sink),
            }
        }
        None => Err(ImportFileError::file(path)(io::Error::other("is empty"))),
    }
}
