//! Patches: the mutations that turn one version of a collection into another, in chunks.

use std::collections::VecDeque;

use crate::collections::hash::deadlines;
use crate::collections::json::{BlockSplice, Json, JsonMutation};
use crate::collections::list::End;
use crate::collections::sorted_set::scored_member;
use crate::collections::stream::{EntryId, Fields};
use crate::collections::{
    Collection, Element, HashMutation, ListMutation, Mutation, SetMutation, SortedSetMutation,
    StreamMutation,
};
use crate::limits::CHUNK_BYTES;
use crate::tree::{Changes, Diff, Record, Tree};

/// The remaining mutations. Each chunk has at most [`CHUNK_BYTES`], or one element. Creating and
/// iterating a patch takes time in proportion to the changes, if the versions share their nodes.
#[derive(Clone, Debug)]
pub struct Patch {
    new: Collection,
    diff: Diff,
    /// Of the deadlines of a hash. They follow the fields.
    deadlines: Diff,
    /// The length of a list after the mutations so far.
    len: usize,
    /// Those of a stream's consumer groups and metadata. They follow the entries.
    rest: VecDeque<Mutation>,
}

impl Patch {
    /// The mutations that add all records of a collection to another one of its type.
    pub fn of(new: &Collection) -> Self {
        Self::new(&Collection::new(new.kind()), new)
    }

    /// The mutations from `old` to `new`; `None` if they differ in their type or encoding.
    pub fn between(old: &Collection, new: &Collection) -> Option<Self> {
        let is_possible = match (old, new) {
            (Collection::Hash(old), Collection::Hash(new)) => {
                old.fields.is_large() && new.fields.is_large()
            }
            (Collection::Set(old), Collection::Set(new)) => old.0.is_large() && new.0.is_large(),
            _ => old.kind() == new.kind(),
        };
        is_possible.then(|| Self::new(old, new))
    }

    fn new(old: &Collection, new: &Collection) -> Self {
        let rest = match (old, new) {
            (Collection::Stream(old), Collection::Stream(new)) => new.changes_since(old),
            _ => Vec::new(),
        };
        let diff = Diff::new(tree(old), tree(new));
        let rest = rest.into_iter().map(Mutation::from);
        let deadlines = match (old, new) {
            (Collection::Hash(old), Collection::Hash(new)) => {
                Diff::new(&old.deadlines.by_field, &new.deadlines.by_field)
            }
            _ => Diff::default(),
        };
        Self { new: new.clone(), diff, deadlines, len: old.len(), rest: rest.collect() }
    }

    fn next_of_deadlines(&mut self) -> Option<Vec<Mutation>> {
        let Changes { removed, written } = self.deadlines.next_changes(CHUNK_BYTES)?;
        let removed = removed.into_iter().map(|old| (old.name.into(), None));
        let written =
            written.into_iter().map(|new| (new.name.into(), Some(deadlines::time(new.value))));
        Some(vec![HashMutation::SetExpiry(removed.chain(written).collect()).into()])
    }

    fn next_of_list(&mut self) -> Option<Vec<Mutation>> {
        let (replaced, records) = self.diff.next_splice(CHUNK_BYTES)?;
        let elements: Vec<Element> = records.map(|record| record.value.into()).collect();
        let index = replaced.start;
        let removed = replaced.len();
        if let Collection::Json(_) = self.new {
            let splice = BlockSplice { index, removed, blocks: elements };
            return Some(vec![JsonMutation::Splice(vec![splice]).into()]);
        }

        let is_push = replaced.start == self.len;
        self.len = self.len - removed + elements.len();
        Some(vec![Mutation::List(if is_push {
            ListMutation::Push(End::Right, elements)
        } else {
            ListMutation::Splice { index, removed, elements }
        })])
    }

    fn next_of_tree(&mut self) -> Option<Vec<Mutation>> {
        if let Collection::List(_) | Collection::Json(_) = self.new {
            return self.next_of_list();
        }

        let Changes { removed, written } = self.diff.next_changes(CHUNK_BYTES)?;
        let has_removed = !removed.is_empty();
        let has_written = !written.is_empty();
        let removed = removed.into_iter();
        let written = written.into_iter();
        let name = |prefix: usize| move |record: Record<'_>| Element::from(&record.name[prefix..]);

        let [removal, write] = match &self.new {
            Collection::Hash(hash) => {
                let name = name(hash.fields.prefix_bytes());
                let pairs = written.map(|record| (name(record), record.value.into())).collect();
                [HashMutation::Remove(removed.map(name).collect()), HashMutation::Update(pairs)]
                    .map(Mutation::from)
            }
            Collection::Set(set) => {
                let name = name(set.0.prefix_bytes());
                let removed = removed.map(name).collect();
                let added = written.map(name).collect();
                [SetMutation::Remove(removed), SetMutation::Add(added)].map(Mutation::from)
            }
            Collection::SortedSet(set) => {
                // The record with the new score of a member may be in an earlier chunk.
                let gone = removed.map(|record| scored_member(record).0);
                let gone = gone.filter(|member| set.score(member).is_none()).map(Element::from);
                let added = written.map(scored_member).map(|(name, score)| (name.into(), score));
                let gone = SortedSetMutation::Remove(gone.collect());
                [gone, SortedSetMutation::Insert(added.collect())].map(Mutation::from)
            }
            Collection::Stream(_) | Collection::List(_) | Collection::Json(_) => {
                let id = |record: Record<'_>| EntryId::from_name(record.name);
                let entries = written.map(|new| (id(new), Fields::stored(new.value).to_owned()));
                let deleted = StreamMutation::Delete(removed.map(id).collect());
                [deleted, StreamMutation::Insert(entries.collect())].map(Mutation::from)
            }
        };

        let mutations = [has_removed.then_some(removal), has_written.then_some(write)];
        Some(mutations.into_iter().flatten().collect())
    }
}

impl Iterator for Patch {
    type Item = Vec<Mutation>;

    fn next(&mut self) -> Option<Vec<Mutation>> {
        self.next_of_tree().or_else(|| self.next_of_deadlines()).or_else(|| {
            let mut bytes = 0;
            let fitting = self.rest.iter().take_while(|mutation| {
                bytes += mutation.bytes();
                bytes <= CHUNK_BYTES
            });
            let count = fitting.count().max(1);
            (!self.rest.is_empty()).then(|| self.rest.drain(..count).collect())
        })
    }
}

/// The tree with the elements.
fn tree(collection: &Collection) -> &Tree {
    match collection {
        Collection::Hash(hash) => hash.fields.tree(),
        Collection::List(list) | Collection::Json(Json { blocks: list, .. }) => &list.0,
        Collection::Set(set) => set.0.tree(),
        Collection::SortedSet(set) => &set.order,
        Collection::Stream(stream) => stream.entries(),
    }
}
