//! The reports on a controller: a page with its requests beside the objects' history, and JUnit XML.

use std::collections::{BTreeMap, BTreeSet};

use checker::Verdict;
use checker::controllers::{Author, Change, Event, ObjectName, Request};

use super::chart::{Bar, Chart};
use super::html::{alerts, badge, head, rules};
use super::text::{escape, seconds};
use crate::controller::{Campaign, Trial, count_faults};

/// A controller in a loop sends many more requests, which add nothing.
const ROWS_MAX: usize = 1500;
/// As many objects as fit on a screen. Those of a counterexample come first.
const LANES_MAX: usize = 20;

/// Renders a campaign, with the run that decided it in full.
pub fn html(campaign: &Campaign) -> String {
    let trial = campaign.decisive();
    let run = &trial.run;
    let mut page = head(&format!("Controller: {}", run.name), &badge(&campaign.verdict));
    page += &format!("<p><code>{}</code></p>", escape(&trial.masked_replay));
    page += &alerts(run, &campaign.verdict);
    let mut faults = String::new();
    for note in &run.history.notes {
        if let Some(text) = note.text.strip_prefix("fault: ") {
            let (at, text, why) = (seconds(note.at), escape(text), escape(&note.why));
            faults +=
                &format!("<li class=\"fault\"><time>{at}</time><span>{text}</span><small>{why}</small></li>");
        }
    }
    let title =
        if faults.is_empty() { "No faults".to_owned() } else { format!("Faults of seed {}", run.seed) };
    let remarks: String =
        campaign.remarks.iter().map(|text| format!("<small>{}</small>", escape(text))).collect();
    page += &format!(
        "<div class=\"columns even\"><section class=\"steps\"><h2>{title}</h2><ol>{faults}</ol><br>{remarks}</section>{}</div>\n",
        rules(run)
    );
    page += &format!("<section>{}</section>\n{}", timeline(trial), ledger(trial));
    let mut folded =
        |title: &str, body: String| page += &format!("<details><summary>{title}</summary>{body}</details>\n");
    folded(
        "The end of the controller's log",
        format!("<section><pre>{}</pre></section>", escape(&trial.log)),
    );
    if !campaign.trials.is_empty() {
        folded("The run without faults", ledger(&campaign.fault_free));
        folded("All seeds", overview(campaign));
    }
    page + "</body></html>\n"
}

fn by_seed(campaign: &Campaign) -> BTreeMap<u64, &Trial> {
    campaign.trials.iter().map(|trial| (trial.run.seed, trial)).collect()
}

fn overview(campaign: &Campaign) -> String {
    let mut rows = "<tr><th>SEED</th><th>VERDICT</th><th>FAULTS</th></tr>".to_owned();
    for (seed, trial) in by_seed(campaign) {
        let (verdict, faults) = (badge(&trial.run.verdict()), count_faults(trial.injected.iter()));
        rows += &format!("<tr><td>{seed}</td><td>{verdict}</td><td>{faults}</td></tr>");
    }
    format!("<section class=\"overview\"><table>{rows}</table></section>")
}

/// Returns the objects that a finding names.
fn suspects(trial: &Trial) -> BTreeSet<&ObjectName> {
    let text: String = trial.run.findings.iter().map(|finding| format!("{}\n", finding.verdict)).collect();
    let named: BTreeSet<_> =
        text.split([' ', '\n', ':', ',', '`']).filter_map(|word| word.split_once('/')).collect();
    let is_named = |object: &&ObjectName| {
        let fits = |name: &str| {
            name.strip_suffix('*').map_or(object.name == name, |prefix| object.name.starts_with(prefix))
        };
        named.iter().any(|(plural, name)| *plural == object.plural() && fits(name))
    };
    trial.trace.changes.iter().map(|change| &change.name).filter(is_named).collect()
}

fn timeline(trial: &Trial) -> String {
    let Trial { run, trace, .. } = trial;
    let phases: Vec<_> = run.history.notes.iter().filter(|note| note.is_phase).collect();
    // The wait for the deadline would take most of the width.
    let last =
        trace.requests.last().map(|request| request.called).max(run.history.notes.last().map(|note| note.at));
    let end = last.unwrap_or(0) / 10 * 11;
    let mut chart = Chart::new(0..end);
    let ends = phases.iter().skip(1).map(|next| next.at).chain([end]);
    chart.lane(
        "",
        "steps",
        phases.iter().zip(ends).map(|(note, until)| Bar::new("phase", note.at..until, &note.text).labeled()),
    );
    let faults =
        |class| run.history.faults.iter().map(move |it| Bar::new(class, it.from..it.until, &it.description));
    chart.lane("", "faults", faults("fault").map(Bar::labeled));
    chart.lane(
        "minor",
        "host",
        run.history.starvation.iter().map(|it| Bar::new("starved", it.from..it.until, &it.resource)),
    );

    chart.group("Requests");
    let mut replicas: BTreeMap<usize, Vec<Bar>> = BTreeMap::new();
    for request in trace.requests.iter().take(ROWS_MAX) {
        let class = if request.is_write() { "write" } else { "read" };
        replicas.entry(request.replica).or_default().push(Bar::new(
            class,
            request.called..request.called,
            title(request),
        ));
    }
    for (number, bars) in replicas {
        chart.lane("minor", &format!("replica {number}"), bars);
    }

    chart.group("Objects");
    let suspects = suspects(trial);
    let mut objects: BTreeMap<_, Vec<&Change>> = BTreeMap::new();
    for change in trace.changes.iter().take(ROWS_MAX) {
        objects.entry((!suspects.contains(&change.name), &change.name)).or_default().push(change);
    }
    objects.retain(|_, changes| changes.iter().any(|change| change.author != Author::Cluster));
    for ((_, name), changes) in objects.into_iter().take(LANES_MAX) {
        let class = if suspects.contains(name) { "highlight" } else { "exists" };
        let mut bars = Vec::new();
        for life in changes.chunk_by(|one, next| one.uid == next.uid) {
            let until =
                life.iter().find(|change| change.event == Event::Deleted).map_or(end, |change| change.at);
            bars.push(Bar::new(class, life[0].at..until, format!("UID {}", life[0].uid)));
        }
        bars.extend(
            changes.iter().map(|it| Bar::new("write", it.at..it.at, format!("revision {}", it.revision))),
        );
        chart.lane("minor", &name.to_string(), bars);
    }
    chart.finish(&faults("window").collect::<Vec<_>>())
}

fn title(request: &Request) -> String {
    format!("{} {} {}", request.verb, request.target, request.subresource).trim_end().to_owned()
}

/// Lists requests, changes and steps in one order. A write shares its row with its effect.
fn ledger(trial: &Trial) -> String {
    let Trial { run, trace, .. } = trial;
    let suspects = suspects(trial);
    let mut rows = Vec::new();
    for note in &run.history.notes {
        let class = match note.text.split(' ').next() {
            _ if note.is_phase => "step",
            Some("fault:") => "hit",
            Some("replica" | "the" | "probe") => "aside",
            // The output of a step, which the history shows better.
            _ => continue,
        };
        rows.push((note.at, format!("<td colspan=\"2\" class=\"{class}\">{}</td>", escape(&note.text))));
    }
    let mut effective = BTreeSet::new();
    let mut at = 0;
    for change in &trace.changes {
        let request = trace.request_of(change);
        if let Author::Controller(index) = change.author {
            effective.insert(index);
        }
        // The server's times are rounded down to milliseconds.
        at = change.at.max(at).max(request.map_or(0, |request| request.called));
        let cause = request.map_or("<td></td>".to_owned(), request_cell);
        rows.push((at, cause + &change_cell(change, &suspects)));
    }
    for (_, request) in trace.requests.iter().enumerate().filter(|(index, _)| !effective.contains(index)) {
        rows.push((request.called, request_cell(request) + "<td></td>"));
    }
    rows.sort_by_key(|(at, _)| *at);
    let mut table =
        "<tr><th></th><th>THE CONTROLLER'S REQUESTS</th><th>THE OBJECTS' HISTORY</th></tr>\n".to_owned();
    for (at, cells) in rows.iter().take(ROWS_MAX) {
        table += &format!("<tr><td><time>{}</time></td>{cells}</tr>\n", seconds(*at));
    }
    if rows.len() > ROWS_MAX {
        table += &format!("<tr><td></td><td colspan=\"2\">{} more rows</td></tr>", rows.len() - ROWS_MAX);
    }
    format!("<section class=\"ledger\"><table>{table}</table></section>\n")
}

fn request_cell(request: &Request) -> String {
    let class = match request.fault {
        Some(_) => "hit",
        None if request.is_write() => "",
        None => "aside",
    };
    let result = match request.code {
        Some(code @ ..400) => format!("<code>{code}</code>"),
        Some(code) => format!("<span class=\"badge unknown\">{code}</span>"),
        None => "<span class=\"badge unknown\">no response</span>".to_owned(),
    };
    format!(
        "<td class=\"{class}\"><code>replica {}</code> {} {result}<small>{}</small></td>",
        request.replica,
        escape(&title(request)),
        escape(request.fault.as_deref().unwrap_or(""))
    )
}

fn change_cell(change: &Change, suspects: &BTreeSet<&ObjectName>) -> String {
    let uid = format!("UID {:.8}", change.uid);
    let (event, detail) = match change.event {
        Event::Created => ("created", uid),
        Event::Modified => ("modified", change.fields.join(", ")),
        Event::Deleted => ("deleted", uid),
    };
    let author = match change.author {
        Author::Controller(_) => "",
        Author::Workload => " by the workload",
        Author::Nemesis => " by another client",
        Author::Cluster => " by the cluster",
    };
    format!(
        "<td class=\"{}\"><code>{}</code> <b>{}</b> {event}{author} <code>{}</code></td>",
        if suspects.contains(&change.name) { "suspect" } else { "" },
        change.revision,
        escape(&change.name.to_string()),
        escape(&detail)
    )
}

/// Renders a campaign with a test case for each seed. A violation is a failure, and an unknown verdict an error.
pub fn junit(campaign: &Campaign) -> String {
    // XML 1.0 has no way to write the control characters of a colored log.
    let xml = |text: &str| escape(&text.replace(|c: char| c.is_control() && c != '\n', " "));
    let is_by_seed = campaign.trials.iter().any(|trial| trial.run.verdict() == campaign.verdict);
    let general = if is_by_seed { Verdict::Pass } else { campaign.verdict.clone() };
    let mut cases = vec![("baseline".to_owned(), &campaign.fault_free, general)];
    cases.extend(
        by_seed(campaign)
            .into_iter()
            .map(|(seed, trial)| (format!("seed {seed}"), trial, trial.run.verdict())),
    );
    let count = |name| cases.iter().filter(|(_, _, verdict)| verdict.name() == name).count();
    let suite = xml(&campaign.fault_free.run.name);
    let mut out = format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<testsuites>\n\
         <testsuite name=\"{suite}\" tests=\"{}\" failures=\"{}\" errors=\"{}\">\n",
        cases.len(),
        count("violation"),
        count("unknown")
    );
    for (name, trial, verdict) in &cases {
        let detail = xml(&format!("{verdict}\nreplay: {}", trial.masked_replay));
        let result = match verdict {
            Verdict::Pass => String::new(),
            Verdict::Violation { what, .. } => {
                format!("<failure message=\"{}\">{detail}</failure>", xml(what))
            }
            Verdict::Unknown { why } => format!("<error message=\"{}\">{detail}</error>", xml(why)),
        };
        let time = trial.duration.as_secs_f64();
        out += &format!(
            "<testcase classname=\"{suite}\" name=\"{name}\" time=\"{time:.2}\">{result}</testcase>\n"
        );
    }
    out + "</testsuite>\n</testsuites>\n"
}
