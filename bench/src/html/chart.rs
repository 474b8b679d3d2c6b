//! The SVG chart of p99 latency against offered load. Both axes are logarithmic.

use std::fmt::{self, Write};

use super::{WIDTH, color, escape};
use crate::ratio::median;
use crate::table::percentile;

const HEIGHT: f64 = 420.0;
/// The edges of the plot area. The margins hold the legend and the axes' labels.
const LEFT: f64 = 64.0;
const RIGHT: f64 = WIDTH - 24.0;
const TOP: f64 = 32.0;
const BOTTOM: f64 = HEIGHT - 44.0;
const LEGEND_ENTRY: f64 = 120.0;
/// The factor by which an axis extends beyond its data. It leaves even a single point a tick.
const PADDING: f64 = 1.6;

/// One system's results, by ascending rate.
pub(crate) struct Curve<'a> {
    pub(crate) system: &'a str,
    pub(crate) is_peer: bool,
    pub(crate) points: Vec<Point>,
}

/// The results at one offered rate.
pub(crate) struct Point {
    pub(crate) rate: f64,
    /// The p99 latency of each run, in milliseconds. All are positive.
    pub(crate) runs: Vec<f64>,
    pub(crate) is_flawed: bool,
}

/// Maps values to pixels.
struct Axis {
    least: f64,
    most: f64,
    start: f64,
    end: f64,
}

impl Axis {
    fn covering(values: &[f64], start: f64, end: f64) -> Axis {
        Axis { least: percentile(values, 0.0) / PADDING, most: percentile(values, 1.0) * PADDING, start, end }
    }

    fn position(&self, value: f64) -> f64 {
        (self.start + (self.end - self.start) * (value / self.least).log(self.most / self.least)).round()
    }

    /// Returns the values of the series 1, 2, 5, 10 that are on the axis.
    fn ticks(&self) -> Vec<f64> {
        let all = (0..10).flat_map(|power| [1.0, 2.0, 5.0].map(|step| step * 10_f64.powi(power) / 1e3));
        all.filter(|tick| (self.least..=self.most).contains(tick)).collect()
    }
}

/// Draws the curves and a line at the latency objective. Draws nothing if there are no points.
pub(crate) fn draw(html: &mut String, curves: &[Curve<'_>], objective_ms: f64) -> fmt::Result {
    let (mut rates, mut latencies) = (Vec::new(), vec![objective_ms]);
    for point in curves.iter().flat_map(|curve| &curve.points) {
        rates.push(point.rate);
        latencies.extend(&point.runs);
    }
    if rates.is_empty() {
        return Ok(());
    }
    let x = Axis::covering(&rates, LEFT, RIGHT);
    let y = Axis::covering(&latencies, BOTTOM, TOP);
    let title = "p99 latency against offered load";
    write!(html, "<h2>{title}</h2>")?;
    write!(html, "<svg width={WIDTH} height={HEIGHT} font-size=12 role=img aria-label='{title}'>")?;
    draw_axes(html, &x, &y)?;
    let level = y.position(objective_ms);
    write!(html, "<path d='M{LEFT} {level}H{RIGHT}' stroke='#b3261e' stroke-dasharray='5 4'/>")?;
    write!(html, "<text x={LEFT} y={level} dx=4 dy=-4 fill='#b3261e'>objective</text>")?;
    for (index, curve) in curves.iter().enumerate() {
        let legend = LEFT + LEGEND_ENTRY * index as f64;
        write!(html, "<text x={legend} y=16 dx=30>{}</text>", escape(curve.system))?;
        write!(html, "<g stroke='{0}' fill='{0}' stroke-width=2>", color(curve.is_peer))?;
        write!(html, "<path d='M{legend} 12h24'/>")?;
        draw_points(html, &curve.points, &x, &y)?;
        html.push_str("</g>");
    }
    html.push_str(
        "</svg><p>Lower and further right is better. Points are medians, and vertical lines the range of ",
    );
    html.push_str("the runs. A hollow point has a note in the table.</p>");
    Ok(())
}

fn draw_axes(html: &mut String, x: &Axis, y: &Axis) -> fmt::Result {
    for tick in x.ticks() {
        let at = x.position(tick);
        write!(html, "<path d='M{at} {TOP}V{BOTTOM}' stroke='#eee'/>")?;
        write!(html, "<text x={at} y={BOTTOM} dy=16 text-anchor=middle>{tick}</text>")?;
    }
    for tick in y.ticks() {
        let at = y.position(tick);
        write!(html, "<path d='M{LEFT} {at}H{RIGHT}' stroke='#eee'/>")?;
        write!(html, "<text x={LEFT} y={at} dx=-6 dy=4 text-anchor=end>{tick}</text>")?;
    }
    write!(html, "<path d='M{LEFT} {TOP}V{BOTTOM}H{RIGHT}' stroke='#222' fill='none'/>")?;
    let center = LEFT.midpoint(RIGHT);
    write!(
        html,
        "<text x={center} y={HEIGHT} dy=-6 text-anchor=middle>offered operations per second</text>"
    )?;
    let middle = TOP.midpoint(BOTTOM);
    write!(html, "<text transform='translate(12 {middle}) rotate(-90)' text-anchor=middle>p99 in ms</text>")
}

fn draw_points(html: &mut String, points: &[Point], x: &Axis, y: &Axis) -> fmt::Result {
    let (mut line, mut marks) = (String::new(), String::new());
    for point in points {
        let at = x.position(point.rate);
        let level = y.position(median(&point.runs));
        let [low, high] = [0.0, 1.0].map(|share| y.position(percentile(&point.runs, share)));
        let fill = if point.is_flawed { "#fff" } else { "inherit" };
        write!(line, "{at},{level} ")?;
        write!(marks, "<path d='M{at} {low}V{high}' stroke-width='1'/>")?;
        write!(marks, "<circle cx={at} cy={level} r=4 fill='{fill}'/>")?;
    }
    write!(html, "<polyline points='{line}' fill='none'/>{marks}")
}
