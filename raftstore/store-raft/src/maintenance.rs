//! Background maintenance: snapshot triggers, auto-compaction, disk health, history archiving, scrubbing and
//! the corruption check.

pub(crate) mod auto_compaction;
pub(crate) mod contradiction;
pub(crate) mod corruption_check;
pub(crate) mod disk_health;
pub(crate) mod history_archive;
pub(crate) mod main_loop;
pub(crate) mod scrub;
pub(crate) mod snapshot_trigger;
