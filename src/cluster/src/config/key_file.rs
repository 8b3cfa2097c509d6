//! Private key files.
//!
//! ```text
//! # consensusctl private key of node 1
//! # public key: 0f2e…
//! # Anyone who can read this file can sign as its owner.
//! ed25519: 91b3…
//! ```
//!
//! Lines that start with `#` are comments. The one remaining line has the signature scheme and the 32 secret bytes, in
//! hexadecimal. Only the owner can read a new key file. A file that others can read is refused, because they may
//! already have copied the key.

use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use consensusctl_core::{Digest, Scheme, SecretKey, SuggestedCommand, unhex};
use consensusctl_net::tls::plain_pem;
use zeroize::Zeroizing;

/// The start of the line with the key.
const KEY_PREFIX: &str = "ed25519:";
/// The maximum size of a file that is read, in bytes: more than any key file or certificate has.
const MAX_BYTES: u64 = 1 << 20;
/// The permission bits of everyone but the owner.
const NON_OWNER_BITS: u32 = 0o077;
/// The permission bit that lets the group read. A file that root owns may have this bit, because container platforms
/// give secrets to a program through its group.
const GROUP_CAN_READ: u32 = 0o040;

/// An error with a key file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("key file {}: {why}", path.display())]
pub struct KeyFileError {
    /// The path that was to be read or written.
    pub path: PathBuf,
    /// The problem, without the path.
    pub why: String,
    /// How to fix the problem, if known.
    pub hint: Option<String>,
}

impl KeyFileError {
    fn new(path: &Path, why: impl Into<String>) -> Self {
        Self { path: path.to_owned(), why: why.into(), hint: None }
    }

    fn io(path: &Path, doing: &str, error: &io::Error) -> Self {
        Self::new(path, format!("{doing}: {error}"))
    }
}

/// Generates a private key and writes it to `path`, which must not exist. `owner` appears in a comment, for example
/// `node 1`.
pub fn create(path: &Path, owner: &str) -> Result<SecretKey, KeyFileError> {
    let key = SecretKey::from_seed(Scheme::Ed25519, rand::random());
    // `Digest` prints 32 bytes in hexadecimal, as needed here.
    let seed = Digest(key.seed());
    let text = format!(
        "# consensusctl private key of {owner}\n# public key: {}\n\
         # Anyone who can read this file can sign as its owner.\n{KEY_PREFIX} {seed}\n",
        key.public()
    );
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    file.and_then(|mut file| {
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        // The directory entry, too: a public key is useless once its private key is lost.
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        File::open(dir)?.sync_all()
    })
    .map_err(|error| KeyFileError::io(path, "cannot be written", &error))?;
    Ok(key)
}

/// Reads the private key in the file at `path`.
pub fn read(path: &Path) -> Result<SecretKey, KeyFileError> {
    parse(&read_private(path)?).map_err(|why| KeyFileError::new(path, why))
}

/// Reads a short file that only its owner may access. The text is erased from memory when it is dropped.
pub fn read_private(path: &Path) -> Result<Zeroizing<String>, KeyFileError> {
    // The mode of the open file counts, as another file may have taken its name by now.
    let (file, metadata) = open(path)?;
    check_mode(path, &metadata)?;
    read_short(path, file)
}

/// Reads a short file like [`read_private`], but whoever else may access it.
pub(crate) fn read_secret(path: &Path) -> Result<Zeroizing<String>, KeyFileError> {
    read_short(path, open(path)?.0)
}

/// Fails if others than its owner can access the file at `path`, which has this `metadata`.
pub(crate) fn check_mode(path: &Path, metadata: &Metadata) -> Result<(), KeyFileError> {
    let mode = metadata.mode();
    let allowed = if metadata.uid() == 0 { GROUP_CAN_READ } else { 0 };
    if mode & NON_OWNER_BITS & !allowed == 0 {
        return Ok(());
    }
    let error = KeyFileError::new(path, format!("others can access it (its mode is {:03o})", mode & 0o777));
    let chmod = SuggestedCommand::external("chmod 600").arg(path.display());
    Err(KeyFileError { hint: Some(format!("run: {chmod}")), ..error })
}

fn open(path: &Path) -> Result<(File, Metadata), KeyFileError> {
    let unreadable = |error: io::Error| KeyFileError::io(path, "cannot be read", &error);
    let file = File::open(path).map_err(unreadable)?;
    let metadata = file.metadata().map_err(unreadable)?;
    if metadata.len() > MAX_BYTES {
        return Err(KeyFileError::new(path, "is too large for a key".to_owned()));
    }
    Ok((file, metadata))
}

fn read_short(path: &Path, file: File) -> Result<Zeroizing<String>, KeyFileError> {
    let mut text = Zeroizing::new(String::new());
    let read = file.take(MAX_BYTES).read_to_string(&mut text);
    read.map(|_| plain_pem(&text)).map_err(|error| KeyFileError::io(path, "cannot be read", &error))
}

fn parse(text: &str) -> Result<SecretKey, String> {
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let (Some(line), None) = (lines.next(), lines.next()) else {
        return Err(format!("it must have exactly one line `{KEY_PREFIX} SEED`, not counting comments"));
    };
    let seed =
        line.strip_prefix(KEY_PREFIX).ok_or_else(|| format!("the key does not start with `{KEY_PREFIX}`"))?;
    let seed = unhex(seed.trim()).map_err(|error| error.to_string())?;
    Ok(SecretKey::from_seed(Scheme::Ed25519, seed))
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_key_survives_a_round_trip_and_only_its_owner_can_read_it() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("node-1.key");
        let made = create(&path, "node 1").unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert_eq!(read(&path).unwrap().seed(), made.seed());
        let text = fs::read_to_string(&path).unwrap();
        assert!(text.contains("of node 1") && text.contains(&made.public().to_string()), "{text}");
        let again = create(&path, "node 1").unwrap_err();
        assert!(again.to_string().contains("exists"), "{again}");
        assert_eq!(read(&path).unwrap().seed(), made.seed(), "it was overwritten");
    }

    #[test]
    fn a_file_that_others_can_read_is_refused_with_a_hint() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("node-1.key");
        create(&path, "node 1").unwrap();
        // Only a file of root may be shared with a group.
        fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
        assert_eq!(read(&path).is_ok(), fs::metadata(&path).unwrap().uid() == 0);
        for mode in [0o644, 0o604, 0o620] {
            fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
            let error = read(&path).unwrap_err();
            assert!(error.to_string().contains(&format!("its mode is {mode:o}")), "{error}");
            assert_eq!(error.hint.unwrap(), format!("run: chmod 600 {}", path.display()));
        }
    }

    #[test]
    fn a_file_that_an_editor_has_saved_again_has_the_same_contents() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("node-1.key");
        create(&path, "node 1").unwrap();
        let ca = consensusctl_net::tls::CertificateAuthority::generate().unwrap();
        let pem = format!("revoked 4f\n{}", ca.issue_to_operator().unwrap());
        for original in [fs::read_to_string(&path).unwrap(), pem] {
            for saved in [
                format!("\u{feff}{}", original.replace('\n', "\r\n")),
                original.replace("-----BEGIN", "\u{feff}-----BEGIN"),
                original.trim_end().replace('\n', " \n  "),
            ] {
                fs::write(&path, &saved).unwrap();
                assert_eq!(*read_private(&path).unwrap(), original, "{saved:?}");
            }
        }
    }

    #[test]
    fn an_invalid_key_file_is_refused() {
        let seed = "5a".repeat(32);
        assert!(parse(&format!("# x\n\n  ed25519:   {seed}  \n")).is_ok());
        for (text, why) in [
            (String::new(), "one line"),
            (format!("ed25519: {seed}\ned25519: {seed}"), "one line"),
            (seed.clone(), "does not start with `ed25519:`"),
            (format!("ed25519: {}", &seed[1..]), "64 hexadecimal digits"),
        ] {
            let error = parse(&text).unwrap_err();
            assert!(error.contains(why), "{text:?}: {error}");
        }
    }
}
