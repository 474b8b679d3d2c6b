//! The conflict drill: of many updates with the same resourceVersion, exactly one wins.

use std::time::Duration;

use anyhow::Result;
use checker::Verdict;
use futures::future::join_all;

use crate::harness::Harness;
use crate::traffic::{Op, PREFIX, Request, Response, execute};

const WRITERS: usize = 64;
const ROUNDS_PER_RUN: u32 = 20;
/// Keeps the writers' IDs apart from those of the background traffic.
const FIRST_CLIENT: usize = 1000;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the requests. The checker catches a second winner, and a loser that should have won.
pub(crate) async fn run(harness: &Harness<'_>) -> Result<Vec<Request>> {
    let (apis, recorder, key) = (&harness.cluster.apis, harness.recorder, format!("{PREFIX}contested"));
    harness.phase(format!("{WRITERS} writers race at all masters")).await;
    let send = async |writer: usize, op: Op| {
        let (master, called) = (writer % apis.len(), recorder.now());
        let response = execute(&apis[master], &op, REQUEST_TIMEOUT).await;
        Request {
            client: (FIRST_CLIENT + writer) as u64,
            master,
            called,
            returned: recorder.now(),
            op,
            response,
        }
    };
    let (mut requests, mut decided) = (Vec::new(), 0);
    let rounds = harness.options.runs.saturating_mul(ROUNDS_PER_RUN);
    for round in 0..rounds {
        let read = send(round as usize % WRITERS, Op::Get { key: key.clone() }).await;
        if let Response::Object(current) = &read.response {
            let race = (0..WRITERS).map(|writer| {
                let (key, value) = (key.clone(), format!("{round}-{writer}"));
                let expected = current.clone();
                send(
                    writer,
                    if expected.is_some() {
                        Op::Put { key, value, expected }
                    } else {
                        Op::Create { key, value }
                    },
                )
            });
            let race = join_all(race).await;
            decided += u32::from(race.iter().filter(|request| request.is_acknowledged_write()).count() == 1);
            requests.extend(race);
        }
        requests.push(read);
    }
    let verdict =
        if decided * 2 > rounds { Verdict::Pass } else { Verdict::unknown("most races had no known winner") };
    recorder.finding("each race has one winner", format!("{decided} of {rounds} races"), verdict);
    Ok(requests)
}
