//! Draws lanes of bars over a time axis. It is HTML with positions in percent, so that text keeps its size on a phone.

use std::ops::Range;

use super::text::{escape, length, seconds};

/// As many labels as fit below a chart on a phone.
const TICKS_MAX: u64 = 7;

/// The classes that a legend explains, if the chart has them.
const LEGEND: [(&str, &str); 17] = [
    ("ok", "serving or ready"),
    ("waiting", "not ready, or some requests failed"),
    ("failed", "failing"),
    ("stopping", "terminating"),
    ("down", "stopped or paused"),
    ("lease", "holds the leader lease"),
    ("term", "same term, lease not observed"),
    ("leader", "believes that it leads; a deposed leader may too"),
    ("tenure", "acts as the only holder"),
    ("overlap", "two holders at once"),
    ("read", "read"),
    ("write", "write"),
    ("exists", "the object exists"),
    ("fault", "fault"),
    ("recovery", "recovering"),
    ("starved", "host starved"),
    ("highlight", "counterexample"),
];

/// An interval in a lane. Its classes in `style.css` give its color and its place within the lane.
#[derive(Clone)]
pub(super) struct Bar {
    class: String,
    time: Range<u64>,
    /// The tooltip.
    text: String,
    is_labeled: bool,
    /// The share of the lane's height, for a column of a histogram.
    height: Option<f64>,
}

impl Bar {
    pub(super) fn new(class: &str, time: Range<u64>, text: impl Into<String>) -> Bar {
        Bar { class: class.to_owned(), time, text: text.into(), is_labeled: false, height: None }
    }

    /// Also writes the text on the bar, as far as it fits.
    pub(super) fn labeled(self) -> Bar {
        Bar { is_labeled: true, ..self }
    }

    pub(super) fn with_height(self, share: f64) -> Bar {
        Bar { height: Some(share.clamp(0.0, 1.0)), ..self }
    }
}

/// A chart that is being drawn from top to bottom.
pub(super) struct Chart {
    pub(super) span: Range<u64>,
    /// The heading that the next lane brings with it.
    heading: Option<&'static str>,
    lanes: String,
}

impl Chart {
    pub(super) fn new(span: Range<u64>) -> Chart {
        Chart { span: span.start..span.end.max(span.start), heading: None, lanes: String::new() }
    }

    /// Starts a group of lanes. A group without any is left out.
    pub(super) fn group(&mut self, heading: &'static str) {
        self.heading = Some(heading);
    }

    /// Adds a lane, unless it is empty. Later bars cover earlier ones.
    pub(super) fn lane(&mut self, class: &str, name: &str, bars: impl IntoIterator<Item = Bar>) {
        let bars: String = bars.into_iter().map(|bar| self.bar(&bar)).collect();
        if bars.is_empty() {
            return;
        }
        if let Some(heading) = self.heading.take() {
            self.lanes += &format!("<h3>{heading}</h3>\n");
        }
        let name = escape(name);
        self.lanes +=
            &format!("<div class=\"lane {class}\"><b title=\"{name}\">{name}</b><div>{bars}</div></div>\n");
    }

    fn percent(&self, at: u64) -> f64 {
        100.0 * length(&(self.span.start..at.min(self.span.end))) as f64 / length(&self.span).max(1) as f64
    }

    fn bar(&self, bar: &Bar) -> String {
        let Bar { class, time, .. } = bar;
        if time.end < self.span.start || time.start > self.span.end {
            return String::new();
        }
        let left = self.percent(time.start);
        let mut style = format!("left:{left:.3}%;width:{:.3}%", (self.percent(time.end) - left).max(0.0));
        if let Some(height) = bar.height {
            style += &format!(";height:{:.0}%", 100.0 * height);
        }
        let text = escape(&bar.text);
        let title = format!("{text} ({} to {})", seconds(time.start), seconds(time.end.min(self.span.end)));
        let label = if bar.is_labeled { format!("<span>{text}</span>") } else { String::new() };
        format!("<i class=\"{class}\" style=\"{style}\" title=\"{title}\">{label}</i>")
    }

    /// Returns the chart with its axis and legend, and with `backdrop` behind all lanes.
    pub(super) fn finish(self, backdrop: &[Bar]) -> String {
        let mut behind: String = backdrop.iter().map(|bar| self.bar(bar)).collect();
        let mut steps = (0..19).flat_map(|power| [1, 2, 5].map(|digit| digit * 10_u64.pow(power)));
        let step = steps.find(|step| length(&self.span) / step < TICKS_MAX).unwrap_or(u64::MAX);
        for at in (self.span.start.div_ceil(step)..=self.span.end / step).map(|tick| tick * step) {
            behind +=
                &format!("<u style=\"left:{:.3}%\"><span>{} s</span></u>", self.percent(at), at as f64 / 1e9);
        }
        let chart =
            format!("<div class=\"chart\"><div class=\"backdrop\">{behind}</div>\n{}</div>", self.lanes);
        let legend: String = LEGEND
            .iter()
            .filter(|(class, _)| chart.contains(&format!("<i class=\"{class}")))
            .map(|(class, text)| format!("<span class=\"{class}\">{text}</span>"))
            .collect();
        format!("{chart}<p class=\"legend\">{legend}</p>")
    }
}
