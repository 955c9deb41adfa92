//! The syntax of `redis-server`'s arguments, and of its configuration file.

use std::fs::File;
use std::io::{self, Read};

use anyhow::{Context, bail, ensure};

use crate::resp::split_inline;

/// The longest configuration file. The example that comes with Redis has about 120 KiB.
const FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// The most `include` directives of all files together. This also ends a cycle.
const INCLUDES_MAX: usize = 32;

/// A line of the file, or a flag with its values.
pub(super) struct Directive {
    /// In lower case, and without dashes before it.
    pub(super) name: String,
    pub(super) values: Vec<String>,
    /// The number of the line; `None` for a flag.
    pub(super) line: Option<usize>,
}

/// The directives of the file, if the first argument names one, and then those of the flags.
pub(super) fn read(args: &[String]) -> anyhow::Result<Vec<Directive>> {
    let mut args = args.iter().peekable();
    let mut directives = match args.next_if(|arg| !arg.starts_with("--")) {
        Some(path) if path == "-" => read_file(io::stdin())?,
        Some(path) => read_path(path)?,
        None => Vec::new(),
    };

    while let Some(flag) = args.next() {
        // One argument may hold a flag and its values, as in `"--save 60 1"`.
        let line = flag.trim_start_matches('-').as_bytes();
        let mut directive = parse(line).context("a flag is empty or has unbalanced quotes")?;

        // As in Redis, the first value may begin with dashes, but `--save` needs none.
        if directive.values.is_empty() && directive.name != "save" {
            directive.values.extend(args.next().cloned());
        }
        while let Some(value) = args.next_if(|arg| !arg.starts_with("--")) {
            directive.values.push(value.clone());
        }
        directives.push(directive);
    }
    expand_includes(directives)
}

/// Whether the arguments name a configuration file.
pub(super) fn name_a_file(args: &[String]) -> bool {
    args.first().is_some_and(|arg| !arg.starts_with("--"))
        || args.iter().any(|arg| arg.starts_with("--include"))
}

/// Replaces each `include` by the directives of its file.
fn expand_includes(mut directives: Vec<Directive>) -> anyhow::Result<Vec<Directive>> {
    for _ in 0..=INCLUDES_MAX {
        let Some(at) = directives.iter().position(|directive| directive.name == "include") else {
            return Ok(directives);
        };
        let [path] = &directives[at].values[..] else { bail!("--include: expected one file") };
        let included = read_path(path)?;
        directives.splice(at..=at, included);
    }
    bail!("--include: more than {INCLUDES_MAX} files; does one include itself?")
}

fn read_path(path: &str) -> anyhow::Result<Vec<Directive>> {
    let file = File::open(path).with_context(|| format!("can't read {path}"))?;
    read_file(file).with_context(|| path.to_owned())
}

fn read_file(file: impl Read) -> anyhow::Result<Vec<Directive>> {
    let mut file = file.take(FILE_BYTES_MAX);
    let mut text = Vec::new();
    file.read_to_end(&mut text).context("can't read the configuration file")?;
    ensure!(file.limit() > 0, "the configuration file exceeds {} MiB", FILE_BYTES_MAX >> 20);

    // As in Redis, a comment may have any bytes.
    let (text, encoding, has_errors) = encoding_rs::UTF_8.decode(&text);
    let mut directives = Vec::new();
    for (number, line) in (1..).zip(text.split('\n')) {
        let line = line.trim_ascii();
        // Otherwise a comment at the beginning of such a file would hide all directives.
        ensure!(
            !line.contains('\r'),
            "line {number} of the configuration has a carriage return; end lines with LF or CRLF"
        );
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        // The errors don't show the line, which may have a password.
        ensure!(
            !has_errors || !line.contains(char::REPLACEMENT_CHARACTER),
            "line {number} of the configuration has invalid {}; save it as UTF-8",
            encoding.name()
        );
        let directive = parse(line.as_bytes()).with_context(|| {
            format!("line {number} of the configuration has unbalanced quotes or invalid UTF-8")
        })?;
        directives.push(Directive { line: Some(number), ..directive });
    }
    Ok(directives)
}

fn parse(line: &[u8]) -> Option<Directive> {
    let mut args = split_inline(line)?.into_iter().map(|arg| String::from_utf8(arg.into()).ok());
    let name = args.next()??.to_ascii_lowercase();
    Some(Directive { name, values: args.collect::<Option<_>>()?, line: None })
}
