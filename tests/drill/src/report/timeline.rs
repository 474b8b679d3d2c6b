//! The lanes of a run. Leases, outages and overlaps are the intervals that the checker judged.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use checker::availability::Availability;
use checker::{Fault, Health, Highlight, History, Operation, Subject, probes, tenures};

use super::chart::{Bar, Chart};
use super::states;
use super::story::Phase;
use super::text::{length, seconds};

/// Requests are counted in this many intervals, which bounds the size of the page.
const BUCKETS: u64 = 100;
/// A gap below this fraction of the chart is about a pixel wide.
const RESOLUTION: u64 = 1000;
/// A worker with more pods than this gets lanes that successive pods share.
const POD_LANES_MAX: usize = 8;
/// Likewise for the faults of a run.
const FAULT_LANES_MAX: usize = 8;
/// The most overlaps of tenures to draw. Their number can be quadratic.
const OVERLAPS_MAX: usize = 200;

/// The requests that ended in one interval.
struct Bucket<'a> {
    time: Range<u64>,
    requests: Vec<&'a Operation>,
}

/// Draws the whole run.
pub(super) fn draw(
    history: &History,
    span: Range<u64>,
    phases: &[Phase],
    highlights: &[Highlight],
) -> String {
    let buckets = buckets(history, &span);
    let mut chart = Chart::new(span);
    let phase = |phase: &Phase| {
        Bar::new("phase", phase.time.clone(), format!("{}. {}", phase.number, phase.title)).labeled()
    };
    chart.lane("", "phase", phases.iter().map(phase));
    chart.group("Faults");
    fault_lanes(&mut chart, history);
    chart.group("Application");
    probe_lanes(&mut chart, history);
    tenure_lanes(&mut chart, history);
    chart.group("Workers and pods, as the API reports them");
    for worker in states::workers(history) {
        worker_lanes(&mut chart, history, worker);
    }
    chart.group("Quorum");
    member_lanes(&mut chart, history, &buckets);
    write_lane(&mut chart, history);
    load_lanes(&mut chart, &buckets);

    let mut backdrop: Vec<Bar> = history.faults.iter().map(|fault| fault_bar("window", fault)).collect();
    for Highlight { from, until, text, .. } in highlights {
        backdrop.push(Bar::new("highlight", *from..until.unwrap_or(*from), text));
    }
    chart.finish(&backdrop)
}

/// Draws the intervals of a counterexample up close, one per lane.
pub(super) fn counterexample(highlights: &[Highlight]) -> String {
    let times = || highlights.iter().flat_map(|highlight| [Some(highlight.from), highlight.until]).flatten();
    let Some((start, end)) = times().min().zip(times().max()) else { return String::new() };
    let margin = (end - start) / 20;
    let mut chart = Chart::new(start.saturating_sub(margin)..end.saturating_add(margin));
    for Highlight { actor, from, until, text } in highlights {
        let bar = Bar::new("evidence", *from..until.unwrap_or(u64::MAX), text);
        chart.lane("captioned", &format!("{actor}: {text}"), [bar]);
    }
    chart.finish(&[])
}

fn fault_bar(class: &str, fault: &Fault) -> Bar {
    Bar::new(class, fault.from..fault.until, &fault.description)
}

/// Distributes groups of bars over as few rows as keep their intervals apart.
fn pack(mut groups: Vec<(Range<u64>, Vec<Bar>)>) -> Vec<Vec<Bar>> {
    groups.sort_by_key(|(time, _)| time.start);
    let mut rows: Vec<(u64, Vec<Bar>)> = Vec::new();
    for (time, bars) in groups {
        match rows.iter_mut().find(|(end, _)| *end < time.start) {
            Some((end, row)) => {
                *end = time.end;
                row.extend(bars);
            }
            None => rows.push((time.end, bars)),
        }
    }
    rows.into_iter().map(|(_, row)| row).collect()
}

fn fault_lanes(chart: &mut Chart, history: &History) {
    let mut groups = Vec::new();
    for fault in &history.faults {
        let mut time = fault.from..fault.until;
        let mut bars = Vec::new();
        if let Some(recovery) = checker::faults::recovery(history, fault) {
            time.end = recovery.end;
            bars.push(Bar::new("recovery", recovery, "recovering"));
        }
        if history.faults.len() <= FAULT_LANES_MAX {
            bars.push(fault_bar("fault", fault));
            chart.lane("minor", &fault.description, bars);
        } else {
            bars.push(fault_bar("fault", fault).labeled());
            groups.push((time, bars));
        }
    }
    for (row, bars) in pack(groups).into_iter().enumerate() {
        chart.lane("", if row == 0 { "faults" } else { "" }, bars);
    }
    let starved = history.starvation.iter().map(|starved| {
        Bar::new("starved", starved.from..starved.until, format!("starved of {}", starved.resource)).labeled()
    });
    chart.lane("minor", "the host of this test", starved);
}

fn outage_bar(outage: Range<u64>) -> Bar {
    let text = format!("down for {}", seconds(length(&outage)));
    Bar::new("failed", outage, text).labeled()
}

fn probe_lanes(chart: &mut Chart, history: &History) {
    for (name, samples) in &history.probes {
        let mut bars = Vec::new();
        for run in samples.split(|sample| sample.error.is_some()) {
            if let (Some(first), Some(last)) = (run.first(), run.last()) {
                let text = format!("up, {0}/{0} probes", run.len());
                bars.push(Bar::new("ok", first.called..last.returned, text).labeled());
            }
        }
        bars.extend(probes::outages(samples).into_iter().map(outage_bar));
        chart.lane("", name, bars);
    }
}

fn tenure_lanes(chart: &mut Chart, history: &History) {
    let mut lanes: BTreeMap<&str, Vec<Bar>> = BTreeMap::new();
    for tenure in &history.tenures {
        let bar = Bar::new("tenure", tenure.from..tenure.until, format!("holds {}", tenure.identity));
        lanes.entry(&tenure.holder).or_default().push(bar.labeled());
    }
    for (first, second) in tenures::overlaps(&history.tenures).into_iter().take(OVERLAPS_MAX) {
        for (own, other) in [(first, second), (second, first)] {
            let both = second.from..first.until.min(second.until);
            let bar = Bar::new("overlap", both, format!("so does {}", other.holder));
            lanes.entry(&own.holder).or_default().push(bar.labeled());
        }
    }
    for (holder, bars) in lanes {
        chart.lane("", holder, bars);
    }
}

fn state_bars(history: &History, subject: &Subject, prefix: &str) -> Vec<Bar> {
    let mut bars = Vec::new();
    for (change, time) in states::of(history, subject) {
        bars.push(
            Bar::new(states::class(change.health), time, format!("{prefix}{}", change.status)).labeled(),
        );
    }
    bars
}

fn worker_lanes(chart: &mut Chart, history: &History, worker: &String) {
    let faults = history.faults.iter().filter(|fault| fault.workers.contains(worker));
    let shades: Vec<Bar> = faults.map(|fault| fault_bar("victim", fault)).collect();
    let shaded = |bars: Vec<Bar>| [shades.clone(), bars].concat();
    chart.lane("worker", worker, shaded(state_bars(history, &Subject::Worker(worker.clone()), "")));

    let mut seen = BTreeSet::new();
    let mut pods = Vec::new();
    for change in &history.states {
        if let Subject::Pod { name, worker: host, .. } = &change.subject
            && host == worker
            && seen.insert(&change.subject)
        {
            pods.push((name, change));
        }
    }
    if pods.len() <= POD_LANES_MAX {
        for (name, first) in pods {
            chart.lane("pod", name, shaded(state_bars(history, &first.subject, "")));
        }
        return;
    }
    let lives = pods.into_iter().map(|(name, first)| {
        let until = states::of(history, &first.subject).last().map_or(first.at, |(_, time)| time.end);
        (first.at..until, state_bars(history, &first.subject, &format!("{name}: ")))
    });
    for bars in pack(lives.collect()) {
        chart.lane("pod", "pods", shaded(bars));
    }
}

fn member_lanes(chart: &mut Chart, history: &History, buckets: &[Bucket<'_>]) {
    let (class, claims) = states::leaders(history);
    let role = if class == "lease" { "lease holder" } else { class };
    let terms = states::join_claims(claims, u64::MAX);
    let claims = states::join_claims(claims, length(&chart.span) / RESOLUTION);
    for member in states::members(history) {
        let mut bars = vec![Bar::new("track", chart.span.clone(), "")];
        let faults = history.faults.iter().filter(|fault| fault.members.contains(&member));
        bars.extend(faults.map(|fault| fault_bar("victim", fault)));
        for (change, time) in states::of(history, &Subject::Member(member)) {
            if change.health == Health::Failed {
                bars.push(Bar::new("down", time, &change.status).labeled());
            }
        }
        for term in terms.iter().filter(|term| term.member == member && !claims.contains(term)) {
            bars.push(Bar::new("term", term.from..term.until, format!("term {}", term.term)));
        }
        for claim in claims.iter().filter(|claim| claim.member == member) {
            bars.push(
                Bar::new(class, claim.from..claim.until, format!("{role}, term {}", claim.term)).labeled(),
            );
        }
        bars.extend(buckets.iter().filter_map(|bucket| request_bar(history, member, bucket)));
        let layout = if history.clients.is_empty() { "" } else { "member" };
        chart.lane(layout, history.member_name(member).trim_start_matches("http://"), bars);
    }
}

fn buckets<'a>(history: &'a History, span: &Range<u64>) -> Vec<Bucket<'a>> {
    let width = length(span) / BUCKETS + 1;
    let mut buckets = BTreeMap::new();
    for request in history.requests() {
        // A request that is sent during a partition and acknowledged after healing belongs to the time after.
        let at = request.returned.unwrap_or(request.called);
        let from = at - (at - span.start) % width;
        let empty = Bucket { time: from..from.saturating_add(width), requests: Vec::new() };
        buckets.entry(from).or_insert(empty).requests.push(request);
    }
    buckets.into_values().collect()
}

fn request_bar(history: &History, member: u64, bucket: &Bucket<'_>) -> Option<Bar> {
    let own = bucket.requests.iter().filter(|request| history.clients.get(&request.client) == Some(&member));
    let sent = own.clone().count();
    let acknowledged = own.filter(|request| request.is_acknowledged()).count();
    let class = match acknowledged {
        _ if sent == 0 => return None,
        0 => "failed requests",
        _ if acknowledged < sent => "waiting requests",
        _ => "ok requests",
    };
    Some(Bar::new(class, bucket.time.clone(), format!("{acknowledged} of {sent} requests acknowledged")))
}

fn write_lane(chart: &mut Chart, history: &History) {
    let availability = Availability::of(history);
    let served =
        availability.served.iter().map(|time| Bar::new("ok", time.clone(), "acknowledged").labeled());
    chart.lane("", "writes", served.chain(availability.outages().cloned().map(outage_bar)));
}

fn load_lanes(chart: &mut Chart, buckets: &[Bucket<'_>]) {
    // Four decades, from 1 ms to 10 s.
    let height = |nanos: u64| (nanos as f64 / 1e6).log10() / 4.0;
    let mut rates = Vec::new();
    let mut latencies = Vec::new();
    for Bucket { time, requests } in buckets {
        let acknowledged = requests.iter().filter(|request| request.is_acknowledged());
        let mut times: Vec<u64> =
            acknowledged.filter_map(|request| request.returned?.checked_sub(request.called)).collect();
        times.sort_unstable();
        let (Some(median), Some(max)) = (times.get(times.len() / 2), times.last()) else { continue };
        let text = format!("p50 {} ms, max {} ms", median / 1_000_000, max / 1_000_000);
        latencies.push(Bar::new("column faint", time.clone(), &text).with_height(height(*max)));
        latencies.push(Bar::new("column", time.clone(), text).with_height(height(*median)));
        rates.push((time, times.len() as f64 * 1e9 / length(time) as f64));
    }
    let peak = rates.iter().map(|(_, rate)| *rate).fold(0.0, f64::max);
    let columns = rates.into_iter().map(|(time, rate)| {
        Bar::new("column", time.clone(), format!("{rate:.0}/s")).with_height(rate / peak)
    });
    chart.lane("histogram", &format!("requests, up to {peak:.0}/s"), columns);
    chart.lane("histogram", "latency: median and max, 1 ms to 10 s on a log scale", latencies);
}
