//! Reads token files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use plinth_runtime::read_user_text;

/// The last non-empty token that was read from each file.
static LAST_TOKENS: Mutex<BTreeMap<PathBuf, String>> = Mutex::new(BTreeMap::new());

/// Reads a token file. A long-running command calls this for each request, so it follows a rotation. If the file has
/// become empty or unreadable, the previous token is returned.
pub(crate) fn read(file: &Path) -> Result<String, String> {
    let mut last_tokens = LAST_TOKENS.lock();
    let Some(last) = last_tokens.get_mut(file) else {
        let token = read_file(file)?;
        if !token.is_empty() {
            last_tokens.insert(file.to_owned(), token.clone());
        }
        return Ok(token);
    };
    // A pipe yields its token once, and opening a named one again would block.
    if file.is_file()
        && let Ok(token) = read_file(file)
        && !token.is_empty()
    {
        *last = token;
    }
    Ok(last.clone())
}

/// Returns the first token. During a rotation the file has several, and services too send the first.
pub(crate) fn read_file(file: &Path) -> Result<String, String> {
    let text = read_user_text(file)
        .map_err(|error| format!("cannot read the token file {}: {error}", file.display()))?;
    Ok(text.trim_start().lines().next().unwrap_or_default().trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::fd::AsRawFd as _;

    use super::*;

    #[test]
    fn the_last_token_outlasts_its_file() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("token");
        assert!(read(&file).unwrap_err().contains("cannot read the token file"));
        for (written, expected) in [("first\n", "first"), ("second", "second"), ("\n", "second")] {
            std::fs::write(&file, written).unwrap();
            assert_eq!(read(&file).unwrap(), expected);
        }
        std::fs::remove_file(&file).unwrap();
        assert_eq!(read(&file).unwrap(), "second");
    }

    #[test]
    fn the_first_of_several_tokens_is_sent() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for written in ["new\nold\n", "\u{feff}\r\n new \r\nold"] {
            std::fs::write(&file, written).unwrap();
            assert_eq!(read_file(file.path()).unwrap(), "new");
        }
    }

    #[test]
    fn a_token_from_a_pipe_serves_every_request() {
        let (reader, mut writer) = std::io::pipe().unwrap();
        writer.write_all(b"piped\n").unwrap();
        drop(writer);
        let file = PathBuf::from(format!("/dev/fd/{}", reader.as_raw_fd()));
        assert_eq!([read(&file).unwrap(), read(&file).unwrap()], ["piped", "piped"]);
    }
}
