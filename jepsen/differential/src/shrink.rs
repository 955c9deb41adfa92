//! Shrinks an episode by delta debugging: a smaller variant is kept if it has the same difference.

use anyhow::Result;

use crate::compare::{Difference, Pair, Scope};
use crate::episode::Episode;

/// Returns an episode that ends with the difference, and from which no single part can be removed.
pub(crate) fn shrink(
    pair: &mut Pair,
    episode: &Episode,
    difference: Difference,
) -> Result<(Episode, Difference)> {
    let mut episode = episode.clone();
    episode.steps.truncate(difference.step + 1);
    let mut best = Best { pair, episode, difference };
    best.remove_steps()?;
    best.adopt(Episode { resp3: false, ..best.episode.clone() })?;
    while best.simplify_steps()? {
        best.remove_steps()?;
    }
    Ok((best.episode, best.difference))
}

/// The smallest reproduction so far.
struct Best<'a> {
    pair: &'a mut Pair,
    episode: Episode,
    difference: Difference,
}

impl Best<'_> {
    /// Removes chunks of halving size. The last step stays.
    fn remove_steps(&mut self) -> Result<()> {
        let mut size = self.episode.steps.len();
        while size > 0 {
            let mut end = self.episode.steps.len() - 1;
            while end > 0 {
                let start = end.saturating_sub(size);
                let mut variant = self.episode.clone();
                variant.steps.drain(start..end);
                self.adopt(variant)?;
                end = start;
            }
            size /= 2;
        }
        Ok(())
    }

    /// Returns whether a step became simpler.
    fn simplify_steps(&mut self) -> Result<bool> {
        let mut progress = false;
        for index in (0..self.episode.steps.len()).rev() {
            'again: loop {
                for variant in self.episode.simplifications(index) {
                    if self.adopt(variant)? {
                        progress = true;
                        continue 'again;
                    }
                }
                break;
            }
        }
        Ok(progress)
    }

    fn adopt(&mut self, variant: Episode) -> Result<bool> {
        // Inspecting before the last step, too, shows that this step causes the difference.
        let last = variant.steps.len() - 1;
        let inspect_from = match self.difference.scope {
            Scope::Step => last.saturating_sub(1),
            Scope::Command => usize::MAX,
        };
        let found = self.pair.run(&variant, inspect_from)?;
        let same = found.into_iter().find(|d| d.step == last && d.title == self.difference.title);
        let Some(difference) = same else { return Ok(false) };
        (self.episode, self.difference) = (variant, difference);
        Ok(true)
    }
}
