//! Replies in the form in which they are sent. Large strings are referenced instead of copied.

use std::collections::VecDeque;
use std::mem;

use bytes::Bytes;

use crate::redis::shared::{SHARED_BYTES_MIN, share};

/// The bytes of replies, in consecutive buffers.
#[derive(Debug, Default)]
pub struct Encoded {
    /// The buffers before `last`. None is empty.
    buffers: VecDeque<Bytes>,
    last: Vec<u8>,
    /// How many bytes of the first buffer were sent.
    sent: usize,
}

impl Encoded {
    /// For replies of about this many bytes.
    #[inline]
    pub fn with_capacity(bytes: usize) -> Self {
        Self { last: Vec::with_capacity(bytes.min(2 * SHARED_BYTES_MIN)), ..Self::default() }
    }

    /// The bytes that were not sent yet, in slices that are not empty.
    pub fn unsent(&self) -> impl Iterator<Item = &[u8]> {
        let mut sent = self.sent;
        let all = self.buffers.iter().map(Bytes::as_ref).chain([&self.last[..]]);
        all.map(move |buffer| &buffer[mem::take(&mut sent)..]).filter(|rest| !rest.is_empty())
    }

    /// The [unsent](Self::unsent) bytes, unless they are in several buffers.
    #[inline]
    pub fn contiguous(&self) -> Option<&[u8]> {
        if self.buffers.is_empty() { Some(&self.last[self.sent..]) } else { None }
    }

    /// Records that this many of the [unsent](Self::unsent) bytes were sent.
    #[inline]
    pub fn advance(&mut self, bytes: usize) {
        self.sent += bytes;
        while let Some(first) = self.buffers.front().filter(|first| first.len() <= self.sent) {
            self.sent -= first.len();
            self.buffers.pop_front();
        }
    }

    /// [Shares](share) the buffers with equal ones of other clients, and returns them.
    pub fn share(&mut self) -> Vec<Bytes> {
        self.end_buffer();
        self.advance(0);
        self.buffers = mem::take(&mut self.buffers).into_iter().map(share).collect();
        self.buffers.iter().cloned().collect()
    }

    /// Appends bytes as they are.
    pub fn raw(&mut self, bytes: &[u8]) {
        self.last.extend_from_slice(bytes);
    }

    #[inline]
    pub(super) fn line(&mut self, mark: u8, text: &str) {
        self.last.push(mark);
        self.raw(text.as_bytes());
        self.raw(b"\r\n");
    }

    pub(super) fn number(&mut self, mark: u8, number: impl itoa::Integer) {
        self.line(mark, itoa::Buffer::new().format(number));
    }

    pub(super) fn bulk(&mut self, string: &Bytes) {
        self.number(b'$', string.len());
        if string.len() < SHARED_BYTES_MIN {
            self.raw(string);
        } else {
            self.end_buffer();
            self.buffers.push_back(string.clone());
        }
        self.raw(b"\r\n");
    }

    fn end_buffer(&mut self) {
        if !self.last.is_empty() {
            self.buffers.push_back(mem::take(&mut self.last).into_boxed_slice().into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_are_the_same_however_they_are_sent() {
        let large = Bytes::from(vec![b'x'; SHARED_BYTES_MIN]);
        let expected = [b"$65536\r\n", &large[..], b"\r\n$1\r\ny\r\n"].concat().repeat(2);
        for step in [1, 7, SHARED_BYTES_MIN, usize::MAX] {
            let mut encoded = Encoded::default();
            for string in [&large, &"y".into(), &large, &"y".into()] {
                encoded.bulk(string);
            }
            assert!(encoded.unsent().any(|slice| slice.as_ptr() == large.as_ptr()));
            let mut sent: Vec<u8> = Vec::new();
            while sent.len() < expected.len() {
                let before = sent.len();
                sent.extend(encoded.unsent().flatten().take(step));
                encoded.advance(sent.len() - before);
                if before == step {
                    encoded.share();
                }
            }
            assert!(sent == expected && encoded.unsent().next().is_none(), "{step}");
        }
    }
}
