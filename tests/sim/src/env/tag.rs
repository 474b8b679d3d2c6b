//! Task ownership, which determines the tasks that a member's crash kills.

use std::fmt::{self, Display, Formatter};

use store_api::MemberId;

/// The owner of a task. Spawned tasks inherit the tag of their parent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tag(pub u64);
impl Tag {
    /// Clients and fault injectors.
    pub const OUTSIDE: Tag = Tag(0);
    /// Messages in flight, which survive a crash of their sender.
    pub const NETWORK: Tag = Tag(u64::MAX);

    /// Returns the tag of a member's tasks.
    pub fn member(id: MemberId) -> Tag {
        Tag(id.0)
    }
}

impl Display for Tag {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match *self {
            Tag::OUTSIDE => f.write_str("outside"),
            Tag::NETWORK => f.write_str("network"),
            Tag(member) => write!(f, "member {member}"),
        }
    }
}
