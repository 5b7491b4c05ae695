//! The plots: one panel per load, one bar per system and figure, as SVG.

use crate::load::DISK_LOADS;
use crate::row::Row;
use crate::targets::Figure;
use anyhow::{Result, anyhow};
use plotters::coord::Shift;
use plotters::prelude::{
    BLACK, DrawingArea, IntoDrawingArea, IntoFont, RGBColor, Rectangle, SVGBackend, Text, WHITE,
};
use plotters::style::Color;
use std::path::Path;

const SIZE: (u32, u32) = (1200, 760);
/// Where bars begin, after the names.
const LEFT: i32 = 150;
/// Room for the figure behind a bar.
const RIGHT: i32 = 90;
const TOP: i32 = 34;
const COLORS: [RGBColor; 3] =
    [RGBColor(31, 119, 180), RGBColor(255, 127, 14), RGBColor(214, 39, 40)];

#[derive(Debug, Clone, Copy)]
struct Plot {
    file: &'static str,
    title: &'static str,
    figures: &'static [Figure],
    /// For figures that differ by orders of magnitude.
    logarithmic: bool,
}

const PLOTS: [Plot; 3] = [
    Plot {
        file: "iops.svg",
        title: "IOPS (more is better)",
        figures: &[Figure::Iops],
        logarithmic: false,
    },
    Plot {
        file: "latency.svg",
        title: "Latency, us: p50, p99, p99.9 (logarithmic, less is better)",
        figures: &[Figure::P50, Figure::P99, Figure::P999],
        logarithmic: true,
    },
    Plot {
        file: "cpu.svg",
        title: "CPU of all processes, us per IO (less is better)",
        figures: &[Figure::Cpu],
        logarithmic: false,
    },
];

/// The plots of what `make bench-scale` measures.
const SCALE_PLOTS: [Plot; 2] =
    [Plot { file: "scale-iops.svg", ..PLOTS[0] }, Plot { file: "scale-cpu.svg", ..PLOTS[2] }];

/// A part of a plot: rows with their names.
#[derive(Debug, Clone)]
pub(crate) struct Panel<'a> {
    /// The load, or the parameter that varies.
    pub(crate) title: String,
    /// From top to bottom.
    pub(crate) bars: Vec<(String, &'a Row)>,
}

/// Writes all plots into `folder`, a panel for each load.
pub(crate) fn write(folder: &Path, rows: &[Row]) -> Result<()> {
    let of = |load: &str| {
        rows.iter().filter(|row| row.load == load).map(|row| (row.system.clone(), row)).collect()
    };
    let panels = DISK_LOADS.map(|load| Panel { title: load.name.to_owned(), bars: of(load.name) });
    write_all(folder, &PLOTS, &panels)
}

/// Writes the plots of `make bench-scale`: the panels in two lines.
pub(crate) fn write_scale(folder: &Path, panels: &[Panel<'_>]) -> Result<()> {
    write_all(folder, &SCALE_PLOTS, panels)
}

fn write_all(folder: &Path, plots: &[Plot], panels: &[Panel<'_>]) -> Result<()> {
    std::fs::create_dir_all(folder)?;
    for plot in plots {
        draw(&folder.join(plot.file), plot, panels)
            .map_err(|e| anyhow!("draw {}: {e}", plot.file))?;
    }
    Ok(())
}

type DrawResult = Result<(), Box<dyn std::error::Error>>;

fn draw(path: &Path, plot: &Plot, panels: &[Panel<'_>]) -> DrawResult {
    let root = SVGBackend::new(path, SIZE).into_drawing_area();
    root.fill(&WHITE)?;
    let root = root.titled(plot.title, ("sans-serif", 22))?;
    for (area, panel) in root.split_evenly((2, panels.len().div_ceil(2))).iter().zip(panels) {
        draw_panel(area, plot, panel)?;
    }
    root.present()?;
    Ok(())
}

fn draw_panel(
    area: &DrawingArea<SVGBackend<'_>, Shift>,
    plot: &Plot,
    Panel { title, bars: rows }: &Panel<'_>,
) -> DrawResult {
    let write = |text: &str, at: (i32, i32), size: i32| {
        area.draw(&Text::new(text.to_owned(), at, ("sans-serif", size).into_font().color(&BLACK)))
    };
    write(title, (10, 10), 16)?;
    let (width, height) = area.dim_in_pixel();
    let bars = i32::try_from(rows.len() * plot.figures.len())?.max(1);
    let pitch = ((i32::try_from(height)? - TOP - 10) / bars).clamp(5, 34);
    let room = f64::from(i32::try_from(width)? - LEFT - RIGHT);
    let values: Vec<f64> =
        rows.iter().flat_map(|(_, row)| plot.figures.iter().filter_map(|f| f.of(row))).collect();
    let font = pitch.clamp(8, 14);
    for (i, (name, row)) in rows.iter().enumerate() {
        for (k, figure) in plot.figures.iter().enumerate() {
            let y = TOP + i32::try_from(i * plot.figures.len() + k)? * pitch;
            if k == 0 {
                write(name, (10, y), 13)?;
            }
            let Some(value) = figure.of(row) else { continue };
            let end = LEFT + pixels(room * share(value, &values, plot.logarithmic));
            let bar = [(LEFT, y), (end, y + (pitch * 4 / 5).max(3))];
            area.draw(&Rectangle::new(bar, COLORS[k % COLORS.len()].filled()))?;
            write(&crate::markdown::thousands(value), (end + 4, y), font)?;
        }
    }
    Ok(())
}

/// Length of a bar, 0 to 1: of the largest value, or between a tenth of the smallest and the
/// largest on a logarithmic scale.
fn share(value: f64, all: &[f64], logarithmic: bool) -> f64 {
    let max = all.iter().copied().fold(f64::MIN_POSITIVE, f64::max);
    if !logarithmic {
        return value / max;
    }
    let floor = all.iter().copied().fold(f64::INFINITY, f64::min) / 10.0;
    (value / floor).ln() / (max / floor).ln()
}

#[allow(clippy::cast_possible_truncation)] // rounded to a pixel of a plot
fn pixels(value: f64) -> i32 {
    value.round() as i32
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::RANDWRITE_D32;

    #[test]
    fn bars_are_in_proportion() {
        assert!((share(5.0, &[5.0, 10.0], false) - 0.5).abs() < 1e-9);
        assert!((share(10.0, &[10.0, 1000.0], true) - 1.0 / 3.0).abs() < 1e-9);
        assert!((share(1000.0, &[10.0, 1000.0], true) - 1.0).abs() < 1e-9);
    }

    #[test]
    fn every_plot_names_systems_and_figures() {
        let scratch = tempfile::tempdir().expect("a folder");
        let folder = scratch.path().join("plots");
        let load = RANDWRITE_D32.name.to_owned();
        let row = Row {
            system: "some-system".to_owned(),
            load,
            iops: 1234.0,
            p50_us: 1.0,
            p99_us: 2.0,
            p999_us: 4321.0,
            cpu_us_per_io: Some(77.0),
            ..Row::default()
        };
        write(&folder, &[row]).expect("written");
        for (file, figure) in [("iops.svg", "1,234"), ("latency.svg", "4,321"), ("cpu.svg", "77")] {
            let text = std::fs::read_to_string(folder.join(file)).expect("written");
            assert!(
                text.contains("some-system")
                    && text.contains(figure)
                    && text.contains("4k-randwrite-d32"),
                "{file}"
            );
        }
    }
}
