//! Draws figures of nodes over time, as SVG.

/// The points of one node: the seconds since the start, and the value.
pub type Line = Vec<(f64, f64)>;

const PANEL_WIDTH: f64 = 420.0;
const HEIGHT: f64 = 290.0;
/// The area inside a panel's axes.
const LEFT: f64 = 45.0;
const TOP: f64 = 35.0;
const PLOT_WIDTH: f64 = 350.0;
const PLOT_HEIGHT: f64 = 190.0;
const MAX_TICKS: f64 = 6.0;
const COLOURS: [&str; 3] = ["#0072b2", "#d55e00", "#009e73"];

/// Draws panels side by side. Each has a title, and a line for each node. `per_colour` nodes in a row share a colour.
pub fn draw(panels: &[(&str, &[Line])], per_colour: usize) -> String {
    let width = PANEL_WIDTH * panels.len() as f64;
    let mut parts = vec![
        format!(r#"<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{HEIGHT}">"#),
        r#"<rect width="100%" height="100%" fill="white"/><g font-family="sans-serif" font-size="13">"#.to_owned(),
    ];
    for (index, (title, lines)) in panels.iter().enumerate() {
        parts.push(format!(r#"<g transform="translate({} {TOP})">"#, PANEL_WIDTH * index as f64 + LEFT));
        parts.push(format!(r#"<text y="-15" font-weight="bold">{title}</text>"#));
        parts.extend(panel(lines, per_colour));
        parts.push("</g>".to_owned());
    }
    let nodes = panels.first().map_or(0, |(_, lines)| lines.len());
    for (index, colour) in COLOURS.iter().enumerate().take(nodes.div_ceil(per_colour)) {
        let (x, y, first) = (LEFT + 90.0 * index as f64, HEIGHT - 15.0, index * per_colour + 1);
        parts.push(format!(r#"<text x="{x}" y="{y}" fill="{colour}">n{first} to n{}</text>"#, first + per_colour - 1));
    }
    parts.join("\n") + "\n</g></svg>\n"
}

fn panel(lines: &[Line], per_colour: usize) -> Vec<String> {
    let (end, top) = lines.iter().flatten().fold((1.0, 1.0), |(end, top), (x, y)| (x.max(end), y.max(top)));
    let place = |(x, y): (f64, f64)| ((x / end * PLOT_WIDTH).round(), ((1.0 - y / top) * PLOT_HEIGHT).round());
    let mut parts = Vec::new();
    for value in ticks(top) {
        let (_, y) = place((0.0, value));
        parts.push(format!(r##"<path d="M0 {y}h{PLOT_WIDTH}" stroke="#ddd"/>"##));
        parts.push(format!(r#"<text x="-6" y="{}" text-anchor="end">{value}</text>"#, y + 4.0));
    }
    for seconds in ticks(end) {
        let (x, y) = place((seconds, 0.0));
        parts.push(format!(r#"<text x="{x}" y="{}" text-anchor="middle">{seconds} s</text>"#, y + 20.0));
    }
    for (index, line) in lines.iter().enumerate() {
        let points = Vec::from_iter(line.iter().map(|point| place(*point)).map(|(x, y)| format!("{x},{y}"))).join(" ");
        let colour = COLOURS[index / per_colour % COLOURS.len()];
        parts.push(format!(r#"<polyline fill="none" stroke="{colour}" stroke-width="1.5" points="{points}"/>"#));
    }
    parts
}

/// Returns round numbers from 0 to `last`.
fn ticks(last: f64) -> impl Iterator<Item = f64> {
    let mut steps = (0..).flat_map(|power| [1.0, 2.0, 5.0].map(|digit| digit * 10f64.powi(power)));
    let step = steps.find(|step| last / step < MAX_TICKS).unwrap_or(last);
    (0..).map(move |count| f64::from(count) * step).take_while(move |tick| *tick <= last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_values_reach_the_corner_of_the_panel() {
        let svg = draw(&[("bytes", &[vec![(0.0, 0.0), (120.0, 480.0)]])], 1);
        assert!(svg.contains(r#"points="0,190 350,0""#), "{svg}");
        assert_eq!(Vec::from_iter(ticks(480.0)), [0.0, 100.0, 200.0, 300.0, 400.0]);
    }
}
