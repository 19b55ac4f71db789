//! Small state files in the folder of the log. One has an entry for each time that the log
//! was opened. Another holds the results of comparing archives with other nodes. Each file is a
//! single frame, a block whose checksums reveal damage, and is always replaced as a whole.

use std::io::{self, Write};
use std::path::Path;

use bytes::Bytes;
use jabiru_host::fs::File;

use crate::backup::replace_file;
use crate::log::frame::{FrameKind, FramePlace, encode_frame, is_damage, read_frame};

/// The salt of all state files: the initial value for computing their checksums.
///
/// The other files of the log contain clients' messages, and therefore need a random salt. If a
/// client knew the salt, it could compute checksums and craft a message that looks like a valid
/// frame. A state file is one frame at its start, and is never searched for others, so a constant is enough.
const SALT: u32 = 0;

/// Reads the content of a state file. Returns `None` if the file is missing or corrupt, or if the
/// disk cannot read its content (`EIO`).
///
/// # Errors
/// Any other error of the operating system, such as missing permissions.
pub fn read_state_file(path: &Path) -> io::Result<Option<Bytes>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let bytes = usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX);
    match read_frame(&file, SALT, FrameKind::State, FramePlace { offset: 0, bytes }) {
        Ok(content) => Ok(Some(content)),
        Err(error) if is_damage(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Replaces the content of a file. The new content is on the disk when this function returns.
///
/// # Errors
/// Errors of the operating system. The file may have the old content or the new one then.
pub fn replace_state_file(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut frame = Vec::new();
    encode_frame(&mut frame, SALT, FrameKind::State, |out| out.extend_from_slice(content));
    replace_file(path, |error| error, |mut file| file.write_all(&frame))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn archive_log_state_file_is_whole_or_missing() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("state");
        assert_eq!(read_state_file(&path).expect("readable"), None);
        for content in [&b"one"[..], b"", b"another"] {
            replace_state_file(&path, content).expect("written");
            let read = read_state_file(&path).expect("readable");
            assert_eq!(read.as_deref(), Some(content));
        }
        let whole = fs::read(&path).expect("readable");
        for at in 0..whole.len() {
            let mut damaged = whole.clone();
            damaged[at] ^= 1;
            fs::write(&path, damaged).expect("written");
            assert_eq!(read_state_file(&path).expect("readable"), None, "byte {at}");
            fs::write(&path, &whole[..at]).expect("written");
            assert_eq!(read_state_file(&path).expect("readable"), None, "only {at} bytes");
        }
    }
}
