//! `make mutants`: checks that the simulator catches each mutant in the store.
//!
//! Usage: `mutants FIRST_SEED [MUTANT...]`

use std::io::{self, Write};
use std::process::ExitCode;

use sim::SimOptions;

fn main() -> io::Result<ExitCode> {
    let mut arguments = std::env::args().skip(1);
    let first_seed = arguments.next().and_then(|seed| seed.parse().ok());
    let first_seed = first_seed.ok_or_else(|| io::Error::other("usage: mutants FIRST_SEED [MUTANT...]"))?;
    let jobs = std::thread::available_parallelism()?.get();
    // Some mutants make tasks panic, which the reports record.
    std::panic::set_hook(Box::new(|_| {}));
    let options = SimOptions { first_seed, seeds: u64::MAX, jobs, ..SimOptions::default() };
    let verdict = sim::mutants::run(&options, &arguments.collect::<Vec<_>>(), &mut io::stdout())?;
    writeln!(io::stdout(), "verdict: {verdict}")?;
    Ok(ExitCode::from(verdict.exit_code()))
}
