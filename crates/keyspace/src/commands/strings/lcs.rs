//! `LCS`: the longest common subsequence of two strings, by dynamic programming (Wagner and
//! Fischer, 1974).

use std::mem;

use crate::Keyspace;
use crate::redis::args::Args;
use crate::redis::budget::Budget;
use crate::redis::error::{CommandError, Result};
use crate::redis::reply::Reply;

/// Consecutive bytes that both strings have: where they start in each, and their number.
struct Match {
    starts: [usize; 2],
    len: usize,
}

/// `LCS key key [LEN | IDX] [MINMATCHLEN length] [WITHMATCHLEN]`
pub(crate) fn lcs(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let mut string = || match db.string(&args.key()?) {
        Err(error) if error == CommandError::wrong_type() => {
            Err(CommandError::error("The specified keys must contain string values"))
        }
        string => Ok(string?.cloned().unwrap_or_default()),
    };
    let one = string()?;
    let other = string()?;

    let mut only_len = false;
    let mut indexes = false;
    let mut with_len = false;
    let mut len_min = 0;
    while !args.is_empty() {
        match args.one_of(["len", "idx", "withmatchlen", "minmatchlen"]) {
            Some("len") => only_len = true,
            Some("idx") => indexes = true,
            Some("withmatchlen") => with_len = true,
            Some("minmatchlen") => len_min = args.integer()?.try_into().unwrap_or(0),
            _ => return Err(CommandError::syntax()),
        }
    }
    if only_len && indexes {
        let text = "If you want both the length and indexes, please just use IDX.";
        return Err(CommandError::error(text));
    }

    db.budget.step(one.len() + other.len())?;
    let one = one.contiguous();
    let other = other.contiguous();
    let matches = matches(&db.budget, &one, &other)?;

    let len = Reply::count(matches.iter().map(|run| run.len).sum::<usize>());
    if only_len {
        return Ok(len);
    }
    if !indexes {
        let common = matches.iter().rev().flat_map(|run| &one[run.starts[0]..][..run.len]);
        return db.budget.bulk(&common.copied().collect::<Vec<_>>());
    }

    let shown = matches.iter().filter(|run| run.len >= len_min).map(|Match { starts, len }| {
        db.budget.reserve(8 * size_of::<Reply>())?;
        let ranges = starts.map(|at| Reply::Array([at, at + len - 1].map(Reply::count).into()));
        Ok(Reply::Array(ranges.into_iter().chain(with_len.then(|| Reply::count(*len))).collect()))
    });
    let shown = Reply::Array(shown.collect::<Result<_>>()?);
    Ok(Reply::Map(vec![(Reply::bulk("matches"), shown), (Reply::bulk("len"), len)]))
}

/// The matches, the last one first. The table keeps only a bit for each pair of prefixes: whether
/// the first of them loses its last byte.
fn matches(budget: &Budget, one: &[u8], other: &[u8]) -> Result<Vec<Match>> {
    let row_bytes = other.len().div_ceil(8);
    let table_bytes = one.len().saturating_mul(row_bytes);
    budget.reserve(table_bytes.saturating_add(2 * size_of::<u32>() * other.len()))?;

    // A row of lengths depends only on the row above it, so two rows are enough.
    let mut shortens_one = vec![0_u8; table_bytes];
    let mut above = vec![0_u32; other.len() + 1];
    let mut lengths = vec![0_u32; other.len() + 1];
    for (row, a) in shortens_one.chunks_mut(row_bytes.max(1)).zip(one) {
        budget.step(other.len() * 16)?;
        for (j, b) in other.iter().enumerate() {
            row[j / 8] |= u8::from(above[j + 1] > lengths[j]) << (j % 8);
            lengths[j + 1] = if a == b { above[j] + 1 } else { above[j + 1].max(lengths[j]) };
        }
        mem::swap(&mut above, &mut lengths);
    }

    // Trace the table back from the ends of both strings.
    let mut matches = Vec::<Match>::new();
    let mut ends = [one.len(), other.len()];
    while let [Some(i), Some(j)] = ends.map(|end| end.checked_sub(1)) {
        if one[i] != other[j] {
            let is_one_shortened = shortens_one[i * row_bytes + j / 8] >> (j % 8) & 1 == 1;
            ends = if is_one_shortened { [i, j + 1] } else { [i + 1, j] };
            continue;
        }
        match matches.last_mut().filter(|last| last.starts == ends) {
            Some(last) => *last = Match { starts: [i, j], len: last.len + 1 },
            None => matches.push(Match { starts: [i, j], len: 1 }),
        }
        ends = [i, j];
    }
    Ok(matches)
}
