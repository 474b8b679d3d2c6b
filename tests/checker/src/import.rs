//! Checks a history file in any supported format: this crate's JSON, Jepsen's EDN (`history.edn`), or the
//! `jepsen.util` log lines in which Porcupine keeps its etcd histories.
//!
//! | `:f` | model |
//! |---|---|
//! | `:read`, `:write`, `:cas` | a register, or one per key if the values are `[key value]` pairs |
//! | `:get`, `:put`, `:append` with `:key` | Porcupine's map of strings, which start empty |
//! | `:add`, `:read` | a set |
//! | `:txn` of `[:append k v]`, `[:w k v]` and `[:r k v]` | Elle's lists or registers |
//!
//! Anything else is an error rather than skipped. Events are ordered by their position in the file.

use std::collections::{BTreeMap, BTreeSet};

pub use crate::edn::SyntaxError;
use crate::edn::{self, Edn};
use crate::history::{History, Status, Step, Transaction};
use crate::registers::{Register, RegisterOp};
use crate::verdict::{Finding, Highlight, Verdict};
use crate::wgl::{Call, judge};
use crate::{NO_READS, STEPS_MAX, cycles, sets};

/// A parsed history file.
#[derive(Debug)]
pub enum Imported {
    /// A history in this crate's format, not yet checked.
    Native(Box<History>),
    /// The verdict on a history of Jepsen or Porcupine.
    Checked(Finding),
}

/// Why a file is not a history. Events are numbered from 1.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum ImportError {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("line {0}: {1}")]
    Edn(usize, SyntaxError),
    #[error("line {0}: expected PROCESS :TYPE :F VALUE")]
    LogLine(usize),
    #[error("{0} lacks :process, :type or :f")]
    Incomplete(String),
    #[error("event {0}: invalid process {1}")]
    Process(u64, String),
    #[error("event {0}: unknown type {1}")]
    Type(u64, String),
    #[error("event {0}: process {1} already has an operation in flight")]
    Overlap(u64, u64),
    #[error("event {0}: process {1} did not invoke {2}")]
    NotInvoked(u64, u64, String),
    #[error("event {0}: unsupported operation {1}")]
    Unsupported(u64, String),
}

/// Detects the format of `text` and reads it.
pub fn read(text: &str) -> Result<Imported, ImportError> {
    let start = text.trim_start();
    let inside = start.strip_prefix('{').map(str::trim_start);
    if start.starts_with('"') || inside.is_some_and(|inside| inside.starts_with(['"', '}'])) {
        let history = History::from_json(text.as_bytes())?;
        return Ok(Imported::Native(Box::new(history)));
    }
    let is_edn = start.starts_with(['{', '[', '(', '#', ';']);
    let operations = pair(if is_edn { edn_events(text)? } else { log_events(text)? })?;
    let completed = operations.iter().filter(|operation| operation.status == Status::Committed).count();
    let has = |f: &str| operations.iter().any(|operation| operation.f == f);
    let (rule, verdict) = if has(":txn") {
        let is_append = |step: &Edn| step.list().and_then(|step| step.first()?.atom()) == Some(":append");
        let lists = operations
            .iter()
            .any(|operation| operation.value.list().is_some_and(|steps| steps.iter().any(is_append)));
        (
            "transactions are strictly serializable",
            cycles::check(&transactions(&operations, |op| txn_steps(op, lists))?),
        )
    } else if has(":add") {
        ("no set element is lost", sets::check(&transactions(&operations, set_steps)?))
    } else {
        // In the log format `:fail` means that the compare failed. In EDN it may have any reason.
        ("reads and writes are linearizable", registers(&operations, !is_edn)?)
    };
    let is_read = |operation: &Paired| {
        operation.status == Status::Committed && matches!(operation.f.as_str(), ":read" | ":get" | ":txn")
    };
    let enough = || {
        if completed == 0 {
            Verdict::unknown("the history contains no acknowledged operation")
        } else if !operations.iter().any(is_read) {
            Verdict::unknown(NO_READS)
        } else {
            Verdict::Pass
        }
    };
    Ok(Imported::Checked(Finding::new(
        rule,
        format!("{completed} acknowledged operations"),
        verdict.and(enough),
    )))
}

/// An invocation or a completion.
struct Event {
    process: Edn,
    kind: String,
    f: String,
    key: Option<Edn>,
    value: Edn,
}

fn edn_events(text: &str) -> Result<Vec<Event>, ImportError> {
    let values = edn::parse(text).map_err(|(line, error)| ImportError::Edn(line, error))?;
    let values = if let [Edn::List(all)] = values.as_slice() { all } else { &values };
    let event = |op: &Edn| {
        Some(Event {
            process: op.get(":process")?.clone(),
            kind: op.get(":type")?.atom()?.to_owned(),
            f: op.get(":f")?.to_string(),
            key: op.get(":key").cloned(),
            value: op.get(":value").cloned().unwrap_or(Edn::Nil),
        })
    };
    values.iter().map(|op| event(op).ok_or_else(|| ImportError::Incomplete(op.to_string()))).collect()
}

fn log_events(text: &str) -> Result<Vec<Event>, ImportError> {
    let event = |line: &str| {
        let fields = edn::parse(line.split_once(" - ").map_or(line, |(_, event)| event)).ok()?;
        let [process, Edn::Atom(kind), Edn::Atom(f), value, ..] = fields.as_slice() else { return None };
        let event = Event {
            process: process.clone(),
            kind: kind.clone(),
            f: f.clone(),
            key: None,
            value: value.clone(),
        };
        kind.starts_with(':').then_some(event)
    };
    let lines = text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty());
    lines.map(|(index, line)| event(line).ok_or(ImportError::LogLine(index + 1))).collect()
}

/// An invocation with its completion. The value is the completion's if it succeeded.
struct Paired {
    client: u64,
    called: u64,
    returned: u64,
    status: Status,
    /// Whether a failure came with a reason in place of the value, such as `:timed-out`.
    has_error: bool,
    f: String,
    key: Option<Edn>,
    value: Edn,
}

impl Paired {
    fn highlight(&self) -> Highlight {
        let until = (self.status != Status::Indeterminate).then_some(self.returned);
        let text = format!("{} {} -> {:?}", self.f, self.value, self.status);
        Highlight { actor: format!("process {}", self.client), from: self.called, until, text }
    }

    fn unsupported(&self) -> ImportError {
        ImportError::Unsupported(self.called, format!("{} {}", self.f, self.value))
    }
}

fn pair(events: Vec<Event>) -> Result<Vec<Paired>, ImportError> {
    let mut operations: Vec<Paired> = Vec::new();
    let mut pending: BTreeMap<u64, usize> = BTreeMap::new();
    for (at, Event { process, kind, f, key, value }) in (1..).zip(events) {
        if process.atom() == Some(":nemesis") {
            continue;
        }
        let client = process.number().ok_or_else(|| ImportError::Process(at, process.to_string()))?;
        let status = match kind.as_str() {
            ":invoke" => {
                if pending.insert(client, operations.len()).is_some() {
                    return Err(ImportError::Overlap(at, client));
                }
                let status = Status::Indeterminate;
                operations.push(Paired {
                    client,
                    called: at,
                    returned: at,
                    status,
                    has_error: false,
                    f,
                    key,
                    value,
                });
                continue;
            }
            ":ok" => Status::Committed,
            ":fail" => Status::Aborted,
            ":info" => Status::Indeterminate,
            _ => return Err(ImportError::Type(at, kind)),
        };
        let invoked =
            pending.remove(&client).map(|index| &mut operations[index]).filter(|invoked| invoked.f == f);
        let operation = invoked.ok_or(ImportError::NotInvoked(at, client, f))?;
        (operation.returned, operation.status, operation.has_error) = (at, status, value != operation.value);
        if status == Status::Committed {
            operation.value = value;
        }
    }
    Ok(operations)
}

fn registers(operations: &[Paired], failures_compare: bool) -> Result<Verdict, ImportError> {
    // A plain read is invoked with nil and a plain compare-and-set with a pair of scalars.
    let is_keyed = |operation: &Paired| match (operation.f.as_str(), operation.value.list()) {
        (":cas", Some([_, pair])) => pair.list().is_some(),
        (_, pair) => pair.is_some_and(|pair| pair.len() == 2),
    };
    let is_independent = operations.iter().all(is_keyed);
    let mut by_key: BTreeMap<String, (Vec<&Paired>, Vec<Call<RegisterOp>>)> = BTreeMap::new();
    let mut strings = BTreeSet::new();
    for operation in operations {
        let (key, value) = match (&operation.key, operation.value.list()) {
            (Some(key), _) => (key.to_string(), &operation.value),
            (None, Some([key, value])) if is_independent => (key.to_string(), value),
            _ => ("register".to_owned(), &operation.value),
        };
        let content = |value: &Edn| (*value != Edn::Nil).then(|| value.to_string());
        let is_string = matches!(operation.f.as_str(), ":get" | ":put" | ":append");
        if is_string {
            strings.insert(key.clone());
        }
        let op = match (operation.f.as_str(), value.list()) {
            (":read", _) => RegisterOp::Read { value: content(value) },
            (":get", _) => RegisterOp::Read { value: Some(content(value).unwrap_or_default()) },
            (":write" | ":put", _) => RegisterOp::Write { expected: None, value: content(value) },
            (":append", None) => RegisterOp::Append { suffix: value.to_string() },
            (":cas", Some([from, to])) => {
                RegisterOp::Write { expected: Some(content(from)), value: content(to) }
            }
            _ => return Err(operation.unsupported()),
        };
        let op = match (operation.status, op) {
            (Status::Aborted, RegisterOp::Write { expected: Some(expected), .. })
                if failures_compare && !operation.has_error =>
            {
                RegisterOp::Differs { expected }
            }
            (Status::Aborted, _) | (Status::Indeterminate, RegisterOp::Read { .. }) => continue,
            (_, op) => op,
        };
        let returned = (operation.status != Status::Indeterminate).then_some(operation.returned);
        let (sources, calls) = by_key.entry(key).or_default();
        sources.push(operation);
        calls.push(Call { called: operation.called, returned, op });
    }
    // A violation in one key can take far less search than the verdict on another, so all keys get a small budget
    // first.
    let mut verdict = Verdict::Pass;
    for steps in [STEPS_MAX / 100, STEPS_MAX] {
        verdict = by_key.iter().fold(Verdict::Pass, |verdict, (key, (sources, calls))| {
            let model = Register(strings.contains(key).then(String::new));
            verdict
                .and(|| judge(&model, &format!("key {key}"), calls, steps, |call| sources[call].highlight()))
        });
        if !matches!(verdict, Verdict::Unknown { .. }) {
            break;
        }
    }
    Ok(verdict)
}

fn transactions(
    operations: &[Paired],
    steps: impl Fn(&Paired) -> Option<Vec<Step>>,
) -> Result<Vec<Transaction>, ImportError> {
    let convert = |operation: &Paired| {
        let Paired { client, called, returned, status, .. } = *operation;
        Ok(Transaction {
            client,
            called,
            returned,
            status,
            steps: steps(operation).ok_or_else(|| operation.unsupported())?,
        })
    };
    operations.iter().map(convert).collect()
}

fn numbers(value: &Edn) -> Option<Vec<u64>> {
    if *value == Edn::Nil { Some(Vec::new()) } else { value.list()?.iter().map(Edn::number).collect() }
}

fn set_steps(operation: &Paired) -> Option<Vec<Step>> {
    let key = "the set".to_owned();
    match operation.f.as_str() {
        ":add" => Some(vec![Step::Append(key, operation.value.number()?)]),
        ":read" => Some(vec![Step::ReadAll(key, numbers(&operation.value)?)]),
        _ => None,
    }
}

fn txn_steps(operation: &Paired, lists: bool) -> Option<Vec<Step>> {
    let step = |step: &Edn| {
        let [f, key, value] = step.list()? else { return None };
        let key = key.to_string();
        Some(match f.atom()? {
            ":append" => Step::Append(key, value.number()?),
            ":w" if !lists => Step::Write(key, value.number()?),
            ":r" if lists => Step::ReadAll(key, numbers(value)?),
            ":r" if *value == Edn::Nil => Step::Read(key, None),
            ":r" => Step::Read(key, Some(value.number()?)),
            _ => return None,
        })
    };
    operation.value.list().filter(|_| operation.f == ":txn")?.iter().map(step).collect()
}
