//! A definition in the reply to `FT.INFO`, and the way back to `FT.CREATE`.
//!
//! Client libraries read this reply by position, so it keeps Redis's order.

use bytes::Bytes;
use keyspace::redis::error::{CommandError, Result};
use keyspace::redis::reply::{Protocol, Reply, show_double};

use super::{Definition, Field, FieldType, IndexId, Stored};
use crate::arguments::{name, unsupported};
use crate::content::KeyType;
use crate::replies::{map, status};
use crate::text::Language;

impl Definition {
    /// The first entries of `FT.INFO`.
    pub(crate) fn describe(&self, protocol: Protocol) -> Vec<(&'static str, Reply)> {
        let schema = &self.schema;
        let mut options = vec![
            ("key_type", status(if schema.on == KeyType::Json { "JSON" } else { "HASH" })),
            ("prefixes", Reply::Array(schema.prefixes.iter().map(Reply::bulk).collect())),
        ];
        if let Some(filter) = &schema.filter {
            options.push(("filter", Reply::Bulk(filter.text.clone())));
        }
        if schema.language != Language::default() {
            options.push(("default_language", status(schema.language.name())));
        }
        if let Some(field) = &schema.language_field {
            options.push(("language_field", Reply::Bulk(field.text.clone())));
        }
        options.push(("default_score", Reply::Double(schema.score)));
        if let Some(field) = &schema.score_field {
            options.push(("score_field", Reply::Bulk(field.text.clone())));
        }

        let flags = schema.no_offsets.then(|| status("NOOFFSETS"));
        let fields = schema.fields.iter().map(|field| describe_field(field, protocol));
        vec![
            ("index_name", Reply::bulk(self.name())),
            ("index_options", Reply::Array(flags.into_iter().collect())),
            ("index_definition", map(options)),
            ("attributes", Reply::Array(fields.collect())),
        ]
    }
}

fn describe_field(field: &Field, protocol: Protocol) -> Reply {
    let mut entries = vec![
        ("identifier", Reply::Bulk(field.identifier.text.clone())),
        ("attribute", Reply::bulk(&field.name)),
        ("type", status(field.kind.name())),
    ];
    match field.kind {
        FieldType::Text { weight } => entries.push(("WEIGHT", Reply::Double(weight))),
        FieldType::Tag { separator } => {
            let separator = separator.map(String::from).unwrap_or_default();
            entries.push(("SEPARATOR", Reply::bulk(separator)));
        }
        FieldType::Vector(vector) => entries.extend(vector.attributes()),
        FieldType::Numeric | FieldType::Geo => {}
    }

    let flags = field.flags.names().map(status);
    if protocol == Protocol::Resp3 {
        entries.push(("flags", Reply::Array(flags.collect())));
        return map(entries);
    }
    let entries = entries.into_iter().flat_map(|(name, value)| [status(name), value]);
    Reply::Array(entries.chain(flags).collect())
}

/// The `FT.CREATE` command for the index that another server's `FT.INFO` describes.
///
/// # Errors
/// The reply is malformed, or the index uses something that SageDB lacks.
pub fn create_command_from_info(info: &Reply) -> Result<Vec<Bytes>> {
    let entries = pairs(info)?;
    let find = |wanted: &str| {
        let entry = entries.iter().find(|(name, _)| name == wanted);
        entry.map(|(_, value)| *value).ok_or_else(malformed)
    };

    let mut command = vec!["FT.CREATE".into(), text(find("index_name")?)?];
    command.extend(texts(find("index_options")?)?);
    for (name, value) in pairs(find("index_definition")?)? {
        match name.as_str() {
            "key_type" => command.extend(["ON".into(), text(value)?]),
            "prefixes" => push_list(&mut command, "PREFIX", texts(value)?),
            // The first only makes Redis faster. Old versions show the second for every index.
            "indexes_all" => {}
            "payload_field" if text(value)? == "__payload" => {}
            _ => command.extend([name.trim_start_matches("default_").to_uppercase(), text(value)?]),
        }
    }
    if let Ok(words) = find("stopwords_list") {
        push_list(&mut command, "STOPWORDS", texts(words)?);
    }

    command.push("SCHEMA".into());
    for field in elements(find("attributes")?)? {
        push_field(&mut command, field)?;
    }

    // The definition is built only to validate the command.
    let command: Vec<Bytes> = command.into_iter().map(Bytes::from).collect();
    let name = name(&command[1])?;
    let create = Stored::texts(&command[2..])?;
    Definition::new(Stored { id: IndexId(0), database: 0, name, create, alter: Vec::new() })?;
    Ok(command)
}

fn push_field(command: &mut Vec<String>, field: &Reply) -> Result<()> {
    let mut algorithm = None;
    let mut parameters = Vec::new();
    let mut flags = Vec::new();

    let mut elements = elements(field)?.into_iter();
    while let Some(name) = elements.next() {
        let name = text(name)?.to_uppercase();
        let mut value = || elements.next().ok_or_else(malformed);
        match name.as_str() {
            "IDENTIFIER" | "TYPE" => command.push(text(value()?)?),
            "ATTRIBUTE" => command.extend(["AS".into(), text(value()?)?]),
            "WEIGHT" | "SEPARATOR" => {
                let value = text(value()?)?;
                if !value.is_empty() {
                    command.extend([name, value]);
                }
            }
            "ALGORITHM" => algorithm = Some(text(value()?)?),
            "DATA_TYPE" => parameters.extend(["TYPE".into(), text(value()?)?]),
            "DIM" | "DISTANCE_METRIC" | "M" | "EF_CONSTRUCTION" | "EF_RUNTIME" | "EPSILON" => {
                parameters.extend([name, text(value()?)?]);
            }
            "COMPRESSION" => return Err(unsupported("COMPRESSION")),
            "FLAGS" => flags.extend(texts(value()?)?),
            _ => flags.push(name),
        }
    }

    if let Some(algorithm) = algorithm {
        push_list(command, &algorithm, parameters);
    }
    command.extend(flags);
    Ok(())
}

fn push_list(command: &mut Vec<String>, name: &str, list: Vec<String>) {
    command.extend([name.into(), list.len().to_string()]);
    command.extend(list);
}

/// The elements of a reply as RESP2 has them.
fn elements(reply: &Reply) -> Result<Vec<&Reply>> {
    match reply {
        Reply::Array(list) | Reply::Set(list) => Ok(list.iter().collect()),
        Reply::Map(pairs) => Ok(pairs.iter().flat_map(|(name, value)| [name, value]).collect()),
        _ => Err(malformed()),
    }
}

fn pairs(reply: &Reply) -> Result<Vec<(String, &Reply)>> {
    elements(reply)?.as_chunks().0.iter().map(|[name, value]| Ok((text(name)?, *value))).collect()
}

fn texts(reply: &Reply) -> Result<Vec<String>> {
    elements(reply)?.into_iter().map(text).collect()
}

fn text(reply: &Reply) -> Result<String> {
    match reply {
        Reply::Status(text) => Ok(text.to_string()),
        Reply::Bulk(bytes) => String::from_utf8(bytes.to_vec()).map_err(|_| malformed()),
        Reply::Integer(number) => Ok(number.to_string()),
        Reply::Double(number) => Ok(show_double(*number)),
        _ => Err(malformed()),
    }
}

fn malformed() -> CommandError {
    CommandError::error("the reply to FT.INFO has an unknown format")
}
