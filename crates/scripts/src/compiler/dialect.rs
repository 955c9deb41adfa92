//! Rewrites Lua 5.1 where Luau would compute something else. Lines keep their numbers.
//!
//! | Lua 5.1 | Luau | why |
//! |---|---|---|
//! | `a + 1 .. 'x'` | `__text(a + 1) .. 'x'` | a number gets 14 digits, not 17 |
//! | `function(...) f(arg)` | `function(...) local arg = __pack(...); f(arg)` | Luau has no `arg` |
//! | `'\x41'` | `'x41'` | `\x`, `\u` and `\z` are no escape sequences |
//! | `a[i], a[j] = 1, 2` | `a[j], a[i] = __reverse(2, 1, 2)` | the last is stored first |
//! | `{a, [k] = b}` | `{a, [__key(1, k)] = b}` | `a` would win if `k` is 1; that now fails |
//!
//! This needs no syntax tree, and so no recursion. An *operand* of `..` is a run of values, their
//! suffixes, and the operators that bind more tightly. Invalid code gives invalid code, or some
//! other script, which is as harmless as any. `sandbox.lua` defines the functions.

use std::ops::Range;

/// The keywords that are no part of an operand.
const KEYWORDS: &str =
    "and break do else elseif end for if in local or repeat return then until while";

/// The top level, or the inside of a bracket or a function.
#[derive(Default)]
struct Level {
    /// The first token of the current operand.
    operand: Option<usize>,
    /// Whether the operand follows `..`.
    is_concatenated: bool,
    last: LastToken,
    assignment: Assignment,
}

#[derive(Clone, Copy, PartialEq, Default)]
enum LastToken {
    #[default]
    Operator,
    /// A value that can be called or indexed.
    Prefix,
    Literal,
}

/// How much of an assignment has been read.
enum Assignment {
    /// Brackets contain no statements.
    Impossible,
    /// The tokens of a list of operands, which are targets if `=` follows.
    Targets(Vec<Range<usize>>),
    /// The values for reversed targets.
    Values,
}

impl Default for Assignment {
    fn default() -> Self {
        Self::Targets(Vec::new())
    }
}

/// A range of the code, and what replaces it.
type Replacement = (Range<usize>, Vec<u8>);

/// A function whose `end` has not come yet.
#[derive(Default)]
struct OpenFunction {
    /// The position behind its parameters, once they have ended.
    body: Option<usize>,
    is_variadic: bool,
    uses_dots: bool,
    /// The number of `arg`s before its body.
    args_before: usize,
    open_blocks: usize,
}

/// A table constructor whose `}` has not come yet.
struct OpenTable {
    /// The number of levels around its fields.
    depth: usize,
    /// Its fields without a key so far.
    items: usize,
    /// Whether a call of `__key` is open.
    checks_key: bool,
}

struct Rewriter<'a> {
    code: &'a [u8],
    tokens: Vec<Range<usize>>,
    level: Level,
    outer: Vec<Level>,
    functions: Vec<OpenFunction>,
    tables: Vec<OpenTable>,
    args: usize,
    /// The last token that has begun a function, or the arguments of a call.
    last_call: Option<usize>,
    edits: Vec<Replacement>,
}

/// The code for Luau. The compiler's recursion in it is at most twice as deep.
pub(super) fn rewrite(code: &[u8], mut tokens: Vec<Range<usize>>) -> Vec<u8> {
    // Lua counts a vertical tab as white space.
    tokens.retain(|token| !matches!(code[token.clone()], [b'-', b'-', ..] | [0x0b]));

    let count = tokens.len();
    let mut rewriter = Rewriter {
        code,
        tokens,
        level: Level::default(),
        outer: Vec::new(),
        functions: Vec::new(),
        tables: Vec::new(),
        args: 0,
        last_call: None,
        edits: Vec::new(),
    };

    for at in 0..count {
        rewriter.visit(at);
    }
    rewriter.end_operand(count, false);
    render(code, 0..code.len(), rewriter.edits)
}

/// A range of the code, after replacements within it.
fn render(code: &[u8], mut rest: Range<usize>, mut edits: Vec<Replacement>) -> Vec<u8> {
    edits.sort_by_key(|(range, _)| (range.start, range.end));
    let mut rendered = Vec::with_capacity(rest.len());
    for (range, text) in edits {
        // In invalid code, they can overlap.
        if rest.start <= range.start && range.end <= rest.end {
            rendered.extend(&code[rest.start..range.start]);
            rendered.extend(text);
            rest.start = range.end;
        }
    }

    rendered.extend(&code[rest]);
    rendered
}

impl<'a> Rewriter<'a> {
    /// The text of a token; empty after the last one.
    fn text(&self, at: usize) -> &'a [u8] {
        &self.code[self.tokens.get(at).cloned().unwrap_or_default()]
    }

    fn visit(&mut self, at: usize) {
        let text = self.text(at);
        let ends_function = self.track_functions(at);
        self.track_tables(at);

        let is_argument = matches!(text, [b'(' | b'{' | b'"' | b'\'', ..] | [b'[', _, ..]);
        if text == b"function" || is_argument && self.level.last == LastToken::Prefix {
            self.last_call = Some(at);
        }

        match text {
            b".." => self.end_operand(at, true),
            b"+" | b"-" | b"*" | b"/" | b"%" | b"^" | b"#" | b"." | b":" | b"not" => {
                self.level.operand.get_or_insert(at);
                self.level.last = LastToken::Operator;
            }
            b"(" | b"[" | b"{" | b"function" => {
                if self.level.last != LastToken::Prefix || text == b"function" {
                    let kind = if text == b"(" { LastToken::Prefix } else { LastToken::Literal };
                    self.value(at, kind);
                }
                self.outer.push(std::mem::take(&mut self.level));
                if text != b"function" {
                    self.level.assignment = Assignment::Impossible;
                }
            }
            _ if ends_function || matches!(text, b")" | b"]" | b"}") => {
                self.end_operand(at, false);
                self.level = self.outer.pop().unwrap_or_default();
                let body = self.functions.last().and_then(|function| function.body);
                if body == Some(self.tokens[at].end) {
                    // A statement follows the parameters, even if it begins with `(`.
                    self.level = Level::default();
                }
            }
            [b'"' | b'\'' | b'[', ..] => {
                self.remove_escapes(at);
                if self.level.last != LastToken::Prefix {
                    self.value(at, LastToken::Literal);
                }
            }
            [b'0'..=b'9' | b'.', ..] | b"nil" | b"true" | b"false" => {
                self.value(at, LastToken::Literal);
            }
            [b'a'..=b'z' | b'A'..=b'Z' | b'_', ..]
                if !KEYWORDS.split(' ').any(|keyword| keyword.as_bytes() == text) =>
            {
                self.value(at, LastToken::Prefix);
            }
            _ => self.end_operand(at, false),
        }
    }

    /// A value that follows another one begins a statement.
    fn value(&mut self, at: usize, kind: LastToken) {
        if self.level.last != LastToken::Operator {
            self.end_operand(at, false);
        }
        self.level.operand.get_or_insert(at);
        self.level.last = kind;
    }

    /// Ends the operand before the token `at`, which is `..` if `concatenates`.
    fn end_operand(&mut self, at: usize, concatenates: bool) {
        let next = Level { is_concatenated: concatenates, ..Level::default() };
        let level = std::mem::replace(&mut self.level, next);
        self.level.assignment = level.assignment;
        let Some(first) = level.operand else { return };

        let end = self.tokens[at - 1].end;
        let is_string = first + 1 == at && matches!(self.text(first), [b'"' | b'\'' | b'[', ..]);
        if (concatenates || level.is_concatenated) && !is_string {
            self.insert(self.tokens[first].start, " __text(");
            self.insert(end, ")");
        }

        self.track_assignment(first..at);
        if self.text(at) == b"(" {
            // The next statement must not call the result of an inserted function.
            self.insert(end, ";");
        }
    }

    /// Must be called with the tokens of each operand.
    fn track_assignment(&mut self, operand: Range<usize>) {
        let at = operand.end;
        self.level.assignment = match (std::mem::take(&mut self.level.assignment), self.text(at)) {
            (Assignment::Impossible, _) => Assignment::Impossible,
            (Assignment::Targets(mut targets), b",") => {
                targets.push(operand);
                Assignment::Targets(targets)
            }
            (Assignment::Targets(mut targets), b"=") if self.text(at + 1) != b"=" => {
                targets.push(operand);
                // The order matters if two fields are the same. Calls must not change their order.
                let fields = targets.iter().filter(|target| target.len() > 1).count();
                if fields < 2 || self.last_call >= Some(targets[0].start) {
                    return;
                }

                self.reverse(&targets);
                self.insert(self.tokens[at].end, &format!(" __reverse({},", targets.len()));
                Assignment::Values
            }
            (Assignment::Targets(_), _) => Assignment::default(),
            (Assignment::Values, b"," | b".." | b"and" | b"or" | b"<" | b">" | b"=" | b"~") => {
                Assignment::Values
            }
            (Assignment::Values, _) => {
                self.insert(self.tokens[at - 1].end, ")");
                Assignment::default()
            }
        };
    }

    /// Reverses the order of the last operands, which are the targets of an assignment.
    fn reverse(&mut self, targets: &[Range<usize>]) {
        let bytes = |target: &Range<usize>| {
            self.tokens[target.start].start..self.tokens[target.end - 1].end
        };
        let mut moved = Vec::new();
        for (from, to) in targets.iter().rev().map(bytes).zip(targets.iter().map(bytes)) {
            // The replacements within a target move with it.
            let newest_first = self.edits.iter().rev();
            let within = newest_first.take_while(|(range, _)| range.start > from.start).count();
            let edits = self.edits.split_off(self.edits.len() - within);

            // A new first target must not continue the previous statement.
            let separator: &[u8] = if moved.is_empty() { b" do end " } else { b"" };
            moved.push((to, [separator, &render(self.code, from, edits)].concat()));
        }
        self.edits.extend(moved);
    }

    /// Wraps a key in `__key` if fields without a key precede it in its table constructor.
    fn track_tables(&mut self, at: usize) {
        let [before, text, next, second] =
            [at.wrapping_sub(1), at, at + 1, at + 2].map(|at| self.text(at));
        let depth = self.outer.len();

        if let Some(table) = self.tables.last_mut() {
            let begins_field = depth == table.depth && matches!(before, b"{" | b"," | b";");
            let items = table.items;
            match text {
                b"}" if depth == table.depth => _ = self.tables.pop(),
                b"[" if begins_field && items > 0 => {
                    table.checks_key = true;
                    self.insert(self.tokens[at].end, &format!("__key({items},"));
                }
                b"]" if depth == table.depth + 1 && table.checks_key => {
                    table.checks_key = false;
                    self.insert(self.tokens[at].start, ")");
                }
                b"[" => {}
                // `name = value` has a key, but `name == value` has none.
                _ => table.items += usize::from(begins_field && (next != b"=" || second == b"=")),
            }
        }

        if text == b"{" {
            self.tables.push(OpenTable { depth: depth + 1, items: 0, checks_key: false });
        }
    }

    /// Returns whether the token ends a function.
    fn track_functions(&mut self, at: usize) -> bool {
        let text = self.text(at);
        self.args += usize::from(text == b"arg");
        if text == b"function" {
            self.functions.push(OpenFunction::default());
        }

        let Some(function) = self.functions.last_mut() else { return false };
        match (text, function.body) {
            (b"...", None) => function.is_variadic = true,
            (b"...", Some(_)) => function.uses_dots = true,
            (b")", None) => {
                function.body = Some(self.tokens[at].end);
                function.args_before = self.args;
            }
            (b"do" | b"if", _) => function.open_blocks += 1,
            (b"end", _) if function.open_blocks > 0 => function.open_blocks -= 1,
            (b"end", Some(body)) => {
                if function.is_variadic && self.args > function.args_before {
                    // As in Lua 5.1, `arg` is nil in a function that uses `...`.
                    let local = if function.uses_dots {
                        " local arg;"
                    } else {
                        " local arg = __pack(...);"
                    };
                    self.insert(body, local);
                }
                self.functions.pop();
                return true;
            }
            _ => {}
        }
        false
    }

    fn remove_escapes(&mut self, at: usize) {
        if self.text(at).starts_with(b"[") {
            return;
        }

        let mut bytes = self.tokens[at].clone();
        // Luau would take a zero byte for the end of the code.
        let zeros = bytes.clone().filter(|at| self.code[*at] == 0 && self.code[at - 1] != b'\\');
        self.edits.extend(zeros.map(|at| (at..at + 1, br"\000".into())));

        while let Some(backslash) = bytes.find(|at| self.code[*at] == b'\\') {
            if bytes.next().is_some_and(|next| b"xuz".contains(&self.code[next])) {
                self.edits.push((backslash..backslash + 1, Vec::new()));
            }
        }
    }

    fn insert(&mut self, at: usize, text: &str) {
        self.edits.push((at..at, text.into()));
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::compiler::lexer::tokenize;

    #[test]
    fn invalid_code_causes_no_panic() {
        let parts: Vec<_> = r"a[1], a.b, a[1]= a , = . .. [ ] ( ) { } function end '\x' ... arg"
            .split(' ')
            .collect();
        let mut rng = SmallRng::seed_from_u64(1);
        for _ in 0..50_000 {
            let code: String = (0..12).map(|_| parts[rng.random_range(..parts.len())]).collect();
            if let Ok(tokens) = tokenize(code.as_bytes()) {
                rewrite(code.as_bytes(), tokens);
            }
        }
    }

    /// `<` and `>` mark the operands.
    #[test]
    fn each_operand_of_a_concatenation_is_converted() {
        for marked in [
            "x = 'a' .. <-b.c[<1> .. 'd'] + #e:f'g'{h} ^ 1e-5> .. [[i]] == j",
            "f(<a>..<b>, c) g(d)",
            "x = <a> .. <b> y = <(c)> .. <...> -- d .. e",
            "x = <a> .. <f(function() if b then return <c> .. <.5> end end)> function g() end",
            "repeat x = {a = <b> .. <c>, [<d> .. <e>] = f} until <not g> .. <h> or i",
            "return <'1' + 1> .. <a --[[ b ]] * 2>",
        ] {
            let code = marked.replace(['<', '>'], "").into_bytes();
            let rewritten = rewrite(&code, tokenize(&code).expect("valid"));
            assert_eq!(
                String::from_utf8_lossy(&rewritten),
                marked.replace('<', " __text(").replace('>', ")")
            );
        }
    }
}
