//! Hostile pipelines and large inputs stay within the budget.

use keyspace::limits::REPLY_BYTES_MAX;
use keyspace::redis::error::Abort;

use super::*;

/// A budget with 10,000 bytes left.
fn nearly_full() -> Budget {
    let budget = unlimited();
    budget.set_reserved(REPLY_BYTES_MAX - 10_000);
    budget
}

fn error_of(clauses: &str, documents: &[Hash], budget: &Budget) -> Option<CommandError> {
    let plan = plan(clauses, &INPUTS).unwrap();
    feed(&plan, documents, budget).and_then(|aggregation| aggregation.finish(budget)).err()
}

#[test]
fn rows_that_are_not_kept_hold_no_memory() {
    for clauses in [
        "LOAD * APPLY upper(@__key) SORTBY 2 @n DESC",
        "LOAD * FILTER !upper(@__key)",
        "GROUPBY 0 REDUCE AVG 1 n REDUCE FIRST_VALUE 4 n BY n DESC REDUCE RANDOM_SAMPLE 2 n 5",
    ] {
        let budget = nearly_full();
        assert_eq!(error_of(clauses, &numbered(2000), &budget), None, "{clauses}");
        assert_eq!(budget.reserved(), nearly_full().reserved());
    }
}

#[test]
fn growing_state_is_bounded_on_shards_and_on_the_coordinator() {
    let documents = numbered(2000);
    for clauses in [
        "LOAD *",
        "GROUPBY 1 @n",
        "GROUPBY 0 REDUCE COUNT_DISTINCT 1 @n",
        "GROUPBY 0 REDUCE QUANTILE 2 @n 0.5",
        "GROUPBY 0 REDUCE RANDOM_SAMPLE 2 @n 1000",
    ] {
        let plan = plan(clauses, &INPUTS).unwrap();
        let too_large = Some(Abort::ReplyLimit.into());
        assert_eq!(feed(&plan, &documents, &nearly_full()).err(), too_large, "{clauses}");

        let budget = unlimited();
        let partial = feed(&plan, &documents, &budget).unwrap().into_partial();
        assert!(postcard::to_stdvec(&partial).unwrap().len() <= budget.reserved(), "{clauses}");

        let budget = nearly_full();
        let merged = Aggregation::new(&plan, &budget).merge(partial, &budget);
        assert_eq!(merged.err(), too_large, "{clauses}");
    }
}

#[test]
fn a_short_pipeline_cannot_build_a_huge_result() {
    let doubling = "APPLY format('%s%s',@n,@n) AS n ".repeat(90);
    let long_name = format!("APPLY 1 AS {}", "n".repeat(2000));
    for clauses in [doubling, long_name] {
        let error = error_of(&clauses, &numbered(10), &nearly_full());
        assert_eq!(error, Some(Abort::ReplyLimit.into()));
    }
}

#[test]
fn work_that_needs_no_memory_times_out() {
    let documents = hashes(&[&format!("title={}", "a,".repeat(2000))]);
    for clauses in [
        "APPLY split(@title) AS a APPLY @a AS b APPLY @a AS c GROUPBY 3 @a @b @c",
        "APPLY contains(format('%s%s',@title,@title),@title)",
    ] {
        let error = error_of(clauses, &documents, &Budget::of_steps(20_000));
        assert_eq!(error, Some(Abort::Timeout.into()), "{clauses}");
    }
}

#[test]
fn the_size_of_a_pipeline_is_bounded() {
    let names: Vec<_> = (0..1025).map(|number| number.to_string()).collect();
    for (clauses, error) in [
        ("FILTER 1 ".repeat(101), "at most 100 clauses"),
        (format!("LOAD 1 {}", "n".repeat(300_000)), "256 KiB"),
        (format!("LOAD 1025 {}", names.join(" ")), "at most 1024 properties"),
        (format!("GROUPBY 0 {}", "REDUCE COUNT 0 ".repeat(257)), "at most 256 reducers"),
    ] {
        assert!(run(&clauses, &[]).contains(error), "{error}");
    }
}
