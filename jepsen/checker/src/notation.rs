//! Histories for tests, written as one line of steps.
//!
//! | step | operation |
//! |---|---|
//! | `w1`, `d`, `x` | write 1; delete a value; delete nothing |
//! | `c1>2`, `a1` | replace 1 by 2; append 1 to a list |
//! | `g1>2`, `i3` | write 2 and get the previous 1; increment to 3 |
//! | `b3` | send a burst of 3 increments, and close |
//! | `r1`, `f1`, `s1@30` | read 1; at the end; stale, at most 30 ms old |
//! | `r[12]`, `r*` | read the list 1, 2; read a value that was never written |
//! | `p1`, `t1`, `e1`, `e1n` | add the job 1; take it; remove it; find nothing to remove |
//! | `w1v7` | the response names version 7 |
//! | `w1-`, `w1?` | the operation fails; its outcome is unknown |
//! | `2:w1(` … `2:w1)` | process 2 invokes it; it completes |
//! | `a/w1` | on the key `a`; otherwise `k` |
//!
//! Events are 10 ms apart.

use crate::event::{Action, Event, NS_PER_MS, Stage};
use crate::value::Value;

/// An event on the key `k`.
pub fn event(time: u64, process: u32, stage: Stage, action: Action, value: Value) -> Event {
    let key = "k".into();
    let node = "coordinator-1".into();
    Event { time, process, stage, action, key, value, node, ..Event::default() }
}

/// The history that these steps stand for.
pub fn history(steps: &str) -> Vec<Event> {
    let mut history: Vec<Event> = Vec::new();
    for step in steps.split_whitespace() {
        let (process, step) = step.split_once(':').unwrap_or(("1", step));
        let (key, step) = step.split_once('/').unwrap_or(("k", step));
        let invokes = !step.ends_with(')');
        let completes = !step.ends_with('(');
        let step = step.trim_end_matches(['(', ')']);
        let stage = match step.as_bytes().last() {
            Some(b'-') => Stage::Fail,
            Some(b'?') => Stage::Info,
            _ => Stage::Ok,
        };

        let step = step.trim_end_matches(['-', '?']);
        let number = |text: &str| text.parse().expect("a number");
        let (step, lag_ms) = step.split_once('@').map_or((step, None), |(s, n)| (s, Some(n)));
        let (step, version) = step.split_once('v').map_or((step, None), |(s, n)| (s, Some(n)));
        let finds_nothing = step.ends_with('n');
        let (action, value) = step.trim_end_matches('n').split_at(1);

        let value = match (value.strip_prefix('['), value.split_once('>')) {
            (Some(list), _) => Value::List(
                list.bytes().filter(|b| *b != b']').map(|b| (b - b'0').into()).collect(),
            ),
            (_, Some((from, to))) => Value::Cas { from: number(from), to: number(to) },
            _ if value == "*" => Value::Foreign("never written".into()),
            _ => Value::Number(value.parse().unwrap_or(0)),
        };

        let (action, existed) = match action {
            "w" => (Action::Write, None),
            "d" => (Action::Delete, Some(true)),
            "x" => (Action::Delete, Some(false)),
            "c" => (Action::Cas, None),
            "g" => (Action::Swap, None),
            "i" => (Action::Increment, None),
            "b" => (Action::SendAndClose, None),
            "a" => (Action::Append, None),
            "r" => (Action::Read, None),
            "f" => (Action::FinalRead, None),
            "s" => (Action::StaleRead, None),
            "p" => (Action::Push, None),
            "t" => (Action::Take, None),
            "e" => (Action::Finish, Some(!finds_nothing)),
            _ => panic!("no such step: {step}"),
        };

        let process = process.parse().expect("a process");
        let mut push = |stage, value| {
            let time = history.len() as u64 * 10 * NS_PER_MS;
            let event = event(time, process, stage, action, value);
            history.push(Event { key: key.into(), ..event });
        };
        if invokes {
            push(Stage::Invoke, if action.is_read() { Value::None } else { value.clone() });
        }
        if completes {
            push(stage, value);
            let event = history.last_mut().expect("it was just pushed");
            event.version = version.map(number).filter(|_| stage == Stage::Ok);
            event.lag_ms = lag_ms.map(number);
            event.existed = existed;
        }
    }
    history
}
