//! Runs the cluster simulator as a user does. It needs a process for each run, so its tests need the binary.

use std::process::{Command, Stdio};
use std::time::SystemTime;

use anyhow::Result;

fn sim(args: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_xebec"));
    command.arg("sim").args(args.split(' ')).stdout(Stdio::piped());
    command
}

/// The runs share one core, so that each is a load on the other and their threads are preempted at different points.
/// The verdict of the fresh seed is left to `make acceptance`.
#[test]
fn fresh_seed_gives_the_same_run_in_two_competing_processes() -> Result<()> {
    let mut one_core = nix::sched::CpuSet::new();
    one_core.set(nix::sched::sched_getcpu()?)?;
    nix::sched::sched_setaffinity(nix::unistd::Pid::from_raw(0), &one_core)?;
    let seed = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
    let args = format!("cluster --seed {seed} --seconds 20 --masters 3 --history /dev/null");
    let other = sim(&args).env("TZ", "Asia/Tokyo").current_dir("/").spawn()?;
    let first = String::from_utf8(sim(&args).output()?.stdout)?;
    let second = String::from_utf8(other.wait_with_output()?.stdout)?;
    assert!(first.contains("== Recover") && first.contains("; trace "), "{first}");
    assert!(first == second, "`xebec sim {args}` printed\n{first}\nand then\n{second}");
    Ok(())
}

#[test]
fn first_seeds_pass_with_different_traces() -> Result<()> {
    let output = sim("cluster --seeds 2 --seconds 10 --masters 3").output()?;
    let text = String::from_utf8(output.stdout)?;
    let traces: Vec<&str> = text.lines().filter_map(|line| Some(line.split_once("trace ")?.1)).collect();
    assert!(output.status.success() && traces.len() == 2 && traces[0] != traces[1], "{text}");
    Ok(())
}

/// The seeds and faults that found two of the defects in ROBUSTNESS.md. These failed under any schedule.
#[test]
fn fixed_defects_stay_fixed() -> Result<()> {
    let cases = [
        (
            "--seed 1798522866031 --seconds 45 --faults 3",
            "reboot and shift the wall clock by -45 s on worker",
        ),
        ("--seed 1798522866053 --seconds 45 --faults 1", "hang the controllers"),
    ];
    for (args, fault) in cases {
        let output = sim(&format!("cluster --masters 3 {args}")).output()?;
        let text = String::from_utf8(output.stdout)?;
        assert!(text.contains(fault), "{args} now draws other faults; find a seed that has: {fault}");
        assert!(output.status.success(), "{text}");
    }
    Ok(())
}

#[test]
fn flags_without_an_effect_are_errors() -> Result<()> {
    let cases = [
        ("cluster --runs 2", "--runs does not apply"),
        ("split-brain --faults 1", "--faults does not apply"),
        ("store --masters 5", "--masters does not apply"),
        ("cluster --faults 1", "pass --seed"),
        ("cluster --seed 1 --faults 999", "has only the faults"),
    ];
    for (args, expected) in cases {
        let output = sim(args).output()?;
        let error = String::from_utf8(output.stderr)?;
        assert!(output.status.code() == Some(3) && error.contains(expected), "{args}: {error}");
    }
    Ok(())
}
