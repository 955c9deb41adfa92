//! Lists and counts the keys of a database.

use crate::api::Kv;
use crate::resp::draft::KeyPattern;
use crate::resp::fault::Fault;
use crate::resp::glob::Steps;
use crate::resp::reply::Reply;
use crate::resp::run::Runner;
use crate::types::consistency::Consistency;
use crate::types::error::Error;
use crate::types::key::Key;
use crate::types::limits::{SCAN_LIMIT_MAX, SCAN_PAGE_BYTES_MAX};
use crate::types::scan::{Found, Scan, Span, Want};
use crate::users::Right;

impl<K: Kv> Runner<'_, K> {
    /// The first keys of these spans after `last`, and whether more may follow.
    pub(in crate::resp) async fn page(
        &self,
        spans: Vec<Span>,
        last: Option<&Key>,
        limit: u32,
    ) -> Result<(Vec<Key>, bool), Fault> {
        let spans = spans.into_iter().map(|span| match last {
            Some(last) => span.behind(last, false),
            None => span,
        });
        let mut keys: Vec<Key> = Vec::new();
        for span in spans.filter(|span| !span.is_empty()) {
            let left = limit - u32::try_from(keys.len()).unwrap_or(limit);
            if left == 0 {
                return Ok((keys, true));
            }
            let bytes = u32::try_from(SCAN_PAGE_BYTES_MAX).unwrap_or(u32::MAX);
            let want = Want::Page { limit: left, bytes, reverse: false, keys_only: true };
            let Found::Page { items, more } = self.find_in(span, want).await? else {
                return Err(Error::unavailable("the reply does not match the request").into());
            };
            keys.extend(items.into_iter().map(|item| item.key));
            if more {
                return Ok((keys, true));
            }
        }
        Ok((keys, false))
    }

    pub(in crate::resp) async fn find_in(&self, span: Span, want: Want) -> Result<Found, Fault> {
        self.caller.check_span(Right::Read, &span)?;
        let _permit = self.scans.take_for(self.caller.user.as_deref(), 1)?;
        let request = Scan { span, want, consistency: Consistency::Linearizable };
        Ok(self.kv.scan(request, self.deadline).await?.found)
    }

    /// The keys whose names match, or `None` if these take more than `room` bytes.
    pub(super) async fn list(
        &self,
        pattern: &KeyPattern,
        mut room: usize,
    ) -> Result<Option<Vec<Key>>, Fault> {
        let (mut matching, mut last, mut steps) = (Vec::new(), None, Steps::default());
        loop {
            let (keys, more) = self.page(pattern.spans(), last.as_ref(), SCAN_LIMIT_MAX).await?;
            last = keys.last().cloned();
            for key in keys {
                steps.pace().await;
                if let Some(name) = pattern.name_of(&key, &mut steps) {
                    let left = room.checked_sub(Reply::Bulk(name).held_bytes());
                    let Some(left) = left else { return Ok(None) };
                    room = left;
                    matching.push(key);
                }
            }
            if !more {
                return Ok(Some(matching));
            }
        }
    }
}
