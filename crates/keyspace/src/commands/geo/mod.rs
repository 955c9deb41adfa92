//! Geospatial indexes: sorted sets whose scores are the geohashes of [points](point).

mod point;
mod search;

use bytes::Bytes;

pub use self::point::{Point, Shape};
use self::search::Form;
use crate::Keyspace;
use crate::collections::SortedSet;
use crate::command::{Command, Keys};
use crate::commands::sorted_sets::zadd;
use crate::redis::args::Args;
use crate::redis::error::{CommandError, Result};
use crate::redis::reply::{Reply, show_double};

pub(super) const COMMANDS: &[Command] = &[
    Command::grow("geoadd", -5, Keys::FIRST, geoadd),
    Command::read("geodist", -4, Keys::FIRST, geodist),
    Command::read("geohash", -2, Keys::FIRST, |db, args| {
        each(db, args, |point| point.map_or(Reply::Nil, |point| Reply::bulk(point.text())))
    }),
    Command::read("geopos", -2, Keys::FIRST, |db, args| {
        each(db, args, |point| point.map_or(Reply::NilArray, coordinates))
    }),
    Command::grow("georadius", -6, Keys::FIRST, |db, args| search::run(db, args, Form::AtPoint)),
    Command::read("georadius_ro", -6, Keys::FIRST, |db, args| search::run(db, args, Form::AtPoint)),
    Command::grow("georadiusbymember", -5, Keys::FIRST, |db, args| {
        search::run(db, args, Form::AtMember)
    }),
    Command::read("georadiusbymember_ro", -5, Keys::FIRST, |db, args| {
        search::run(db, args, Form::AtMember)
    }),
    Command::read("geosearch", -7, Keys::FIRST, |db, args| search::run(db, args, Form::Search)),
    Command::grow("geosearchstore", -8, Keys::TWO, |db, args| search::run(db, args, Form::Store)),
];

/// `GEOADD key [NX | XX] [CH] longitude latitude member...`
fn geoadd(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let _key = args.bytes()?;
    let [nx, xx, _ch] = args.flags(["nx", "xx", "ch"]);
    if !args.rest().len().is_multiple_of(3) || nx && xx {
        return Err(CommandError::syntax());
    }

    // `ZADD` gets the same key and flags, and a score in place of each point.
    let mut translated = args.all[..args.all.len() - args.rest().len()].to_vec();
    while !args.is_empty() {
        db.budget.step(0)?;
        let score = Bytes::from(show_double(parse_point(args)?.score()));
        translated.extend([score, args.bytes()?.clone()]);
    }
    zadd(db, &mut Args::new(&translated, args.database), false)
}

/// `GEODIST key member member [unit]`
fn geodist(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let one = args.bytes()?;
    let other = args.bytes()?;
    let unit = if args.rest().len() == 1 { parse_unit(args)? } else { 1.0 };
    args.end()?;

    let set = db.get(&key)?;
    let points = locate(set, one).zip(locate(set, other));
    Ok(points.map_or(Reply::Nil, |(one, other)| show_distance(one.distance(other) / unit)))
}

/// `key member...`, with a reply for each member.
fn each(db: &Keyspace<'_>, args: &mut Args<'_>, show: fn(Option<Point>) -> Reply) -> Result<Reply> {
    let set = db.get(&args.key()?)?;
    let replies = args.rest().iter().map(|member| {
        db.budget.reserve(2 * size_of::<Reply>())?;
        Ok(show(locate(set, member)))
    });
    replies.collect::<Result<_>>().map(Reply::Array)
}

fn locate(set: Option<&SortedSet>, member: &[u8]) -> Option<Point> {
    set?.score(member).map(|score| Point::of_score(score.get()))
}

fn parse_point(args: &mut Args<'_>) -> Result<Point> {
    let longitude = args.float()?;
    let latitude = args.float()?;
    let point = Point { longitude, latitude };
    if !point.is_valid() {
        let text = format!("invalid longitude,latitude pair {longitude:.6},{latitude:.6}");
        return Err(CommandError::error(text));
    }
    Ok(point)
}

/// The length of a unit, in metres.
fn parse_unit(args: &mut Args<'_>) -> Result<f64> {
    let unit = args.choice([("m", 1.0), ("km", 1000.0), ("ft", 0.3048), ("mi", 1609.34)]);
    unit.ok_or_else(|| CommandError::error("unsupported unit provided. please use M, KM, FT, MI"))
}

fn coordinates(point: Point) -> Reply {
    Reply::Array(vec![Reply::Double(point.longitude), Reply::Double(point.latitude)])
}

fn show_distance(distance: f64) -> Reply {
    Reply::bulk(format!("{distance:.4}"))
}
