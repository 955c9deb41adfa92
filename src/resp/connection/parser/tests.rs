//! Tests of the parser.

use proptest::collection::vec;
use proptest::prelude::*;

use crate::resp::connection::parser::*;
use crate::resp::fuzz::encode;

const LIMITS: ParserLimits = ParserLimits {
    argument_bytes: 40,
    bytes: 8 * (ARGUMENT_OVERHEAD_BYTES + 40),
    is_authenticated: true,
};

/// The commands that have arrived, with `None` for each that was skipped.
fn read(parser: &mut Parser) -> Result<Vec<Option<Argv>>, CommandError> {
    let mut commands = Vec::new();
    loop {
        match parser.next(LIMITS) {
            Ok(None) => return Ok(commands),
            Ok(args) => commands.push(args),
            Err(ParseError::Skipped(_)) => commands.push(None),
            Err(parse_error) => return Err(parse_error.into()),
        }
    }
}

proptest! {
    #[test]
    fn commands_are_read_or_skipped_however_their_bytes_arrive(
        commands in vec(vec(vec(any::<u8>(), 0..44), 1..11), 0..5),
        cuts in vec(1..30_usize, 1..20),
    ) {
        let commands: Vec<Argv> =
            commands.into_iter().map(|args| args.into_iter().map(Bytes::from).collect()).collect();
        let sent = encode(&commands);
        let mut parser = Parser::default();
        let mut arrived = Vec::new();
        let mut rest = &sent[..];
        for cut in cuts.iter().cycle() {
            let (part, later) = rest.split_at((*cut).min(rest.len()));
            parser.received.extend_from_slice(part);
            arrived.extend(read(&mut parser).expect("valid"));
            prop_assert!(parser.held_bytes() <= LIMITS.bytes);
            rest = later;
            if rest.is_empty() {
                break;
            }
        }
        let fits = |args: &Argv| {
            held_bytes(args) <= LIMITS.bytes && args.iter().all(|word| word.len() <= 40)
        };
        let expected: Vec<_> = commands.into_iter().map(|command| Some(command).filter(fits)).collect();
        prop_assert_eq!(arrived, expected);
        prop_assert!(parser.is_empty());
    }
}

#[test]
fn most_of_a_long_argument_is_read_into_its_own_buffer() {
    let value: Bytes = (0..500_000_u32).map(|at| at.to_le_bytes()[1]).collect();
    let commands = [["set".into(), "k".into(), value], ["get", "k", "x"].map(Bytes::from)];
    let commands = commands.map(Argv::from_iter);
    let limits = ParserLimits { argument_bytes: 1 << 20, bytes: 1 << 20, ..LIMITS };
    let sent = encode(&commands);
    let mut rest = &sent[..];
    let mut parser = Parser::default();
    let mut arrived = Vec::new();
    let mut copied = 0;
    while !rest.is_empty() {
        let direct = parser.read_argument(|own| own.put((&mut rest).take(own.remaining_mut())));
        if direct.is_none() {
            let chunk = rest.split_off(..rest.len().min(1000)).expect("it is long enough");
            parser.received.extend_from_slice(chunk);
            copied += chunk.len();
        }
        arrived.extend(std::iter::from_fn(|| parser.next(limits).expect("valid")));
        assert!(parser.held_bytes() <= sent.len() - rest.len() + 100_000);
    }
    assert_eq!(arrived, commands);
    assert!(copied < 30_000, "{copied}");
}

#[test]
fn mistakes_are_named() {
    for (sent, error) in [
        ("*3000000000\r\n", "invalid multibulk length"),
        ("*x\r\n", "invalid multibulk length"),
        ("*1\r\n+a\r\n", "expected '$', got '+'"),
        ("*1\r\n$-1\r\n", "invalid bulk length"),
        ("*1\r\n$2000000000\r\n", "invalid bulk length"),
        ("*1\r\n$1\r\nabc", "expected CRLF after a bulk string"),
        ("*00000000000000000000000000000000000", "too big mbulk count string"),
        ("set \"key value\r\n", "unbalanced quotes in request"),
        ("set \"key\"value\r\n", "unbalanced quotes in request"),
    ] {
        let mut parser = Parser { received: sent.into(), ..Parser::default() };
        assert_eq!(
            read(&mut parser),
            Err(CommandError::error(format!("Protocol error: {error}"))),
            "{sent}"
        );
    }
}

#[test]
fn lines_of_other_protocols_are_no_commands() {
    for sent in [
        "POST /\r\n",
        "*1\r\n$4\r\npost\r\n",
        "Host: a\r\n",
        "host:a\r\n",
        "GET /kv?key=a HTTP/1.1\r\n",
        "PUT http://a/' HTTP/1.0\n",
        "COPY /a HTTP/1.1\r\n",
        "PROXY TCP4 10.0.0.1 10.0.0.2 1 2\r\n",
    ] {
        let next = Parser { received: sent.into(), ..Parser::default() }.next(LIMITS);
        assert!(matches!(next, Err(ParseError::Foreign(_))), "{sent}: {next:?}");
    }
}

#[test]
fn a_line_of_text_is_a_command() {
    for (line, args) in [
        ("PING\r\n", &["PING"][..]),
        ("  set  k 'a b'\n", &["set", "k", "a b"]),
        (r#"set "" "\x41\"\n" 'it\'s'"#, &["set", "", "A\"\n", "it's"]),
    ] {
        assert_eq!(split(line.as_bytes()), Some(args.iter().copied().map(Bytes::from).collect()));
    }
    let sent = "PING\r\n\r\n  \r\n*1\r\n$4\r\nPING\r\nPING\r\n";
    let mut parser = Parser { received: sent.into(), ..Parser::default() };
    assert_eq!(read(&mut parser), Ok(vec![Some(vec![Bytes::from("PING")].into()); 3]));
}

/// Redis ignores these.
#[test]
fn an_empty_command_is_skipped() {
    let sent = "*0\r\n*-1\r\n\r\n*1\r\n$0\r\n\r\n";
    let mut parser = Parser { received: sent.into(), ..Parser::default() };
    assert_eq!(read(&mut parser), Ok(vec![Some(vec![Bytes::new()].into())]));
}
