//! The errors of a bucket: with the store's own explanation and a cure, but without credentials.

use std::env;

use anyhow::anyhow;

pub(super) const SECRET_VARIABLES: [&str; 3] =
    ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];
/// A shorter value is a placeholder, and would be found within words.
const SECRET_BYTES_MIN: usize = 4;
/// The rest of a longer explanation is left out.
const MESSAGE_WORDS_MAX: usize = 100;

/// Words of an error in lower case, and what helps against it.
const CURES: [(&str, &str); 3] = [
    ("content-md5", "for a bucket with Object Lock, set AWS_CHECKSUM_ALGORITHM=sha256"),
    ("object lock", "for a bucket with Object Lock, set AWS_CHECKSUM_ALGORITHM=sha256"),
    ("unknownissuer", "if the store has a private CA, name its file in AWS_CA_BUNDLE"),
];

pub(super) fn redacted(error: object_store::Error) -> anyhow::Error {
    let error = anyhow::Error::new(error);
    let mut text = error.to_string();
    let cause = error.root_cause().to_string();
    if !text.contains(&cause) {
        text = format!("{text}: {cause}");
    }

    let secrets = SECRET_VARIABLES.iter().filter_map(|name| env::var(name).ok());
    let secrets = secrets.filter(|secret| secret.len() >= SECRET_BYTES_MIN);
    let text = secrets.fold(redact(&text), |text, secret| text.replace(&secret, "…"));

    let lower = text.to_lowercase();
    match CURES.iter().find(|(words, _)| lower.contains(words)) {
        Some((_, cure)) => anyhow!("{text}; {cure}"),
        None => anyhow!(text),
    }
}

/// Keeps only the code and the message of an XML response, whose other elements can echo the signed
/// request. Removes the queries and users of URLs, and control characters.
pub(super) fn redact(text: &str) -> String {
    let (request, response) = text.split_once('<').unwrap_or((text, ""));
    let element = |tag| {
        let content = response.split_once(tag).and_then(|(_, rest)| rest.split('<').next());
        content.unwrap_or_default().split_whitespace()
    };

    let words = request.split_whitespace().chain(element("<Code>"));
    let words = words.chain(element("<Message>").take(MESSAGE_WORDS_MAX));
    let words = words.filter_map(|word| {
        // Such a word is part of an `Authorization` header, or of a signed URL.
        let word = word.split('?').next().filter(|word| !is_signed(word))?;
        if word.contains("://") { word.rsplit('@').next() } else { Some(word) }
    });
    words.collect::<Vec<_>>().join(" ").replace(char::is_control, "")
}

fn is_signed(word: &str) -> bool {
    ["Credential=", "Signature=", "Token="].iter().any(|name| word.contains(name))
}
