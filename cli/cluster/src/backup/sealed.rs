//! The backup of a cluster: a tar archive of its keys and a store snapshot, encrypted in the age format
//! (<https://c2sp.org/age>). `age -d -i KEY BACKUP | tar x` opens it.
//!
//! There are two recipients. One is the operator's recovery key. The other is derived from the active root key for
//! Secrets, so that a master can verify and restore its cluster's backups.
//!
//! The age header has one more stanza, which other implementations skip. It describes the backup to a reader without
//! a key, and is authenticated like the rest of the header:
//!
//! ```text
//! -> xebec-backup RECOVERY-KEY-ID REVISION KEYS LEASES ARCHIVE-BYTES
//! ```

use std::collections::{BTreeMap, HashSet};
use std::io::{self, BufRead, Read, Write};
use std::path::Path;
use std::time::SystemTime;

use age::{DecryptError, Decryptor, EncryptError, Encryptor};
use age_core::format::{FileKey, Stanza};
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use component_base::BlockingQueue;
use component_base::env;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use registry::encryption::POLICY_KEY;
use store::Revision;
use store::backup::{Snapshot, State};
use tokio::sync::mpsc;

use crate::backup::cluster_keys::ClusterKeys;
use crate::backup::recovery_key::{Recipient, RecoveryKey, STORE_KEY};
use crate::pki::encryption_keys;

/// The first line of an age file.
pub(super) const MAGIC: &[u8] = b"age-encryption.org/v1\n";
const LABEL_TAG: &str = "xebec-backup";
/// The archive's last entry, in the store's native format. The others are the [`ClusterKeys`].
const SNAPSHOT_ENTRY: &str = "store.snapshot";
/// The plaintext size of a chunk of an age file.
const CHUNK_BYTES: usize = 64 << 10;
/// How far the encoder may run ahead of the reader of a backup.
const CHUNKS_AHEAD: usize = 4;
/// The size of the nonce after an age header, and of the tag after each chunk.
const NONCE_BYTES: u64 = 16;
const TAG_BYTES: u64 = 16;
/// Each entry of a tar archive is padded to whole blocks, and two empty blocks end the archive.
const TAR_BLOCK_BYTES: u64 = 512;

/// What a backup says about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Summary {
    /// The store's revision.
    pub revision: Revision,
    /// The number of live keys.
    pub keys: u64,
    /// The number of store leases.
    pub leases: u64,
    /// The ID of the recovery key, or `None` if the backup lacks the cluster's keys.
    pub recovery_key: Option<String>,
}

/// The arguments of the extra stanza. The `age` crate takes stanzas only from recipients.
struct Label(Vec<String>);

impl age::Recipient for Label {
    fn wrap_file_key(&self, _: &FileKey) -> Result<(Vec<Stanza>, HashSet<String>), EncryptError> {
        let stanza = Stanza { tag: LABEL_TAG.to_owned(), args: self.0.clone(), body: Vec::new() };
        Ok((vec![stanza], HashSet::new()))
    }
}

/// Returns a backup of `snapshot` and of the PKI directory `pki`. It is encoded and encrypted on a blocking thread
/// as it is read, a chunk at a time, and that thread ends once the stream is dropped. `files` reads the directory.
///
/// The stream starts with empty chunks, which show progress while the snapshot is measured.
pub async fn seal(
    snapshot: Snapshot,
    pki: &Path,
    files: &BlockingQueue,
) -> Result<BoxStream<'static, io::Result<Bytes>>> {
    let pki = pki.to_owned();
    let sealer = files.run(move || Sealer::new(snapshot, &pki)).await??;
    let (sender, mut receiver) = mpsc::channel(CHUNKS_AHEAD);
    let task = tokio::task::spawn_blocking(move || sealer.write(&sender));
    // A failure only closes the channel, and must not look like the end of the backup.
    let outcome = stream::once(async { task.await? }).try_filter_map(|()| std::future::ready(Ok(None)));
    Ok(stream::poll_fn(move |context| receiver.poll_recv(context))
        .map(Ok::<Bytes, io::Error>)
        .chain(outcome)
        .boxed())
}

/// Sends each write to the stream of a backup, and fails once that has been dropped.
struct Pipe<'a> {
    sender: &'a mpsc::Sender<Bytes>,
    /// Whether to send an empty chunk in place of the data.
    discards: bool,
}

impl Write for Pipe<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let chunk = if self.discards { Bytes::new() } else { Bytes::copy_from_slice(data) };
        self.sender.blocking_send(chunk).map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?;
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The contents and the recipients of one backup.
struct Sealer {
    snapshot: Snapshot,
    keys: ClusterKeys,
    operator: Recipient,
    cluster: Recipient,
}

impl Sealer {
    fn new(snapshot: Snapshot, pki: &Path) -> Result<Sealer> {
        // A root key is saved before it is used, so keys that are read after the snapshot decrypt all of it.
        let keys = ClusterKeys::read(pki)?;
        let keyring = encryption_keys::load_from(|name| keys.text(name))?;
        let policy = keyring.policy(snapshot.get(POLICY_KEY).as_deref())?;
        let cluster = RecoveryKey::derived_from(keyring.root(policy.key.root)?).recipient();
        let operator = Recipient::current(snapshot.get(STORE_KEY).as_deref(), pki)?;
        Ok(Sealer { snapshot, keys, operator, cluster })
    }

    fn write(&self, sender: &mpsc::Sender<Bytes>) -> io::Result<()> {
        // A tar header precedes its entry and has its size. Encoding twice needs neither memory nor disk space.
        let snapshot_bytes = self.snapshot.write_blocking(&mut Pipe { sender, discards: true })?;
        let head = self.archive_head(snapshot_bytes)?;
        let body_bytes = snapshot_bytes.next_multiple_of(TAR_BLOCK_BYTES) + 2 * TAR_BLOCK_BYTES;
        let label = Label(vec![
            self.operator.id(),
            self.snapshot.revision().to_string(),
            self.snapshot.key_count().to_string(),
            self.snapshot.lease_count().to_string(),
            (head.len() as u64 + body_bytes).to_string(),
        ]);
        let recipients: [&dyn age::Recipient; 3] = [&self.operator.to_age(), &self.cluster.to_age(), &label];
        // This error's `Display` must not be linked. A macro generates it in random order, so no two builds would be equal.
        let encryptor = Encryptor::with_recipients(recipients.into_iter())
            .map_err(|error| io::Error::other(format!("failed to encrypt the backup: {error:?}")))?;
        let mut out = encryptor.wrap_output(Pipe { sender, discards: false })?;
        out.write_all(&head)?;
        if self.snapshot.write_blocking(&mut out)? != snapshot_bytes {
            return Err(io::Error::other("the snapshot changed its size"));
        }
        io::copy(&mut io::repeat(0).take(body_bytes - snapshot_bytes), &mut out)?;
        out.finish()?.flush()
    }

    /// Returns the archive up to the first byte of the snapshot.
    fn archive_head(&self, snapshot_bytes: u64) -> io::Result<Vec<u8>> {
        let now =
            SystemTime::from(env::now()).duration_since(SystemTime::UNIX_EPOCH).map_err(io::Error::other)?;
        let mut archive = tar::Builder::new(Vec::new());
        let mut append = |path: &Path, size: u64, content: &[u8]| {
            let mut header = tar::Header::new_gnu();
            header.set_size(size);
            header.set_mode(0o600);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(now.as_secs());
            archive.append_data(&mut header, path, content)
        };
        for (path, content) in self.keys.files() {
            append(path, content.len() as u64, content)?;
        }
        append(Path::new(SNAPSHOT_ENTRY), snapshot_bytes, &[])?;
        Ok(archive.get_ref().clone())
    }
}

/// Reads the label without a key, and checks that the file has the length that it announces. Returns `None` for an
/// archive that another program has encrypted.
pub(super) fn summary(file: &[u8]) -> Result<Option<Summary>> {
    let (mut payload, mut line, mut label) = (file, String::new(), None);
    while !line.starts_with("--- ") {
        line.clear();
        let length = payload.read_line(&mut line).context("the backup is damaged: invalid age header")?;
        ensure!(length > 0, "the backup is truncated in its header");
        if let ["->", LABEL_TAG, id, revision, keys, leases, bytes] =
            line.split_whitespace().collect::<Vec<_>>()[..]
        {
            let number = |text: &str| text.parse::<u64>().context("the backup is damaged: invalid label");
            let summary = Summary {
                revision: Revision(number(revision)?),
                keys: number(keys)?,
                leases: number(leases)?,
                recovery_key: Some(id.escape_default().to_string()),
            };
            label = Some((summary, number(bytes)?));
        }
    }
    let Some((summary, archive_bytes)) = label else { return Ok(None) };
    let overhead = NONCE_BYTES + TAG_BYTES * archive_bytes.div_ceil(CHUNK_BYTES as u64);
    let (found, expected) = (payload.len() as u64, archive_bytes.saturating_add(overhead));
    ensure!(
        found == expected,
        "the backup is truncated or damaged: {found} of {expected} bytes follow its header"
    );
    Ok(Some(summary))
}

/// Decrypts and verifies a whole backup. Returns `None` if none of `candidates` is a recipient.
pub(super) fn open(file: &[u8], candidates: &[RecoveryKey]) -> Result<Option<(State, ClusterKeys)>> {
    let identities: Vec<_> = candidates.iter().map(RecoveryKey::to_age).collect();
    let identities = identities.iter().map(|identity| identity as &dyn age::Identity);
    let opened = match Decryptor::new_buffered(file).and_then(|header| header.decrypt(identities)) {
        Ok(mut archive) => read_archive(&mut archive),
        Err(DecryptError::NoMatchingKeys) => return Ok(None),
        Err(error) => Err(error.into()),
    };
    opened.map(Some).context("the backup is damaged")
}

fn read_archive(reader: &mut dyn Read) -> Result<(State, ClusterKeys)> {
    let mut archive = tar::Archive::new(reader);
    let (mut state, mut files) = (None, BTreeMap::new());
    for entry in archive.entries()? {
        let mut entry = entry?;
        let path = entry.path()?.into_owned();
        if path == Path::new(SNAPSHOT_ENTRY) {
            state = Some(State::read(&mut entry)?);
        } else if !entry.header().entry_type().is_dir() {
            entry.read_to_end(files.entry(path).or_default())?;
        }
    }
    // Only the last chunk proves that the file is complete.
    io::copy(archive.into_inner(), &mut io::sink())?;
    Ok((state.with_context(|| format!("it has no {SNAPSHOT_ENTRY}"))?, ClusterKeys::new(files)?))
}

#[cfg(test)]
mod tests {
    use store::Store;
    use time::OffsetDateTime;

    use super::*;
    use crate::backup::backup_file::{BackupFile, ReadOptions};
    use crate::backup::recovery_key;
    use crate::pki::cluster_cas::ClusterCas;

    #[tokio::test]
    async fn either_recipient_opens_a_backup_unless_it_is_damaged() -> Result<()> {
        let tmp = tempfile::tempdir()?;
        let pki = tmp.path().join("cluster");
        ClusterCas::load_or_create(&pki, OffsetDateTime::now_utc())?;
        let key = recovery_key::create(&pki)?;
        let store = Store::builder(tmp.path().join("data")).start().await?;
        store.ready().await?;
        let revision = store.put("key", "plain".repeat(CHUNK_BYTES / 4)).await?;
        let chunks = seal(store.backup_source().snapshot(), &pki, &crate::pki::access_queue(&pki)).await?;
        let file: Vec<u8> = chunks.map_ok(Vec::from).try_concat().await?;
        store.shutdown().await;
        assert!(!file.windows(10).any(|window| window == b"plainplain"));

        let read = |file: &[u8], options: &ReadOptions| BackupFile::parse(file.to_vec(), options);
        let with_key = |key| ReadOptions { recovery_key: Some(key), ..ReadOptions::default() };
        let (operator, stranger) = (with_key(key), ReadOptions::default());
        let master = ReadOptions { pki: Some(pki), ..ReadOptions::default() };
        assert!(
            read(&file, &operator)?.into_contents()?.keys.is_some_and(|keys| keys.text("ca.key").is_some())
        );
        assert_eq!(read(&file, &master)?.into_contents()?.backup.revision(), revision);
        assert_eq!(read(&file, &stranger)?.summary, read(&file, &operator)?.summary);
        assert!(read(&file, &stranger)?.into_contents().is_err());
        assert!(read(&file, &with_key(RecoveryKey::generate())).is_err());

        let last_chunk = file.len() - 1;
        for at in (0..600).step_by(23).chain([CHUNK_BYTES, last_chunk]) {
            assert!(read(&file[..at], &stranger).is_err(), "a cut at {at} needs no key to be detected");
            let mut modified = file.clone();
            modified[at] ^= 1;
            assert!(read(&modified, &operator).is_err(), "byte {at}");
        }
        assert!(read(&[&file[..], b"x"].concat(), &operator).is_err());
        Ok(())
    }
}
