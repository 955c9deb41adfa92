//! `GEOSEARCH`, and its older form `GEORADIUS`.

use std::collections::BTreeSet;

use super::point::{Point, Polygon, Shape};
use super::{coordinates, locate, parse_point, parse_unit, show_distance};
use crate::Keyspace;
use crate::collections::{Score, SortedSet};
use crate::encoding::number;
use crate::event::KeyEvent;
use crate::key::Key;
use crate::redis::args::Args;
use crate::redis::error::{CommandError, Result};
use crate::redis::reply::Reply;

const FLAGS: [&str; 4] = ["withdist", "withhash", "withcoord", "any"];

/// The arguments before the options.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    /// `key longitude latitude radius unit`
    AtPoint,
    /// `key member radius unit`
    AtMember,
    /// `key`
    Search,
    /// `target key`
    Store,
}

#[derive(Default)]
struct Search {
    /// The option that has named the centre, and that point.
    centre: Option<(&'static str, Point)>,
    shape: Option<Shape>,
    /// Instead of a shape. It determines the centre.
    polygon: Option<Polygon>,
    /// The unit of distances, in metres.
    unit: f64,
    flags: BTreeSet<&'static str>,
    /// 1 for the nearest members first, and -1 for the farthest.
    order: Option<f64>,
    count: Option<usize>,
    target: Option<Key>,
    stores_distances: bool,
}

/// A member within the shape. Its distance is in the unit of the search.
struct GeoMatch<'a> {
    member: &'a [u8],
    score: Score,
    distance: f64,
}

pub(super) fn run(db: &mut Keyspace<'_>, args: &mut Args<'_>, form: Form) -> Result<Reply> {
    let target = (form == Form::Store).then(|| args.key()).transpose()?;
    let set = db.get::<SortedSet>(&args.key()?)?;
    let mut search = Search { target, ..Search::default() };
    search.parse(args, form, set)?;

    let found = search.find(db, set)?;
    let Some(target) = &search.target else {
        let replies = found.iter().map(|found| search.show(db, found));
        return replies.collect::<Result<_>>().map(Reply::Array);
    };

    let mut result = SortedSet::default();
    for GeoMatch { member, score, distance } in &found {
        db.budget.reserve(member.len())?;
        let distance = if search.stores_distances { Score::new(*distance) } else { None };
        result.insert(member, distance.unwrap_or(*score));
    }

    let count = Reply::count(result.len());
    let event =
        if form == Form::Store { KeyEvent::Geosearchstore } else { KeyEvent::Georadiusstore };
    db.store(target, result, event).map(|()| count)
}

impl Search {
    fn parse(&mut self, args: &mut Args<'_>, form: Form, set: Option<&SortedSet>) -> Result<()> {
        match form {
            Form::AtMember if set.is_none() => _ = args.take(3)?,
            Form::AtPoint | Form::AtMember => {
                let at_point = form == Form::AtPoint;
                let centre = if at_point { parse_point(args)? } else { member(args, set)? };
                self.centre = Some(("", centre));
                self.parse_circle(args)?;
            }
            Form::Search | Form::Store => {}
        }

        while !args.is_empty() {
            self.parse_option(args, form, set)?;
        }

        let name = String::from_utf8_lossy(&args.all[0]);
        let is_search = matches!(form, Form::Search | Form::Store);
        let problem = if self.target.is_some() && self.has_details() {
            let what = if is_search { "GEOSEARCHSTORE" } else { "STORE option in GEORADIUS" };
            format!("{what} is not compatible with WITHDIST, WITHHASH and WITHCOORD options")
        } else if is_search && self.centre.is_none() {
            format!("exactly one of FROMMEMBER or FROMLONLAT can be specified for {name}")
        } else if is_search && self.shape.is_none() && self.polygon.is_none() {
            format!("exactly one of BYRADIUS and BYBOX can be specified for {name}")
        } else if self.flags.contains("any") && self.count.is_none() {
            "the ANY argument requires COUNT argument".into()
        } else {
            return Ok(());
        };
        Err(CommandError::error(problem))
    }

    fn parse_option(
        &mut self,
        args: &mut Args<'_>,
        form: Form,
        set: Option<&SortedSet>,
    ) -> Result<()> {
        let values = args.rest().len() - 1;
        let is_search = matches!(form, Form::Search | Form::Store);
        let option = args.bytes()?.to_ascii_lowercase();
        let may_store = !is_search && !args.name().ends_with("_ro");

        // An option may repeat an earlier centre or shape, but not give another kind of it.
        let is_free = |name| is_search && self.centre.is_none_or(|(earlier, _)| earlier == name);
        let may_have_shape = is_search && self.polygon.is_none();
        let is_circle = self.shape.map(|shape| matches!(shape, Shape::Circle { .. }));

        match (&option[..], values) {
            (b"asc", _) => self.order = Some(1.0),
            (b"desc", _) => self.order = Some(-1.0),
            (b"count", 1..) => {
                let count = usize::try_from(args.integer()?).ok().filter(|count| *count > 0);
                self.count = Some(count.ok_or_else(|| CommandError::error("COUNT must be > 0"))?);
            }
            (b"store" | b"storedist", 1..) if may_store => {
                self.target = Some(args.key()?);
                self.stores_distances = option == b"storedist";
            }
            (b"storedist", _) if form == Form::Store => self.stores_distances = true,
            (b"frommember", 1..) if is_free("member") => {
                self.centre = Some(("member", member(args, set)?));
            }
            (b"fromlonlat", 2..) if is_free("point") => {
                self.centre = Some(("point", parse_point(args)?));
            }
            (b"byradius", 2..) if may_have_shape && is_circle != Some(false) => {
                self.parse_circle(args)?;
            }
            (b"bybox", 3..) if may_have_shape && is_circle != Some(true) => {
                let width = length(args, "width")?;
                let height = length(args, "height")?;
                if width.min(height) < 0.0 {
                    return Err(CommandError::error("height or width cannot be negative"));
                }
                self.unit = parse_unit(args)?;
                self.shape =
                    Some(Shape::Rectangle { width: width * self.unit, height: height * self.unit });
            }
            (b"bypolygon", 2..) if is_free("polygon") && self.shape.is_none() => {
                let polygon = parse_polygon(args)?;
                self.centre = Some(("polygon", polygon.centre()));
                self.polygon = Some(polygon);
                self.unit = 1.0;
            }
            _ => {
                let flag = FLAGS.into_iter().find(|flag| flag.as_bytes() == option);
                self.flags.insert(flag.ok_or_else(CommandError::syntax)?);
            }
        }
        Ok(())
    }

    fn parse_circle(&mut self, args: &mut Args<'_>) -> Result<()> {
        let radius = length(args, "radius")?;
        if radius < 0.0 {
            return Err(CommandError::error("radius cannot be negative"));
        }
        self.unit = parse_unit(args)?;
        self.shape = Some(Shape::Circle { radius: radius * self.unit });
        Ok(())
    }

    fn has_details(&self) -> bool {
        self.flags.iter().any(|flag| flag.starts_with("with"))
    }

    fn find<'a>(&self, db: &Keyspace<'_>, set: Option<&'a SortedSet>) -> Result<Vec<GeoMatch<'a>>> {
        let (Some(set), Some((_, centre))) = (set, self.centre) else { return Ok(Vec::new()) };
        let polygon = self.polygon.as_ref();
        let cells = self.shape.map(|shape| centre.cover(shape)).or(polygon.map(Polygon::cover));

        // The cells cover more than the area, so each of their members is tested.
        let mut found = Vec::new();
        let takes_any = self.flags.contains("any");
        let rank = |score| Score::new(score).map_or(0, |score| set.rank(score, b""));
        let candidates =
            cells.iter().flatten().flat_map(|cell| set.range(rank(cell.start)..rank(cell.end)));
        for (member, score) in candidates {
            db.budget.step(polygon.map_or(0, |polygon| size_of_val(&polygon.0[..])))?;
            let point = Point::of_score(score.get());
            if self.shape.is_some_and(|shape| centre.reaches(point, shape))
                || polygon.is_some_and(|polygon| polygon.contains(point))
            {
                db.budget.reserve_empty_reply()?;
                let distance = centre.distance(point) / self.unit;
                found.push(GeoMatch { member, score, distance });
            }
            if takes_any && Some(found.len()) == self.count {
                break;
            }
        }

        // `COUNT` without `ANY` asks for the nearest members, so it implies `ASC`.
        let implied_order = (self.count.is_some() && !takes_any).then_some(1.0);
        if let Some(sign) = self.order.or(implied_order) {
            db.budget.afford(found.len() / 8)?;
            found.sort_by(|one, other| (sign * one.distance).total_cmp(&(sign * other.distance)));
        }
        found.truncate(self.count.unwrap_or(usize::MAX));
        Ok(found)
    }

    #[expect(clippy::cast_possible_truncation, reason = "a geohash is an integer")]
    fn show(&self, db: &Keyspace<'_>, found: &GeoMatch<'_>) -> Result<Reply> {
        let member = db.budget.bulk(found.member)?;
        let score = found.score.get();
        if !self.has_details() {
            return Ok(member);
        }

        db.budget.reserve(6 * size_of::<Reply>())?;
        let details = [
            Some(member),
            self.flags.contains("withdist").then(|| show_distance(found.distance)),
            self.flags.contains("withhash").then_some(Reply::Integer(score as i64)),
            self.flags.contains("withcoord").then(|| coordinates(Point::of_score(score))),
        ];
        Ok(Reply::Array(details.into_iter().flatten().collect()))
    }
}

/// The point of the member that the next argument names. Without a set, nothing is searched.
fn member(args: &mut Args<'_>, set: Option<&SortedSet>) -> Result<Point> {
    let point = locate(set, args.bytes()?).or(set.is_none().then(Point::default));
    point.ok_or_else(|| CommandError::error("could not decode requested zset member"))
}

/// `count longitude latitude ...`
fn parse_polygon(args: &mut Args<'_>) -> Result<Polygon> {
    let count = args.integer().map_err(|_| CommandError::error("invalid number of vertices"))?;
    let count = usize::try_from(count).unwrap_or(0);
    if !(3..=args.rest().len() / 2).contains(&count) {
        return Err(CommandError::error("GEOSEARCH BYPOLYGON must have at least 3 vertices"));
    }
    (0..count).map(|_| parse_point(args)).collect::<Result<_>>().map(Polygon)
}

fn length(args: &mut Args<'_>, name: &str) -> Result<f64> {
    number::float(args.bytes()?).ok_or_else(|| CommandError::error(format!("need numeric {name}")))
}
