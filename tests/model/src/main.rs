//! Checks the models within larger bounds than the tests do: `model VOTERS TERMS FAULTS [MINUTES]`.

use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use model::{Bounds, check_clones, check_fence, check_history, check_lease, check_promises};

fn main() -> ExitCode {
    let numbers: Result<Vec<u8>, _> = std::env::args().skip(1).map(|argument| argument.parse()).collect();
    let Ok([voters @ (3 | 5), terms, faults, minutes @ ..]) = numbers.as_deref() else {
        eprintln!(
            "usage: model VOTERS TERMS FAULTS [MINUTES]\nVOTERS is 3 or 5. Each model gets a fifth of MINUTES."
        );
        return ExitCode::from(2);
    };
    let time = minutes.first().map(|minutes| Duration::from_secs(u64::from(*minutes) * 12));
    let bounds =
        Bounds { voters: (*voters).into(), terms: (*terms).into(), faults: *faults, without: None, time };
    // No consensus survives the loss of a majority's data.
    let history = check_history(Bounds { faults: bounds.faults.min(voters / 2), ..bounds });
    let lease = check_lease(bounds);
    let fence = check_fence(bounds);
    let promises = check_promises(bounds);
    // Each further fault multiplies the states of this model by about seven.
    let clones = check_clones(Bounds { faults: bounds.faults.min(1), ..bounds });
    let _ = writeln!(
        std::io::stdout(),
        "{voters} voters, {terms} terms\nhistory: {history}\nlease: {lease}\nfence: {fence}\npromises: {promises}\nclones: {clones}"
    );
    if [history, lease, fence, promises, clones].iter().any(|outcome| outcome.violation.is_some()) {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    }
}
