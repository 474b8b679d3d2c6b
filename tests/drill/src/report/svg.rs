//! The charts of a report: the timeline of a run, and a counterexample up close.

use std::collections::{BTreeMap, BTreeSet};

use checker::{Highlight, History, Operation};

const WIDTH: f64 = 1120.0;
const LEFT: f64 = 96.0;
const LANE: f64 = 52.0;
const CHART: f64 = 84.0;
/// Requests are counted in this many intervals, which bounds the size of the page.
const BUCKETS: usize = 170;

pub(super) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

pub(super) fn seconds(nanos: u64) -> f64 {
    nanos as f64 / 1e9
}

/// A drawing with time on the horizontal axis.
struct Canvas {
    from: u64,
    until: u64,
    body: String,
}

impl Canvas {
    fn new(from: u64, until: u64) -> Canvas {
        Canvas { from, until: until.max(from.saturating_add(1)), body: String::new() }
    }

    fn fraction(&self, at: u64) -> f64 {
        (at.clamp(self.from, self.until) - self.from) as f64 / (self.until - self.from).max(1) as f64
    }

    fn x(&self, at: u64) -> f64 {
        LEFT + self.fraction(at) * (WIDTH - LEFT)
    }

    fn rect(&mut self, class: &str, (x, width): (f64, f64), (y, height): (f64, f64), title: &str) {
        let title =
            if title.is_empty() { String::new() } else { format!("<title>{}</title>", escape(title)) };
        self.body += &format!(
            "<rect class=\"{class}\" x=\"{x:.1}\" y=\"{y:.1}\" width=\"{width:.1}\" height=\"{height:.1}\">{title}</rect>"
        );
    }

    fn interval(&mut self, class: &str, (from, until): (u64, u64), rows: (f64, f64), title: &str) {
        let width = (self.x(until) - self.x(from)).max(2.0);
        self.rect(class, (self.x(from).min(WIDTH - width), width), rows, title);
    }

    fn text(&mut self, class: &str, x: f64, y: f64, text: &str) {
        self.body += &format!("<text class=\"{class}\" x=\"{x:.1}\" y=\"{y:.1}\">{}</text>", escape(text));
    }

    /// Writes the first of `texts` that fits into the interval.
    fn label(&mut self, class: &str, (from, until): (u64, u64), y: f64, texts: &[&str]) {
        let width = self.x(until) - self.x(from);
        if let Some(text) = texts.iter().find(|text| text.len() as f64 * 6.2 + 6.0 < width) {
            self.text(class, self.x(from) + 4.0, y, text);
        }
    }

    /// Adds the time axis below `bottom` and returns the drawing.
    fn finish(mut self, bottom: f64) -> String {
        let steps = (0..18).flat_map(|power| [1, 2, 5].map(|digit| digit * 10_u64.pow(power)));
        let step = steps.into_iter().find(|step| (self.until - self.from) / step <= 12).unwrap_or(u64::MAX);
        let drawn = std::mem::take(&mut self.body);
        for at in (self.from.div_ceil(step)..=self.until / step).map(|tick| tick * step) {
            self.rect("grid", (self.x(at), 1.0), (0.0, bottom), "");
            self.text("tick", self.x(at).min(WIDTH - 16.0), bottom + 15.0, &format!("{} s", seconds(at)));
        }
        format!("<svg viewBox=\"0 0 {WIDTH} {}\" role=\"img\">{}{drawn}</svg>", bottom + 20.0, self.body)
    }
}

/// Draws one lane per member with its terms, requests and faults, and below them throughput and latency.
pub(super) fn timeline(history: &History, highlights: &[Highlight]) -> String {
    let requests = history.requests();
    let called = || requests.iter().map(|request| request.called);
    let Some((from, until)) = called().min().zip(called().max()) else { return String::new() };
    let mut canvas = Canvas::new(from, until);
    let mut buckets: Vec<Vec<&Operation>> = vec![Vec::new(); BUCKETS];
    for request in requests {
        // A request that is sent during a partition and acknowledged after healing belongs to the time after.
        let at = request.returned.unwrap_or(request.called);
        buckets[((canvas.fraction(at) * BUCKETS as f64) as usize).min(BUCKETS - 1)].push(request);
    }
    let pitch = (WIDTH - LEFT) / BUCKETS as f64;
    let column = |bucket: usize| (LEFT + bucket as f64 * pitch, pitch - 1.0);
    let claims = || history.lease_claims.iter().chain(&history.leaderships);
    let members: BTreeSet<u64> =
        history.members.keys().copied().chain(claims().map(|claim| claim.member)).collect();
    let top = 30.0;
    let charts = top + LANE * members.len() as f64 + 10.0;
    let bottom = charts + 2.0 * CHART + 16.0;

    canvas.text("name", 0.0, 16.0, "faults");
    for fault in &history.faults {
        let span = (fault.from, fault.until);
        canvas.interval("window", span, (0.0, bottom), &fault.description);
        canvas.interval(
            "recovery",
            (fault.until, fault.recovered.unwrap_or(until)),
            (2.0, 20.0),
            "recovering",
        );
        canvas.interval("fault", span, (2.0, 20.0), &fault.description);
        canvas.label("inverse", span, 16.0, &[&fault.description, &fault.nemesis]);
    }
    for (lane, member) in members.iter().enumerate() {
        let y = top + LANE * lane as f64;
        canvas.rect("grid", (0.0, WIDTH), (y, 1.0), "");
        canvas.text(
            "name",
            0.0,
            y + 30.0,
            &history.member_name(*member).trim_start_matches("http://").chars().take(14).collect::<String>(),
        );
        for fault in history.faults.iter().filter(|fault| fault.members.contains(member)) {
            canvas.interval("victim", (fault.from, fault.until), (y + 1.0, LANE - 1.0), &fault.description);
        }
        let mut terms: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
        for claim in claims().filter(|claim| claim.member == *member) {
            let span = terms.entry(claim.term).or_insert((claim.from, claim.until));
            *span = (span.0.min(claim.from), span.1.max(claim.until));
        }
        let role = if history.lease_claims.is_empty() { "leader" } else { "lease holder" };
        for (term, span) in terms {
            let (long, short) = (format!("{role}, term {term}"), format!("term {term}"));
            canvas.interval("lease", span, (y + 7.0, 18.0), &long);
            canvas.label("inverse", span, y + 20.0, &[&long, &short, &term.to_string()]);
        }
        for (bucket, all) in buckets.iter().enumerate() {
            let own: Vec<_> =
                all.iter().filter(|request| history.clients.get(&request.client) == Some(member)).collect();
            let acknowledged = own.iter().filter(|request| request.is_acknowledged()).count();
            let class = match acknowledged {
                _ if own.is_empty() => continue,
                0 => "failed",
                _ if acknowledged < own.len() => "mixed",
                _ => "ok",
            };
            canvas.rect(
                class,
                column(bucket),
                (y + 30.0, 15.0),
                &format!("{acknowledged} of {} acknowledged", own.len()),
            );
        }
    }

    let count = |all: &Vec<&Operation>| all.iter().filter(|request| request.is_acknowledged()).count() as f64;
    let peak = buckets.iter().map(count).fold(1.0, f64::max);
    let latency_base = bottom - 4.0;
    // Four decades, from 1 ms to 10 s.
    let height = |nanos: u64| ((nanos as f64 / 1e6).log10() / 4.0).clamp(0.0, 1.0) * CHART;
    canvas.text("name", 0.0, charts + CHART / 2.0, "served");
    canvas.text(
        "axis",
        LEFT - 6.0,
        charts + 10.0,
        &format!("{:.0}/s", peak * BUCKETS as f64 / seconds(canvas.until - from)),
    );
    canvas.text("name", 0.0, latency_base - CHART / 2.0 - 8.0, "latency");
    for (nanos, text) in [(1_000_000, "1 ms"), (30_000_000, "30 ms"), (1_000_000_000, "1 s")] {
        canvas.rect("grid", (LEFT, WIDTH - LEFT), (latency_base - height(nanos), 1.0), "");
        canvas.text("axis", LEFT - 6.0, latency_base - height(nanos) + 4.0, text);
    }
    for (bucket, all) in buckets.iter().enumerate() {
        let bar = count(all) / peak * CHART;
        canvas.rect("ok", column(bucket), (charts + CHART - bar, bar), "");
        let acknowledged = all.iter().filter(|request| request.is_acknowledged());
        let mut times: Vec<u64> =
            acknowledged.filter_map(|request| request.returned?.checked_sub(request.called)).collect();
        times.sort_unstable();
        if let (Some(median), Some(max)) = (times.get(times.len() / 2), times.last()) {
            let title = format!("p50 {} ms, max {} ms", median / 1_000_000, max / 1_000_000);
            canvas.rect(
                "spread",
                column(bucket),
                (latency_base - height(*max), height(*max) - height(*median)),
                &title,
            );
            canvas.rect("lease", column(bucket), (latency_base - height(*median) - 1.5, 3.0), &title);
        }
    }
    for highlight in highlights {
        canvas.interval(
            "highlight",
            (highlight.from, highlight.until.unwrap_or(highlight.from)),
            (top, bottom - top),
            &highlight.text,
        );
    }
    let legend = [
        ("lease", "leader; median latency"),
        ("spread", "maximum latency"),
        ("ok", "requests acknowledged"),
        ("mixed", "some failed"),
        ("failed", "all failed or timed out"),
        ("fault", "fault"),
        ("recovery", "recovering"),
    ];
    let legend: String =
        legend.iter().map(|(class, text)| format!("<span><i class=\"{class}\"></i>{text}</span>")).collect();
    format!("<section><h2>Timeline</h2>{}<p class=\"legend\">{legend}</p></section>", canvas.finish(bottom))
}

/// Draws the operations of a counterexample, one per row.
pub(super) fn counterexample(highlights: &[Highlight]) -> String {
    let times = || highlights.iter().flat_map(|highlight| [Some(highlight.from), highlight.until]).flatten();
    let Some((from, until)) = times().min().zip(times().max()) else { return String::new() };
    let mut canvas = Canvas::new(from, until);
    for (row, highlight) in highlights.iter().enumerate() {
        let y = 42.0 * row as f64;
        canvas.text("name", 0.0, y + 32.0, &highlight.actor);
        canvas.text("code", LEFT, y + 15.0, &highlight.text.chars().take(140).collect::<String>());
        let class = if row + 1 == highlights.len() { "failed" } else { "lease" };
        canvas.interval(
            class,
            (highlight.from, highlight.until.unwrap_or(until)),
            (y + 21.0, 14.0),
            &highlight.text,
        );
    }
    canvas.finish(42.0 * highlights.len() as f64)
}
