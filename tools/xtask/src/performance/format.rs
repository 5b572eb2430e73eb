//! Numbers and tables as the manual writes them.

/// The cell of a figure that was not measured.
pub(super) const ABSENT: &str = "–";

/// Rounds a number, and separates its thousands.
pub(super) fn whole(number: impl Into<f64>) -> String {
    let number: f64 = number.into();
    let mut text = format!("{number:.0}");
    let mut position = text.len();
    while position > 3 {
        position -= 3;
        text.insert(position, ',');
    }
    text
}

/// Rounds a measurement to two significant digits, and at most one decimal. Repeated runs differ by more than that.
pub(super) fn measured(number: f64) -> String {
    if number < 9.95 {
        return format!("{number:.1}");
    }

    let step = 10_f64.powf(number.log10().floor() - 1.0).max(1.0);
    whole((number / step).round() * step)
}

/// Rounds a ratio to one decimal, or to two if one would leave nothing.
pub(super) fn factor(ratio: f64) -> String {
    if ratio < 0.095 { format!("{ratio:.2}") } else { format!("{ratio:.1}") }
}

/// Returns true if a ratio is too near 1 to count as a win or a loss.
pub(super) fn is_tie(ratio: f64) -> bool {
    factor(ratio) == "1.0"
}

/// Writes a ratio, in bold if Plinth loses.
pub(super) fn ratio(ratio: f64, is_loss: bool) -> String {
    if ratio.is_nan() {
        return ABSENT.to_owned();
    }
    if is_loss && !is_tie(ratio) { format!("**{}**", factor(ratio)) } else { factor(ratio) }
}

/// Returns the mark of a figure that is not valid. [`table`] explains it.
pub(super) fn mark(is_valid: bool) -> &'static str {
    if is_valid { "" } else { " †" }
}

/// Capitalises Plinth's name in a label from the results file.
pub(super) fn label(text: &str) -> String {
    text.replace("plinth", "Plinth")
}

/// Explains the notation of [`Samples`](super::samples::Samples).
pub(super) fn spread(runs: u32) -> String {
    format!(
        "Each figure is the median of {runs} runs, with the lowest and the highest in parentheses."
    )
}

/// Writes a table without the columns in which nothing was measured.
pub(super) fn table<const N: usize>(
    head: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let rows: Vec<[String; N]> = rows.into_iter().collect();
    let has_figures =
        |column: &usize| rows.iter().any(|row| !["", ABSENT].contains(&row[*column].as_str()));
    let columns: Vec<usize> = (0..N).filter(has_figures).collect();
    let line = |cells: [&str; N]| {
        let kept: Vec<&str> = columns.iter().map(|column| cells[*column]).collect();
        format!("| {} |", kept.join(" | "))
    };

    let mut text = format!("{}\n{}|", line(head), "|---".repeat(columns.len()));
    for row in &rows {
        text += &format!("\n{}", line(row.each_ref().map(String::as_str)));
    }
    if text.contains('†') {
        text += "\n\n† A request failed, or the system was not seen to keep up with the load.";
    }
    text
}
