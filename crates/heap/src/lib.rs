//! The allocator of `sage`: mimalloc, and a count of the bytes in use.
//!
//! `--max-memory` limits this count. Resident memory would not do: it hardly falls when keys are
//! deleted here and there, because the allocator keeps the pages for new ones.
//!
//! This crate is on its own because an allocator needs `unsafe`, which the rest of the workspace
//! forbids.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ffi::{c_int, c_long, c_void};
use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering::Relaxed};

use mimalloc::MiMalloc;

/// A global allocator that counts.
#[derive(Clone, Copy, Debug)]
pub struct Counting;

/// This many threads count on their own, without an atomic operation for each allocation. What
/// such a thread has not reported when it ends is lost, so later threads report at once.
const BUFFERING_THREADS_MAX: usize = 128;
/// A thread reports to [`TOTAL`] once it has counted this many bytes.
const BUFFERED_BYTES_MAX: u64 = 16 * 1024;

/// The least size of the blocks that [`purge_huge_blocks_above`] applies to.
const HUGE_BYTES_MIN: usize = 16 * 1024 * 1024;

/// `mi_option_page_max_reclaim`, and our value for it.
const PAGE_MAX_RECLAIM: c_int = 41;
const RECLAIMED_PAGES_MAX: c_long = 4;

static TOTAL: AtomicI64 = AtomicI64::new(0);
static PEAK: AtomicI64 = AtomicI64::new(0);
static EAGER_PURGE_ABOVE: AtomicU64 = AtomicU64::new(u64::MAX);
static THREADS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    // Without destructors, these can be used in an allocator.

    /// The bytes that were not reported.
    static BUFFERED: Cell<i64> = const { Cell::new(0) };
    /// The thread reports when it has buffered this many. It is 0 until the first report.
    static LIMIT: Cell<u64> = const { Cell::new(0) };
}

/// The bytes in use, give or take 2 MiB; 0 if this is not the allocator of the program.
pub fn bytes_in_use() -> u64 {
    TOTAL.load(Relaxed).try_into().unwrap_or(0)
}

/// Counts memory that a library has taken from another allocator, or with a negative number,
/// returned to it.
pub fn count_external(bytes: i64) {
    TOTAL.fetch_add(bytes, Relaxed);
}

/// The highest value that [`bytes_in_use`] has had.
pub fn peak_bytes() -> u64 {
    PEAK.load(Relaxed).try_into().unwrap_or(0)
}

/// Makes the holes in pages available to all threads. Call it before other threads start.
///
/// By default, a thread takes back every page of its own in which it frees a block. Defragmentation
/// on another thread could neither fill nor release those pages.
pub fn share_pages() {
    mi_option_set(PAGE_MAX_RECLAIM, RECLAIMED_PAGES_MAX);
}

/// Returns empty pages to the system now. By itself, mimalloc does that after a second, and only
/// while the program allocates.
pub fn purge() {
    mi_collect(true);
}

/// While more than `bytes` are in use, a huge block returns to the system as soon as it is freed.
///
/// The temporary copies of huge values would otherwise pile up until the next purge. The price is
/// that each new copy causes page faults.
pub fn purge_huge_blocks_above(bytes: u64) {
    EAGER_PURGE_ABOVE.store(bytes, Relaxed);
}

#[inline]
fn purge_if_huge(freed: Layout) {
    if freed.size() >= HUGE_BYTES_MIN && bytes_in_use() > EAGER_PURGE_ABOVE.load(Relaxed) {
        purge();
    }
}

// SAFETY: as declared in `mimalloc.h`. They take no pointers, and check their arguments.
unsafe extern "C" {
    safe fn mi_collect(force: bool);
    safe fn mi_malloc(size: usize) -> *mut c_void;
    safe fn mi_option_set(option: c_int, value: c_long);
}

#[inline]
fn count(bytes: i64) {
    let buffered = BUFFERED.get().wrapping_add(bytes);
    BUFFERED.set(buffered);
    if buffered.unsigned_abs() >= LIMIT.get() {
        report();
    }
}

#[cold]
#[inline(never)]
fn report() {
    let buffered = BUFFERED.take();
    let total = TOTAL.fetch_add(buffered, Relaxed).wrapping_add(buffered);
    if total > PEAK.load(Relaxed) {
        PEAK.fetch_max(total, Relaxed);
    }

    if LIMIT.get() == 0 {
        let buffers = THREADS.fetch_add(1, Relaxed) < BUFFERING_THREADS_MAX;
        LIMIT.set(if buffers { BUFFERED_BYTES_MAX } else { 1 });
    }
}

/// The size of the block that an allocation of at least one byte gets. mimalloc has four sizes of
/// blocks between two powers of two, in steps of 16 bytes to 64 KiB.
#[inline]
fn block(bytes: usize) -> i64 {
    let last = bytes.wrapping_sub(1) as u64;
    // One less than the step, which is an eighth of the next power of two.
    let mask = ((u64::MAX / 8) >> (last | 0x7F).leading_zeros()) & 0xFFFF;
    (last | mask).wrapping_add(1).cast_signed()
}

// SAFETY: every call is passed on to mimalloc. Counting neither allocates nor panics.
unsafe impl GlobalAlloc for Counting {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(block(layout.size()));
        // Every block is aligned to a word, and this way is shorter.
        if layout.align() <= align_of::<usize>() {
            return mi_malloc(layout.size()).cast();
        }
        unsafe { MiMalloc.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(block(layout.size()));
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, place: *mut u8, layout: Layout) {
        count(block(layout.size()).wrapping_neg());
        unsafe { MiMalloc.dealloc(place, layout) };
        purge_if_huge(layout);
    }

    #[inline]
    unsafe fn realloc(&self, place: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        count(block(new_size).wrapping_sub(block(layout.size())));
        let moved = unsafe { MiMalloc.realloc(place, layout, new_size) };
        if moved != place {
            purge_if_huge(layout);
        }
        moved
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[global_allocator]
    static ALLOCATOR: Counting = Counting;

    #[test]
    fn an_allocation_counts_as_its_size_class() {
        for bytes in 1..3_000_000_usize {
            let step = (bytes.next_power_of_two() / 8).clamp(16, 64 * 1024);
            assert_eq!(usize::try_from(block(bytes)), Ok(bytes.next_multiple_of(step)));
        }
    }

    #[test]
    fn the_number_of_the_option_still_fits_the_defaults_of_mimalloc() {
        unsafe extern "C" {
            safe fn mi_option_get(option: c_int) -> c_long;
        }
        assert_eq!([0, 1].map(|next| mi_option_get(PAGE_MAX_RECLAIM + next)), [-1, 32]);
    }

    #[test]
    fn memory_counts_until_it_is_freed_on_whatever_thread() {
        const BYTES: u64 = 64 * 1024 * 1024;
        let before = bytes_in_use();
        let many: Vec<Vec<u8>> = (0..BYTES / 1024).map(|_| vec![1; 1024]).collect();
        let held = bytes_in_use() - before;
        assert!((BYTES..BYTES + BYTES / 8).contains(&held), "{held}");
        std::thread::spawn(move || drop(many)).join().expect("no panic");
        assert!(bytes_in_use() < before + BYTES / 8);

        let allocate = |_| std::thread::spawn(|| vec![1_u8; 8192]).join().expect("no panic");
        let few_each: Vec<Vec<u8>> = (0..BYTES / 8192).map(allocate).collect();
        assert!(bytes_in_use() > before + BYTES - BYTES / 8, "{} threads", few_each.len());
    }
}
