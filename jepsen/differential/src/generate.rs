//! Generates episodes from the templates in `commands.txt`, which also explains their syntax.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use crate::episode::{Episode, EpisodeStep, Mode};
use crate::known;
use crate::resp::{Command, command};

const FAMILIES: [&str; 12] = [
    "strings",
    "keys",
    "functions",
    "hashes",
    "field expiry",
    "cardinality",
    "geo",
    "lists",
    "sets",
    "sorted sets",
    "streams",
    "sizes",
];
/// Two libraries of functions. Both define `add`, so only one of them can be loaded at a time.
const LIBRARY_ONE: &str = "#!lua name=one
redis.register_function{function_name='get', flags={'no-writes'}, callback=function(keys)
  return redis.pcall('get', keys[1]) end}
redis.register_function('set', function(keys, args) return redis.pcall('set', keys[1], args[1] or '') end)
redis.register_function('add', function(keys, args) return {#keys, args} end)";
const LIBRARY_TWO: &str = "#!lua name=two
redis.register_function('add', function(keys, args) return redis.pcall('incrby', keys[1], args[1] or '1') end)";
/// The numbers of elements at which `SageDB` or Redis changes an encoding, and some beyond.
const LENGTHS: [u32; 8] = [8, 64, 128, 256, 384, 512, 600, 600];
/// The same for sizes in bytes: a listpack's element, a packed item, a leaf, a listpack.
const SIZES: [usize; 6] = [64, 300, 500, 1024, 2048, 8192];

pub(crate) struct Generator {
    rng: StdRng,
    /// The entries of each `$pool`, and the templates of each family.
    table: BTreeMap<&'static str, Vec<&'static str>>,
    /// The milliseconds of the episode's latest `$next` stream id.
    stream_time: u32,
    /// The number of the current repetition of a token.
    index: u32,
}

impl Generator {
    pub(crate) fn new(seed: u64) -> Self {
        let mut table = BTreeMap::<_, Vec<_>>::new();
        let mut family = "";
        for line in include_str!("commands.txt").lines() {
            if let Some((pool, entries)) = line.split_once(" = ") {
                table.insert(pool, entries.split(' ').collect());
            } else if line.starts_with('[') {
                family = line.trim_matches(['[', ']']);
            } else if !line.is_empty() && !line.starts_with('#') {
                table.entry(family).or_default().push(line);
            }
        }
        Self { rng: StdRng::seed_from_u64(seed), table, stream_time: 0, index: 0 }
    }

    /// Most commands of an episode are of one family, so that they build on each other.
    pub(crate) fn episode(&mut self) -> Episode {
        self.stream_time = 3;
        let resp3 = self.rng.random();
        let focus = self.pick(&FAMILIES);

        let mut seeds = self.table["seed"].clone();
        seeds.retain(|_| self.rng.random_bool(0.85));
        let commands = seeds.into_iter().map(|template| self.instantiate(template)).collect();
        let mut steps = vec![EpisodeStep { mode: Mode::Plain, commands }];

        for _ in 0..self.rng.random_range(10..50) {
            let several = self.rng.random_range(1..=5);
            let (mode, count) = match self.rng.random_range(0..40) {
                0..20 => (Mode::Plain, 1),
                20..27 => (Mode::Plain, several + 1),
                27..32 => (Mode::Multi { end: "EXEC" }, several),
                32 => (Mode::Multi { end: self.pick(&["EXEC", "DISCARD"]) }, several),
                33..39 => {
                    let eval = if self.rng.random_bool(0.9) { "EVAL" } else { "EVAL_RO" };
                    let call = self.pick(&["pcall", "pcall", "pcall", "call"]);
                    (Mode::Script { eval, call, resp3: resp3 && self.rng.random() }, several)
                }
                _ => {
                    steps.push(EpisodeStep {
                        mode: Mode::Plain,
                        commands: vec![self.command("watch")],
                    });
                    let mode = self.pick(&[Mode::Second, Mode::Second, Mode::Plain]);
                    steps.push(self.step(mode, several, focus));
                    if self.rng.random_bool(0.1) {
                        steps.push(EpisodeStep {
                            mode: Mode::Plain,
                            commands: vec![command("UNWATCH")],
                        });
                    }
                    (Mode::Multi { end: "EXEC" }, 1)
                }
            };
            steps.push(self.step(mode, count, focus));
        }

        Episode { resp3, steps }
    }

    fn step(&mut self, mode: Mode, count: usize, focus: &'static str) -> EpisodeStep {
        let commands = (0..count).map(|_| {
            let family = if self.rng.random_bool(0.7) { focus } else { self.pick(&FAMILIES) };
            self.command(family)
        });
        let mut commands: Vec<_> = commands.collect();

        let is_excluded = |command: &&mut Command| match mode {
            Mode::Plain | Mode::Second => false,
            Mode::Script { eval: "EVAL_RO", .. } if known::is_read_only_here(command) => true,
            Mode::Script { .. } if known::is_near_register_limit(command) => true,
            Mode::Script { .. } | Mode::Multi { .. } => known::is_sent_alone(command),
        };
        for excluded in commands.iter_mut().filter(is_excluded) {
            *excluded = command("PING");
        }

        // The commands before and after these execute together, but must keep their databases.
        if mode == Mode::Plain && count > 1 {
            for _ in 0..self.rng.random_range(0..4) {
                let template = self.entry("between");
                let at = self.rng.random_range(1..commands.len());
                commands.insert(at, self.instantiate(template));
            }
        }
        EpisodeStep { mode, commands }
    }

    /// A command of the family, sometimes with a missing, extra or wrong argument.
    fn command(&mut self, family: &str) -> Command {
        loop {
            let template = self.entry(family);
            let mut command = self.instantiate(template);

            // Some commands are malformed, so that the errors are compared, too.
            let at = self.rng.random_range(1..=command.len());
            match self.rng.random_range(0..50) {
                0 => command.truncate(at),
                1 => self.expand("$junk", &mut command),
                2 if at < command.len() => drop(command.remove(at)),
                3 if at < command.len() => {
                    self.expand("$junk", &mut command);
                    command.swap_remove(at);
                }
                _ => {}
            }

            if !known::excluded(&command) {
                return command;
            }
        }
    }

    fn instantiate(&mut self, template: &'static str) -> Command {
        let mut tokens: Vec<_> = template.split(' ').collect();
        for options in tokens.chunk_by_mut(|a, b| a.starts_with('?') && b.starts_with('?')) {
            options.shuffle(&mut self.rng);
        }

        let mut command = Vec::new();
        for token in tokens {
            let (times, token) = match token.split_at(1) {
                ("?", rest) => (u32::from(self.rng.random_bool(0.4)), rest),
                ("+", rest) => (self.rng.random_range(1..=3), rest),
                ("@", rest) => (self.pick(&LENGTHS) + self.rng.random_range(0..4) - 2, rest),
                _ => (1, token),
            };
            for index in 0..times {
                self.index = index;
                self.expand(token, &mut command);
            }
        }
        command
    }

    fn expand(&mut self, token: &'static str, command: &mut Command) {
        for atom in self.pick(&token.split('|').collect::<Vec<_>>()).split(',') {
            let keyword = atom.len() > 1 && atom.bytes().all(|c| c.is_ascii_uppercase());
            let arg = match atom {
                "$empty" => String::new(),
                "$spaced" => " 1".into(),
                "$binary" => "\u{ff}\r\n\u{80}".into(),
                "$library-one" => LIBRARY_ONE.into(),
                "$library-two" => LIBRARY_TWO.into(),
                _ if atom.starts_with("hex:") => (4..atom.len())
                    .step_by(2)
                    .map(|at| char::from(u8::from_str_radix(&atom[at..at + 2], 16).expect("hex")))
                    .collect(),
                "$long" => "long".repeat(20),
                "$wide" => "w".repeat(self.pick(&SIZES) + 4 - self.rng.random_range(0..40)),
                "$each" => format!("n{}", self.index),
                "$any" => format!("n{}", self.rng.random_range(0..600)),
                "$rank" => self.rng.random_range(-600..600).to_string(),
                "$unique" => format!("u{}", self.rng.random::<u64>()),
                "$seconds" => (self.rng.random_range(1..99_999) * known::TTL_STEP).to_string(),
                "$next" => {
                    self.stream_time += self.rng.random_range(0..2);
                    let sequence = self.pick(&["", "-1", "-*", "-*"]);
                    format!("{}{sequence}", self.stream_time)
                }
                _ if atom.len() > 1 && atom.starts_with('$') => {
                    let entry = self.entry(atom);
                    self.expand(entry, command);
                    continue;
                }
                _ if keyword && self.rng.random_bool(0.1) => atom.to_lowercase(),
                _ => atom.into(),
            };
            command.push(arg);
        }
    }

    fn entry(&mut self, name: &str) -> &'static str {
        self.table[name].choose(&mut self.rng).expect("the table has no empty lists")
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.rng).expect("there is a choice")
    }
}
