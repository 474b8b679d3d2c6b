//! The libFuzzer entry point. `FUZZ_TARGET` selects the target; without it, the program lists the targets.
//! If `FUZZ_CORPUS` names a directory, the target's seeds are written to it first.

#![no_main]
#![allow(clippy::print_stdout)]

use std::cell::RefCell;
use std::path::Path;
use std::{env, fs, process};

use fuzz::{Fixture, Run, TARGETS};

thread_local! {
    static RUN: RefCell<Option<Box<Run>>> = const { RefCell::new(None) };
}

fn start() {
    let Ok(wanted) = env::var("FUZZ_TARGET") else {
        TARGETS.iter().for_each(|(name, _)| println!("{name}"));
        process::exit(0);
    };
    let (_, start) = TARGETS.iter().find(|(name, _)| *name == wanted).expect("FUZZ_TARGET names a target");
    let Fixture { seeds, run } = start().expect("the target starts");
    if let Some(corpus) = env::var_os("FUZZ_CORPUS") {
        for (index, seed) in seeds.iter().enumerate() {
            fs::write(Path::new(&corpus).join(format!("seed-{index}")), seed)
                .expect("the corpus is writable");
        }
    }
    RUN.set(Some(run));
}

libfuzzer_sys::fuzz_target!(init: start(), |input: &[u8]| {
    RUN.with_borrow_mut(|run| run.as_mut().expect("the target has started")(input)).expect("no finding");
});
