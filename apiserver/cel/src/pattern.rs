//! Regular expressions, for CEL and for the `pattern` keyword of schemas. The upstream counterpart is Go's
//! `regexp`, whose syntax and leftmost-first matching are part of the API.
//!
//! The `regex` crate does not fit: its searches can be neither metered nor interrupted, and its automata read
//! bytes, so that `\p{L}{1,256}` takes megabytes. Here, as in Go, a state reads a character and the copies of a
//! repetition share their classes. Parsing, compiling and searching are charged for the steps that they take.

mod automaton;
mod class;
mod syntax;

use std::sync::{Arc, LazyLock};

use quick_cache::Weighter;
use quick_cache::sync::Cache;

use self::automaton::Automaton;
pub(crate) use self::automaton::Search;
use crate::meter::{Budget, EvalError, Meter, Outcome};

/// The memory for compiled patterns. All schemas and expressions share it, so it does not grow with their number.
/// A typical pattern takes 2 KiB.
const CACHE_BYTES: u64 = 16 << 20;
/// The cache has a shard for every 32 of these entries, and retains no pattern that is larger than a shard.
const CACHE_ENTRIES_ESTIMATE: usize = 128;
/// What checking the syntax may cost for each byte of a pattern. Only Unicode classes cost more.
const CHECK_COST_PER_BYTE: u64 = 16;

static CACHE: LazyLock<Cache<String, Pattern, ByMemory>> =
    LazyLock::new(|| Cache::with_weighter(CACHE_ENTRIES_ESTIMATE, CACHE_BYTES, ByMemory));

#[derive(Clone)]
struct ByMemory;

impl Weighter<String, Pattern> for ByMemory {
    fn weight(&self, source: &String, pattern: &Pattern) -> u64 {
        (source.len() + pattern.0.bytes()) as u64
    }
}

/// A compiled regular expression, whose compilation and searches are charged to a budget. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct Pattern(Arc<Automaton>);

impl Pattern {
    /// Compiles a pattern, at a cost that depends only on `source`. A syntax error is [`EvalError::Failed`].
    pub fn new(source: &str, budget: &mut Budget) -> Result<Self, EvalError> {
        budget.metered(|meter| Self::compile(source, meter))
    }

    /// Returns whether `text` contains a match of `source`, which is compiled unless it was used recently.
    pub fn is_match(source: &str, text: &str, budget: &mut Budget) -> Result<bool, EvalError> {
        budget.metered(|meter| Self::cached(source, meter)?.search(text, meter)?.is_match(meter))
    }

    fn compile(source: &str, meter: &mut Meter) -> Outcome<Self> {
        let syntax = syntax::parse(source, meter)?;
        Ok(Self(Arc::new(Automaton::compile(syntax, meter)?)))
    }

    pub(crate) fn cached(source: &str, meter: &mut Meter) -> Outcome<Self> {
        meter.work(source.len())?;
        if let Some(pattern) = CACHE.get(source) {
            return Ok(pattern);
        }
        let pattern = Self::compile(source, meter)?;
        CACHE.insert(source.to_owned(), pattern.clone());
        Ok(pattern)
    }

    /// Returns whether `source` has a syntax error that can be found in time proportional to its length. Any
    /// other is reported when the pattern is used.
    pub(crate) fn is_malformed(source: &str) -> bool {
        let mut meter = Meter::new(CHECK_COST_PER_BYTE * source.len() as u64);
        matches!(syntax::parse(source, &mut meter), Err(EvalError::Failed(_)))
    }

    pub(crate) fn search<'a>(&'a self, text: &'a str, meter: &mut Meter) -> Outcome<Search<'a>> {
        Search::new(&self.0, text, meter)
    }
}
