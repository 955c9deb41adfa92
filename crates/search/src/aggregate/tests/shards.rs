//! The distribution of documents over shards doesn't change a result.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::aggregate::Nearest;

const SHARDS: usize = 4;

fn on_shards(plan: &Plan, shards: &[Vec<Hash>]) -> Result<Output> {
    let budget = unlimited();
    let mut merged = Aggregation::new(plan, &budget);
    for documents in shards {
        let message = postcard::to_stdvec(&partial(plan, documents)?).unwrap();
        merged.merge(postcard::from_bytes(&message).unwrap(), &budget)?;
    }
    merged.finish(&budget)
}

/// Documents with ties and missing fields. Their numbers are integers, whose sums are exact.
fn shards() -> impl Strategy<Value = Vec<Vec<Hash>>> {
    let document = (0..SHARDS, 0..4u64, "(n=-?[0-5] )?(tag=[abc] )?title=[xyz1,]{0,4}");
    vec(document, 0..30).prop_map(|documents| {
        let mut shards = vec![Vec::new(); SHARDS];
        for (number, (shard, order, fields)) in (0..).zip(documents) {
            shards[shard].push(Hash { order, ..Hash::new(number, &fields) });
        }
        shards
    })
}

/// Valid pipelines. Each `GROUPBY` yields all three attributes again, so that any step can follow.
fn pipeline() -> impl Strategy<Value = String> {
    const STEPS: &[&str] = &[
        "",
        "FILTER exists(@n)&&@n!=2",
        "APPLY split(to_str(@title)) AS tag",
        "APPLY case(exists(@n),abs(@n),@title) AS n",
    ];
    const SORTS: &[&str] =
        &["", "", "", "LIMIT 2 9", "SORTBY 2 @n DESC", "SORTBY 3 @tag @title DESC LIMIT 1 20"];
    const REDUCERS: &[&str] = &[
        "COUNT 0",
        "SUM 1 @n",
        "AVG 1 @n",
        "MIN 1 @n",
        "MAX 1 @n",
        "QUANTILE 2 @n 0.3",
        "COUNT_DISTINCT 1 @title",
        "TOLIST 1 @title",
        "FIRST_VALUE 1 @title",
        "FIRST_VALUE 4 @title BY @n DESC",
        "RANDOM_SAMPLE 2 @title 2",
    ];

    let steps = || {
        (select(STEPS), select(SORTS), select(STEPS))
            .prop_map(|(before, sort, after)| format!("{before} {sort} {after}"))
    };
    let group = (select(REDUCERS), select(REDUCERS), steps()).prop_map(|(n, title, steps)| {
        format!("GROUPBY 1 @tag REDUCE {n} AS n REDUCE {title} AS title {steps}")
    });
    (select(&["LOAD *", "LOAD 1 __key"][..]), steps(), vec(group, 0..3))
        .prop_map(|(load, steps, groups)| format!("{load} {steps} {}", groups.join(" ")))
}

proptest! {
    #[test]
    fn any_split_over_shards_equals_one_shard(
        shards in shards(),
        pipelines in vec(pipeline(), 1..8),
        seed: u64,
    ) {
        let mut all = shards.concat();
        all.reverse();
        for clauses in pipelines {
            let plan = plan(&clauses, &Inputs { seed, ..INPUTS }).unwrap();
            let expected = show_output(on_one_shard(&plan, &all));
            prop_assert!(expected.starts_with('['), "{expected}");
            prop_assert_eq!(show_output(on_shards(&plan, &shards)), expected);
        }
    }

    #[test]
    fn a_merged_deviation_is_precise_also_far_from_zero(shards in vec(vec(0..100u32, 1..9), 2..5)) {
        let numbers: Vec<f64> = shards.concat().into_iter().map(f64::from).collect();
        let count = f64::from(u32::try_from(numbers.len()).unwrap());
        let mean = numbers.iter().sum::<f64>() / count;
        let squares: f64 = numbers.iter().map(|number| (number - mean).powi(2)).sum();
        let expected = (squares / (count - 1.0)).sqrt();

        let hash = |number: &u32| Hash::new(0, &format!("n={}", 1_000_000_000 + number));
        let shards: Vec<_> = shards.iter().map(|shard| shard.iter().map(hash).collect()).collect();
        let clauses =
            format!("GROUPBY 0 REDUCE STDDEV 1 @n AS s APPLY abs(@s-{expected})<1e-4 AS s");
        let output = on_shards(&plan(&clauses, &INPUTS).unwrap(), &shards);
        prop_assert_eq!(show_output(output), "[1 {s=1}]");
    }

    #[test]
    fn no_result_of_a_shard_causes_a_panic(
        shards in shards(),
        ours in pipeline(),
        theirs in pipeline(),
        (at, byte) in any::<(usize, u8)>(),
    ) {
        let result = partial(&plan(&theirs, &INPUTS).unwrap(), &shards[0]).unwrap();
        let mut message = postcard::to_stdvec(&result).unwrap();
        let at = at % message.len();
        message[at] = byte;

        let plan = plan(&ours, &INPUTS).unwrap();
        let budget = unlimited();
        let mut merged = feed(&plan, &shards[1], &budget).unwrap();
        if merged.merge(postcard::from_bytes(&message).unwrap_or(result), &budget).is_ok() {
            show_output(merged.finish(&budget));
        }
    }
}

#[test]
fn only_the_nearest_neighbours_of_all_shards_enter_the_pipeline() {
    let nearest = Some(Nearest { k: 2, distance: 0 });
    let inputs = Inputs { computed: &["d"], nearest, ..INPUTS };
    let shards = [hashes(&["n=3", "n=1"]), hashes(&["n=2", "n=4"])];
    let table = "
        LOAD 1 d => [2 {d=1} {d=2}]
        FILTER @d>1 => [1 {d=2}]
        SORTBY 2 @d DESC MAX 1 => [2 {d=2}]
        GROUPBY 0 REDUCE SUM 1 @d AS s => [1 {s=3}]";
    check(table, |clauses| show_output(on_shards(&plan(clauses, &inputs).unwrap(), &shards)));
}

#[test]
fn a_sample_does_not_prefer_a_small_shard() {
    let documents = numbered(10);
    let shards = [documents[..1].to_vec(), documents[1..].to_vec()];
    let picks_the_small_shard = |seed: &u64| {
        let inputs = Inputs { seed: *seed, ..INPUTS };
        let plan = plan("GROUPBY 0 REDUCE RANDOM_SAMPLE 2 @n 1 AS r", &inputs).unwrap();
        show_output(on_shards(&plan, &shards)) == "[1 {r=[0]}]"
    };

    let picks = (0..1000).filter(picks_the_small_shard).count();
    assert!((70..130).contains(&picks), "{picks}");
}
