//! The HTML page. It has no scripts and loads nothing.

use checker::Verdict;

use super::svg::{self, escape};
use super::{COLUMNS, Run};

fn badge(verdict: &Verdict) -> String {
    format!("<span class=\"badge {0}\">{0}</span>", verdict.name())
}

/// Renders `runs` as one page.
pub fn html(title: &str, verdict: &Verdict, runs: &[Run]) -> String {
    let (title, style) = (escape(title), include_str!("style.css"));
    let mut page = format!(
        "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width\"><title>{title}</title><style>{style}</style></head>\
         <body><h1>{title} {}</h1>\n",
        badge(verdict)
    );
    if runs.len() > 1 {
        page += &format!("<section><table><tr><th>{}</th></tr>", COLUMNS.join("</th><th>"));
        for (index, run) in runs.iter().enumerate() {
            let mut cells: Vec<String> = run.row().iter().map(|cell| escape(cell)).collect();
            cells[0] = format!("<a href=\"#run-{index}\">{}</a>", cells[0]);
            cells[3] = badge(&run.verdict());
            page += &format!("<tr><td>{}</td></tr>", cells.join("</td><td>"));
        }
        page += "</table></section>\n";
    }
    for (index, run) in runs.iter().enumerate() {
        if runs.len() > 1 {
            page += &format!(
                "<h1 id=\"run-{index}\">{} on {}, seed {} {}</h1>",
                escape(&run.name),
                escape(&run.system),
                run.seed,
                badge(&run.verdict())
            );
        }
        page += &section(run);
    }
    page + "</body></html>\n"
}

fn section(run: &Run) -> String {
    let labels =
        ["operations", "faults injected", "of the time writable", "longest write outage", "longest recovery"];
    let figure = |(value, label)| format!("<div><b>{value}</b>{label}</div>");
    let figures: String = run.row().into_iter().skip(4).zip(labels).map(figure).collect();
    let mut out =
        format!("<p><code>{}</code></p><div class=\"figures\">{figures}</div>", escape(&run.replay));
    let verdict = run.verdict();
    let mut highlighted = &[][..];
    if let Verdict::Violation { what, counterexample, highlights } = &verdict {
        highlighted = highlights;
        let detail: Vec<&str> = counterexample.lines().skip(highlights.len()).collect();
        out += &format!(
            "<section class=\"counterexample\"><h2>Counterexample: {}</h2>{}<pre>{}</pre></section>",
            escape(what),
            svg::counterexample(highlights),
            escape(&detail.join("\n"))
        );
    }
    out += &svg::timeline(&run.history, highlighted);
    out += "<div class=\"columns\"><section><h2>Rules</h2><table>";
    for finding in &run.findings {
        let reason = match &finding.verdict {
            Verdict::Pass => "",
            Verdict::Violation { what: reason, .. } | Verdict::Unknown { why: reason } => reason,
        };
        out += &format!(
            "<tr><td>{}</td><td>{}<small>{}</small><small>{}</small></td></tr>",
            badge(&finding.verdict),
            escape(&finding.rule),
            escape(&finding.evidence),
            escape(reason)
        );
    }
    out += "</table></section><section><h2>What happened</h2><table class=\"notes\">";
    for note in &run.history.notes {
        let class = if note.is_phase { "phase" } else { "" };
        out += &format!(
            "<tr class=\"{class}\"><td>{:.2} s</td><td>{}</td></tr>",
            svg::seconds(note.at),
            escape(&note.text)
        );
    }
    out + "</table></section></div>\n"
}
