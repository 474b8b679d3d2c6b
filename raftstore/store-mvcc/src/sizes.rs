//! The [`Sizes`] of a view, which come from the key index and the revision log. There is no etcd counterpart.

use store_api::sizes::{ChangeSize, KeySize, Sizes};
use store_api::{EventKind, KeyRange, Revision, WrittenAt};

use crate::revisions::After;
use crate::view::View;

impl Sizes for View {
    fn revision(&self) -> Revision {
        self.state().revision
    }

    fn written_at(&self) -> WrittenAt {
        self.state().records.last().map_or(WrittenAt::UNKNOWN, |record| record.provenance.at)
    }

    fn compacted(&self) -> Revision {
        self.state().compacted
    }

    fn keys(&self, range: &KeyRange) -> Box<dyn Iterator<Item = KeySize<'_>> + '_> {
        Box::new(self.state().live_in(range).map(|live| {
            let fields = live.fields();
            KeySize {
                key: fields.key,
                value: fields.value,
                bytes: fields.bytes(),
                mod_revision: fields.mod_revision,
            }
        }))
    }

    fn changes_after(&self, revision: Revision) -> Box<dyn Iterator<Item = ChangeSize<'_>> + '_> {
        Box::new(self.records_in(revision.next()..).flat_map(|(_, record)| {
            record.changes.iter().map(|change| ChangeSize {
                key: change.key(),
                before: change.prev.as_ref().map(|old| old.bytes()),
                after: (change.kind() == EventKind::Put).then(|| change.bytes()),
                live_value: if let After::Live(live) = &change.after { live.fields().value } else { &[] },
                user: record.provenance.user(),
                at: record.provenance.at,
            })
        }))
    }
}
