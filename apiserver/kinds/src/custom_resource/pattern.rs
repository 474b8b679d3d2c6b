//! The `pattern` keyword: a cache of compiled regular expressions, which all schemas share so that its size does
//! not depend on the number of CRDs.

use std::collections::BTreeMap;
use std::sync::Arc;

use cel::{Budget, EvalError, Pattern};
use parking_lot::RwLock;

/// Maximum cost of compiling all patterns of one CRD. That is a few thousand small ones.
pub(crate) const COMPILE_COST_MAX: u64 = 1_000_000;

/// The compiled patterns, and what they cost to compile, which is proportional to their memory.
static CACHE: RwLock<(BTreeMap<String, Arc<Pattern>>, u64)> = RwLock::new((BTreeMap::new(), 0));

/// Returns whether `text` contains a match. An invalid pattern matches nothing, and neither does any once `budget`
/// has run out.
pub(crate) fn is_match(source: &str, text: &str, budget: &mut Budget) -> bool {
    compiled(source, budget).and_then(|pattern| pattern.is_match(text, budget)).unwrap_or(false)
}

fn compiled(source: &str, budget: &mut Budget) -> Result<Arc<Pattern>, EvalError> {
    if let Some(pattern) = CACHE.read().0.get(source) {
        return Ok(Arc::clone(pattern));
    }
    let before = budget.remaining();
    let pattern = Arc::new(Pattern::new(source, budget)?);
    let mut cache = CACHE.write();
    if cache.1 > COMPILE_COST_MAX {
        *cache = (BTreeMap::new(), 0);
    }
    cache.0.insert(source.to_owned(), Arc::clone(&pattern));
    cache.1 += before - budget.remaining();
    Ok(pattern)
}
