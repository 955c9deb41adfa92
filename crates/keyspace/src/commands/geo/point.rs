//! Points on the earth, and their geohashes.
//!
//! A geohash interleaves 26 bits of the longitude with 26 bits of the latitude (a Z-order curve).
//! So all points of a *cell*, which share their first bits, have consecutive scores.

use std::collections::BTreeSet;
use std::f64::consts::PI;
use std::ops::Range;

const BITS: u32 = 26;
/// The latitude at which the Web Mercator projection ends, in degrees.
const LATITUDE_MAX: f64 = 85.051_128_78;
/// The radius of the earth that Redis uses, in metres.
const EARTH_RADIUS: f64 = 6_372_797.560_856;
/// A search visits at most about this many cells in each direction.
const CELLS_ACROSS: f64 = 3.0;

/// A point, in degrees.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Point {
    /// East of Greenwich.
    pub longitude: f64,
    /// North of the equator.
    pub latitude: f64,
}

/// An area around a point, in metres.
#[derive(Clone, Copy, Debug)]
pub enum Shape {
    /// A circle.
    Circle {
        /// The distance from its centre to its edge.
        radius: f64,
    },
    /// A rectangle.
    Rectangle {
        /// From west to east.
        width: f64,
        /// From south to north.
        height: f64,
    },
}

/// An area whose edges are straight on a map of longitudes and latitudes, as in Valkey. So none
/// crosses the antimeridian.
#[derive(Clone, Debug)]
pub(super) struct Polygon(pub(super) Vec<Point>);

impl Polygon {
    /// The point from which distances are measured: the direction of the sum of the vertices.
    pub(super) fn centre(&self) -> Point {
        let [mut x, mut y, mut z] = [0.0; 3];
        for Point { longitude, latitude } in &self.0 {
            let [longitude, latitude] = [longitude.to_radians(), latitude.to_radians()];
            x += latitude.cos() * longitude.cos();
            y += latitude.cos() * longitude.sin();
            z += latitude.sin();
        }
        Point { longitude: y.atan2(x).to_degrees(), latitude: z.atan2(x.hypot(y)).to_degrees() }
    }

    /// The even-odd rule: whether an odd number of edges lie east of a point.
    pub(super) fn contains(&self, point: Point) -> bool {
        let edges = self.0.iter().cycle().skip(1).zip(&self.0);
        let is_east = |(from, to): &(&Point, &Point)| {
            let east = (to.longitude - from.longitude) * (point.latitude - from.latitude)
                / (to.latitude - from.latitude);
            (from.latitude > point.latitude) != (to.latitude > point.latitude)
                && point.longitude < from.longitude + east
        };
        edges.filter(is_east).count() % 2 == 1
    }

    /// The scores of a few cells that cover it, in ascending order.
    pub(super) fn cover(&self) -> Vec<Range<f64>> {
        let bounds = |coordinate: fn(&Point) -> f64| {
            let all = || self.0.iter().map(coordinate);
            [all().fold(f64::MAX, f64::min), all().fold(f64::MIN, f64::max)]
        };
        cells(bounds(|vertex| vertex.longitude), bounds(|vertex| vertex.latitude))
    }
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "rounds to a grid")]
#[expect(clippy::cast_precision_loss, reason = "a geohash has 52 bits")]
impl Point {
    /// Whether the point has a geohash.
    pub fn is_valid(self) -> bool {
        self.longitude.abs() <= 180.0 && self.latitude.abs() <= LATITUDE_MAX
    }

    /// The centre of the cell with this score.
    pub fn of_score(score: f64) -> Self {
        let centre = |bits: u64, max: f64| {
            let index = (0..32).fold(0, |index, bit| index | (bits >> (2 * bit) & 1) << bit);
            let edge = |index: u64| -max + index as f64 / f64::from(1 << BITS) * (2.0 * max);
            edge(index).midpoint(edge(index + 1)).clamp(-max, max)
        };
        let bits = score as u64;
        Self { longitude: centre(bits >> 1, 180.0), latitude: centre(bits, LATITUDE_MAX) }
    }

    /// The geohash, as the score of a sorted set.
    pub fn score(self) -> f64 {
        self.geohash(LATITUDE_MAX) as f64
    }

    /// The standard geohash, which divides all latitudes. We lack the bits of its last digit.
    pub(super) fn text(self) -> String {
        const DIGITS: &[u8] = b"0123456789bcdefghjkmnpqrstuvwxyz";
        let bits = self.geohash(90.0);
        let digits = (1..=10).map(|at| DIGITS[(bits >> (2 * BITS - 5 * at) & 31) as usize]);
        digits.chain([b'0']).map(char::from).collect()
    }

    fn geohash(self, latitude_max: f64) -> u64 {
        let x = grid(self.longitude, 180.0, BITS);
        interleave(x as u64, grid(self.latitude, latitude_max, BITS) as u64)
    }

    /// The great-circle distance by the haversine formula, in metres.
    pub fn distance(self, other: Self) -> f64 {
        let half_sine = |from: f64, to: f64| ((to.to_radians() - from.to_radians()) / 2.0).sin();
        let across = half_sine(self.longitude, other.longitude);
        if across == 0.0 {
            return EARTH_RADIUS * (other.latitude.to_radians() - self.latitude.to_radians()).abs();
        }

        let along = half_sine(self.latitude, other.latitude);
        let cosines = self.latitude.to_radians().cos() * other.latitude.to_radians().cos();
        2.0 * EARTH_RADIUS * (along * along + cosines * across * across).sqrt().min(1.0).asin()
    }

    /// Whether a point lies within a shape around this one.
    pub(super) fn reaches(self, point: Self, shape: Shape) -> bool {
        let corner = Self { latitude: point.latitude, ..self };
        match shape {
            Shape::Circle { radius } => self.distance(point) <= radius,
            Shape::Rectangle { width, height } => {
                self.distance(corner) <= height / 2.0 && point.distance(corner) <= width / 2.0
            }
        }
    }

    /// The scores of a few cells that cover a shape around this point, in ascending order.
    pub fn cover(self, shape: Shape) -> Vec<Range<f64>> {
        let [across, along] = match shape {
            Shape::Circle { radius } => [radius; 2],
            Shape::Rectangle { width, height } => [width / 2.0, height / 2.0],
        }
        // The margin covers rounding.
        .map(|metres| ((metres + 1.0) / EARTH_RADIUS).min(PI));
        let [south, north] = [-along, along]
            .map(|by| (self.latitude + by.to_degrees()).clamp(-LATITUDE_MAX, LATITUDE_MAX));

        // By the haversine formula, at the latitude where meridians are closest.
        let ratio = (across / 2.0).sin() / south.abs().max(north.abs()).to_radians().cos();
        let reach = (2.0 * ratio.min(1.0).asin()).to_degrees();
        cells([self.longitude - reach, self.longitude + reach], [south, north])
    }
}

/// The scores of a few cells that cover a range of longitudes and latitudes, in ascending order.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "rounds to a grid")]
#[expect(clippy::cast_precision_loss, reason = "a geohash has 52 bits")]
fn cells([west, east]: [f64; 2], [south, north]: [f64; 2]) -> Vec<Range<f64>> {
    let fraction = ((east - west) / 360.0).max((north - south) / (2.0 * LATITUDE_MAX));
    let bits = ((CELLS_ACROSS / fraction).log2() as u32).min(BITS);
    let columns = grid(west, 180.0, bits)..=grid(east, 180.0, bits);
    let rows = grid(south, LATITUDE_MAX, bits)..=grid(north, LATITUDE_MAX, bits);

    let mut cells = BTreeSet::new();
    for (x, y) in columns.flat_map(|x| rows.clone().map(move |y| (x, y))) {
        // Longitudes wrap around. Points at exactly 180° have a column of their own.
        let wrapped = x.rem_euclid(1 << bits);
        let columns = [wrapped].into_iter().chain((wrapped == 0).then_some(1 << bits));
        cells.extend(columns.map(|x| interleave(x as u64, y as u64)));
    }

    let start = |cell: u64| (cell << (2 * (BITS - bits))) as f64;
    cells.into_iter().map(|cell| start(cell)..start(cell + 1)).collect()
}

/// The index of a coordinate, if the range from `-max` to `max` is divided into 2^`bits` parts.
#[expect(clippy::cast_possible_truncation, reason = "it is rounded down, and below 2^28")]
fn grid(degrees: f64, max: f64, bits: u32) -> i64 {
    ((degrees + max) / (2.0 * max) * f64::from(1_u32 << bits)).floor() as i64
}

fn interleave(x: u64, y: u64) -> u64 {
    let spread = |index: u64| (0..32).fold(0, |bits, bit| bits | (index >> bit & 1) << (2 * bit));
    spread(x) << 1 | spread(y)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn degrees(max: f64) -> impl Strategy<Value = f64> {
        prop_oneof![4 => -max..=max, 1 => Just(max), 1 => Just(-max)]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(20_000))]

        #[test]
        fn the_cells_of_a_shape_have_all_of_its_points(
            (longitude, latitude) in (degrees(180.0), degrees(LATITUDE_MAX)),
            offsets in [-1.0..1.0, -1.0..1.0],
            scale in -6.0..2.5,
            is_circle: bool,
        ) {
            let centre = Point { longitude, latitude };
            let [east, north] = offsets.map(|offset: f64| offset * 10_f64.powf(scale));
            let score = Point {
                longitude: (longitude + east).clamp(-180.0, 180.0) * if east > 90.0 { -1.0 } else { 1.0 },
                latitude: (latitude + north).clamp(-LATITUDE_MAX, LATITUDE_MAX),
            }
            .score();
            let point = Point::of_score(score);
            let corner = Point { latitude: point.latitude, ..centre };
            let width = 2.0 * point.distance(corner);
            let height = 2.0 * centre.distance(corner);
            let circle = Shape::Circle { radius: centre.distance(point) };
            let shape = if is_circle { circle } else { Shape::Rectangle { width, height } };
            let cells = centre.cover(shape);
            prop_assert!(centre.reaches(point, shape) && cells.len() <= 25);
            prop_assert!(cells.iter().any(|cell| cell.contains(&score)));
        }

        #[test]
        fn a_triangle_contains_the_mean_of_its_vertices_and_its_cells_have_that(
            vertices in [(-179.0..179.0, -85.0..85.0), (-179.0..179.0, -85.0..85.0), (-179.0..179.0, -85.0..85.0)],
            scale in -3.0..0.0,
        ) {
            let [a, b, c] = vertices.map(|(x, y): (f64, f64)| [x, y].map(|it| it * 10_f64.powf(scale)));
            let point = |[longitude, latitude]: [f64; 2]| Point { longitude, latitude };
            let triangle = Polygon([a, b, c].map(point).into());
            let mean = point([0, 1].map(|at| (a[at] + b[at] + c[at]) / 3.0));
            let outside = point([0, 1].map(|at| a[at] + b[at] - c[at]));
            prop_assert!(triangle.contains(mean) && !triangle.contains(outside));
            prop_assert!(triangle.cover().iter().any(|cell| cell.contains(&mean.score())));
        }
    }
}
