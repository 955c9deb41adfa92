//! Which documents a query finds, and their scores.

use keyspace::collections::json::Json;
use keyspace::collections::{Collection, Kind};
use keyspace::item::Item;
use keyspace::value::Value;

use super::*;

/// The vectors have two elements of one byte, so that they can be written as text.
pub(super) fn shop() -> [Shard; 1] {
    indexed(
        "SCHEMA title TEXT SORTABLE body TEXT NOSTEM INDEXEMPTY tag TAG INDEXEMPTY INDEXMISSING
         code TAG SEPARATOR ; CASESENSITIVE n NUMERIC at GEO hidden TEXT SORTABLE NOINDEX
         v VECTOR FLAT 6 TYPE UINT8 DIM 2 DISTANCE_METRIC L2",
        r"a title `Running shoes` body `light and fast` tag `Red, dark blue` n -1.5 at 13.4,52.5 v aa
          b title `a shoe for the run` body walking tag red,a-b code X,y;z n 0 at `13.5, 52.5` v ac
          c title `Äpfel user\.ann` body `` tag `` n 10 at 179.99,0 hidden secret v af
          d title `fast red light`
          invalid title shoe n ten",
    )
}

fn found(shards: &[Shard], arguments: &str) -> Result<String> {
    let hits = search(shards, arguments)?.hits;
    let mut keys: Vec<_> = hits.iter().map(|hit| hit.key.as_str()).collect();
    keys.sort_unstable();
    Ok(keys.join(" "))
}

fn check_queries(table: &str) {
    let shop = shop();
    let options = "DIALECT 2 PARAMS 12 color blue word Shoes stop the tag a-b ten 10 v aa";
    check(table, |query| found(&shop, &format!("`{query}` {options}")));
}

#[test]
fn words_match_by_stem_phrase_and_pattern() {
    check_queries(
        r#"
        * -> a b c d
        runs -> a b
        "run" -> b
        walk ->
        walking -> b
        äPFEL -> c
        the ->
        shoe AND fast -> a
        shoe, fast! -> a
        "shoe run" -> b
        "run shoe" ->
        "light and fast" -> a
        "fast fast" ->
        shoe "the" ->
        shoe $stop ->
        $word -> a b
        @title:fast -> d
        @title|body:fast -> a d
        @title:user\.ann -> c
        @title:("user\.ann") -> c
        user ->
        runn* -> a
        *ing -> a b
        *igh* -> a d
        w'?pf*l' -> c
        w'*n*g' -> a b
        %lught% -> a d
        %lughd% ->
        %%lughd%% -> a d
        (light fast)=>{$slop: 0} -> a
        (light fast) => { $slop: 1; $weight: 2 } -> a d
        (fast light)=>{$inorder: true} -> d
        @body:'' -> c
        secret ->
        @title:"" -> !Use `INDEXEMPTY`
        @tag:red -> !expected a TEXT field
        @nope:x -> !Unknown field
        @$.title:x -> !Syntax error
        $nope -> !No such parameter
        (shoe -> !Syntax error at offset 5
        "shoe -> !Syntax error
        shoe | -> !Syntax error
        shoe=>{$phonetic: true} -> !$PHONETIC is not supported
        "#,
    );
}

#[test]
fn tags_numbers_and_points_match() {
    check_queries(
        r#"
        @tag:{RED} -> a b
        @tag:{ dark blue | a\-b } -> a b
        @tag:{dark} ->
        @tag:{"a-b"} -> b
        @tag:{$tag} -> b
        @tag:{dark $color} -> a
        @tag:{$color dark | dark $color*} -> a
        @tag:{dark $shade} -> !No such parameter
        @tag:{dark \$color | dark $ | dark$color} ->
        @tag:{da* | dark\ b*} -> a
        @tag:{*\-b|*k\ b*} -> a b
        @tag:{w'r?d'} -> a b
        @tag:{""} -> c
        @code:{X\,y}@code:{z} -> b
        @code:{Z} ->
        -@tag:{red} -> c d
        ismissing(@tag) -> d
        @n:[-inf +inf] -> a b c
        @n:[(-1.5 ($ten] -> b
        @n:[-$ten -0] -> a b
        @n:[1e1] -> c
        @n:[5 1] ->
        @n>0 | @n<=-1.5 -> a c
        (@n != 0) -> a c d
        @at:[13.4 52.5 1 m] -> a
        @at:[13.4 52.5 6.7 km] -> a
        @at:[13.4 52.5 6.8 km] -> a b
        @at:[-179.99 0 2 mi] -> c
        @at:[0 0 1e308 km] -> a b c
        @at:[0 90 1 m] -> !Invalid GeoFilter
        @n:[nan 1] -> !is not a number
        @tag:{} -> !Syntax error
        ismissing(@n) -> !INDEXMISSING
        "#,
    );
}

#[test]
fn neighbors_are_chosen_among_the_matches_of_the_filter() {
    check_queries(
        "
        (*)=>[KNN 2 @v $v] -> a b
        *=>[KNN $ten @v $v HYBRID_POLICY ADHOC_BF AS d] -> a b c
        *=>[KNN 0 @v $v] ->
        @n:[0 10]=>[KNN 1 @v $v] -> b
        @title:äpf*=>[KNN 1 @v $v] -> c
        (~walking)=>[KNN 1 @v $v] -> a
        @v:[VECTOR_RANGE 4 $v] -> a b
        -@v:[VECTOR_RANGE 4 $v] -> c d
        (@v:[VECTOR_RANGE 25 $v]=>{$YIELD_DISTANCE_AS: d} @n:[0 10]) -> b c
        *=>[KNN 1 @v $word] -> !blob size
        *=>[KNN 1 @v $v AS n] -> !already exists in schema
        (*=>[KNN 1 @v $v]) shoe -> !Syntax error
        ",
    );
}

#[test]
fn options_and_dialects_change_the_meaning_of_a_query() {
    let shop = shop();
    let table = "
        `@title:shoe fast` DIALECT 2 -> a
        `@title:shoe fast` ->
        `-shoe fast` DIALECT 2 -> d
        `-shoe fast` -> b c d
        `-shoe -fast` -> c
        `@tag:{red} @n:[0 0] | @n:[10 10]` DIALECT 2 -> b c
        `@tag:{red} @n:[0 0] | @n:[10 10]` -> b
        `(-(@tag:{red})) (@title:fast)` -> d
        shoes VERBATIM -> a
        shoes LANGUAGE russian -> a
        fast INFIELDS 1 body -> a
        shoe INKEYS 3 b c nope -> b
        `fast light` SLOP 0 -> a
        `fast light` SLOP 1 INORDER -> d
        * FILTER n (-1.5 +inf GEOFILTER at 13 52 100 km -> b
        * DIALECT 3 -> !DIALECT 3 is not supported
        * HIGHLIGHT -> !HIGHLIGHT is not supported
        * TIMEOUT soon -> !TIMEOUT
    ";
    check(table, |arguments| found(&shop, arguments));
}

#[test]
fn single_quotes_make_a_phrase_only_in_dialect_2() {
    let shop = shop();
    let table = "
        `@title:'light fast'` -> d
        `@title:'light fast'` DIALECT 2 ->
        `@title:'red light'` DIALECT 2 -> d
        @title:'runn*' -> a
        @title:'runs' -> a b
        `( (@title:'the shoes') (-@body:'fast light') )` -> b
        `(@title:'plan w') | (@body:'walking')` -> b
        '*' -> a b c d
        w'?pf*l' -> c
        `@tag:{'dark blue'}` -> a
    ";
    check(table, |arguments| found(&shop, arguments));
}

#[test]
fn options_of_the_schema_apply_to_each_document() {
    let shards = indexed(
        "PREFIX 1 k FILTER `@n > 1 && @__key != 'k4'` LANGUAGE_FIELD in SCORE 0.5 SCORE_FIELD rank
         STOPWORDS 1 Die NOOFFSETS SCHEMA t TEXT n NUMERIC",
        "k1 n 1\n k2 n 2 t `the Kinder`\n k3 n 3 t `die Kinder` in german rank 1\n k4 n 4\n x n 5",
    );
    let table = r#"
        * -> k2 k3
        * LIMIT 0 1 -> k3
        Kindern LANGUAGE german -> k3
        `die the` -> k2
        `"the kinder"` -> !NOOFFSETS
    "#;
    check(table, |arguments| found(&shards, arguments));
}

#[test]
fn json_documents_and_http_objects_are_indexed_alike() {
    let mut shards = indexed(
        "ON JSON SCHEMA $.t AS t TEXT $..tag AS tag TAG INDEXMISSING $.n AS n NUMERIC
         $.v AS v VECTOR FLAT 6 TYPE UINT8 DIM 2 DISTANCE_METRIC L2",
        r#"a `{"t": ["one two", "three"], "tag": "x,y", "in": {"tag": true}, "n": [7, 1]}`
           b {"tag":null,"n":3,"v":[97,97]}
           invalid {"n":"3"}
           counter 1
           hash t one"#,
    );
    let table = r#"
        * -> a b
        `"one two" three` -> a
        `"two three"` ->
        `@tag:{x\,y} @tag:{True}` -> a
        @tag:{x} ->
        ismissing(@tag) -> b
        `@n:[2 6]` -> b
        `@n:[1 1] @n:[7 7]` -> a
        * SORTBY n LIMIT 0 1 -> b
        `*=>[KNN 5 @v $v]` PARAMS 2 v aa -> b
    "#;
    check(table, |arguments| found(&shards, arguments));

    for name in ["a", "b", "invalid"] {
        let mut item = shards[0].items[&key(name)].clone();
        let json = Json::parse(&item.value.content(), &unlimited()).unwrap();
        item.value = Value::collection(Collection::Json(json));
        shards[0].write(&key(name), Some(item));
    }
    check(table, |arguments| found(&shards, arguments));
}

#[test]
fn keys_and_fields_vanish_at_their_deadlines_without_an_update() {
    let mut shards = indexed("SCHEMA t TAG n NUMERIC", "");
    let hash = r#"{"t": "x", "n": {"value": "invalid", "expires": 10}}"#;
    let value = Value::collection(Collection::parse_json(Kind::Hash, hash).unwrap());
    shards[0].write(&key("a"), Some(Item { value, ts: 0, version: 1, expires: Some(20).into() }));
    shards[0].catch_up(1);

    for (now, expected) in [(9, "[0]"), (10, "[1 a {t=x}]"), (19, "[1 a {t=x}]"), (20, "[0]")] {
        shards[0].now = now;
        assert_eq!(run(&shards, "FT.SEARCH i @t:{x}").unwrap(), expected);
    }
}

/// The texts and the unweighted scores are those of redis-py's tests.
#[test]
fn scores_are_those_of_redis() {
    let best = |shards: &[Shard], arguments: &str| {
        Ok(format!("{:.3}", search(shards, arguments)?.hits[0].score))
    };

    let shards = indexed(
        "SCHEMA t TEXT",
        "a t `The quick brown fox jumps over the lazy dog`
         b t `Quick alice was beginning to get very tired of sitting by her quick sister on the \
              bank, and of having nothing to do.`",
    );
    let table = "
        quick -> 0.229
        quick=>{$weight:2} -> 0.458
        quick SCORER BM25 -> 0.225
        quick SCORER TFIDF -> 1.000
        quick SCORER TFIDF.DOCNORM -> 0.143
        quick SCORER DISMAX -> 2.000
        quick SCORER DOCSCORE -> 1.000
    ";
    check(table, |arguments| best(&shards, arguments));

    let shards = indexed("SCHEMA t TEXT", "a t `foo baz`\n b t `foo bar`");
    check("`foo ~bar` -> 0.875\n `foo ~bar` SCORER TFIDF -> 3.000", |query| best(&shards, query));

    let shards = indexed("SCHEMA t TEXT WEIGHT 5", "a t bar");
    check("* SCORER TFIDF -> 0.200", |arguments| best(&shards, arguments));
}
