//! Draws throughput against data size as an SVG image, from the saved figures.

use std::collections::BTreeSet;
use std::fmt::{self, Write as _};
use std::path::Path;

use plinth_load::Protocol;

use crate::figure::{self, Figure};

const CLIENTS: usize = 64;
const OPERATIONS: [&str; 2] = ["get", "put"];
const PANEL_WIDTH: f64 = 350.0;
const PANEL_HEIGHT: f64 = 230.0;
/// The space between a panel's edge and its outermost points.
const INSET: f64 = 30.0;

struct Series<'a> {
    label: String,
    colour: &'static str,
    /// Ordered by number of keys.
    points: Vec<&'a Figure>,
}

/// Writes `throughput.svg` into the output directory, if that has any figures.
pub(crate) fn write(output: &Path) -> anyhow::Result<()> {
    let mut figures = figure::read(&output.join(figure::COMPARISON))?;
    figures.extend(figure::read(&output.join(figure::LARGE))?);
    if !figures.is_empty() {
        let file = output.join("throughput.svg");
        std::fs::write(&file, draw(&figures)?)?;
        eprintln!("bench: the chart is {}", file.display());
    }
    Ok(())
}

/// The large trial is a series of its own, because it runs under a memory limit.
fn series<'a>(figures: &'a [Figure], operation: &str) -> Vec<Series<'a>> {
    let sizes: BTreeSet<u64> = figures.iter().map(|figure| figure.keys).collect();
    let select = |label, colour, kind: Protocol, memory_mib| {
        let runs =
            figures.iter().filter(|it| it.system == kind.as_str() && it.memory_mib == memory_mib);
        let at = |keys: &u64| {
            figure::median(runs.clone().filter(|it| it.row() == (*keys, operation, CLIENTS)))
        };
        Series { label, colour, points: sizes.iter().filter_map(at).collect() }
    };
    let mut all = vec![
        select("Plinth".to_owned(), "#0b5cad", Protocol::Plinth, None),
        select("etcd over gRPC".to_owned(), "#c25400", Protocol::EtcdGrpc, None),
    ];
    if let Some(mib) = figures.iter().find_map(|figure| figure.memory_mib) {
        all.push(select(
            format!("Plinth, {mib} MiB per node"),
            "#00866b",
            Protocol::Plinth,
            Some(mib),
        ));
    }
    all.retain(|series| !series.points.is_empty());
    all
}

fn draw(figures: &[Figure]) -> Result<String, fmt::Error> {
    let mut svg = String::from(
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 860 360" font-family="sans-serif" font-size="12" text-anchor="middle">
<title>Throughput against data size</title>
<rect width="860" height="360" fill="white"/>
"#,
    );
    let panels = OPERATIONS.map(|operation| series(figures, operation));
    for ((left, operation), all) in [60, 490].into_iter().zip(OPERATIONS).zip(&panels) {
        writeln!(svg, r#"<g transform="translate({left} 45)">"#)?;
        panel(&mut svg, operation, all)?;
        svg += "</g>\n";
    }
    let mut legend: Vec<_> =
        panels[0].iter().map(|series| (series.colour, format!("● {}", series.label))).collect();
    if panels.iter().flatten().flat_map(|series| &series.points).any(|point| !point.is_valid()) {
        legend.push(("black", "○ errors or growing lag".to_owned()));
    }
    for (index, (colour, label)) in legend.iter().enumerate() {
        let x = 530 + 200 * index - 100 * legend.len();
        writeln!(svg, r#"<text x="{x}" y="343" fill="{colour}">{label}</text>"#)?;
    }
    Ok(svg + "</svg>\n")
}

/// Draws one operation: keys on a logarithmic axis, the rate on a linear one from zero.
fn panel(svg: &mut String, operation: &str, all: &[Series<'_>]) -> fmt::Result {
    let points = || all.iter().flat_map(|series| &series.points);
    let sizes: BTreeSet<u64> = points().map(|point| point.keys).collect();
    let Some((&smallest, &largest)) = sizes.first().zip(sizes.last()) else { return Ok(()) };
    let decades = |keys: u64| (keys as f64 / smallest as f64).log10();
    let x = |keys| INSET + (PANEL_WIDTH - 2.0 * INSET) * decades(keys) / decades(largest).max(0.1);
    let highest = 1.08 * points().map(|point| point.per_second).fold(10.0, f64::max);
    let step = grid_step(highest);
    let lines = (highest / step).ceil();
    let y = |rate: f64| PANEL_HEIGHT * (1.0 - rate / (lines * step));

    let (middle, title) = (PANEL_WIDTH / 2.0, operation.to_uppercase());
    writeln!(
        svg,
        r#"<text x="{middle}" y="-20" font-weight="bold">{title} per second, {CLIENTS} clients</text>"#
    )?;
    writeln!(svg, r#"<text x="{middle}" y="{}">keys</text>"#, PANEL_HEIGHT + 38.0)?;
    for rate in (0..=lines as u32).map(|line| f64::from(line) * step) {
        let (y, label) = (y(rate), abbreviate(rate));
        writeln!(svg, r#"<path d="M0 {y:.1}h{PANEL_WIDTH}" stroke="gainsboro"/>"#)?;
        writeln!(svg, r#"<text x="-8" y="{y:.1}" dy="4" text-anchor="end">{label}</text>"#)?;
    }
    for keys in sizes {
        let (x, label) = (x(keys), abbreviate(keys as f64));
        writeln!(svg, r#"<text x="{x:.1}" y="{PANEL_HEIGHT}" dy="20">{label}</text>"#)?;
    }
    for Series { colour, points: own, .. } in all {
        let line: String =
            own.iter().map(|it| format!("{:.1},{:.1} ", x(it.keys), y(it.per_second))).collect();
        writeln!(
            svg,
            r#"<polyline points="{line}" fill="none" stroke="{colour}" stroke-width="2"/>"#
        )?;
        for point in own {
            // The label goes below the point if another point is just above it.
            let is_crowded = points().any(|other| {
                other.keys == point.keys
                    && (0.001..22.0).contains(&(y(point.per_second) - y(other.per_second)))
            });
            let offset = if is_crowded { 17 } else { -9 };
            let (x, y, label) = (x(point.keys), y(point.per_second), abbreviate(point.per_second));
            let fill = if point.is_valid() { colour } else { "white" };
            writeln!(
                svg,
                r#"<circle cx="{x:.1}" cy="{y:.1}" r="4" fill="{fill}" stroke="{colour}"/>"#
            )?;
            writeln!(
                svg,
                r#"<text x="{x:.1}" y="{y:.1}" dy="{offset}" fill="{colour}">{label}</text>"#
            )?;
        }
    }
    Ok(())
}

/// A round distance between grid lines, such that six at most reach `highest`.
fn grid_step(highest: f64) -> f64 {
    let unit = 10_f64.powf((highest / 6.0).log10().floor());
    let mut steps = [unit, 2.0 * unit, 5.0 * unit].into_iter();
    steps.find(|step| 6.0 * step >= highest).unwrap_or(10.0 * unit)
}

fn abbreviate(number: f64) -> String {
    match number {
        1e6.. => format!("{}M", (number / 1e5).round() / 10.0),
        1e3.. => format!("{}k", (number / 1e2).round() / 10.0),
        _ => format!("{number:.0}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_chart_shows_medians_and_keeps_the_memory_limit_apart() {
        let figure = |connections, per_second, memory_mib| Figure {
            system: "plinth".to_owned(),
            operation: "get".to_owned(),
            keys: 2_000_000,
            connections,
            per_second,
            memory_mib,
            ..Figure::default()
        };
        let mut figures =
            [31_100.0, 35_500.0, 32_200.0].map(|rate| figure(64, rate, None)).to_vec();
        figures.extend([figure(1, 900.0, None), figure(64, 17_700.0, Some(1_024))]);
        let svg = draw(&figures).expect("drawn");
        assert_eq!(svg.matches("<circle").count(), 2);
        for text in [">32.2k<", ">17.7k<", ">2M<", "1024 MiB"] {
            assert!(svg.contains(text), "{text} in {svg}");
        }
    }
}
