//! Defines what a query means, without an index: tests and scores each analyzed item by itself.

use keyspace::key::Key;

use super::unlimited;
use crate::document::terms::Dictionary;
use crate::document::{Analysis, Analyzed, Words};
use crate::fuzz::Shard;
use crate::query::{Node, Proximity, Query, Scorer, Scoring, Selector, penalty};
use crate::schema::Schema;

/// The matching keys in order, with their scores. With `KNN`, all that could be neighbors.
pub(super) fn scan(shard: &Shard, query: &Query, scorer: Scorer) -> Vec<(Key, f64)> {
    let definition = shard.index.definition();
    let mut documents = Vec::new();
    for (key, item) in &shard.items {
        let analysis = definition.analyze(key, item, shard.now, Words::Needed, &unlimited());
        if let Analysis::Valid(document) = analysis.unwrap() {
            documents.push((key.clone(), document));
        }
    }

    let lengths = documents.iter().map(|(_, document)| u64::from(document.header.length));
    let scoring = Scoring::new(scorer, &definition.schema, documents.len(), lengths.sum());
    let oracle = Oracle { query, schema: &definition.schema, scoring, documents: &documents };
    let hit = |(key, document): &(Key, Analyzed)| Some((key.clone(), oracle.score(document)?));
    documents.iter().filter_map(hit).collect()
}

struct Oracle<'a> {
    query: &'a Query,
    schema: &'a Schema,
    scoring: Scoring,
    documents: &'a [(Key, Analyzed)],
}

#[derive(Default)]
struct Match {
    score: f64,
    positions: Vec<u32>,
}

impl Oracle<'_> {
    fn score(&self, document: &Analyzed) -> Option<f64> {
        if self.query.knn().is_some_and(|knn| document.vectors[knn.slot].is_empty()) {
            return None;
        }

        let root = self.evaluate(&self.query.root, document)?;
        let mut score = self.scoring.finish(root.score, || document.header);
        if let Node::And(children, _) = &self.query.root
            && self.scoring.scorer.is_legacy()
        {
            score /= penalty(&self.all(children, Proximity::default(), document)?.1);
        }
        Some(score)
    }

    fn evaluate(&self, node: &Node, document: &Analyzed) -> Option<Match> {
        let evaluate = |node| self.evaluate(node, document);
        let scored = |score| Match { score, positions: Vec::new() };
        match node {
            Node::All => Some(scored(self.scoring.tag())),
            Node::Terms(selector) => self.terms(selector, document),
            Node::Within(clause) => {
                let clause = &self.query.vectors[*clause];
                let distance = clause.query.matches(&document.vectors[clause.slot], &unlimited());
                distance.unwrap().map(|_| Match::default())
            }
            Node::And(children, proximity) => {
                let (score, lists) = self.all(children, *proximity, document)?;
                Some(Match { score, positions: lists.concat() })
            }
            Node::Or(children) => self.any(children.iter().filter_map(evaluate).collect()),
            Node::Not(child) => evaluate(child).is_none().then(Match::default),
            Node::Optional(child) => Some(scored(evaluate(child).unwrap_or_default().score)),
            Node::Weighted(weight, child) => {
                let found = evaluate(child)?;
                Some(Match { score: Scoring::weigh(*weight, found.score), ..found })
            }
        }
    }

    /// The score of an intersection, and the positions of each clause that has any.
    fn all(
        &self,
        children: &[Node],
        proximity: Proximity,
        document: &Analyzed,
    ) -> Option<(f64, Vec<Vec<u32>>)> {
        let mut sum = 0.0;
        let mut lists = Vec::new();
        for child in children {
            let Match { score, mut positions } = self.evaluate(child, document)?;
            sum += score;
            positions.sort_unstable();
            positions.dedup();
            lists.push(positions);
        }

        lists.retain(|list| !list.is_empty());
        proximity.holds(&lists, &unlimited()).unwrap().then_some((sum, lists))
    }

    fn any(&self, matches: Vec<Match>) -> Option<Match> {
        matches.into_iter().reduce(|total, next| Match {
            score: self.scoring.unite(total.score, next.score),
            positions: [total.positions, next.positions].concat(),
        })
    }

    fn terms(&self, selector: &Selector, document: &Analyzed) -> Option<Match> {
        let mut matches = Vec::new();
        for (term, occurrences) in document.tokens.entries() {
            let fields = selector.fields.unwrap_or(0);
            let words: Vec<_> = occurrences.filter(|word| word.is_in(fields)).collect();
            let is_in_scope = selector.fields.is_none() || !words.is_empty();
            if !is_in_scope || !selector.contains(term, &unlimited()).unwrap() {
                continue;
            }

            let score = match selector.dictionary {
                Dictionary::Words | Dictionary::Stems => {
                    let frequency = words.iter().map(|word| self.schema.weights[word.slot()]).sum();
                    let idf = self.scoring.idf(self.documents_with(term));
                    self.scoring.word(idf, frequency, document.header.length)
                }
                Dictionary::Tags(_) => self.scoring.tag(),
                Dictionary::Numbers(_) | Dictionary::Missing(_) => 0.0,
            };
            let positions = words.iter().map(|word| word.position()).collect();
            matches.push(Match { score, positions });
        }
        self.any(matches)
    }

    fn documents_with(&self, term: &[u8]) -> usize {
        let entries = self.documents.iter().flat_map(|(_, document)| document.tokens.entries());
        entries.filter(|(other, _)| *other == term).count()
    }
}
