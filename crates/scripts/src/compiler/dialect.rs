//! Rewrites Lua 5.1 where Luau would compute something else. Lines keep their numbers.
//!
//! | Lua 5.1 | Luau | why |
//! |---|---|---|
//! | `a + 1 .. 'x'` | `__text(a + 1) .. 'x'` | a number gets 14 digits, not 17 |
//! | `function(...) f(arg)` | `function(...) local arg = __pack(...); f(arg)` | Luau has no `arg` |
//! | `'\x41'` | `'x41'` | `\x`, `\u` and `\z` are no escape sequences |
//!
//! This needs no syntax tree, and so no recursion. An *operand* of `..` is a run of values, their
//! suffixes, and the operators that bind more tightly. Invalid code gives invalid code, or some
//! other script, which is as harmless as any. `sandbox.lua` defines the two functions.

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
}

#[derive(Clone, Copy, PartialEq, Default)]
enum LastToken {
    #[default]
    Operator,
    /// A value that can be called or indexed.
    Prefix,
    Literal,
}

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

struct Rewriter<'a> {
    code: &'a [u8],
    tokens: Vec<Range<usize>>,
    level: Level,
    outer: Vec<Level>,
    functions: Vec<OpenFunction>,
    args: usize,
    /// Ranges of the code, and what replaces them.
    edits: Vec<(Range<usize>, &'static str)>,
}

/// The code for Luau. The compiler's recursion in it is at most twice as deep.
pub(super) fn rewrite(code: &[u8], mut tokens: Vec<Range<usize>>) -> Vec<u8> {
    tokens.retain(|token| !code[token.clone()].starts_with(b"--"));
    let count = tokens.len();
    let mut rewriter = Rewriter {
        code,
        tokens,
        level: Level::default(),
        outer: Vec::new(),
        functions: Vec::new(),
        args: 0,
        edits: Vec::new(),
    };
    (0..count).for_each(|at| rewriter.visit(at));
    rewriter.end_operand(count, false);
    rewriter.edits.sort_by_key(|(range, _)| range.start);
    let mut rewritten = Vec::with_capacity(code.len());
    let mut copied = 0;
    for (range, text) in rewriter.edits {
        rewritten.extend(&code[copied..range.start]);
        rewritten.extend(text.as_bytes());
        copied = range.end;
    }
    rewritten.extend(&code[copied..]);
    rewritten
}

impl<'a> Rewriter<'a> {
    fn text(&self, at: usize) -> &'a [u8] {
        &self.code[self.tokens[at].clone()]
    }

    fn visit(&mut self, at: usize) {
        let text = self.text(at);
        let ends_function = self.track_functions(at);
        match text {
            b".." => self.end_operand(at, true),
            b"+" | b"-" | b"*" | b"/" | b"%" | b"^" | b"#" | b"." | b":" | b"not" => {
                self.level.operand.get_or_insert(at);
                self.level.last = LastToken::Operator;
            }
            b"(" | b"[" | b"{" | b"function" => {
                if self.level.last != LastToken::Prefix || text == b"function" {
                    self.value(
                        at,
                        if text == b"(" { LastToken::Prefix } else { LastToken::Literal },
                    );
                }
                self.outer.push(std::mem::take(&mut self.level));
            }
            _ if ends_function || matches!(text, b")" | b"]" | b"}") => {
                self.end_operand(at, false);
                self.level = self.outer.pop().unwrap_or_default();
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
                if !KEYWORDS.split(' ').any(|it| it.as_bytes() == text) =>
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
        let Some(first) = level.operand.filter(|_| concatenates || level.is_concatenated) else {
            return;
        };
        if first + 1 < at || !matches!(self.text(first), [b'"' | b'\'' | b'[', ..]) {
            self.insert(self.tokens[first].start, " __text(");
            // The next statement must not call the result.
            let is_ambiguous = at < self.tokens.len() && self.text(at) == b"(";
            self.insert(self.tokens[at - 1].end, if is_ambiguous { ");" } else { ")" });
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
        while let Some(backslash) = bytes.find(|at| self.code[*at] == b'\\') {
            if bytes.next().is_some_and(|next| b"xuz".contains(&self.code[next])) {
                self.edits.push((backslash..backslash + 1, ""));
            }
        }
    }

    fn insert(&mut self, at: usize, text: &'static str) {
        self.edits.push((at..at, text));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compiler::lexer::tokenize;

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
