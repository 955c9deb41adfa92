//! Compares lagging and sharded indexes with a scan, under random writes and queries.

use keyspace::collections::{Collection, Kind};
use keyspace::item::Item;
use keyspace::value::Value;
use proptest::collection::vec;
use proptest::option::weighted;
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::json;

use super::*;
use crate::query::Scorer;

const SCHEMA: &str = "SCHEMA t TEXT WEIGHT 1.5 SORTABLE u TEXT NOSTEM
                      tag TAG INDEXMISSING INDEXEMPTY SORTABLE tag AS stored TAG t AS text TAG
                      n NUMERIC at GEO v VECTOR FLAT 6 TYPE UINT8 DIM 1 DISTANCE_METRIC L2";
const TEXTS: &[&str] = &["run", "running fox", "fox the runs run", "box fox run", "foxes", ""];
const FIELDS: [(&str, &[&str]); 6] = [
    ("t", TEXTS),
    ("u", TEXTS),
    ("tag", &["a", "ab", "a,b", "B", ""]),
    ("n", &["-inf", "-1", "-0", "0", "1", "2.5", "invalid"]),
    ("at", &["0,0", "0.1,0", "-0.1,0.1", "180,0"]),
    ("v", &["a", "b", "c", "d", "g"]),
];
const LEAVES: &[&str] = &[
    "*",
    "runs",
    "fox",
    "the",
    "@t:run",
    "@u:fox",
    "\"fox run\"",
    "ru*",
    "*ox",
    "@u:*n*",
    "@n:[-inf inf]",
    "absent",
    "%fix%",
    "w'?o*'",
    "@tag:{a}",
    "@tag:{a*|b}",
    "@tag:{*b}",
    "@tag:{\"\"}",
    "ismissing(@tag)",
    "@n:[0 1]",
    "@n:[-inf (0]",
    "@n>1",
    "@at:[0 0 12 km]",
    "@v:[VECTOR_RANGE 1 $v]",
];

/// A write, and how many dirty keys the indexer processes after it.
type Step = (u8, Option<Item>, usize);

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let deadline = || weighted(0.1, 1..4_u64);
    let fields =
        FIELDS.map(|(name, values)| weighted(0.8, (Just(name), select(values), deadline())));
    let item = (fields, deadline(), 0..3_u64).prop_map(|(fields, expires, ts)| {
        let mut hash = json!({});
        for (name, value, deadline) in fields.into_iter().flatten() {
            hash[name] = deadline.map_or(json!(value), |at| json!({"value": value, "expires": at}));
        }
        let hash = Collection::parse_json(Kind::Hash, &hash.to_string());
        let value = hash.map_or(Value::text("no hash"), Value::collection);
        Item { value, ts, version: 1, expires: expires.into() }
    });
    vec((0..20_u8, weighted(0.8, item), select(&[0, 0, 1, 2][..])), 0..50)
}

fn queries() -> impl Strategy<Value = Vec<String>> {
    let leaf = select(LEAVES).prop_map(String::from);
    let forms = &["(X Y)", "(X|Y)", "(-X)", "(X ~Y)", "(X Y)=>{$slop:0}", "(X)=>{$weight:2}"][..];
    let query = leaf.prop_recursive(3, 8, 2, move |inner| {
        (select(forms), inner.clone(), inner)
            .prop_map(|(form, left, right)| form.replace('X', &left).replace('Y', &right))
    });
    vec(query, 3)
}

fn replay(steps: &[Step], now: u64, stores: impl Fn(u8) -> bool) -> Shard {
    let mut shard = Shard { now, ..Shard::new(&define(SCHEMA).unwrap()) };
    for (number, item, progress) in steps.iter().filter(|(number, ..)| stores(*number)) {
        shard.write(&key(&number.to_string()), item.clone());
        shard.catch_up(*progress);
    }
    shard
}

fn arguments(query: &str) -> String {
    format!("`{query}` DIALECT 2 PARAMS 2 v c")
}

fn scan_with_scores(shards: &[Shard; 1], query: &str, scorer: &str) -> Vec<(Key, f64)> {
    let request = request(shards, &format!("FT.SEARCH i {}", arguments(query))).unwrap();
    oracle::scan(&shards[0], request.query().unwrap(), Scorer::parse(scorer.as_bytes()).unwrap())
}

fn scan(shards: &[Shard; 1], query: &str) -> Vec<Key> {
    scan_with_scores(shards, query, "DOCSCORE").into_iter().map(|(key, _)| key).collect()
}

fn keys(shards: &[Shard], query: &str, options: &str) -> Vec<Key> {
    let hits = search(shards, &format!("{} LIMIT 0 99 {options}", arguments(query))).unwrap();
    assert_eq!(hits.total, hits.hits.len());
    hits.hits.into_iter().map(|hit| hit.key).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn an_index_with_any_lag_equals_a_scan(
        steps in steps(),
        queries in queries(),
        now in 0..4_u64,
    ) {
        let shards = [replay(&steps, now, |_| true)];
        for query in queries {
            prop_assert_eq!(keys(&shards, &query, "SCORER DOCSCORE"), scan(&shards, &query));

            // Without scores, the planner chooses other clauses.
            let mut unscored = keys(&shards, &query, "SORTBY n");
            unscored.sort();
            prop_assert_eq!(unscored, scan(&shards, &query));

            let query = format!("{query}=>[KNN 3 @v $v AS d]");
            let mut nearest = scan(&shards, &query);
            nearest.sort_by_key(|key| {
                shards[0].items[key].value.as_hash().unwrap().get(b"v").unwrap()[0].abs_diff(b'c')
            });
            nearest.truncate(3);
            prop_assert_eq!(keys(&shards, &query, "SORTBY d"), nearest);
        }
    }

    #[test]
    fn the_nearest_vector_of_a_document_counts_with_any_lag_on_any_shard(
        writes in vec((0..10_usize, vec(weighted(0.8, -1..20_i32), 0..4), 0..2_usize), 0..40),
    ) {
        let schema = "ON JSON SCHEMA $..v AS v VECTOR FLAT 6 TYPE UINT8 DIM 1 DISTANCE_METRIC L2";
        let definition = define(schema).unwrap();
        let mut shards = [0, 1].map(|_| Shard { is_only: false, ..Shard::new(&definition) });
        let mut smallest = [None; 10];
        for (number, elements, progress) in writes {
            let chunks = elements.iter().map(|element| json!({"v": element.map(|x| [x])}));
            let text = json!(chunks.collect::<Vec<_>>()).to_string();
            shards[number % 2].write(&key(&number.to_string()), item(&[text.into()]));
            shards[number % 2].catch_up(progress);

            // A negative element makes the document invalid.
            smallest[number] = elements.into_iter().flatten().min().filter(|x| *x >= 0);
        }

        let mut ranked: Vec<_> = (0..10).filter_map(|n| Some((smallest[n]?.pow(2), n))).collect();
        ranked.sort_unstable();
        let within = ranked.partition_point(|(distance, _)| *distance <= 50);
        for (query, count) in [
            ("*=>[KNN 3 @v $v AS d]", ranked.len().min(3)),
            ("@v:[VECTOR_RANGE 50 $v]=>{$YIELD_DISTANCE_AS: d}", within),
        ] {
            let mut expected = vec![count.to_string()];
            expected.extend(ranked[..count].iter().map(|(d, n)| format!("{n} {{d={d}}}")));
            let command = format!("FT.SEARCH i `{query}` SORTBY d RETURN 1 d PARAMS 2 v \0");
            prop_assert_eq!(run(&shards, &command).unwrap(), format!("[{}]", expected.join(" ")));
        }
    }

    #[test]
    fn scores_with_any_lag_equal_those_of_a_scan(
        steps in steps(),
        queries in queries(),
        now in 0..4_u64,
        scorer in select(&["BM25STD", "BM25", "TFIDF", "TFIDF.DOCNORM", "DISMAX"][..]),
    ) {
        let shards = [replay(&steps, now, |_| true)];
        for query in queries {
            let mut expected = scan_with_scores(&shards, &query, scorer);
            expected.sort_by(|(_, one), (_, other)| other.total_cmp(one));

            // With few keys, the planner probes their records.
            for (count, listed) in [(99, ""), (2, ""), (99, "INKEYS 2 1 2")] {
                let options = format!("SCORER {scorer} LIMIT 0 {count} {listed}");
                let hits = search(&shards, &format!("{} {options}", arguments(&query))).unwrap();
                let found: Vec<_> = hits.hits.into_iter().map(|hit| (hit.key, hit.score)).collect();
                expected.retain(|(key, _)| listed.is_empty() || ["1", "2"].contains(&key.as_str()));
                prop_assert_eq!(found, &expected[..count.min(expected.len())]);
            }
        }
    }

    #[test]
    fn columns_have_the_values_of_the_items(steps in steps(), now in 0..4_u64) {
        let shards = [replay(&steps, now, |_| true)];
        let load = |field| run(&shards, &format!("FT.AGGREGATE i * LOAD 4 __key @{field} AS value"));
        prop_assert_eq!(load("tag").unwrap(), load("stored").unwrap());
        prop_assert_eq!(load("t").unwrap(), load("text").unwrap());
    }

    #[test]
    fn walking_the_numbers_equals_sorting_all_documents(
        writes in vec((0..12_u8, vec(0..8_u8, 0..3), 0..3_usize), 0..30),
        options in "(ASC|DESC) LIMIT [0-3] [1-9]",
    ) {
        let mut shards = [Shard::new(&define("ON JSON SCHEMA $.n AS n NUMERIC").unwrap())];
        for (number, values, progress) in writes {
            let text = json!({"n": values}).to_string();
            shards[0].write(&key(&number.to_string()), item(&[text.into()]));
            shards[0].catch_up(progress);
        }

        let sorted = |query| run(&shards, &format!("FT.SEARCH i `{query}` SORTBY n {options}"));
        prop_assert_eq!(sorted("*").unwrap(), sorted("-@n:[9 9]").unwrap());

        // With one key, the planner probes the column, which has only the first number.
        for (key, item) in &shards[0].items {
            let found = search(&shards, &format!("`@n:[2 9]` INKEYS 1 {key}")).unwrap().total;
            let matches = scan(&shards, "@n:[2 9]").contains(key);
            prop_assert_eq!(found, usize::from(matches), "{:?}", item);
        }
    }

    #[test]
    fn any_split_into_shards_gives_the_same_hits(
        steps in steps(),
        queries in queries(),
        owners in vec(0..3_u8, 20),
    ) {
        // As during a move, shard 0 also stores keys that it doesn't serve.
        let owner = |number: u8| owners[usize::from(number)];
        let whole = [replay(&steps, 2, |_| true)];
        let mut shards = [0, 1, 2].map(|shard| Shard {
            is_only: false,
            ..replay(&steps, 2, |number| shard == 0 || owner(number) == shard)
        });
        let foreign = (0..20).filter(|number| owner(*number) != 0);
        shards[0].unserved = foreign.map(|number| key(&number.to_string())).collect();

        let nearest = arguments(&format!("{}=>[KNN 4 @v $v AS d]", queries[0]));
        for command in [
            format!("FT.SEARCH i {nearest} SORTBY n LIMIT 1 1"),
            format!("FT.SEARCH i {nearest} SORTBY d LIMIT 1 2"),
            format!("FT.AGGREGATE i {nearest} LOAD 1 __key"),
            format!("FT.SEARCH i {} SORTBY t DESC LIMIT 2 3", arguments(&queries[1])),
            format!("FT.AGGREGATE i {} GROUPBY 1 @n REDUCE COUNT 0", arguments(&queries[2])),
            "FT.SEARCH i * LIMIT 1 2".into(),
            "FT.TAGVALS i tag".into(),
        ] {
            prop_assert_eq!(run(&shards, &command).unwrap(), run(&whole, &command).unwrap());
        }

        // The scores of `DISMAX` need no statistics.
        for goal in ["KNN 2 K 3", "RANGE 2 RADIUS 9"] {
            let search = format!("SEARCH `{}` SCORER DISMAX", queries[1]);
            let vsim = format!("VSIM @v $v {goal} FILTER 1 `{}`", queries[2]);
            let clauses = format!("{search} {vsim} COMBINE RRF 2 WINDOW 4");
            prop_assert_eq!(hybrid::hybrid(&shards, &clauses), hybrid::hybrid(&whole, &clauses));
        }

        let mut paged = Vec::new();
        loop {
            let command = Request::keys_command(paged.last(), 4);
            let request = Request::parse(whole[0].index.definition(), &command, 0).unwrap();
            match execute(&request, &shards, &unlimited()).unwrap() {
                Outcome::Keys(page) if !page.is_empty() => paged.extend(page),
                _ => break,
            }
        }
        prop_assert_eq!(paged, scan(&whole, "*"));
    }

    #[test]
    fn deleting_all_keys_frees_all_trees(steps in steps()) {
        let mut index = replay(&steps, 0, |_| true).index;
        for number in 0..20 {
            index.update(&key(&number.to_string()), None);
        }
        index.flush(&unlimited()).unwrap();
        prop_assert_eq!(index.stats(), crate::IndexStats::default());
        prop_assert_eq!((index.total_length, index.vectors()[0].stats().vectors), (0, 0));
    }
}
