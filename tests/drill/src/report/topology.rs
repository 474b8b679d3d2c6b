//! Draws the cluster at one moment: members above, workers with their pods below, and the links between them.

use std::collections::BTreeMap;

use checker::{Fault, Health, History, LeaseClaim, StateChange, Subject};

use super::states;
use super::text::escape;

/// The horizontal room of a node, and the size of its box.
const PITCH: f64 = 104.0;
const BOX_WIDTH: f64 = 88.0;
const BOX_HEIGHT: f64 = 38.0;
/// The distance between the tops of the two rows.
const ROW_PITCH: f64 = 76.0;
/// How far a link between members rises for each column that it spans.
const RISE: f64 = 15.0;
/// As many pods, and characters of a name, as fit across a box.
const PODS_MAX: usize = 7;
const NAME_MAX: usize = 13;

struct Node {
    name: String,
    class: &'static str,
    status: String,
    /// The middle of the box.
    x: f64,
}

/// What holds at one time.
struct Moment<'a> {
    history: &'a History,
    at: u64,
    faults: Vec<&'a Fault>,
    states: BTreeMap<&'a Subject, &'a StateChange>,
    cut: Vec<(String, String)>,
}

/// Returns an SVG element, or `None` if no member is known.
pub(super) fn draw(history: &History, at: u64) -> Option<String> {
    let moment = Moment::new(history, at);
    let mut members: Vec<Node> =
        states::members(history).into_iter().filter_map(|id| moment.member(id)).collect();
    let mut workers: Vec<Node> =
        states::workers(history).into_iter().map(|name| moment.worker(name)).collect();
    if members.is_empty() {
        return None;
    }
    let width = PITCH * members.len().max(workers.len()).max(3) as f64;
    spread(&mut members, width);
    spread(&mut workers, width);
    let top = RISE * members.len() as f64 - 6.0;
    let lower = top + ROW_PITCH;

    let mut body = String::new();
    for (index, member) in members.iter().enumerate() {
        for (columns, other) in (1..).zip(&members[index + 1..]) {
            let rise = RISE * f64::from(columns);
            let middle = member.x.midpoint(other.x);
            let path = format!("M{} {top}Q{middle} {} {} {top}", member.x, top - 2.0 * rise, other.x);
            body += &moment.link(member, other, &path, (middle, top - rise));
        }
        for worker in &workers {
            let bottom = top + BOX_HEIGHT;
            let path = format!("M{} {bottom}L{} {lower}", member.x, worker.x);
            body +=
                &moment.link(member, worker, &path, (member.x.midpoint(worker.x), bottom.midpoint(lower)));
        }
    }
    for member in &members {
        body += &member.draw(top, BOX_HEIGHT);
    }
    let mut bottom = top + BOX_HEIGHT;
    for worker in &workers {
        bottom = lower + BOX_HEIGHT + 14.0;
        body += &worker.draw(lower, bottom - lower);
        body += &moment.pods(worker, bottom - 11.0);
    }
    let summary: Vec<String> =
        members.iter().chain(&workers).map(|node| format!("{}: {}", node.name, node.status)).collect();
    let summary = escape(&summary.join("; "));
    Some(format!(
        "<svg viewBox=\"0 0 {width} {}\" role=\"img\" aria-label=\"{summary}\">{body}</svg>",
        bottom + 2.0
    ))
}

fn spread(row: &mut [Node], width: f64) {
    let pitch = width / row.len() as f64;
    for (column, node) in row.iter_mut().enumerate() {
        node.x = (pitch * (column as f64 + 0.5)).round();
    }
}

impl Node {
    fn draw(&self, y: f64, height: f64) -> String {
        let Node { class, x, .. } = self;
        // Hosts' names and addresses differ at the end.
        let name: String =
            self.name.chars().skip(self.name.chars().count().saturating_sub(NAME_MAX)).collect();
        format!(
            "<g class=\"node {class}\" transform=\"translate({x} {y})\">\
             <rect x=\"-{}\" width=\"{BOX_WIDTH}\" height=\"{height}\" rx=\"7\"/>\
             <text y=\"16\">{}</text><text y=\"30\">{}</text></g>",
            BOX_WIDTH / 2.0,
            escape(&name),
            escape(&self.status),
        )
    }
}

impl<'a> Moment<'a> {
    fn new(history: &'a History, at: u64) -> Moment<'a> {
        let faults: Vec<&Fault> =
            history.faults.iter().filter(|fault| (fault.from..=fault.until).contains(&at)).collect();
        let states = states::at(history, at);
        let mut cut: Vec<_> = faults.iter().flat_map(|fault| fault.cut.clone()).collect();
        for subject in states.keys() {
            if let Subject::Link(from, to) = subject {
                cut.push((history.member_name(*from), history.member_name(*to)));
            }
        }
        Moment { history, at, faults, states, cut }
    }

    fn is_down(&self, name: &String) -> bool {
        self.faults.iter().any(|fault| fault.down.contains(name))
    }

    fn is_cut(&self, from: &str, to: &str) -> bool {
        self.cut.iter().any(|link| link.0 == from && link.1 == to)
    }

    /// Returns `None` if the member has left or not yet joined.
    fn member(&self, id: u64) -> Option<Node> {
        let Moment { history, at, .. } = self;
        let state = self.states.get(&Subject::Member(id));
        if state.is_none() && history.states.iter().any(|change| change.subject == Subject::Member(id)) {
            return None;
        }
        let name = history.member_name(id);
        let (role, claims) = states::leaders(history);
        let is_current = |claim: &&LeaseClaim| claim.member == id && (claim.from..=claim.until).contains(at);
        let terms = states::join_claims(claims, u64::MAX);
        let (class, status) =
            if self.is_down(&name) || state.is_some_and(|state| state.health == Health::Failed) {
                ("down", "not running".to_owned())
            } else if self.faults.iter().any(|fault| fault.minority.contains(&id)) {
                ("failed", "no quorum".to_owned())
            } else if let Some(claim) = claims.iter().find(is_current) {
                (role, format!("{role}, term {}", claim.term))
            } else if let Some(claim) = terms.iter().find(is_current) {
                ("term", format!("leader, term {}", claim.term))
            } else if let Some(fault) = self.faults.iter().find(|fault| fault.members.contains(&id)) {
                ("fault", fault.nemesis.chars().take(NAME_MAX).collect())
            } else {
                ("", "running".to_owned())
            };
        Some(Node { name, class, status, x: 0.0 })
    }

    fn worker(&self, name: &String) -> Node {
        let is_useless = |(id, member): (&u64, &String)| {
            self.is_cut(name, member)
                || self.is_cut(member, name)
                || self.faults.iter().any(|fault| fault.minority.contains(id))
        };
        let (class, status) = match self.states.get(&Subject::Worker(name.clone())) {
            _ if self.is_down(name) => ("down", "not running"),
            _ if self.history.members.iter().all(is_useless) => ("failed", "cut off"),
            Some(state) if state.health == Health::Failed => ("failed", state.status.as_str()),
            Some(state) => ("", state.status.as_str()),
            None => ("", "not observed"),
        };
        Node { name: name.clone(), class, status: status.to_owned(), x: 0.0 }
    }

    /// Draws a link. A cut one has a mark at `(x, y)`: a cross, or an arrow in the direction that still works.
    fn link(&self, one: &Node, other: &Node, path: &str, (x, y): (f64, f64)) -> String {
        let is_rightward = one.x <= other.x;
        let mark = match (self.is_cut(&one.name, &other.name), self.is_cut(&other.name, &one.name)) {
            (false, false) => return format!("<path d=\"{path}\"/>"),
            (true, true) => '×',
            (is_forward_cut, _) if is_forward_cut == is_rightward => '←',
            _ => '→',
        };
        format!("<g class=\"cut\"><path d=\"{path}\"/><text x=\"{x}\" y=\"{y}\">{mark}</text></g>")
    }

    fn pods(&self, node: &Node, y: f64) -> String {
        let mut pods = Vec::new();
        for (subject, state) in &self.states {
            if let Subject::Pod { name, worker, .. } = subject
                && *worker == node.name
            {
                pods.push((name, state));
            }
        }
        if pods.len() > PODS_MAX {
            let ready = pods.iter().filter(|(_, state)| state.health == Health::Ready).count();
            return format!("<text x=\"{}\" y=\"{}\">{ready}/{} pods</text>", node.x, y + 4.0, pods.len());
        }
        let mut dots = String::new();
        for (index, (name, state)) in pods.iter().enumerate() {
            let x = node.x + 11.5 * (index as f64 - (pods.len() - 1) as f64 / 2.0);
            dots += &format!(
                "<circle class=\"{}\" cx=\"{x}\" cy=\"{y}\" r=\"4.5\"><title>{}: {}</title></circle>",
                states::class(state.health),
                escape(name),
                escape(&state.status)
            );
        }
        dots
    }
}
