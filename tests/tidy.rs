//! Rules about the source code: which module may import which, headers, and the length of files.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The modules of `crates/base` and `src/`, and the other crates without their prefix. Each imports
/// only from those before it.
const LAYERS: &[&str] = &[
    "platform",
    "small",
    "limits",
    "knobs",
    "program",
    "panics",
    "runtime",
    "socket",
    "upload",
    "logs",
    "presence",
    "metrics",
    "planted",
    "invariants",
    "text",
    "tls",
    "metadata",
    "users",
    "protocol",
    "rpc",
    "telemetry",
    "store",
    "offline",
    "archive",
    "scripts",
    "executor",
    "watch",
    "retry",
    "raft",
    "bench",
    "migrate",
    "backend",
    "forwarding",
    "coordinator",
    "openapi",
    "api",
    "resp",
    "search",
    "fuzz",
    "sim",
    "server",
    "cli",
];

/// Crates that only these modules may use.
const HOMES: &[(&str, &[&str])] = &[
    ("openraft", &["raft"]),
    ("prometheus_client", &["metrics"]),
    ("axum", &["api", "server"]),
    ("object_store", &["archive"]),
    ("sled", &["store"]),
    ("mlua", &["scripts"]),
    ("sagedb_json", &["fuzz"]),
    ("sagedb_search", &["search", "fuzz"]),
    ("reqwest", &[]),
    ("clap", &["cli"]),
    ("rustls", &["tls"]),
];

/// The modules of the library that other programs may use.
const OUTSIDE: &[(&str, &[&str])] = &[("jepsen", &[]), ("examples", &[]), ("fuzz", &["fuzz"])];

/// The two client protocols. Neither imports the other.
const SIBLINGS: [&str; 2] = ["api", "resp"];

/// The state machines of a Redis connection and of leadership, and what they must not contain: I/O,
/// locks and clocks.
const PURE: (&[&str], &[&str]) = (
    &["src/resp/session", "src/raft/leadership"],
    &[
        "async ",
        ".await",
        "tokio",
        "Mutex",
        "RwLock",
        "Atomic",
        ".lock(",
        "Instant",
        "Clock",
        "host::",
        "Deadline",
        "Socket",
        "RespServer",
        "std::io",
        "std::net",
        "SystemTime",
        "openraft",
        "sagedb_rpc",
        "rand::rng(",
        "rand::random",
    ],
);

/// The driver of leadership, and the openraft calls that only it may make.
const LEADERSHIP_DRIVER: (&str, &[&str]) =
    ("src/raft/tasks/leadership/mod.rs", &[".elect(", ".transfer_leader(", ".runtime_config("]);

/// Within `src/resp`, each of these may occur only below these paths.
const SOCKET: &[(&str, &[&str])] = &[
    ("RespSocket", &["src/resp/driver", "src/resp/connection"]),
    ("poll_write", &["src/resp/connection/sending.rs"]),
];

const FOLDER_FILES_MAX: usize = 15;
/// Blank lines and comments are free.
const FILE_LINES_MAX: usize = 600;
const COMMENT_COLUMNS_MAX: usize = 100;

fn read(path: impl AsRef<Path>) -> String {
    let path = path.as_ref();
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn sources(directory: impl AsRef<Path>) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).expect("the directory exists");
    let paths = entries.map(|entry| entry.expect("the entry is readable").path());
    paths
        .flat_map(|path| if path.is_dir() { sources(&path) } else { vec![path] })
        .filter(|path| path.extension().is_some_and(|extension| extension == "rs"))
        .collect()
}

#[test]
fn every_file_keeps_the_rules() {
    let directories = [
        "src",
        "crates",
        "tests",
        "examples",
        "jepsen",
        "fuzz/src",
        "fuzz/fuzz_targets",
        "benches",
    ];
    let files = directories.iter().flat_map(sources);
    let files = files.filter(|path| !path.components().any(|part| part.as_os_str() == "target"));
    let files: Vec<_> = files.collect();
    let mut faults: Vec<String> = files.iter().flat_map(|path| faults(path, &read(path))).collect();
    for folder in files.iter().filter_map(|path| path.parent()).collect::<BTreeSet<_>>() {
        if files.iter().filter(|path| path.parent() == Some(folder)).count() > FOLDER_FILES_MAX {
            faults.push(format!("{}: has more than {FOLDER_FILES_MAX} files", folder.display()));
        }
    }
    assert!(faults.is_empty(), "\n{}", faults.join("\n"));
}

#[test]
fn files_that_break_a_rule_are_found() {
    let long = format!("//! Long.\n{}", "step();\n".repeat(FILE_LINES_MAX + 1));
    let wide = format!("//! {}", "w".repeat(COMMENT_COLUMNS_MAX));
    for (path, text, fault) in [
        ("src/protocol/log.rs", "use std::fmt;", "no module header"),
        ("src/protocol/log.rs", &long, "longer than"),
        ("src/protocol/log.rs", &wide, "wider than"),
        ("src/raft.rs", "//! H.", "as mod.rs"),
        ("src/attic/mod.rs", "//! H.", "not in LAYERS"),
        ("src/protocol/log.rs", "//! H.\nuse sagedb_rpc::frame;", "imports `rpc`"),
        ("src/resp/info.rs", "//! H.\nuse crate::api::Rpc;", "its sibling"),
        ("src/resp/session/mod.rs", "//! H.\nasync fn poll() {}", "free of I/O"),
        ("src/raft/leadership/mod.rs", "//! H.\nlet now = Instant::now();", "free of I/O"),
        ("src/raft/tasks/scrub.rs", "//! H.\nraft.trigger().elect(true);", "calls `.elect(`"),
        ("src/resp/info.rs", "//! H.\nfn show(socket: RespSocket) {}", "has `RespSocket`"),
        ("src/store/wal/mod.rs", "//! H.\nuse openraft::Vote;", "uses `openraft`"),
        ("src/executor/view.rs", "//! H.\nuse sagedb_search::Index;", "uses `sagedb_search`"),
        ("jepsen/src/run.rs", "//! H.\nuse sagedb::raft::Replica;", "uses `raft`"),
    ] {
        let found = faults(Path::new(path), text);
        assert!(found.iter().any(|line| line.contains(fault)), "{path}: {fault}: {found:?}");
    }
    let valid = "//! H.\n// use crate::rpc::x;\nuse sagedb_types::key::Key;\nlet x = unsled::y;";
    assert_eq!(faults(Path::new("src/rpc/frame.rs"), valid), Vec::<String>::new());
}

/// The rules that one file breaks.
fn faults(path: &Path, text: &str) -> Vec<String> {
    let mut faults = Vec::new();
    if !text.starts_with("//!") {
        faults.push("has no module header".to_string());
    }
    if path.with_extension("").is_dir() {
        faults.push("belongs into its folder, as mod.rs".to_string());
    }
    let is_code = |line: &&str| !line.is_empty() && !line.starts_with("//");
    if text.lines().map(str::trim).filter(is_code).count() > FILE_LINES_MAX {
        faults.push(format!("is longer than {FILE_LINES_MAX} lines of code"));
    }
    let is_wide = |line: &&str| {
        line.trim_start().starts_with("//") && line.chars().count() > COMMENT_COLUMNS_MAX
    };
    if let Some(line) = text.lines().find(is_wide) {
        faults.push(format!("has a comment wider than {COMMENT_COLUMNS_MAX} columns: {line}"));
    }
    let code = code(text);
    if let Some(layer) =
        path.strip_prefix("src").or(path.strip_prefix("crates/base/src")).ok().and_then(layer_of)
    {
        let below = LAYERS.iter().position(|name| *name == layer);
        if below.is_none() {
            faults.push(format!("`{layer}` is not in LAYERS"));
        }
        for above in LAYERS.iter().skip(below.map_or(0, |at| at + 1)) {
            if uses(&code, &format!("crate::{above}")) || uses(&code, &format!("sagedb_{above}")) {
                faults.push(format!("imports `{above}`, which is above `{layer}`"));
            }
        }
        if layer == SIBLINGS[1] && uses(&code, &format!("crate::{}", SIBLINGS[0])) {
            faults.push(format!("imports its sibling `{}`", SIBLINGS[0]));
        }
        for (name, homes) in HOMES {
            if uses(&code, name) && !homes.contains(&layer.as_str()) {
                faults.push(format!("uses `{name}`, which only {homes:?} may use"));
            }
        }
    }
    let (driver, triggers) = LEADERSHIP_DRIVER;
    for call in triggers.iter().filter(|call| path.starts_with("src") && code.contains(*call)) {
        if path != Path::new(driver) {
            faults.push(format!("calls `{call}`, which only {driver} may"));
        }
    }
    let is_pure = PURE.0.iter().any(|folder| path.starts_with(folder));
    for word in PURE.1.iter().filter(|word| is_pure && code.contains(*word)) {
        faults.push(format!("has `{word}`, but must be free of I/O, locks and clocks"));
    }
    for (word, homes) in SOCKET.iter().filter(|_| path.starts_with("src/resp")) {
        if code.contains(word) && !homes.iter().any(|home| path.starts_with(home)) {
            faults.push(format!("has `{word}`, which only {homes:?} may use"));
        }
    }
    for (directory, allowed) in OUTSIDE.iter().filter(|(directory, _)| path.starts_with(directory))
    {
        for layer in LAYERS.iter().filter(|layer| !allowed.contains(layer)) {
            if uses(&code, &format!("sagedb::{layer}")) {
                faults.push(format!("uses `{layer}`, but {directory} may only use {allowed:?}"));
            }
        }
    }
    faults.iter().map(|fault| format!("{}: {fault}", path.display())).collect()
}

/// `store/wal/record.rs` is in `store`. `lib.rs` and `main.rs` are in no layer.
fn layer_of(path: &Path) -> Option<String> {
    let first = path.components().next()?.as_os_str().to_str()?;
    let name = first.trim_end_matches(".rs");
    (!matches!(name, "lib" | "main")).then(|| name.to_string())
}

/// The text without comments.
fn code(text: &str) -> String {
    let lines = text.lines().filter(|line| !line.trim_start().starts_with("//"));
    lines.collect::<Vec<_>>().join("\n")
}

/// Whether the code contains a path that begins with `path::`.
fn uses(code: &str, path: &str) -> bool {
    code.match_indices(&format!("{path}::")).any(|(at, _)| {
        let before = code[..at].chars().next_back();
        !before.is_some_and(|before| before.is_alphanumeric() || "_:".contains(before))
    })
}

/// No two files or directories of one directory import each other, directly or through others. A
/// parent module and its own children are exempt, and so are tests.
#[test]
fn modules_do_not_import_each_other_in_circles() {
    let tools =
        ["jepsen/src", "jepsen/checker/src", "jepsen/differential/src", "benches/compare/src"];
    let crates = "base bench cli client json keyspace migrate openapi protocol rpc scripts search types users";
    let crates: Vec<_> = crates.split(' ').map(|name| format!("crates/{name}/src")).collect();
    for root in crates.iter().map(String::as_str).chain(["src"]).chain(tools) {
        let files = sources(root).into_iter().map(|path| {
            let module = path.strip_prefix(root).expect("in the root").with_extension("");
            let names = module.iter().map(|name| name.to_string_lossy().into_owned());
            let names = names.filter(|name| !matches!(&**name, "mod" | "lib" | "main"));
            (names.collect::<Vec<_>>(), read(path))
        });
        let circles = circles(&files.collect());
        assert!(circles.is_empty(), "{root}:\n{}", circles.join("\n"));
    }
}

#[test]
fn a_circle_of_imports_is_found() {
    let module = |path: &str, text: &str| {
        (path.split('/').map(String::from).collect::<Vec<_>>(), text.to_owned())
    };
    let mut modules = BTreeMap::from([
        module("a", "use crate::b::{X, inner::Y};"),
        module("b", "pub use self::inner::Y;"),
        module("b/inner", "use crate::b::X;"),
        module("c", "#[cfg(test)]\nmod tests {\n    use crate::a::Z;\n}"),
    ]);
    assert_eq!(circles(&modules), Vec::<String>::new());
    modules.extend([module("b/inner", "use super::super::c::X;"), module("c", "use crate::a::Z;")]);
    assert_eq!(circles(&modules), ["a -> b", "b -> c", "c -> a"]);
}

type Module = Vec<String>;

/// The imports that are part of a circle.
fn circles(modules: &BTreeMap<Module, String>) -> Vec<String> {
    // For each directory, which of its files and directories import which others.
    let mut imports: BTreeMap<&[String], BTreeSet<[&String; 2]>> = BTreeMap::new();
    for (from, text) in modules {
        let code = code(text);
        let code = code.split("#[cfg(test)]\nmod tests").next().unwrap_or_default();
        for path in paths(code, from) {
            let known = (1..=path.len()).rev().find_map(|end| modules.get_key_value(&path[..end]));
            let Some((to, _)) = known else { continue };
            let shared = from.iter().zip(to).take_while(|(one, other)| one == other).count();
            let is_test = |module: &Module| {
                module.iter().any(|name| matches!(&**name, "tests" | "fuzz" | "script"))
            };
            if shared < from.len().min(to.len()) && !is_test(from) && !is_test(to) {
                imports.entry(&from[..shared]).or_default().insert([&from[shared], &to[shared]]);
            }
        }
    }
    let circles = imports.into_iter().flat_map(|(directory, mut imports)| {
        // What imports nothing, or is imported by nothing, is in no circle.
        loop {
            let [from, to] = [0, 1].map(|end| imports.iter().map(|edge| edge[end]).collect());
            let both: BTreeSet<&String> = BTreeSet::intersection(&from, &to).copied().collect();
            let before = imports.len();
            imports.retain(|edge| edge.iter().all(|end| both.contains(end)));
            if imports.len() == before {
                break;
            }
        }
        let name =
            move |name| directory.iter().chain([name]).cloned().collect::<Vec<_>>().join("/");
        imports.into_iter().map(move |[from, to]| format!("{} -> {}", name(from), name(to)))
    });
    circles.collect()
}

/// The paths of this crate that the code of a module contains, from the root.
fn paths(code: &str, module: &Module) -> Vec<Module> {
    let is_path = |character: char| character.is_alphanumeric() || "_:".contains(character);
    let mut paths = Vec::new();
    for start in ["crate::", "super::"] {
        for (at, _) in code.match_indices(start) {
            if code[..at].ends_with(is_path) {
                continue;
            }
            let path = code[at..].split(|end| !is_path(end)).next().unwrap_or_default();
            // `use a::{b, c::d}` stands for two paths.
            let group = code[at + path.len()..].strip_prefix('{').unwrap_or_default();
            for item in group.split('}').next().unwrap_or_default().split(',') {
                let mut full = if start == "crate::" { Module::new() } else { module.clone() };
                for name in path.split("::").chain(item.trim().split("::")) {
                    match name {
                        "super" => drop(full.pop()),
                        "" | "crate" => {}
                        name => full.push(name.to_owned()),
                    }
                }
                paths.push(full);
            }
        }
    }
    paths
}

/// A database should not rest on a pre-release, or on its own copy of a library.
#[test]
fn openraft_is_a_stable_release_and_no_dependency_is_patched() {
    let lock = read("Cargo.lock");
    let (_, rest) = lock.split_once("name = \"openraft\"\n").expect("openraft is a dependency");
    let version = rest.lines().next().expect("its version");
    assert!(!version.contains('-'), "{version}");
    assert!(!read("Cargo.toml").contains("[patch"));
}

/// Every promise in `tests/contract.txt` names at least one test, and all of its tests exist.
#[test]
fn every_promise_has_a_test() {
    let contract = read("tests/contract.txt");
    let promises = promises(&contract);
    assert!(promises.len() > 50, "only {} promises", promises.len());

    let code: String = ["src", "crates", "tests"].iter().flat_map(sources).map(read).collect();
    let tests = tests(&code);
    let faults: Vec<String> = promises.iter().filter_map(|promise| promise.fault(&tests)).collect();
    assert!(faults.is_empty(), "\n{}", faults.join("\n"));
}

/// The README's test command checks the README's promises.
#[test]
fn the_promises_of_the_readme_have_quick_tests() {
    let contract = read("tests/contract.txt");
    let quick: HashSet<&str> = promises(&contract)
        .into_iter()
        .filter(|promise| promise.section == "The README")
        .flat_map(|promise| promise.tests)
        .collect();
    assert!(!quick.is_empty(), "the contract lacks the README's promises");

    let code: String = ["src", "crates", "tests"].iter().flat_map(sources).map(read).collect();
    let mut is_ignored = false;
    for line in code.lines().map(str::trim) {
        is_ignored |= line.starts_with("#[ignore") || line.ends_with(r#"ignore = "slow")]"#);
        if is_ignored && !line.starts_with("#[") {
            // The line is a function, or only its name in a macro's list.
            let rest = line.split_once("fn ").map_or(line, |(_, rest)| rest);
            let name = rest.split(['(', ',']).next().unwrap_or_default();
            assert!(!quick.contains(name), "{name} is ignored");
            is_ignored = false;
        }
    }
}

#[test]
fn a_promise_without_a_test_is_found() {
    let code = "#[test]\nfn a_test() {}\nfn no_test() {}\nfn of_the_suite() {}\n\
                #[tokio::test(start_paused = true)]\nasync fn another_test() {}\n\
                part::of_the_suite(subject).await;";
    let tests = tests(code);
    let count_faults = |contract: &str| {
        promises(contract).iter().filter_map(|promise| promise.fault(&tests)).count()
    };

    let valid = "# Comment\n\n[Part]\n\nSo\n    a_test\nAnd so\n    another_test\n    of_the_suite";
    assert_eq!(count_faults(valid), 0);
    for bad in ["So", "So\nAnd so\n    a_test", "So\n    a_test\n    no_test", "a_test"] {
        assert_eq!(count_faults(bad), 1, "{bad}");
    }
}

/// A promise in `tests/contract.txt`, with the names of its tests.
struct Promise<'a> {
    section: &'a str,
    sentence: &'a str,
    tests: Vec<&'a str>,
}

impl Promise<'_> {
    fn fault(&self, existing: &HashSet<&str>) -> Option<String> {
        if self.tests.is_empty() {
            return Some(format!("no test for: {}", self.sentence));
        }

        let missing: Vec<_> = self.tests.iter().filter(|name| !existing.contains(**name)).collect();
        (!missing.is_empty()).then(|| format!("missing tests {missing:?} for: {}", self.sentence))
    }
}

/// Parses the contract. A line is a comment, a `[section]`, an indented test, or else a promise.
fn promises(contract: &str) -> Vec<Promise<'_>> {
    let mut promises: Vec<Promise<'_>> = Vec::new();
    let mut section = "";
    for line in contract.lines() {
        if line.trim().is_empty() || line.starts_with('#') {
            continue;
        }

        if line.starts_with('[') {
            section = line.trim_matches(['[', ']']);
        } else if line.starts_with(' ') {
            promises.last_mut().expect("a test follows its promise").tests.push(line.trim());
        } else {
            promises.push(Promise { section, sentence: line, tests: Vec::new() });
        }
    }
    promises
}

/// The names of all tests, and of the functions that the suite over HTTP calls.
fn tests(code: &str) -> HashSet<&str> {
    let mut tests = HashSet::new();
    let mut is_test = false;
    for line in code.lines().map(str::trim) {
        is_test |= line == "#[test]" || line.starts_with("#[tokio::test");
        // A macro runs these with one group and with three.
        is_test |= line.starts_with("async fn ") && line.ends_with("(groups: usize) {");
        if let Some((_, rest)) = line.split_once("fn ") {
            tests.extend(rest.split('(').next().filter(|_| is_test));
            is_test = false;
        }
        if let Some((call, _)) = line.split_once("(subject).await") {
            tests.extend(call.rsplit([':', ' ']).next());
        }
    }
    tests
}

/// Each excerpt in the tour begins with the path of its file. `// …` stands for omitted lines.
#[test]
fn the_excerpts_of_the_tour_are_in_the_code() {
    let lines = |text: &str| text.lines().map(str::trim).collect::<Vec<_>>().join("\n");
    let tour = read("docs/tour.md");
    let excerpts = tour.split("```rust\n").skip(1).filter_map(|rest| rest.split("```").next());
    let excerpts: Vec<&str> = excerpts.collect();
    assert!(excerpts.len() > 5, "only {} excerpts", excerpts.len());
    for excerpt in excerpts {
        let (path, excerpt) = excerpt.split_once('\n').expect("a path and code");
        let code = lines(&read(path.trim_start_matches("// ")));
        let mut rest = code.as_str();
        for piece in lines(excerpt).split("\n// …\n") {
            let found = rest.split_once(piece);
            (_, rest) = found.unwrap_or_else(|| panic!("{path} no longer has:\n{piece}"));
        }
    }
}
