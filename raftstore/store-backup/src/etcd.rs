//! Import and export of etcd snapshot files.
//!
//! The `key` bucket maps a revision (`main u64, '_', sub u64`, big-endian, with a trailing `t` for a
//! tombstone) to the key-value pair written at it. `lease` maps IDs to leases, and `meta` holds the compacted
//! revision. `auth` holds the enabled flag and the auth revision, and `authUsers` and `authRoles` map names
//! to users and roles. See etcd's `server/storage/mvcc` and `server/storage/schema`. The layout is that of
//! etcd 3.5.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, SeekFrom, Write};

use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};
use store_api::{AUTH_SETTING, EventKind, KeyValue, Revision, Setting, StoreLeaseId};
use store_mvcc::{HistoryError, StoreLease, View};

use crate::bolt::{Reader, Writer};
use crate::content::{BackupError, Content};
use crate::proto;

const DIGEST_BYTES: usize = 32;
/// A bbolt file's length is a multiple of this, so any remainder is the appended digest.
const SECTOR_BYTES: usize = 512;
/// An empty `options` field of an `authpb.User`. Appending it to a user that already has options has no
/// effect.
const NO_OPTIONS: [u8; 2] = [0x22, 0];
/// The etcd cluster version of exported snapshots.
const CLUSTER_VERSION: &str = "3.5.0";

/// Returns whether a file that starts with `head` looks like an etcd snapshot.
pub fn is_snapshot(head: &[u8]) -> bool {
    head.get(16..20).is_some_and(|magic| magic == 0xED0C_DAEDu32.to_le_bytes())
}

/// Reads an etcd snapshot. Unless `digest_required` is set, also accepts a file without a digest, such as a
/// copy of a stopped etcd's `db` file.
pub fn import(file: &[u8], digest_required: bool) -> Result<Content, BackupError> {
    let damaged = |what: &str| BackupError::Damaged(what.to_owned());
    let database = match file.len() % SECTOR_BYTES {
        DIGEST_BYTES => {
            let (database, digest) = file.split_at(file.len() - DIGEST_BYTES);
            if Sha256::digest(database).as_slice() != digest {
                return Err(damaged("SHA-256 checksum mismatch"));
            }
            database
        }
        _ if digest_required => return Err(damaged("SHA-256 checksum is missing")),
        _ => file,
    };
    let reader = Reader::open(database).ok_or_else(|| damaged("not a bbolt database"))?;
    let bucket = |name: &str| {
        let what = || BackupError::Damaged(format!("failed to read bucket {name:?}"));
        reader.bucket(name.as_bytes()).ok_or_else(what)
    };
    let mut content = Content { revision: Revision::EMPTY, ..Content::default() };
    let mut live: BTreeMap<Bytes, KeyValue> = BTreeMap::new();
    for (key, value) in bucket("key")? {
        let (revision, deleted) = take_revision(key).ok_or_else(|| damaged("malformed revision"))?;
        content.revision = content.revision.max(revision);
        let kv =
            proto::Record::decode(value).map_err(|_| damaged("malformed key-value pair"))?.into_key_value();
        if deleted {
            live.remove(&kv.key);
        } else if !kv.key.is_empty() {
            live.insert(kv.key.clone(), kv);
        }
    }
    for (name, value) in bucket("meta")? {
        if matches!(name, b"finishedCompactRev" | b"scheduledCompactRev")
            && let Some((compacted, _)) = take_revision(value)
        {
            content.revision = content.revision.max(compacted);
        }
    }
    for (_, value) in bucket("lease")? {
        let proto::Lease { id, ttl_seconds } =
            proto::Lease::decode(value).map_err(|_| damaged("malformed lease"))?;
        content.leases.push(StoreLease { id: StoreLeaseId(id), ttl_seconds: ttl_seconds.max(1) });
    }
    content.leases.sort_by_key(|lease| lease.id);
    let mut auth = proto::Auth::default();
    for (messages, bucket_name) in [(&mut auth.users, "authUsers"), (&mut auth.roles, "authRoles")] {
        for (name, message) in bucket(bucket_name)? {
            if proto::name_of(message).as_deref() != Some(name) {
                return Err(damaged("malformed user or role"));
            }
            messages.push(message.to_vec());
        }
    }
    let mut auth_revision = 0;
    for (name, value) in bucket("auth")? {
        match name {
            b"authEnabled" => auth.enabled = matches!(value, [1]),
            b"authRevision" => auth_revision = <[u8; 8]>::try_from(value).map_or(0, u64::from_be_bytes),
            _ => {}
        }
    }
    if auth != proto::Auth::default() {
        let value = Bytes::from(auth.encode_to_vec());
        // etcd's auth revision starts at 1, and a setting that exists has a version of at least 1.
        let version = auth_revision.saturating_sub(1).max(1);
        content.settings.push((AUTH_SETTING.to_owned(), Setting { version, value }));
    }
    content.kvs = live.into_values().collect();
    Ok(content)
}

/// Writes a view as an etcd snapshot, including the digest, and returns its size in bytes.
pub async fn export<W: Read + Write + Seek>(view: &View, out: W) -> Result<u64, BackupError> {
    let failed = |error: HistoryError| BackupError::Io(io::Error::other(error));
    let mut writer = Writer::new(out)?;
    writer.end_bucket("alarm")?;
    write_auth(&view.setting(AUTH_SETTING), &mut writer)?;
    writer.put(b"clusterVersion", CLUSTER_VERSION.as_bytes())?;
    writer.end_bucket("cluster")?;

    // First the values written before the compacted revision and not modified by it, in revision order.
    let compacted = view.compacted();
    let mut base: Vec<_> = view.base().await.map_err(failed)?;
    base.sort_by(|a, b| (a.mod_revision, &a.key).cmp(&(b.mod_revision, &b.key)));
    let mut from = compacted;
    let mut records = view.revisions(from).await.map_err(failed)?;
    if let Some(first) = records.first().filter(|record| record.revision == compacted) {
        base.retain(|kv| !first.events.iter().any(|event| event.kv.key == kv.key));
    }
    let mut sub = (Revision(0), 0u64);
    for kv in &base {
        sub = if sub.0 == kv.mod_revision { (sub.0, sub.1 + 1) } else { (kv.mod_revision, 0) };
        writer.put(&revision_key(kv.mod_revision, sub.1, false), &proto::Record::of(kv).encode_to_vec())?;
    }
    while let Some(last) = records.last() {
        from = last.revision.next();
        for record in &records {
            for (sub, event) in (0..).zip(record.events.iter()) {
                match event.kind {
                    EventKind::Put => {
                        let key = revision_key(record.revision, sub, false);
                        writer.put(&key, &proto::Record::of(&event.kv).encode_to_vec())?;
                    }
                    // etcd's compaction removes the tombstones at the compacted revision itself.
                    EventKind::Delete if record.revision == compacted => {}
                    EventKind::Delete => {
                        let key = revision_key(record.revision, sub, true);
                        writer.put(&key, &proto::Record::tombstone(&event.kv.key).encode_to_vec())?;
                    }
                }
            }
        }
        records = view.revisions(from).await.map_err(failed)?;
    }
    writer.end_bucket("key")?;
    for lease in view.leases() {
        let id = lease.id.0;
        writer
            .put(&id.to_be_bytes(), &proto::Lease { id, ttl_seconds: lease.ttl_seconds }.encode_to_vec())?;
    }
    writer.end_bucket("lease")?;
    writer.end_bucket("members")?;
    writer.end_bucket("members_removed")?;
    writer.put(b"consistent_index", &view.applied().0.0.to_be_bytes())?;
    if compacted > Revision(0) {
        let at = revision_key(compacted, 0, false);
        writer.put(b"finishedCompactRev", &at)?;
        writer.put(b"scheduledCompactRev", &at)?;
    }
    writer.put(b"term", &view.applied().1.0.to_be_bytes())?;
    writer.end_bucket("meta")?;
    Ok(append_digest(writer.finish()?)?)
}

/// Writes the `auth`, `authRoles` and `authUsers` buckets.
fn write_auth<W: Write + Seek>(setting: &Setting, writer: &mut Writer<W>) -> Result<(), BackupError> {
    let unreadable = || BackupError::Damaged("failed to decode the store's users and roles".to_owned());
    let auth = proto::Auth::decode(&*setting.value).map_err(|_| unreadable())?;
    writer.put(b"authEnabled", &[u8::from(auth.enabled)])?;
    writer.put(b"authRevision", &(setting.version + 1).to_be_bytes())?;
    writer.end_bucket("auth")?;
    for role in &auth.roles {
        writer.put(&proto::name_of(role).ok_or_else(unreadable)?, role)?;
    }
    writer.end_bucket("authRoles")?;
    for user in &auth.users {
        // Always include options, even empty ones: etcd assumes that they are present when it changes a
        // password.
        writer.put(&proto::name_of(user).ok_or_else(unreadable)?, &[&user[..], &NO_OPTIONS].concat())?;
    }
    writer.end_bucket("authUsers")?;
    Ok(())
}

/// Appends the file's SHA-256 and returns the new length.
fn append_digest<W: Read + Write + Seek>(mut file: W) -> io::Result<u64> {
    file.seek(SeekFrom::Start(0))?;
    let mut digest = Sha256::new();
    let mut buffer = vec![0; 1 << 20];
    let mut total = 0;
    loop {
        let read = file.read(&mut buffer)?;
        if read == 0 {
            break;
        }
        digest.update(&buffer[..read]);
        total += read as u64;
    }
    file.write_all(&digest.finalize())?;
    file.flush()?;
    Ok(total + DIGEST_BYTES as u64)
}

fn revision_key(main: Revision, sub: u64, deleted: bool) -> Vec<u8> {
    let mut key = main.0.to_be_bytes().to_vec();
    key.push(b'_');
    key.extend_from_slice(&sub.to_be_bytes());
    if deleted {
        key.push(b't');
    }
    key
}

/// Parses a key of the `key` bucket into its main revision and whether it is a tombstone.
fn take_revision(key: &[u8]) -> Option<(Revision, bool)> {
    let (main, rest) = key.split_first_chunk::<8>()?;
    let deleted = match rest {
        [b'_', sub @ ..] if sub.len() == 8 => false,
        [b'_', sub @ .., b't'] if sub.len() == 8 => true,
        _ => return None,
    };
    Some((Revision(u64::from_be_bytes(*main)), deleted))
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;

    #[test]
    fn user_stored_under_another_name_is_rejected() {
        let mut writer = Writer::new(Cursor::new(Vec::new())).expect("in-memory write");
        writer.put(b"root", b"\x0a\x03ann").expect("in-memory write");
        writer.end_bucket("authUsers").expect("in-memory write");
        let file = writer.finish().expect("in-memory write").into_inner();
        assert!(matches!(import(&file, false), Err(BackupError::Damaged(_))));
    }
}
