//! The functions `matches`, `find` and `findAll`.

use super::strings::limit;
use crate::meter::{EvalError, Meter, Outcome, STEP, failure};
use crate::pattern::Pattern;
use crate::value::Val;

pub(super) fn call<'a>(name: &str, args: &[Val<'a>], meter: &mut Meter) -> Outcome<Option<Val<'a>>> {
    let ("matches" | "find" | "findAll", [Val::String(text), Val::String(source), rest @ ..]) = (name, args)
    else {
        return Ok(None);
    };
    let pattern = match Pattern::cached(source, meter) {
        Err(EvalError::Failed(error)) if name != "matches" => Err(failure(format!("Illegal regex: {error}"))),
        other => other,
    }?;
    let mut search = pattern.search(text, meter)?;
    Ok(Some(match name {
        "matches" => Val::Bool(search.is_match(meter)?),
        "find" => Val::string(search.next_match(meter)?.unwrap_or("")),
        _ => {
            let mut all = Vec::new();
            for _ in 0..limit(rest)? {
                let Some(found) = search.next_match(meter)? else { break };
                meter.work(4 * STEP)?;
                all.push(Val::string(found));
            }
            Val::list(all)?
        }
    }))
}
