//! Checks the models within larger bounds than the tests do: `model VOTERS TERMS FAULTS [MINUTES]`.

use std::io::Write;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use model::{
    Bounds, Outcome, check_clones, check_endings, check_fence, check_history, check_lease, check_pre_votes,
    check_promises, check_reads, check_restores,
};

type Search = fn(Bounds) -> Outcome;

fn main() -> ExitCode {
    let numbers: Result<Vec<u8>, _> = std::env::args().skip(1).map(|argument| argument.parse()).collect();
    let Ok([voters @ (3 | 5), terms, faults, minutes @ ..]) = numbers.as_deref() else {
        eprintln!("usage: model VOTERS TERMS FAULTS [MINUTES]\nVOTERS is 3 or 5. The models share MINUTES.");
        return ExitCode::from(2);
    };
    let searches: [(&str, Search, u8); 9] = [
        ("pre-votes", check_pre_votes, 0),
        ("reads", check_reads, 0),
        ("endings", check_endings, 0),
        ("fence", check_fence, *faults),
        ("promises", check_promises, *faults),
        // Each further fault multiplies the states of this model by about seven.
        ("clones", check_clones, 1.min(*faults)),
        ("restores", check_restores, 1.min(*faults)),
        // No consensus survives the loss of a majority's data.
        ("history", check_history, (voters / 2).min(*faults)),
        ("lease", check_lease, *faults),
    ];
    let end = minutes.first().map(|minutes| Instant::now() + Duration::from_mins((*minutes).into()));
    let _ = writeln!(std::io::stdout(), "{voters} voters, {terms} terms");
    let mut code = ExitCode::SUCCESS;
    for (done, (name, search, faults)) in searches.into_iter().enumerate() {
        // A search that ends early leaves its time to the remaining ones.
        let started = Instant::now();
        let time = end.map(|end| end.saturating_duration_since(started) / (searches.len() - done) as u32);
        let outcome =
            search(Bounds { voters: (*voters).into(), terms: (*terms).into(), faults, without: None, time });
        let _ = writeln!(std::io::stdout(), "{name}: {outcome}, in {} s", started.elapsed().as_secs());
        if outcome.violation.is_some() {
            code = ExitCode::FAILURE;
        }
    }
    code
}
