//! Chooses the reader for an input of `jabiru import`.

#[cfg(test)]
mod ejabberd_tests;

use std::collections::HashSet;
use std::io::{self, BufRead};
use std::path::{Path, PathBuf};

use jabiru_host::fs;

use crate::ejabberd::{self, EjabberdRows};
use crate::prosody_sql::{self, ProsodyRows};
use crate::source::{self, ImportFileError, ImportSink, ReadOptions};
use crate::sql::SqlDump;
use crate::{pie, prosody_files, prosody_groups};

/// What is read for the paths of the command line: each of them, and after a folder of Prosody its
/// database. A file is read only once, because its messages would otherwise be stored twice.
pub(super) fn distinct_inputs(paths: &[PathBuf]) -> Vec<PathBuf> {
    let all = paths.iter().flat_map(|path| std::iter::once(path.clone()).chain(database_in(path)));
    let mut seen = HashSet::new();
    all.filter(|path| seen.insert(file_identity(path))).collect()
}

/// The device and inode of a file; `None` for standard input.
pub(super) fn file_identity(path: &Path) -> Option<(u64, u64)> {
    fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()))
}

/// The SQLite database in a folder of Prosody. Some stores may be in files, and others in it.
pub(super) fn database_in(folder: &Path) -> Option<PathBuf> {
    Some(folder.join(prosody_sql::DATABASE_FILE)).filter(|database| fs::is_file(database))
}

/// Detects the format of one of the [`distinct_inputs`], and reads it.
pub(super) fn read_source(
    path: &Path,
    options: ReadOptions<'_>,
    sink: &mut ImportSink<'_>,
) -> Result<(), ImportFileError> {
    if fs::is_dir(path) {
        if !prosody_files::is_data_folder(path) && database_in(path).is_none() {
            let why = io::Error::other("this folder has no data of Prosody");
            return Err(ImportFileError::file(path)(why));
        }
        return prosody_files::read(path, sink);
    }
    let first = first_character(path).map_err(ImportFileError::file(path))?;
    if let Some(advice) = advice_for_configuration(path) {
        return Err(ImportFileError::file(path)(io::Error::other(advice)));
    }
    match first {
        Some(b'<') => pie::read(path, sink),
        Some(b'[') => prosody_groups::read(path, sink),
        Some(_) => read_dump(path, options, sink),
        None => Err(ImportFileError::file(path)(io::Error::other("is empty"))),
    }
}

/// What to do instead, if the file's name is that of a server's configuration.
fn advice_for_configuration(path: &Path) -> Option<&'static str> {
    let name = path.file_name()?.to_str()?.to_lowercase();
    let mut endings = name.rsplit('.');
    match endings.find(|ending| !["example", "bak", "orig", "old"].contains(ending))? {
        "yml" | "yaml" => Some(
            "this is a configuration, which `jabiru init FOLDER --from-ejabberd FILE` converts; \
             accounts come from a SQL dump or from `ejabberdctl export2sql`",
        ),
        "lua" | "toml" => Some(
            "this is a configuration; accounts come from a SQL dump, from an export (XEP-0227) or \
             from the data folder of Prosody",
        ),
        _ => None,
    }
}

/// The first byte of a file that is not white space.
fn first_character(path: &Path) -> io::Result<Option<u8>> {
    let mut text = source::open_text(path)?;
    loop {
        let available = text.fill_buf()?;
        let (length, first) = (available.len(), available.trim_ascii_start().first().copied());
        if length == 0 || first.is_some() {
            return Ok(first);
        }
        text.consume(length);
    }
}

/// Reads a SQL dump or an SQLite database. Nothing is passed on before its end is reached.
fn read_dump(
    path: &Path,
    options: ReadOptions<'_>,
    sink: &mut ImportSink<'_>,
) -> Result<(), ImportFileError> {
    let mut dump = SqlDump::new(path);
    let (mut ejabberd, mut prosody) = (EjabberdRows::new(options.domain), ProsodyRows::new());
    let is_known = |table: &str| prosody_sql::is_table(table) || ejabberd::is_table(table);
    dump.read_rows(options.dialect, is_known, |dump, row| {
        match prosody_sql::is_table(&row.table.name) {
            true => prosody.add(dump, row),
            false => ejabberd.add(dump, row),
        }
    })?;
    ejabberd.send(&mut dump, sink)?;
    prosody.send(&mut dump, sink)?;
    dump.tally.report(sink)
}
