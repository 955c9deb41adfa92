//! An episode is a sequence of steps that begins with empty databases.

use std::fmt::{self, Display, Write};

use crate::known;
use crate::resp::{Command, command, show};

#[derive(Clone)]
pub(crate) struct Episode {
    pub(crate) resp3: bool,
    pub(crate) steps: Vec<EpisodeStep>,
}

/// Commands that are sent in one round trip.
#[derive(Clone)]
pub(crate) struct EpisodeStep {
    pub(crate) mode: Mode,
    pub(crate) commands: Vec<Command>,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Mode {
    /// A lone command, or a pipeline.
    Plain,
    /// The same on a second connection, which uses RESP2.
    Second,
    /// `MULTI`, the commands, and `EXEC` or `DISCARD`.
    Multi { end: &'static str },
    /// `EVAL` or `EVAL_RO` of a script that uses `redis.call` or `redis.pcall`.
    Script { eval: &'static str, call: &'static str, resp3: bool },
}

impl Episode {
    /// The same commands, each sent alone.
    pub(crate) fn flatten(&self) -> Self {
        let steps = self.steps.iter().flat_map(|step| {
            let mode = if step.mode == Mode::Second { Mode::Second } else { Mode::Plain };
            step.commands
                .iter()
                .map(move |command| EpisodeStep { mode, commands: vec![command.clone()] })
        });
        Self { resp3: self.resp3, steps: steps.collect() }
    }

    /// Smaller variants of step `index`, the most promising first.
    pub(crate) fn simplifications(&self, index: usize) -> Vec<Self> {
        let step = &self.steps[index];
        let mut variants = Vec::new();
        for at in (0..step.commands.len()).filter(|_| step.commands.len() > 1) {
            let mut variant = step.clone();
            variant.commands.remove(at);
            variants.push(variant);
        }
        if step.mode != Mode::Plain {
            variants.push(EpisodeStep { mode: Mode::Plain, ..step.clone() });
        }

        // Leave out one or two arguments, but never the first one.
        for (at, command) in step.commands.iter().enumerate() {
            let ranges = (2..command.len()).flat_map(|from| [from..from + 2, from..from + 1]);
            for range in ranges.filter(|range| range.end <= command.len()).rev() {
                let mut variant = step.clone();
                variant.commands[at].drain(range);
                if !known::excluded(&variant.commands[at]) {
                    variants.push(variant);
                }
            }
        }

        let replace = |variant| {
            let mut episode = self.clone();
            episode.steps[index] = variant;
            episode
        };
        variants.into_iter().map(replace).collect()
    }
}

impl Display for Episode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.resp3 {
            writeln!(f, "    HELLO 3")?;
        }

        for step in &self.steps {
            let note = match step.mode {
                Mode::Second => "  # second connection",
                Mode::Plain if step.commands.len() > 1 => "  # pipelined",
                _ => "",
            };
            for request in step.requests() {
                writeln!(f, "    {}{note}", show(&request))?;
            }
        }
        Ok(())
    }
}

impl EpisodeStep {
    /// What the client sends.
    pub(crate) fn requests(&self) -> Vec<Command> {
        match self.mode {
            Mode::Plain | Mode::Second => self.commands.clone(),
            Mode::Multi { end } => [&[command("MULTI")], &*self.commands, &[command(end)]].concat(),
            Mode::Script { eval, call, resp3 } => {
                // Each result has its own table, because a nil would end the outer one.
                let mut script = String::from(if resp3 { "redis.setresp(3) " } else { "" });
                let results = self.commands.iter().map(|command| {
                    let args: Vec<_> = command.iter().map(|arg| lua_string(arg)).collect();
                    format!("{{redis.{call}({})}}", args.join(","))
                });
                script.extend(["return {", &results.collect::<Vec<_>>().join(", "), "}"]);
                // Only the first key is declared, so that scripts also use undeclared keys.
                let key = self.commands[0].get(1).cloned().unwrap_or_default();
                vec![vec![eval.into(), script, "1".into(), key]]
            }
        }
    }

    /// The name under which a difference of the whole step is reported.
    pub(crate) fn name(&self) -> String {
        match (self.mode, &self.commands[..]) {
            (Mode::Plain | Mode::Second, [command]) => known::name(command),
            (Mode::Plain | Mode::Second, _) => "pipeline".into(),
            (Mode::Multi { end: name } | Mode::Script { eval: name, .. }, _) => name.into(),
        }
    }
}

fn lua_string(text: &str) -> String {
    let mut literal = String::from("'");
    for c in text.chars() {
        if c.is_ascii_graphic() && !matches!(c, '\'' | '\\') {
            literal.push(c);
        } else {
            write!(literal, "\\{:03}", u32::from(c)).expect("a string accepts writes");
        }
    }
    literal + "'"
}
