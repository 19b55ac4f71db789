//! Results, as text or as one line of JSON.

use serde_json::{Map, Value};

/// Results of a measurement, in the order in which they are printed.
#[derive(Debug, Default)]
pub struct Report {
    lines: Vec<(&'static str, Value)>,
}

impl Report {
    /// Adds a figure, rounded to three digits or more.
    pub fn figure(&mut self, name: &'static str, figure: f64) {
        self.lines.push((name, Value::from(round(figure))));
    }

    /// Adds a figure that was measured several times.
    pub fn figures(&mut self, name: &'static str, figures: &[f64]) {
        self.lines.push((name, figures.iter().copied().map(round).collect()));
    }

    /// Adds the figure of a further round to those of this name.
    pub fn push(&mut self, name: &'static str, figure: f64) {
        match self.lines.iter_mut().find(|(known, _)| *known == name) {
            Some((_, Value::Array(figures))) => figures.push(Value::from(round(figure))),
            _ => self.figures(name, &[figure]),
        }
    }

    /// Adds a count.
    pub fn count(&mut self, name: &'static str, count: u64) {
        self.lines.push((name, Value::from(count)));
    }

    /// Prints the results.
    pub fn print(self, as_json: bool) {
        if as_json {
            let map: Map<String, Value> =
                self.lines.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
            println!("{}", Value::Object(map));
            return;
        }
        let width = self.lines.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
        for (name, value) in self.lines {
            println!("{:width$}  {value}", name.replace('_', " "));
        }
    }
}

fn round(figure: f64) -> f64 {
    let digits = match figure.abs() {
        figure if figure >= 1_000.0 => 0,
        figure if figure >= 10.0 => 1,
        _ => 3,
    };
    let scale = 10f64.powi(digits);
    (figure * scale).round() / scale
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_collects_the_figures_of_rounds() {
        let mut report = Report::default();
        for (name, figure) in [("a", 1.0), ("b", 2.0), ("a", 3.0)] {
            report.push(name, figure);
        }
        assert_eq!(
            report.lines,
            [("a", Value::from(vec![1.0, 3.0])), ("b", Value::from(vec![2.0]))]
        );
    }
}
