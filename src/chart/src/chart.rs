//! [`Chart`]: a plot with annotations above it, and a legend below it.
//!
//! All lengths are in pixels. The top of the plot is at 0, so annotations have negative vertical positions.

use std::fmt::Write as _;
use std::ops::Range;

use crate::{Axis, escape};

/// The room left of the plot, for the labels of the vertical axis.
const LEFT_MARGIN: f64 = 70.0;
/// The room right of the plot, for the last label of the horizontal axis.
const RIGHT_MARGIN: f64 = 32.0;
/// The height of a row of text.
const ROW_HEIGHT: f64 = 17.0;
/// The mean width of a character, in a font of 12 pixels.
const CHARACTER_WIDTH: f64 = 6.4;
/// The maximum number of rows for the labels of annotations. More rows would dwarf the plot.
const MAX_ANNOTATION_ROWS: usize = 4;
/// The smallest height of a part of a bar. A single error among thousands of operations must still be visible.
const MIN_BAR_HEIGHT: f64 = 2.0;

/// A marked moment or period on the horizontal axis of a chart.
#[derive(Clone, Copy, Debug)]
pub struct Annotation<'a> {
    /// The value on the horizontal axis at which the annotation begins.
    pub from: f64,
    /// The end of the period; `None` for a moment.
    pub until: Option<f64>,
    /// The short text above the plot, which is left out if no row has room.
    pub label: &'a str,
    /// The text that appears under the pointer.
    pub tooltip: &'a str,
}

/// A finished chart, to be placed in an `svg` element.
#[derive(Clone, Debug)]
pub struct Drawing {
    /// An SVG group whose top left corner is at the origin.
    pub markup: String,
    /// The height of the drawing, in pixels.
    pub height: f64,
}

/// A chart that is being drawn. Later marks cover earlier marks.
#[derive(Debug)]
pub struct Chart {
    width: f64,
    plot_height: f64,
    horizontal: Axis,
    vertical: Axis,
    marks: String,
    annotations: String,
    /// For each row above the plot, the horizontal pixel ranges that labels already occupy.
    annotation_rows: [Vec<Range<f64>>; MAX_ANNOTATION_ROWS],
    /// The CSS class and the name of each series.
    legend: Vec<(String, String)>,
}

impl Chart {
    /// An empty chart. `width` includes the margins, and `plot_height` is the length of the vertical axis, in pixels.
    pub fn new(width: f64, plot_height: f64, horizontal: Axis, vertical: Axis) -> Self {
        Self {
            width,
            plot_height,
            horizontal,
            vertical,
            marks: String::new(),
            annotations: String::new(),
            annotation_rows: Default::default(),
            legend: Vec::new(),
        }
    }

    /// Lists the series with this class in the legend.
    pub fn name_series(&mut self, class: &str, name: &str) {
        self.legend.push((class.to_owned(), name.to_owned()));
    }

    /// Draws a line through points. A missing point leaves a gap. A point without neighbours is drawn as a dot.
    pub fn line(&mut self, class: &str, points: impl IntoIterator<Item = Option<(f64, f64)>>) {
        let mut path = String::new();
        let points: Vec<_> = points.into_iter().collect();
        for stretch in points.split(Option::is_none) {
            if let [Some((x, y))] = *stretch {
                self.dot(class, x, y);
                continue;
            }
            for (index, &(x, y)) in stretch.iter().flatten().enumerate() {
                let command = if index == 0 { 'M' } else { 'L' };
                let _ = write!(path, "{command}{:.1} {:.1}", self.x(x), self.y(y));
            }
        }
        let _ = writeln!(self.marks, "<path class='curve {class}' d='{path}'/>");
    }

    /// Draws a dot at a point.
    pub fn dot(&mut self, class: &str, x: f64, y: f64) {
        let x = self.x(x);
        let y = self.y(y);
        let _ = writeln!(self.marks, "<circle class='{class}' cx='{x:.1}' cy='{y:.1}' r='3'/>");
    }

    /// Draws a stacked bar from the bottom up. Each part has a class and a value. The vertical axis must be linear.
    pub fn bar<'a>(&mut self, across: Range<f64>, parts: impl IntoIterator<Item = (&'a str, f64)>) {
        let x = self.x(across.start);
        let width = self.x(across.end) - x;
        let mut y = self.plot_height;
        for (class, value) in parts.into_iter().filter(|(_, value)| *value > 0.0) {
            let height = (self.plot_height - self.y(value)).max(MIN_BAR_HEIGHT);
            y -= height;
            let _ = writeln!(
                self.marks,
                "<rect class='{class}' x='{x:.1}' y='{y:.1}' width='{width:.1}' height='{height:.1}'/>"
            );
        }
    }

    /// Shades a period or marks a moment, behind all other marks.
    pub fn annotate(&mut self, annotation: &Annotation<'_>) {
        let from = self.x(annotation.from);
        let until = self.x(annotation.until.unwrap_or(annotation.from));
        let label_width = text_width(annotation.label) + 8.0;
        let left = from.min(self.width - label_width);
        let row = self.take_row(left..until.max(left + label_width));
        let top = row.map_or(0.0, |row| -ROW_HEIGHT * (row + 1) as f64 - 4.0);
        let height = self.plot_height - top;

        let out = &mut self.annotations;
        let _ = write!(out, "<g><title>{}</title>", escape(annotation.tooltip));
        let _ = if annotation.until.is_some() {
            let width = (until - from).max(1.5);
            write!(out, "<rect class='fault' x='{from:.1}' y='{top}' width='{width:.1}' height='{height}'/>")
        } else {
            // The line skips the rows between its label and the plot, which contain other labels.
            let beside_label = if row.is_some() { ROW_HEIGHT } else { 0.0 };
            let bottom = self.plot_height;
            write!(out, "<path class='moment' d='M{from:.1} {top}v{beside_label}M{from:.1} 0V{bottom}'/>")
        };
        if row.is_some() {
            write_text(out, "fact", left + 4.0, top + 13.0, annotation.label);
        }
        out.push_str("</g>\n");
    }

    /// Adds the axes and the legend, and returns the drawing.
    pub fn finish(self) -> Drawing {
        let used_rows = self.annotation_rows.iter().filter(|row| !row.is_empty()).count();
        let top = 10.0 + used_rows as f64 * ROW_HEIGHT;
        let mut markup = format!("<g transform='translate(0 {top})'>\n{}", self.annotations);
        self.write_axes(&mut markup);
        markup.push_str(&self.marks);
        let bottom = self.write_legend(&mut markup);
        markup.push_str("</g>\n");
        Drawing { markup, height: top + bottom }
    }

    fn x(&self, value: f64) -> f64 {
        LEFT_MARGIN + (self.width - LEFT_MARGIN - RIGHT_MARGIN) * self.horizontal.share(value)
    }

    fn y(&self, value: f64) -> f64 {
        self.plot_height * (1.0 - self.vertical.share(value))
    }

    /// Reserves the horizontal range `stretch` for a label, in the lowest annotation row where it is free. Returns the
    /// row's number, or `None` if no row has room.
    fn take_row(&mut self, stretch: Range<f64>) -> Option<usize> {
        let is_apart = |taken: &Range<f64>| taken.end <= stretch.start || stretch.end <= taken.start;
        let row = self.annotation_rows.iter().position(|row| row.iter().all(is_apart))?;
        self.annotation_rows[row].push(stretch);
        Some(row)
    }

    fn write_axes(&self, out: &mut String) {
        let right = self.width - RIGHT_MARGIN;
        let bottom = self.plot_height;
        for tick in &self.vertical.ticks {
            let y = self.y(tick.value);
            let _ = write!(out, "<path class='grid' d='M{LEFT_MARGIN} {y:.1}H{right}'/>");
            write_text(out, "end", LEFT_MARGIN - 8.0, y + 4.0, &tick.label);
        }
        for tick in &self.horizontal.ticks {
            let x = self.x(tick.value);
            let _ = write!(out, "<path class='axis' d='M{x:.1} {bottom}v5'/>");
            write_text(out, "middle", x, bottom + 19.0, &tick.label);
        }
        let _ = writeln!(out, "<path class='axis' d='M{LEFT_MARGIN} {bottom}H{right}'/>");
    }

    /// Writes the legend in as many rows as it needs, and returns the position of its lower edge.
    fn write_legend(&self, out: &mut String) -> f64 {
        let mut x = LEFT_MARGIN;
        let mut y = self.plot_height + 38.0;
        for (class, name) in &self.legend {
            let width = text_width(name) + 30.0;
            if x > LEFT_MARGIN && x + width > self.width {
                x = LEFT_MARGIN;
                y += ROW_HEIGHT;
            }
            let _ = write!(out, "<circle class='{class}' cx='{:.1}' cy='{y}' r='5'/>", x + 5.0);
            write_text(out, "legend", x + 15.0, y + 4.0, name);
            x += width;
        }
        y + 12.0
    }
}

fn text_width(text: &str) -> f64 {
    CHARACTER_WIDTH * text.chars().count() as f64
}

fn write_text(out: &mut String, class: &str, x: f64, y: f64, text: &str) {
    let _ = writeln!(out, "<text class='{class}' x='{x:.1}' y='{y:.1}'>{}</text>", escape(text));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A chart whose plot has 100 by 100 pixels.
    fn chart() -> Chart {
        let horizontal = Axis::linear(10.0, Vec::new());
        let vertical = Axis::logarithmic(1.0..100.0, Vec::new());
        Chart::new(LEFT_MARGIN + 100.0 + RIGHT_MARGIN, 100.0, horizontal, vertical)
    }

    #[test]
    fn a_line_has_gaps_and_stays_within_the_plot() {
        let mut chart = chart();
        chart.line("a", [Some((0.0, 0.0)), Some((5.0, 10.0)), None, Some((10.0, 1e9))]);
        let markup = chart.finish().markup;
        assert!(markup.contains("d='M70.0 100.0L120.0 50.0'"), "{markup}");
        assert!(markup.contains("<circle class='a' cx='170.0' cy='0.0'"), "{markup}");
    }

    #[test]
    fn the_line_of_a_moment_skips_lower_labels() {
        let mut chart = chart();
        for from in [1.0, 2.0] {
            chart.annotate(&Annotation { from, until: None, label: "short", tooltip: "long" });
        }
        let markup = chart.finish().markup;
        assert!(markup.contains("d='M90.0 -38v17M90.0 0V100'"), "{markup}");
    }

    #[test]
    fn an_annotation_without_room_keeps_only_its_tooltip() {
        let mut chart = chart();
        for _ in 0..=MAX_ANNOTATION_ROWS {
            chart.annotate(&Annotation { from: 1.0, until: None, label: "short", tooltip: "long" });
        }
        let markup = chart.finish().markup;
        assert_eq!(markup.matches(">short<").count(), MAX_ANNOTATION_ROWS);
        assert_eq!(markup.matches(">long<").count(), MAX_ANNOTATION_ROWS + 1);
    }
}
