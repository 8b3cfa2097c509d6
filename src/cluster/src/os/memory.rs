//! In which pages this process gets its memory.

/// Disables transparent huge pages for this process and its future children.
///
/// Huge pages help at startup, because they speed up loading a large store. They hurt latency afterwards, because the
/// first request to touch a new huge page must wait until the whole page is zeroed.
pub(crate) fn stop_using_huge_pages() {
    // If this fails, only latency suffers.
    #[cfg(target_os = "linux")]
    let _ = nix::sys::prctl::set_thp_disable(true);
}
