//! Runs an episode on both servers, and compares replies, keyspace events and state.

use std::collections::BTreeSet;
use std::fmt::Display;

use anyhow::{Context, Result};

use crate::episode::{Episode, EpisodeStep, Mode};
use crate::http;
use crate::known::{self, Verdict};
use crate::resp::{Command, Reply, command, show};
use crate::server::Server;

pub(crate) struct Pair {
    pub(crate) oracle: Server,
    pub(crate) subject: Server,
    pub(crate) compare_events: bool,
    /// Whether the subject gets the steps over HTTP.
    pub(crate) uses_http: bool,
}

pub(crate) struct Difference {
    /// The index of the step after which the difference was seen.
    pub(crate) step: usize,
    /// The command and the kind of difference. Each title is reported once.
    pub(crate) title: String,
    pub(crate) scope: Scope,
    pub(crate) detail: String,
}

/// How precisely the cause of a difference is known.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Scope {
    Command,
    Step,
}

/// The differences of one run.
#[derive(Default)]
struct Findings {
    differences: Vec<Difference>,
    step: usize,
    /// The states differ, so further comparisons would be meaningless.
    diverged: bool,
    /// The commands that have shown a difference of state. Only the first one has a known cause.
    state_readers: BTreeSet<String>,
}

impl Pair {
    /// Compares all replies, and the events and state after each step from index `inspect_from`.
    pub(crate) fn run(
        &mut self,
        episode: &Episode,
        inspect_from: usize,
    ) -> Result<Vec<Difference>> {
        let mut findings = Findings::default();
        if let Err(error) = self.run_steps(episode, inspect_from, &mut findings) {
            let name = episode.steps[findings.step].name();
            let detail = format!("    {error:#}\n{}", self.subject.restart()?);
            findings.add(format!("{name}: connection failed"), Scope::Step, detail);
            self.oracle.restart()?;
        }
        Ok(findings.differences)
    }

    fn run_steps(&mut self, episode: &Episode, from: usize, findings: &mut Findings) -> Result<()> {
        self.oracle.reset(episode.resp3).context("the oracle failed")?;
        self.subject.reset(episode.resp3)?;

        for (index, step) in episode.steps.iter().enumerate() {
            findings.step = index;
            let [expected, actual] = self.execute(step)?;
            findings.compare_step(step, expected, actual);
            if index >= from && !findings.diverged {
                self.inspect(&step.name(), findings)?;
            }
            if findings.diverged {
                break;
            }
        }
        Ok(())
    }

    /// The replies of the oracle, and those of the subject.
    fn execute(&mut self, step: &EpisodeStep) -> Result<[Vec<Reply>; 2]> {
        let expected = self.oracle.execute(step).context("the oracle failed")?;
        if !self.uses_http {
            return Ok([expected, self.subject.execute(step)?]);
        }

        let mut replies = [expected, http::execute(self.subject.port, step)?];
        for side in &mut replies {
            http::reduce(step, side);
        }
        Ok(replies)
    }

    fn inspect(&mut self, name: &str, findings: &mut Findings) -> Result<()> {
        let reads = self.state_reads()?;
        let expected = self.oracle.inspector.pipeline(&reads)?;
        let actual = self.subject.inspector.pipeline(&reads)?;

        for (read, (expected, actual)) in reads.iter().zip(expected.iter().zip(&actual)) {
            if known::compare(read, expected, actual) == Verdict::Same {
                continue;
            }

            let reader = known::name(read);
            let title = format!("{name}: state, seen by {reader}");
            // Few commands depend on these counters, so the episode goes on to find more.
            findings.diverged = !reader.starts_with("XINFO");
            if findings.state_readers.insert(reader) {
                findings.add(title, Scope::Step, detail(&show(read), expected, actual));
            }
            if findings.diverged {
                return Ok(());
            }
        }

        if self.compare_events {
            let expected = self.oracle.events(0)?;
            let actual = self.subject.events(expected.len())?;
            if expected != actual {
                let detail = detail("events", format!("{expected:?}"), format!("{actual:?}"));
                findings.add(format!("{name}: events"), Scope::Step, detail);
            }
        }
        Ok(())
    }

    /// The commands that read everything that the oracle holds.
    fn state_reads(&mut self) -> Result<Vec<Command>> {
        let oracle = &mut self.oracle.inspector;
        let mut reads = Vec::new();
        for select in ["SELECT 0", "SELECT 1"] {
            let listing = [select, "KEYS *"].map(command);
            let mut keys = oracle.pipeline(&listing)?[1].items().to_vec();
            keys.sort();
            reads.extend(listing);

            let types: Vec<_> =
                keys.iter().map(|key| vec!["TYPE".into(), key.text().into()]).collect();
            for (key, key_type) in keys.iter().map(Reply::text).zip(oracle.pipeline(&types)?) {
                let on_key = |line: &str| -> Command {
                    line.split(' ').map(|arg| if arg == "KEY" { key } else { arg }.into()).collect()
                };
                reads.push(on_key(known::read_value(key, key_type.text())));
                reads.push(on_key("PEXPIRETIME KEY"));
                if key_type.text() == "stream" && key != "auto" {
                    reads.extend(["XINFO STREAM KEY", "XINFO GROUPS KEY"].map(on_key));
                    for group in oracle.call(on_key("XINFO GROUPS KEY"))?.items() {
                        let group = group.items()[1].text();
                        reads.push(on_key(&format!("XINFO CONSUMERS KEY {group}")));
                        reads.push(on_key(&format!("XPENDING KEY {group} - + 1000")));
                    }
                }
            }
        }
        Ok(reads)
    }
}

impl Findings {
    fn compare_step(
        &mut self,
        step: &EpisodeStep,
        mut expected: Vec<Reply>,
        mut actual: Vec<Reply>,
    ) {
        let requests = step.requests();
        if matches!(step.mode, Mode::Plain | Mode::Second) {
            return self.compare_each(&requests, &expected, &actual);
        }

        // The last reply holds the results of a transaction or script.
        let last = requests.len() - 1;
        self.compare_each(&requests[..last], &expected, &actual);

        let expected = &mut expected[last];
        let actual = &mut actual[last];
        let script = matches!(step.mode, Mode::Script { .. });
        if script {
            known::normalize_script_result(expected);
            known::normalize_script_result(actual);
        }

        if [&expected, &actual].iter().all(|reply| reply.items().len() == step.commands.len()) {
            let results = |reply: &Reply| -> Vec<Reply> {
                let unwrap =
                    |item: &Reply| item.items().first().filter(|_| script).unwrap_or(item).clone();
                reply.items().iter().map(unwrap).collect()
            };
            self.compare_each(&step.commands, &results(expected), &results(actual));
        } else if expected != actual {
            self.add_reply(&step.name(), Scope::Step, expected, actual);
        } else if script {
            // The script was aborted, which hides the replies to its earlier commands.
            self.diverged |= step.commands.iter().any(known::may_diverge);
        }
    }

    fn compare_each(&mut self, commands: &[Command], expected: &[Reply], actual: &[Reply]) {
        for (command, (expected, actual)) in commands.iter().zip(expected.iter().zip(actual)) {
            match known::compare(command, expected, actual) {
                Verdict::Same => {}
                Verdict::Different => {
                    self.add_reply(&known::name(command), Scope::Command, expected, actual);
                }
                Verdict::Diverged => return self.diverged = true,
            }
        }
    }

    fn add_reply(&mut self, name: &str, scope: Scope, expected: &Reply, actual: &Reply) {
        let title = format!("{name}: expected {}, got {}", expected.class(), actual.class());
        self.add(title, scope, detail(name, expected, actual));
    }

    fn add(&mut self, title: String, scope: Scope, detail: String) {
        self.differences.push(Difference { step: self.step, title, scope, detail });
    }
}

fn detail(what: &str, expected: impl Display, actual: impl Display) -> String {
    format!("  {what}\n    Redis:  {expected}\n    SageDB: {actual}")
}
