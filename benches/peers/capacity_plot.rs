//! Draws the delay of texts against the load, for the part `capacity`.

use std::path::Path;

use plotters::prelude::*;

use crate::capacity::P99_MILLIS_MAX;

/// They differ also for people with red-green colour blindness.
const COLOURS: [RGBColor; 4] =
    [RGBColor(0, 114, 178), RGBColor(213, 94, 0), RGBColor(0, 158, 115), RGBColor(204, 121, 167)];

const FONT: (&str, u32) = ("sans-serif", 16);

/// The runs of one service.
pub struct Curve {
    name: &'static str,
    /// The load in devices and the p99 in milliseconds, in the order of the load.
    points: Vec<(f64, f64)>,
}

impl Curve {
    pub fn new(name: &'static str, mut points: Vec<(f64, f64)>) -> Curve {
        // the scale is logarithmic, and begins at 1
        points.iter_mut().for_each(|(_, delay)| *delay = delay.max(1.0));
        points.sort_by(|(one, _), (other, _)| one.total_cmp(other));
        Curve { name, points }
    }
}

/// Writes an SVG file.
pub fn draw(path: &Path, curves: &[Curve]) -> anyhow::Result<()> {
    let points = || curves.iter().flat_map(|curve| &curve.points);
    let load_max = 1.05 * points().map(|(load, _)| *load).fold(1.0, f64::max);
    let delay_max = 2.0 * points().map(|(_, delay)| *delay).fold(P99_MILLIS_MAX, f64::max);
    let page = SVGBackend::new(path, (760, 420)).into_drawing_area();
    page.fill(&WHITE)?;
    let mut chart = ChartBuilder::on(&page)
        .margin(20)
        .x_label_area_size(50)
        .y_label_area_size(60)
        .build_cartesian_2d(0.0..load_max, (1.0..delay_max).log_scale())?;
    chart
        .configure_mesh()
        .light_line_style(TRANSPARENT)
        .label_style(FONT)
        .x_desc("traffic of so many thousand devices; three nodes share one core")
        .x_label_formatter(&|load| format!("{:.0}", load / 1_000.0))
        .y_desc("delay of a text, p99 in ms")
        .y_label_formatter(&|delay| format!("{delay:.0}"))
        .draw()?;
    let limit = [(0.0, P99_MILLIS_MAX), (load_max, P99_MILLIS_MAX)];
    let mut add_line = |name: &str, points: &[(f64, f64)], style: ShapeStyle, point_size| {
        let line = LineSeries::new(points.iter().copied(), style).point_size(point_size);
        let sample = move |(x, y)| PathElement::new([(x, y), (x + 20, y)], style);
        chart.draw_series(line).map(|series| {
            series.label(name).legend(sample);
        })
    };
    for (curve, colour) in curves.iter().zip(COLOURS.iter().cycle()) {
        add_line(curve.name, &curve.points, colour.filled().stroke_width(2), 3)?;
    }
    add_line(&format!("limit: {P99_MILLIS_MAX} ms"), &limit, BLACK.stroke_width(1), 0)?;
    chart
        .configure_series_labels()
        .position(SeriesLabelPosition::LowerRight)
        .label_font(FONT)
        .background_style(WHITE)
        .draw()?;
    Ok(page.present()?)
}
