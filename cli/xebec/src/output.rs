//! Terminal output and exit codes that several subcommands share.

pub(crate) mod exit_code;
pub(crate) mod fault_report;
pub(crate) mod format;
pub(crate) mod log;
pub(crate) mod migration_report;
pub(crate) mod table;
