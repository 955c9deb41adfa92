//! Fuzz targets for frames and for the handshake.

use bytes::BytesMut;
use sagedb_protocol::fuzz::{AllocationGuard, Decoded, allowed, round_trip};
use sagedb_types::codec;

use crate::frame::{self, Frame, FrameKind};
use crate::handshake::{hello_in, welcome_in};

/// Decodes the bytes of a connection, up to the first error.
///
/// # Panics
/// If the decoder breaks a rule.
#[inline]
pub fn frame(bytes: &[u8], watch: AllocationGuard<'_>) -> Option<Decoded> {
    let decode = |bytes: &[u8]| {
        let mut buffer = BytesMut::from(bytes);
        let mut frames = Vec::new();
        while let Ok(Some(frame)) = frame::decode(&mut buffer) {
            frames.push(frame);
        }
        (!frames.is_empty()).then_some(frames)
    };
    round_trip(bytes, watch, allowed(bytes.len()), decode, |frames| encode(frames))
}

fn encode(frames: &[Frame]) -> Vec<u8> {
    let frame = |one: &Frame| {
        [&frame::header(one.kind, one.id, &[&one.payload])[..], &one.payload].concat()
    };
    frames.iter().flat_map(frame).collect()
}

/// Decodes the payload of a hello or a welcome; the first byte selects which.
///
/// # Panics
/// If the decoder breaks a rule.
#[inline]
pub fn handshake(bytes: &[u8], watch: AllocationGuard<'_>) -> Option<Decoded> {
    let (selector, payload) = bytes.split_first()?;
    let frame = |kind, payload: &[u8]| Frame { kind, id: 0, payload: payload.to_vec().into() };
    // They may come from unknown peers, so they take little more memory than their length.
    let limit = 1024 + 3 * payload.len();
    if selector % 2 == 0 {
        let hello = |bytes: &[u8]| Some(hello_in(&frame(FrameKind::Hello, bytes)).ok()?.0);
        round_trip(payload, watch, limit, hello, codec::encode)
    } else {
        let welcome = |bytes: &[u8]| welcome_in(&frame(FrameKind::Welcome, bytes)).ok();
        round_trip(payload, watch, limit, welcome, codec::encode)
    }
}

/// Valid frames, as a seed corpus.
#[inline]
pub fn frame_seeds() -> Vec<Vec<u8>> {
    let frame = |(kind, id, payload): (FrameKind, u64, &'static [u8])| Frame {
        kind,
        id,
        payload: payload.into(),
    };
    let call = [
        (FrameKind::Call, 1, &b"a call"[..]),
        (FrameKind::KeepAlive, 0, b""),
        (FrameKind::Call, 2, b"b"),
    ];
    let stream =
        [(FrameKind::Data, 0, &[7; 40][..]), (FrameKind::Data, 1, b""), (FrameKind::End, 2, b"")];
    [call, stream].map(|frames| encode(&frames.map(frame))).into()
}
