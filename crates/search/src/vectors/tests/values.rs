//! Definitions, options, elements and distances.

use keyspace::redis::reply::Reply;

use super::*;

#[test]
fn a_definition_has_the_attributes_of_redis() {
    let field = parse("hnsw 8 type float16 dim 3 distance_metric ip m 8 next TAG").unwrap();
    let expected = [
        ("algorithm", Reply::Status("HNSW".into())),
        ("data_type", Reply::Status("FLOAT16".into())),
        ("dim", Reply::Integer(3)),
        ("distance_metric", Reply::Status("IP".into())),
        ("M", Reply::Integer(8)),
        ("ef_construction", Reply::Integer(200)),
    ];
    assert_eq!(field.attributes(), expected);

    let flat = parse("FLAT 10 TYPE INT8 DIM 3 DISTANCE_METRIC L2 INITIAL_CAP 9 BLOCK_SIZE 9");
    assert_eq!(flat.unwrap().attributes().len(), 4);
}

#[test]
fn a_bad_definition_is_refused_by_name() {
    for (text, expected) in [
        ("", "algorithm: Expected an argument"),
        ("SVS-VAMANA 0", "`SVS-VAMANA`"),
        ("FLAT -2", "number of parameters"),
        ("FLAT 1 DIM", "got 1 but expected even number"),
        ("FLAT 6 DIM 2", "Expected 6 parameters but got 2"),
        ("FLAT 4 TYPE FLOAT32 DIM 2", "without specifying DISTANCE_METRIC"),
        ("FLAT 2 TYPE INT32", "`TYPE`: Unknown argument"),
        ("FLAT 2 DIM 0", "`DIM`: Value is outside"),
        ("FLAT 2 DIM 32769", "(1 to 32768)"),
        ("FLAT 2 M 16", "algorithm FLAT: M"),
        ("HNSW 2 M 1", "(2 to 512)"),
        ("HNSW 2 EF_CONSTRUCTION 4097", "(1 to 4096)"),
        ("HNSW 2 EPSILON inf", "`EPSILON`"),
        ("HNSW 2 COMPRESSION SQ8", "algorithm HNSW: COMPRESSION"),
    ] {
        let error = parse(text).unwrap_err().into_text();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn a_bad_query_is_refused() {
    let field = hnsw(ElementType::Float32, 1, Metric::L2, "");
    let error = |blob: &[u8], goal| VectorQuery::new(&field, blob, goal).unwrap_err().into_text();
    assert!(error(b"abc", Goal::Nearest(1)).contains("query vector blob size (3) does not match"));
    assert!(error(&f32::NAN.to_le_bytes(), Goal::Nearest(1)).contains("not finite"));
    assert!(error(b"abcd", Goal::Within(-1.0)).contains("negative radius"));

    for (goal, name, value, is_valid) in [
        (Goal::Nearest(1), "ef_runtime", "10", true),
        (Goal::Nearest(1), "EF_RUNTIME", "0", false),
        (Goal::Nearest(1), "EPSILON", "0.5", false),
        (Goal::Nearest(1), "HYBRID_POLICY", "batches", true),
        (Goal::Nearest(1), "HYBRID_POLICY", "other", false),
        (Goal::Nearest(1), "BATCH_SIZE", "2", true),
        (Goal::Nearest(1), "SEARCH_WINDOW_SIZE", "2", false),
        (Goal::Within(1.0), "EPSILON", "0.5", true),
        (Goal::Within(1.0), "EF_RUNTIME", "10", false),
    ] {
        let mut query = VectorQuery::new(&field, b"abcd", goal).unwrap();
        let result = query.set_option(name.as_bytes(), value.as_bytes());
        assert_eq!(result.is_ok(), is_valid, "{name} {value}");
    }
}

#[test]
fn json_must_be_an_array_of_numbers_that_fit() {
    let field = hnsw(ElementType::Int8, 2, Metric::L2, "");
    let read = |text: &str| Vector::from_json(&field, text.as_bytes());
    assert_eq!(read(" [ -128,\n1e2 ] ").unwrap().blob(), [0x80, 100]);

    for text in ["1", "[]", "[1]", "[1,2,3]", "[[1,2]]", "[1,null]", r#"["1,2"]"#, r#""[1,2]""#] {
        assert_eq!(read(text), Err(InvalidVector::Shape(2)), "{text}");
    }
    for text in ["[1,128]", "[1,0.5]", "[1,1e999]"] {
        assert_eq!(read(text), Err(InvalidVector::Element(1)), "{text}");
    }
}

#[test]
fn every_16_bit_float_is_decoded_and_rounded_to_even() {
    for (element, one, infinity) in
        [(ElementType::Float16, 0x3c00, 0x7c00), (ElementType::Bfloat16, 0x3f80, 0x7f80)]
    {
        let decode = |bits: u16| element.decode(&bits.to_le_bytes())[0];
        let encode = |number| {
            let mut blob = Vec::new();
            element.encode(number, &mut blob);
            u16::from_le_bytes([blob[0], blob[1]])
        };
        assert_eq!(decode(one), 1.0);
        assert!((infinity..0x8000).all(|bits| !element.contains(decode(bits))));

        for bits in 1..infinity {
            let number = decode(bits);
            assert!(element.contains(number));
            assert_eq!(decode(bits | 0x8000), -number);
            assert_eq!(encode(-number), bits | 0x8000);
            assert_eq!(encode(number.midpoint(decode(bits - 1))), bits & !1);
        }
    }
}

#[test]
fn extreme_elements_have_the_right_distance() {
    for (metric, left, right, expected) in [
        (Metric::Cosine, [3e38, 3e38], [-1e-40, -1e-40], 2.0),
        (Metric::Cosine, [0.0, 0.0], [1.0, 2.0], 1.0),
        (Metric::InnerProduct, [3e38, 3e38], [3e38, -3e38], 1.0),
        (Metric::L2, [3e38, 0.0], [-3e38, 0.0], f64::INFINITY),
    ] {
        let field = hnsw(ElementType::Float32, 2, metric, "");
        let vector = |numbers: &[f64]| Vector::from_numbers(&field, numbers).unwrap();
        assert_eq!(vector(&left).distance(&vector(&right), &field), expected);
    }
}

proptest! {
    #[test]
    fn distances_follow_their_definitions(
        element in prop::sample::select(&ElementType::ALL[..]),
        metric in prop::sample::select(&Metric::ALL[..]),
        pairs in prop::collection::vec((1..128, -128..0), 1..100),
    ) {
        let fit = |number: i32| match element {
            ElementType::Int8 => f64::from(number),
            ElementType::Uint8 => f64::from(number.rem_euclid(256)),
            _ => f64::from(number) / 64.0,
        };
        let left: Vec<f64> = pairs.iter().map(|pair| fit(pair.0)).collect();
        let right: Vec<f64> = pairs.iter().map(|pair| fit(pair.1)).collect();

        let dot =
            |one: &[f64], other: &[f64]| one.iter().zip(other).map(|(x, y)| x * y).sum::<f64>();
        let product = dot(&left, &right);
        let expected = match metric {
            Metric::L2 => dot(&left, &left) + dot(&right, &right) - 2.0 * product,
            Metric::InnerProduct => 1.0 - product,
            Metric::Cosine => 1.0 - product / dot(&left, &left).sqrt() / dot(&right, &right).sqrt(),
        };

        let field = hnsw(element, pairs.len(), metric, "");
        let vector = |numbers: &[f64]| Vector::from_numbers(&field, numbers).unwrap();
        let distance = vector(&left).distance(&vector(&right), &field);
        prop_assert!((distance - expected).abs() <= 1e-6 * expected.abs().max(1.0));
    }

    #[test]
    fn the_cosine_distance_of_a_vector_from_itself_is_zero(
        element in prop::sample::select(vec![ElementType::Float32, ElementType::Float64]),
        numbers in prop::collection::vec(0.001..9.0, 1..100),
    ) {
        let field = hnsw(element, numbers.len(), Metric::Cosine, "");
        let vector = Vector::from_numbers(&field, &numbers).unwrap();
        prop_assert_eq!(vector.distance(&vector, &field), 0.0);
    }
}
