//! The pages, the owners, the timeouts and the limits of cursors.

use std::time::{Duration, Instant};

use super::*;
use crate::aggregate::{Cursors, Owner, Page, PageQuery};

struct Node {
    cursors: Cursors,
    owner: Owner,
    now: Instant,
}

impl Node {
    fn new() -> Self {
        let owner = Owner { user: "ann".into(), index: 1 };
        Self { cursors: Cursors::new(41, usize::MAX), owner, now: Instant::now() }
    }

    fn open(&mut self, options: &str, documents: &[Hash]) -> String {
        let plan = plan(&format!("WITHCURSOR {options} LOAD *"), &INPUTS).unwrap();
        let output = on_one_shard(&plan, documents).unwrap();
        let options = plan.cursor().unwrap();
        let owner = self.owner.clone();
        let budget = unlimited();
        show_result(self.cursors.open(owner, output, options, Protocol::Resp2, self.now, &budget))
    }

    fn read(&mut self, arguments: &str) -> String {
        self.read_within(arguments, &unlimited())
    }

    fn read_within(&mut self, arguments: &str, budget: &Budget) -> String {
        let command = command(arguments);
        let args = &mut Args::new(&command, 0);
        show_page(self.cursors.read(&self.owner, args, Protocol::Resp2, self.now, budget))
    }

    fn complete(&mut self, query: &PageQuery, documents: &[Hash]) -> String {
        let rows = on_one_shard(&plan("LOAD *", &INPUTS).unwrap(), documents).unwrap();
        show_page(self.cursors.complete(query, rows, Protocol::Resp2, self.now, &unlimited()))
    }

    fn delete(&mut self, id: &str) -> String {
        show_result(self.cursors.delete(&self.owner, &mut Args::new(&command(id), 0), self.now))
    }
}

fn show_page(page: Result<Page>) -> String {
    show_result(page.map(|page| match page {
        Page::Ready(reply) => reply,
        Page::Deferred(query) => Reply::Bulk(query.command.join(&b' ').into()),
    }))
}

#[test]
fn failed_and_concurrent_loads_of_a_page_skip_and_repeat_nothing() {
    let mut node = Node::new();
    let listing = plan("LOAD 3 __key AS __cursor_key WITHCURSOR COUNT 2", &INPUTS).unwrap();
    let keys = on_one_shard(&listing, &numbered(3)).unwrap();
    let options = listing.cursor().unwrap();
    let first =
        node.cursors.open_deferred(node.owner.clone(), &[], keys, options, node.now).unwrap();

    assert_eq!(node.read("42"), "LIMIT 0 2 INKEYS 2 doc:0 doc:1");
    assert_eq!(node.complete(&first, &numbered(2)), "[[3 {n=0} {n=1}] 42]");
    assert_eq!(node.complete(&first, &numbered(2)), "LIMIT 0 1 INKEYS 1 doc:2");
}

#[test]
fn a_cursor_returns_each_row_once_also_after_a_failed_read() {
    let mut node = Node::new();
    assert_eq!(node.open("", &numbered(1)), "[[1 {n=0}] 0]");
    assert_eq!(node.open("COUNT 2", &numbered(6)), "[[6 {n=0} {n=1}] 42]");
    assert!(node.read_within("42", &Budget::of_steps(1)).contains("took too long"));
    assert_eq!(node.read("42"), "[[6 {n=2} {n=3}] 42]");
    assert_eq!(node.read("42 COUNT 1"), "[[6 {n=4}] 42]");
    assert_eq!(node.read("42"), "[[6 {n=5}] 0]");
    assert_eq!(node.cursors.count(), 0);
}

#[test]
fn only_its_owner_finds_a_cursor() {
    let mut node = Node::new();
    node.open("COUNT 1", &numbered(2));

    let owner = node.owner.clone();
    for (user, index) in [("bob", 1), ("ann", 2)] {
        node.owner = Owner { user: user.into(), index };
        assert_eq!(node.read("42"), "Cursor not found, id: 42");
        assert_eq!(node.delete("42"), "Cursor does not exist");
    }

    node.owner = owner;
    assert_eq!(node.delete("42"), "OK");
    assert_eq!(node.cursors.count(), 0);
}

#[test]
fn a_cursor_expires_only_while_it_is_idle() {
    for (option, millis) in [("5000.0", 5000), ("9e18", 300_000)] {
        let mut node = Node::new();
        node.open(&format!("MAXIDLE {option} COUNT 1"), &numbered(9));
        for _ in 0..2 {
            node.now += Duration::from_millis(millis - 1);
            assert!(node.read("42").ends_with(" 42]"));
        }

        node.now += Duration::from_millis(millis);
        assert_eq!(node.read("42"), "Cursor not found, id: 42");
    }
}

#[test]
fn cursors_are_bounded_for_each_user_and_for_the_node() {
    let mut large = numbered(2);
    large[1].fields.push((bytes("blob"), vec![0; 50 << 20].into()));

    for (documents, expected) in [(numbered(2), [256, 256, 256, 256, 0]), (large, [2, 2, 1, 0, 0])]
    {
        let mut node = Node::new();
        let opened = ["a", "b", "c", "d", "e"].map(|user| {
            node.owner.user = user.into();
            let replies = (0..300).map(|_| node.open("COUNT 1", &documents));
            replies.take_while(|reply| !reply.starts_with("ERR Too many cursors")).count()
        });
        assert_eq!(opened, expected);
    }
}
