//! The operators and functions of expressions.

use std::collections::BTreeSet;

use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::aggregate::Expression;

/// `@t` is Thursday, 29 February 2024, 13:14:15.
fn values(expression: &Expression) -> Vec<Option<Value>> {
    let value = |name: &Bytes| match &name[..] {
        b"n" | b"a-b" => Some(Value::Number(7.0)),
        b"s" => Some(Value::text(b"Hello")),
        b"t" => Some(Value::text(b"1709212455")),
        _ => None,
    };
    expression.properties().iter().map(value).collect()
}

fn evaluate(text: &str) -> String {
    show_result(Expression::parse(text.as_bytes()).and_then(|expression| {
        let values = values(&expression);
        Ok(expression.evaluate(&|index| values[index].as_ref(), &unlimited())?.into_reply())
    }))
}

#[test]
fn operators_have_their_precedence_and_convert_their_operands() {
    let table = r#"
        1 + 2 * 3 - 4 / 2 => 5
        10 - 3 - 2 => 5
        24 / 4 / 2 => 3
        2 ^ 3 ^ 2 * 2 => 1024
        (2 - @n)/2 => -2.5
        @a\-b-1e-1 => 6.9
        @n % -4 => 3
        1 || 0 && 0 => 1
        0 && @missing || 'a' => 1
        1 || @missing => 1
        !@n == 1 && 1 => 1
        '10' < '9' => 1
        '10' <= 9 => 0
        '7.0' == @n => 1
        @s != 1 => 1
        NULL < -inf && NULL == NULL => 1
        0/0 >= 0 => 0
        'it\'s' == "it's" => 1
        @s < 1 => ERR Error converting string 'Hello' to number
        @s + 1 => ERR Could not convert value to a number
        @missing == 1 => ERR Could not find the value
        1 2 => ERR Syntax error at offset 2 near '2'
        (1 + => ERR Syntax error at offset 4
        'open => ERR Syntax error
        price => ERR Unknown symbol 'price'"#;
    check(table, evaluate);
}

#[test]
fn numbers_are_integers_or_have_twelve_digits() {
    let table = "
        637387878524969984 * 10 => 6373878785249699840
        0.1 + 0.2 => 0.3
        2 / 3 => 0.666666666667
        -0 => 0
        0.0001 => 0.0001
        0.000015 => 1.5e-05
        999999999999.9 => 1e+12
        2 ^ 63 => 9.22337203685e+18
        -1 / 0 => -inf";
    check(table, evaluate);
}

#[test]
fn each_function_returns_its_documented_result() {
    let table = "
        exists(@n) - exists(@missing) => 1
        case(@n > 1, 'many', @missing) => many
        case('', @missing, 2) => 2
        format('%s %s %s %s', abs(-2), ceil(1.5), floor(1.5), SQRT('9')) => 2 2 1 3
        log(exp(2)) + log2(8) => 5
        abs(@s) => nan
        format('%s%s%% %s.', lower(@s), upper(@s), upper(1)) => helloHELLO% (null).
        substr(@s, 1, 3) => ell
        substr(@s, -4, -2) => el
        substr(@s, -inf, inf) => Hello
        contains('aaa', 'aa') => 2
        contains(@s, '') => 6
        startswith(@s, 'He') - startswith(@s, 'he') => 1
        strlen(to_str(to_number('1.50'))) => 3
        split(' a, b,, ') => [a b]
        split('-a-;b|c', ';|', '-') => [a b c]
        timefmt(@t) => 2024-02-29T13:14:15Z
        timefmt(minute(@t), '%T') => 13:14:00
        timefmt(hour(@t), '%T') => 13:00:00
        timefmt(day(@t)) => 2024-02-29T00:00:00Z
        timefmt(month(@t)) => 2024-02-01T00:00:00Z
        format('%s %s %s', year(@t), monthofyear(@t), dayofmonth(@t)) => 2024 1 29
        format('%s %s', dayofweek(@t), dayofyear(@t)) => 4 59
        year(-1) => Nil
        timefmt(0, '%!') => Nil
        parsetime('2024-02-29T13:14:15Z', '%FT%TZ') => 1709212455
        parsetime('1970-02', '%Y-%m') => 2678400
        parsetime('1970-W02-1', '%G-W%V-%u') => 345600
        parsetime('-2147483648-W01-1', '%G-W%V-%u') => Nil
        parsetime('soon', '%F') => Nil
        geodistance('13.361389,38.115556', 15.087269, 37.502669) => 166274.26
        geodistance(0, 0, '0, 1') == geodistance(0, 0, 1, 0) => 1
        geodistance(@s, '0,0') => nan
        format('%s') => ERR Not enough arguments
        format('%') => ERR Bad format string
        strlen(1) => ERR Invalid type for strlen
        exists() => ERR Function 'exists' expects 1 arguments, but got 0
        exists(1) => ERR Function 'exists' expects a property
        round(1) => ERR Unknown function name 'round'
        matched_terms() => ERR the function matched_terms is not supported";
    check(table, evaluate);
}

#[test]
fn the_filter_of_an_index_tolerates_missing_and_invalid_fields() {
    let table = "
        @n == 7 => true
        @missing != 1 => false
        @missing > 1 || @n > 1 => true
        !(@missing == 1) => true
        @s > 1 => false";
    check(table, |text| {
        let expression = Expression::parse(text.as_bytes()).unwrap();
        expression.matches(&values(&expression), &unlimited()).unwrap().to_string()
    });
}

#[test]
fn no_expression_overflows_the_stack() {
    for opening in ["(", "!", "abs(", "1^", "1+("] {
        assert!(evaluate(&opening.repeat(30_000)).contains("nested at most"), "{opening}");
    }
    assert_eq!(evaluate(&format!("{}1{}", "abs(".repeat(62), ")*1".repeat(62))), "1");
    assert_eq!(evaluate(&format!("{}0", "1+".repeat(30_000))), "30000");
    assert!(evaluate(&"1".repeat(200_000)).contains("at most 128 KiB"));
}

#[test]
fn no_extreme_time_causes_a_panic() {
    let numbers = "-2147483648 -262144 -262143 -1 0 99 +262142 +262143 +2147483647 \
        -8334601228800 8210266876799 9223372036854775807 -9223372036854775808";
    let days =
        [("%V %u", "1 1,52 7,53 7"), ("%U %w", "0 0,53 6"), ("%W %u", "0 1,53 7"), ("%j", "1,366")];

    // An error would mean that the function was not called.
    let converts = |text: String| {
        let expression = Expression::parse(text.as_bytes()).expect(&text);
        let value = expression.evaluate(&|_| None, &unlimited()).expect(&text);
        value.into_reply() != Reply::Nil
    };

    let mut converted = BTreeSet::new();
    for number in numbers.split(' ') {
        for letter in ('A'..='z').filter(char::is_ascii_alphabetic).chain(['+']) {
            if converts(format!("timefmt({number}, '%{letter}')")) {
                converted.insert("timefmt");
            }
            if converts(format!("parsetime('{number}', '%{letter}')")) {
                converted.insert("parsetime");
            }
            for (format, texts) in days {
                for text in texts.split(',') {
                    if converts(format!("parsetime('{number} {text}', '%{letter} {format}')")) {
                        converted.insert(format);
                    }
                }
            }
        }
    }
    assert_eq!(converted.len(), 2 + days.len(), "only {converted:?} have converted a time");
}

proptest! {
    #[test]
    fn no_text_causes_a_panic(text in r#"([-+*/%^!<>=(),'"\\@. e1é]|@n|@s|&&|split\(){0,12}"#) {
        evaluate(&text);
    }

    #[test]
    fn no_argument_causes_a_panic(arguments in prop::collection::vec(argument(), 0..5)) {
        let functions = "case substr split format contains geodistance timefmt parsetime month";
        for function in functions.split(' ') {
            evaluate(&format!("{function}({})", arguments.join(",")));
        }
    }
}

fn argument() -> impl Strategy<Value = String> {
    let extremes = &["NULL", "0/0", "inf", "-1e300", "8e12", "-8e12", "-1", "@t", "split(@s)"][..];
    prop_oneof![select(extremes).prop_map(String::from), "'(%[-#:.3]?[a-zA-Z+é]?|[0-9, ]){0,3}'"]
}
