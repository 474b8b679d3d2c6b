//! The HTML page. It has no scripts and loads nothing.

use std::ops::Range;

use checker::availability::Availability;
use checker::{Finding, History, Verdict, probes, tenures};

use super::story::{self, Phase};
use super::text::{escape, length, seconds};
use super::{COLUMNS, Run, states, timeline, topology};

/// Pictures beyond two rows are folded away, so that the timeline stays near the top.
const PICTURES_SHOWN: usize = 8;

pub(super) fn badge(verdict: &Verdict) -> String {
    format!("<span class=\"badge {0}\">{0}</span>", verdict.name())
}

fn run_badge(run: &Run) -> String {
    let remark = if run.fails_by_design() { " <span class=\"badge\">by design</span>" } else { "" };
    badge(&run.verdict()) + remark
}

/// Returns a page up to its heading.
pub(super) fn head(title: &str, badge: &str) -> String {
    let (title, style) = (escape(title), include_str!("style.css"));
    format!(
        "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\"><title>{title}</title>\
         <style>{style}</style></head><body><h1>{title} {badge}</h1>\n"
    )
}

/// Renders `runs` as one page.
pub fn html(title: &str, verdict: &Verdict, runs: &[Run]) -> String {
    let badge = match runs {
        [only] if only.verdict() == *verdict => run_badge(only),
        _ => badge(verdict),
    };
    let mut page = head(title, &badge);
    if runs.len() > 1 {
        page += &overview(runs);
    }
    for (index, run) in runs.iter().enumerate() {
        if runs.len() > 1 {
            let title = escape(&format!("{} on {}, seed {}", run.name, run.system, run.seed));
            page += &format!("<h1 id=\"run-{index}\">{title} {}</h1>", run_badge(run));
        }
        page += &sections(run);
    }
    page + "</body></html>\n"
}

fn overview(runs: &[Run]) -> String {
    let mut rows = format!("<tr><th>{}</th></tr>", COLUMNS.join("</th><th>"));
    for (index, run) in runs.iter().enumerate() {
        let mut cells: Vec<String> = run.row().iter().map(|cell| escape(cell)).collect();
        cells[0] = format!("<a href=\"#run-{index}\">{}</a>", cells[0]);
        cells[3] = run_badge(run);
        rows += &format!("<tr><td>{}</td></tr>", cells.join("</td><td>"));
    }
    format!("<section class=\"overview\"><table>{rows}</table></section>\n")
}

fn sections(run: &Run) -> String {
    let history = &run.history;
    let phases = story::phases(history);
    let mut out = format!("<p><code>{}</code></p>", escape(&run.replay));
    if !history.caveats.is_empty() {
        out += &format!("<p><small>{}</small></p>", escape(&history.caveats.join(" ")));
    }
    let mut highlighted = Vec::new();
    for finding in &run.findings {
        if let Verdict::Violation { highlights, .. } = &finding.verdict {
            highlighted.extend_from_slice(highlights);
        }
    }
    out += &alerts(run, &run.verdict());
    if let Some(span) = states::span(history) {
        out += &figures(run);
        out += &pictures(history, &span, &phases);
        out += &format!("<section>{}</section>\n", timeline::draw(history, span, &phases, &highlighted));
    }
    out + &format!("<div class=\"columns\">{}{}</div>\n", steps(&phases), rules(run))
}

/// Shows each counterexample, or why `verdict` is unknown.
pub(super) fn alerts(run: &Run, verdict: &Verdict) -> String {
    let mut out: String = run.findings.iter().map(|finding| violation(run, finding)).collect();
    if let Verdict::Unknown { why } = verdict {
        out += &format!(
            "<section class=\"alert unknown\"><h2>No rule was shown to be broken, but this is not a pass</h2>\
             <p>{}</p></section>",
            escape(why)
        );
    }
    out
}

/// Shows the counterexample of a finding, if it has one.
fn violation(run: &Run, finding: &Finding) -> String {
    let Verdict::Violation { what, counterexample, highlights } = &finding.verdict else {
        return String::new();
    };
    let mut body = format!("<h2>Counterexample: {}</h2>", escape(what));
    let mut intervals = Vec::new();
    if let Some(why) = run.design_reason(finding) {
        body += &format!("<p><b>This run fails by design.</b> {}</p>", escape(why));
        // The two holders are the cause, and the counterexample is only the damage.
        if let Verdict::Violation { highlights: holders, .. } = tenures::check(&run.history.tenures)
            && holders != *highlights
        {
            intervals = holders;
        }
    }
    intervals.extend_from_slice(highlights);
    body += &timeline::counterexample(&intervals);
    let detail: Vec<&str> = counterexample.lines().skip(highlights.len()).collect();
    format!("<section class=\"alert violation\">{body}<pre>{}</pre></section>\n", escape(&detail.join("\n")))
}

fn figures(run: &Run) -> String {
    let history = &run.history;
    let mut cards = String::new();
    let mut card =
        |value: String, label: &str| cards += &format!("<div><b>{value}</b>{}</div>", escape(label));
    for (name, samples) in &history.probes {
        let longest = probes::outages(samples).iter().map(length).max();
        card(seconds(longest.unwrap_or(0)), &format!("longest outage of {name}"));
    }
    let availability = Availability::of(history);
    if let Some(percent) = availability.percent() {
        card(format!("{percent:.1}%"), "API writable while clients tried");
    }
    if let Some(longest) = availability.waits.iter().map(length).max() {
        card(seconds(longest), "longest stall of writes");
    }
    if let Some(longest) = run.recoveries().iter().max() {
        card(format!("{:.2} s", longest.as_secs_f64()), "longest recovery");
    }
    card(history.requests().len().max(history.sets.len()).to_string(), "operations checked");
    format!("<section class=\"figures\">{cards}</section>\n")
}

fn pictures(history: &History, span: &Range<u64>, phases: &[Phase]) -> String {
    let mut pictures = Vec::new();
    for phase in phases {
        for (at, caption) in phase.moments(history, span) {
            let Some(picture) = topology::draw(history, at) else { continue };
            pictures.push(format!(
                "<figure><figcaption><em>{}</em><b>{}</b><time>{}</time></figcaption>{picture}</figure>\n",
                phase.number,
                escape(caption),
                seconds(at),
            ));
        }
    }
    let grid = |pictures: &[String]| format!("<div class=\"pictures\">{}</div>", pictures.concat());
    let (shown, folded) = pictures.split_at(pictures.len().min(PICTURES_SHOWN));
    let mut out = grid(shown);
    if !folded.is_empty() {
        out += &format!("<details><summary>{} more</summary>{}</details>", folded.len(), grid(folded));
    }
    out
}

fn steps(phases: &[Phase]) -> String {
    if phases.is_empty() {
        return String::new();
    }
    let mut out = String::new();
    for phase in phases {
        out += &format!("<h4><em>{}</em>{}</h4><ol>", phase.number, escape(&phase.title));
        // Consecutive steps with one reason share it.
        for steps in phase.steps.chunk_by(|step, next| step.why == next.why) {
            out += if steps[0].text.starts_with("fault: ") { "<li class=\"fault\">" } else { "<li>" };
            for step in steps {
                out += &format!("<time>{}</time><span>{}</span>", seconds(step.at), escape(&step.text));
            }
            out += &format!("<small>{}</small></li>\n", escape(&steps[0].why));
        }
        out += "</ol>";
    }
    format!("<section class=\"steps\"><h2>What happened, and why</h2>{out}</section>")
}

pub(super) fn rules(run: &Run) -> String {
    let mut rows = String::new();
    for finding in &run.findings {
        let reason = match &finding.verdict {
            Verdict::Pass => "",
            Verdict::Violation { what: reason, .. } | Verdict::Unknown { why: reason } => reason,
        };
        rows += &format!(
            "<tr><td>{}</td><td>{}<small>{}</small><small>{}</small></td></tr>\n",
            badge(&finding.verdict),
            escape(&finding.rule),
            escape(&finding.evidence),
            escape(reason)
        );
    }
    format!("<section class=\"rules\"><h2>Rules</h2><table>{rows}</table></section>")
}
