//! Output: the only functions that write to stdout, and to stderr beside the log.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::io::{self, ErrorKind, IsTerminal, Write as _};
use std::sync::LazyLock;
use std::time::Duration;

use clap::ValueEnum;
use sagedb_base::logs;
use sagedb_client::ClientError;
use sagedb_types::code::Code;
use serde::Serialize;
use tracing::Level;

/// The error code of failures that no server reported.
const CODE_FAILED: &str = "failed";

/// The form of a result.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Format {
    /// For people
    Text,
    /// For scripts: the response of the HTTP API
    Json,
}

impl Format {
    /// Prints a result as JSON, or as the text that `text` makes of it.
    pub fn print<T: Serialize>(
        self,
        result: &T,
        text: impl FnOnce(&T) -> String,
    ) -> anyhow::Result<()> {
        print_line(&self.render(result, text)?)
    }

    /// A result as JSON, or as the text that `text` makes of it.
    pub(crate) fn render<T: Serialize>(
        self,
        result: &T,
        text: impl FnOnce(&T) -> String,
    ) -> anyhow::Result<String> {
        match self {
            Self::Json => Ok(serde_json::to_string(result)?),
            Self::Text => Ok(text(result).trim_end_matches('\n').to_owned()),
        }
    }
}

/// Text from users, for stdout. On a terminal, control characters are escaped, because they could
/// change what it shows.
pub(crate) fn visible(text: &[u8]) -> Cow<'_, [u8]> {
    static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());
    if *IS_TERMINAL { escaped(text).into_bytes().into() } else { text.into() }
}

/// Text with its control characters escaped.
pub fn escaped(text: &[u8]) -> String {
    let escape = |letter: char| {
        if letter.is_control() { letter.escape_default().to_string() } else { letter.into() }
    };
    String::from_utf8_lossy(text).chars().map(escape).collect()
}

/// `1 key` or `2 keys`.
pub fn key_count(count: u64) -> String {
    format!("{count} key{}", if count == 1 { "" } else { "s" })
}

/// Prints one line to stdout.
pub fn print_line(text: &str) -> anyhow::Result<()> {
    print(format!("{text}\n").as_bytes()).map(|_| ())
}

/// Prints one line of JSON to stdout.
pub fn print_json(body: &impl Serialize) -> anyhow::Result<()> {
    print_line(&serde_json::to_string(body)?)
}

/// Prints bytes to stdout. Returns `false` on a broken pipe, as in `sage scan | head`.
pub fn print(bytes: &[u8]) -> anyhow::Result<bool> {
    let mut stdout = io::stdout().lock();
    match stdout.write_all(bytes).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        written => Ok(written.map(|()| true)?),
    }
}

/// Prints a text over the last one, on a terminal. Elsewhere, it follows the last one. Returns
/// `false` on a broken pipe.
pub(crate) fn redraw(text: &str) -> anyhow::Result<bool> {
    let stdout = io::stdout();
    let text = format!("{text}\n");
    if !stdout.is_terminal() {
        return print(text.as_bytes());
    }
    let size = rustix::termios::tcgetwinsize(&stdout)?;
    let shown = fit(&text, size.ws_row.into(), size.ws_col.into());
    // To the upper left corner, and clear the rest of the screen.
    print(format!("\x1b[H\x1b[J{shown}").as_bytes())
}

/// The first lines of a text that fit on a screen. Longer lines take several rows.
fn fit(text: &str, rows: usize, columns: usize) -> String {
    let mut left = rows.saturating_sub(1);
    let lines = text.split_inclusive('\n').take_while(|line| {
        let needed = line.trim_end().chars().count().div_ceil(columns.max(1)).max(1);
        let fits = needed <= left;
        left = left.saturating_sub(needed);
        fits
    });
    lines.collect()
}

/// Prints one line about a problem to stderr, with the code and outcome of a client's error.
pub fn complain(message: &str, error: Option<&ClientError>, format: Format) {
    let message = message.lines().map(str::trim).collect::<Vec<_>>().join(" ");
    if format == Format::Text {
        let needs_token = matches!(error, Some(ClientError::Api { status: 401, .. }));
        let hint = if needs_token { "; set --token-file or SAGE_TOKEN" } else { "" };
        return logs::write_last(&logs::line(Level::ERROR, &(message + hint)));
    }

    let code = match error {
        Some(ClientError::Api { code, .. }) => code,
        Some(ClientError::OutcomeUnknown { .. }) => Code::OutcomeUnknown.as_str(),
        Some(ClientError::Connect { .. }) => "unreachable",
        Some(ClientError::Timeout { .. }) => "timeout",
        Some(ClientError::Config { .. } | ClientError::Protocol { .. }) | None => CODE_FAILED,
    };
    let mut body = serde_json::json!({"error": message, "code": code});
    if let Some(error) = error {
        body["outcome"] = serde_json::json!(error.outcome());
    }
    logs::write_last(&format!("{body}\n"));
}

/// Prints a remark to stderr, so that stdout has only the result.
pub fn remark(text: &str) {
    // A remark is not worth a failure.
    drop(writeln!(io::stderr(), "{text}"));
}

/// Whether a person can answer a question.
pub(crate) fn can_ask() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Fails unless the user answers a question with yes.
pub(crate) async fn confirm(question: String) -> anyhow::Result<()> {
    anyhow::ensure!(
        can_ask(),
        "nothing was changed; without a terminal, confirm with --yes. {question}"
    );
    let answer = tokio::task::spawn_blocking(move || {
        write!(io::stderr(), "{question} Type yes to continue: ")?;
        let mut answer = String::new();
        io::stdin().read_line(&mut answer).map(|_| answer)
    });
    anyhow::ensure!(answer.await??.trim() == "yes", "nothing was changed");
    Ok(())
}

/// Shows progress on stderr. On a terminal, each message replaces the last one.
pub(crate) fn show_progress(text: &str) {
    let mut stderr = io::stderr().lock();
    // Progress is not worth a failure.
    drop(if stderr.is_terminal() {
        write!(stderr, "\r\x1b[K{text}").and_then(|()| stderr.flush())
    } else {
        writeln!(stderr, "{text}")
    });
}

/// Removes the last progress message from a terminal.
pub fn end_progress() {
    if io::stderr().is_terminal() {
        show_progress("");
    }
}

/// How often to show progress: a log file needs fewer messages than a terminal.
pub(crate) fn progress_interval() -> Duration {
    Duration::from_secs(if io::stderr().is_terminal() { 1 } else { 5 })
}

/// clap's error message in one line, with its tip and `hint`.
pub fn usage_line(error: &clap::Error, hint: Option<&str>) -> String {
    let text = error.render().to_string();
    let mut paragraphs = text.strip_prefix("error: ").unwrap_or(&text).split("\n\n");
    let message = paragraphs.next().unwrap_or_default();
    let mut line = message.split_whitespace().collect::<Vec<_>>().join(" ");

    let tip = paragraphs.map(str::trim).find(|paragraph| paragraph.starts_with("tip: "));
    for part in tip.into_iter().chain(hint) {
        if !line.contains(part) {
            line = format!("{line}; {part}");
        }
    }
    line + "; see --help"
}

/// Aligns columns, with two spaces between them.
pub fn table(rows: &[Vec<String>]) -> String {
    let mut widths = Vec::new();
    for row in rows {
        widths.resize(row.len().max(widths.len()), 0);
        // The last cell of a short row extends over the other columns.
        for (cell, width) in row.iter().zip(&mut widths).take(row.len().saturating_sub(1)) {
            *width = cell.chars().count().max(*width);
        }
    }

    let mut text = String::new();
    for row in rows {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(&widths) {
            write!(line, "{cell:<width$}  ").expect("a String accepts any text");
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// A size with a unit and one decimal place: `1.5 KiB`.
pub fn show_bytes(bytes: u64) -> String {
    let mut tenths = u128::from(bytes) * 10;
    let mut units = ["KiB", "MiB", "GiB", "TiB"].iter();
    let mut unit = "B";
    while tenths >= 10_240
        && let Some(next) = units.next()
    {
        tenths /= 1024;
        unit = *next;
    }

    match unit {
        "B" => format!("{bytes} B"),
        _ => format!("{}.{} {unit}", tenths / 10, tenths % 10),
    }
}

/// The value, or a dash if there is none.
pub fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".into(), |value| value.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_is_cut_to_the_rows_of_the_screen() {
        let text = "12345\n\n1234567\nlast\n";
        for (rows, shown) in [
            (1, ""),
            (2, "12345\n"),
            (3, "12345\n\n"),
            (4, "12345\n\n"),
            (5, "12345\n\n1234567\n"),
            (6, "12345\n\n1234567\nlast\n"),
        ] {
            assert_eq!(fit(text, rows, 5), shown, "{rows} rows");
        }
    }

    #[test]
    fn sizes_are_short() {
        let shown = [0, 1023, 1536, 1 << 20, u64::MAX].map(show_bytes);
        assert_eq!(shown, ["0 B", "1023 B", "1.5 KiB", "1.0 MiB", "16777215.9 TiB"]);
    }
}
