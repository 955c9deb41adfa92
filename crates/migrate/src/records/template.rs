//! Names the key of a record after some of its fields.

use std::mem;
use std::str::FromStr;

use anyhow::{bail, ensure};

/// A text such as `product:{sku}`. `{{` and `}}` stand for braces, as in a hash tag.
#[derive(Clone, Debug)]
pub struct KeyTemplate {
    /// The name of each field, after the text that precedes it. There is at least one.
    parts: Vec<(String, String)>,
    suffix: String,
}

impl FromStr for KeyTemplate {
    type Err = anyhow::Error;

    fn from_str(template: &str) -> anyhow::Result<Self> {
        let mut parts = Vec::new();
        let mut text = String::new();
        let mut characters = template.chars().peekable();
        while let Some(character) = characters.next() {
            match character {
                '{' | '}' if characters.next_if_eq(&character).is_some() => text.push(character),
                '{' if characters.clone().any(|later| later == '}') => {
                    let field = characters.by_ref().take_while(|next| *next != '}').collect();
                    parts.push((mem::take(&mut text), field));
                }
                '{' | '}' => bail!("a brace has no partner; write it twice to get it in the key"),
                _ => text.push(character),
            }
        }

        ensure!(!parts.is_empty(), "it must name a field, as in 'product:{{sku}}'");
        Ok(Self { parts, suffix: text })
    }
}

impl KeyTemplate {
    /// The text with which all keys begin.
    pub fn prefix(&self) -> &str {
        &self.parts[0].0
    }

    pub(super) fn fields(&self) -> impl Iterator<Item = &str> {
        self.parts.iter().map(|(_, field)| field.as_str())
    }

    /// The key of a record whose fields have these values.
    pub(super) fn fill(
        &self,
        value_of: impl Fn(&str) -> anyhow::Result<String>,
    ) -> anyhow::Result<String> {
        let mut name = String::new();
        for (text, field) in &self.parts {
            let value = value_of(field)?;
            ensure!(!value.trim().is_empty(), "its {field:?} is empty, but the key needs it");
            ensure!(value.trim() == value, "its {field:?} has white space at an end: {value:?}");
            name.push_str(text);
            name.push_str(&value);
        }
        Ok(name + &self.suffix)
    }
}
