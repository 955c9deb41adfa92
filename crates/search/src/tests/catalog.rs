//! Schemas, and changes of the catalog.

use keyspace::redis::names;

use super::*;
use crate::{IndexId, create_command_from_info};

const ENCODED: &str = concat!(
    r#"{"format":1,"last_id":2,"indexes":[{"id":2,"database":0,"name":"books","#,
    r#""create":["SCHEMA","title","TEXT"],"alter":[["year","NUMERIC"]]}],"#,
    r#""aliases":[{"database":0,"name":"shop","index":"books"}]}"#
);

fn catalog(commands: &str) -> Catalog {
    let mut catalog = Catalog::default();
    for command in commands.split(';') {
        catalog.apply(&change(command).unwrap()).unwrap();
    }
    catalog
}

#[test]
fn the_encoding_is_stable_and_validated() {
    let commands = "FT.CREATE books SCHEMA title TEXT; FT.ALIASADD shop books;
                    FT.ALTER shop SCHEMA ADD year NUMERIC";
    assert_eq!(catalog(commands).encode(), ENCODED);
    assert_eq!(Catalog::decode(ENCODED).unwrap().encode(), ENCODED);

    for (valid, invalid) in
        [(":1,", ":2,"), (":2,", ":1,"), (":0,", ":16,"), ("TEXT", "X"), ("books", "x")]
    {
        assert!(Catalog::decode(&ENCODED.replacen(valid, invalid, 1)).is_err(), "{invalid}");
    }
}

#[test]
fn changes_never_reuse_an_id_and_errors_change_nothing() {
    let table = "
        FT.CREATE a SCHEMA t TAG -> a=1
        FT.CREATE a SCHEMA u TAG -> !Index already exists
        FT._CREATEIFNX a SCHEMA u TAG -> a=1
        ft.create b schema t tag -> a=1 b=2
        FT.ALIASADD x a -> a=1 b=2 x=1
        FT.ALIASADD x b -> !Alias already exists
        FT._ALIASADDIFNX x b -> a=1 b=2 x=1
        FT.ALIASUPDATE x nope -> !Unknown index name
        FT.ALIASUPDATE a b -> !Alias already exists
        FT.ALIASUPDATE x b -> a=1 b=2 x=2
        FT.ALTER b SCHEMA ADD u TAG t TEXT -> !Duplicate field
        FT._ALTERIFNX b SCHEMA ADD t AS u TEXT -> a=1 b=3 x=3
        FT._ALTERIFNX b SCHEMA ADD t AS u TEXT -> a=1 b=3 x=3
        FT.DROPINDEX b D -> !Unknown argument
        FT.DROPINDEX x -> a=1
        FT._DROPINDEXIFX b -> a=1
        FT.ALIASDEL x -> !Alias does not exist
        FT.CREATE b SCHEMA t TAG -> a=1 b=4
    ";
    let mut catalog = Catalog::default();
    check(table, |command| {
        let before = catalog.encode();
        let result = catalog.apply(&change(command)?);
        assert_eq!(result == Ok(true), catalog.encode() != before, "{command}");
        result?;

        catalog = Catalog::decode(&catalog.encode())?;
        let id = |name: &str| {
            Some(format!("{name}={}", catalog.resolve(0, name.as_bytes()).ok()?.id().0))
        };
        Ok(["a", "b", "x"].into_iter().filter_map(id).collect::<Vec<_>>().join(" "))
    });
}

#[test]
fn a_change_names_what_it_needs_rights_on() {
    let catalog = catalog("FT.CREATE a SCHEMA t TAG; FT.CREATE b SCHEMA t TAG; FT.ALIASADD x a");
    let table = "
        FT.ALIASUPDATE x b -> ab false
        FT.CREATE c SCHEMA t TAG -> c false
        FT.DROPINDEX x DD -> a true
        FT.DROPINDEX b `` -> b false
        FT.DROP b -> b true
        FT.DROP b KEEPDOCS -> b false
    ";
    check(table, |command| {
        let change = change(command)?;
        let names: String = catalog.affected(&change).iter().map(|index| index.name()).collect();
        Ok(format!("{names} {}", change.deletes_documents()))
    });
}

#[test]
fn each_database_has_its_own_indexes() {
    let mut catalog = catalog("FT.CREATE a SCHEMA t TAG");
    let create = Change::parse(&split(b"FT.CREATE a PREFIX 2 kk k SCHEMA t TAG"), 1).unwrap();
    catalog.apply(&create).unwrap();

    let keys = [key("k"), names::key(1, b"k").unwrap(), names::functions(), names::staging(0, 0)];
    let covered =
        |database| keys.each_ref().map(|key| catalog.resolve(database, b"a").unwrap().covers(key));
    assert_eq!(covered(0), [true, false, false, false]);
    assert_eq!(covered(1), [false, true, false, false]);

    assert!(catalog.flush(Some(0)) && !catalog.flush(Some(0)));
    assert_eq!(catalog.resolve(1, b"a").unwrap().spans().len(), 1);
    assert!(catalog.flush(None) && catalog.is_empty() && catalog.has_assigned(IndexId(2)));
}

#[test]
fn a_restore_adds_missing_indexes_and_refuses_different_ones() {
    let backup = Catalog::decode(ENCODED).unwrap();
    for mut ours in
        [Catalog::default(), catalog("FT.CREATE books ON HASH SCHEMA title text year numeric")]
    {
        assert_eq!([ours.merge(&backup), ours.merge(&backup)], [Ok(true), Ok(false)]);
        assert_eq!(ours.resolve(0, b"shop").unwrap().id(), IndexId(1));
    }
    for name in ["books", "shop"] {
        let mut ours = catalog(&format!("FT.CREATE {name} SCHEMA title TAG"));
        assert!(ours.merge(&backup).is_err());
        assert_eq!(ours.definitions().len(), 1);
    }
}

#[test]
fn a_definition_is_rebuilt_from_its_info() {
    let shards = indexed(
        "ON JSON PREFIX 2 a b FILTER @n>1 LANGUAGE german LANGUAGE_FIELD $.l SCORE 0.5 NOOFFSETS
         SCORE_FIELD $.s STOPWORDS 0 SCHEMA $.t AS type TEXT WEIGHT 2.5 SORTABLE UNF $.a TAG
         $.b TAG SEPARATOR ; CASESENSITIVE INDEXEMPTY $.n AS n NUMERIC SORTABLE $.g GEO NOINDEX
         $.v VECTOR HNSW 8 TYPE FLOAT16 DIM 3 DISTANCE_METRIC IP M 8 INDEXMISSING",
        "",
    );
    for protocol in [Protocol::Resp2, Protocol::Resp3] {
        let command = create_command_from_info(&reply(&shards, "FT.INFO i", protocol).unwrap());
        let rebuilt = Catalog::default().affected(&Change::parse(&command.unwrap(), 0).unwrap());
        assert_eq!(rebuilt[0].schema, shards[0].index.definition().schema);
    }
    assert!(create_command_from_info(&Reply::Array(vec![Reply::Nil])).is_err());
}

#[test]
fn what_a_schema_cannot_have_is_refused_by_name() {
    let table = "
        ON HASH -> !No schema found
        SCHEMA -> !Fields arguments are missing
        SCHEMA t WORDS -> !Invalid field type
        SCHEMA t TEXT WEIGHT -1 -> !WEIGHT
        SCHEMA t TEXT PHONETIC dm:en -> !PHONETIC is not supported
        SCHEMA t GEOSHAPE -> !GEOSHAPE is not supported
        TEMPORARY 5 SCHEMA t TAG -> !TEMPORARY is not supported
        LANGUAGE chinese SCHEMA t TEXT -> !`chinese` is not supported
    ";
    check(table, |schema| define(schema).map(|_| String::new()));
}

#[test]
fn a_definition_and_a_query_may_have_a_regular_expression() {
    let shards = indexed("ON JSON SCHEMA $[?(@=~'x')] AS a TAG", r#"k ["ab","xy"]"#);
    assert_eq!(run(&shards, "FT.SEARCH i @a:{xy} NOCONTENT").unwrap(), "[1 k]");
    assert_eq!(run(&shards, "FT.SEARCH i @a:{ab} NOCONTENT").unwrap(), "[0]");

    let shards = indexed("ON JSON SCHEMA $[*] AS a TAG", r#"k ["ab","xy"]"#);
    let found = run(&shards, "FT.SEARCH i * RETURN 3 $[?(@=~'x')] AS x").unwrap();
    assert_eq!(found, "[1 k {x=xy}]");
}
