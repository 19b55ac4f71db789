//! Collects the results of all services, and prints medians, ranges and ratios.

#![allow(dead_code, unreachable_pub)]

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use serde_json::{Value, json};

/// The service with which the others are compared.
const OURS: &str = "Jabiru";

/// The name of the column with the ratios.
const RATIOS: &str = "Jabiru to the others";

/// How often each measurement is repeated, if `JABIRU_RUNS` is not set.
const RUNS: usize = 5;

/// How often each measurement is repeated.
pub fn runs() -> usize {
    std::env::var("JABIRU_RUNS").map_or(RUNS, |text| text.parse().expect("JABIRU_RUNS is a number"))
}

/// The name of a service, and its figures from all runs.
type Column = (String, Vec<f64>);

/// The results: a row for each measurement, in the order of the measurements.
#[derive(Debug, Default)]
pub struct Table {
    rows: Vec<(String, Vec<Column>)>,
    faults: Vec<String>,
}

impl Table {
    /// Adds a figure of a service, or a list with one for each run, to a row. The row is created if it
    /// does not exist.
    pub fn add(&mut self, row: &str, service: &str, figure: &Value) {
        if let Some(figures) = figure.as_array() {
            return figures.iter().for_each(|figure| self.add(row, service, figure));
        }
        let figure = figure.as_f64().expect("a figure");
        let at = self.rows.iter().position(|(name, _)| name == row).unwrap_or_else(|| {
            self.rows.push((row.to_owned(), Vec::new()));
            self.rows.len() - 1
        });
        let columns = &mut self.rows[at].1;
        match columns.iter_mut().find(|(name, _)| name == service) {
            Some((_, figures)) => figures.push(figure),
            None => columns.push((service.to_owned(), vec![figure])),
        }
    }

    /// Adds the kernel's share of the CPU time in the `results` of a load.
    pub fn add_kernel_share(&mut self, load: &str, service: &str, results: &Value) {
        self.add(&format!("{load}, percent in the kernel"), service, &results["kernel_percent"]);
    }

    /// Adds a row with the figures of one row divided by those of another, run by run.
    pub fn add_ratios(&mut self, row: &str, dividend: &str, divisor: &str) {
        let [dividends, divisors] = [dividend, divisor].map(|wanted| {
            self.rows.iter().find(|(name, _)| name == wanted).expect("a row").1.clone()
        });
        let divisors = BTreeMap::from_iter(divisors);
        for (service, figures) in dividends {
            for (figure, divisor) in figures.iter().zip(&divisors[&service]) {
                self.add(row, &service, &(figure / divisor).into());
            }
        }
    }

    /// Checks that no message was lost, returned as an error, duplicated or out of order. If any
    /// was, this is printed below the table.
    pub fn check_delivery(&mut self, service: &str, results: &Value) {
        for what in ["lost", "bounced", "doubled", "texts_after_carbon", "overtaken"] {
            if results[what].as_u64().is_some_and(|count| count > 0) {
                self.faults.push(format!("{service}: {} {what}", results[what]));
            }
        }
    }

    /// Adds a line that is printed below the table.
    pub fn note(&mut self, line: String) {
        self.faults.push(line);
    }

    /// Writes all figures to a JSON file.
    pub fn save(&self, path: &Path) {
        let rows: BTreeMap<&str, BTreeMap<&str, &Vec<f64>>> = self
            .rows
            .iter()
            .map(|(name, columns)| {
                let columns = columns.iter().map(|(name, figures)| (name.as_str(), figures));
                (name.as_str(), columns.collect())
            })
            .collect();
        let text = json!({ "figures": rows, "faults": self.faults }).to_string();
        std::fs::write(path, text).expect("writable");
    }
}

impl fmt::Display for Table {
    /// Writes a Markdown table, with a column for each service.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut names: Vec<&str> = Vec::new();
        for (service, _) in self.rows.iter().flat_map(|(_, columns)| columns) {
            if !names.contains(&service.as_str()) {
                names.push(service);
            }
        }
        if names.len() > 1 {
            names.push(RATIOS);
        }
        writeln!(f, "| | {} |\n|{}", names.join(" | "), "---|".repeat(names.len() + 1))?;
        for (row, columns) in &self.rows {
            let cell = |name: &&str| match columns.iter().find(|(service, _)| service == name) {
                Some((_, figures)) => summary(figures),
                None if *name == RATIOS => ratios(columns),
                None => String::new(),
            };
            let cells: Vec<String> = names.iter().map(cell).collect();
            writeln!(f, "| {row} | {} |", cells.join(" | "))?;
        }
        for fault in &self.faults {
            writeln!(f, "{fault}")?;
        }
        Ok(())
    }
}

/// The median, and the range if there are several figures.
fn summary(figures: &[f64]) -> String {
    let median_text = format_figure(median(figures));
    match figures {
        [_] => median_text,
        _ => {
            let (low, high) = range(figures);
            format!("{median_text} ({} to {})", format_figure(low), format_figure(high))
        }
    }
}

/// The median of Jabiru divided by that of each other service.
fn ratios(columns: &[Column]) -> String {
    let Some((_, ours)) = columns.iter().find(|(name, _)| name == OURS) else {
        return String::new();
    };
    let others = columns.iter().filter(|(name, _)| name != OURS).map(|(_, all)| median(all));
    let ratios: Vec<String> = others
        .filter(|other| *other > 0.0)
        .map(|other| format_figure(median(ours) / other))
        .collect();
    ratios.join(", ")
}

fn median(figures: &[f64]) -> f64 {
    let mut sorted = figures.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted.get(sorted.len() / 2).copied().unwrap_or(f64::NAN)
}

fn range(figures: &[f64]) -> (f64, f64) {
    let fold = |pick: fn(f64, f64) -> f64, start| figures.iter().copied().fold(start, pick);
    (fold(f64::min, f64::INFINITY), fold(f64::max, f64::NEG_INFINITY))
}

/// Formats a figure with three significant digits, and with commas between thousands. Figures below
/// 10 have two decimals.
fn format_figure(figure: f64) -> String {
    match figure {
        ..10.0 => format!("{figure:.2}"),
        ..100.0 => format!("{figure:.1}"),
        _ => {
            let scale = 10f64.powf(figure.log10().floor() - 2.0);
            let digits = format!("{:.0}", (figure / scale).round() * scale);
            let groups = digits.as_bytes().rchunks(3).rev().map(String::from_utf8_lossy);
            groups.collect::<Vec<_>>().join(",")
        }
    }
}
