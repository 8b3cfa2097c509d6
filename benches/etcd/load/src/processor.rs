//! The processor time of processes.

use std::time::Duration;

use anyhow::{Result, ensure};

/// The processor time that the processes have used together, in user mode and in the kernel.
pub(crate) fn time_of(pids: &[libc::pid_t]) -> Result<Duration> {
    pids.iter().map(|&pid| read_clock(pid)).sum()
}

/// The processor time that this program has used.
pub(crate) fn own_time() -> Result<Duration> {
    time_of(&[std::process::id().try_into()?])
}

/// Reads the clock of a process. The files in `/proc` either count in ticks of 10 ms, or omit threads that have ended.
#[expect(unsafe_code, reason = "the standard library has no processor clocks")]
fn read_clock(pid: libc::pid_t) -> Result<Duration> {
    let mut clock = 0;
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: Each function only writes through its pointer, which points to a local variable of the right type.
    let succeeded = unsafe {
        libc::clock_getcpuclockid(pid, &raw mut clock) == 0 && libc::clock_gettime(clock, &raw mut time) == 0
    };
    ensure!(succeeded, "cannot read the processor time of process {pid}: is it running?");
    Ok(Duration::new(time.tv_sec.try_into()?, time.tv_nsec.try_into()?))
}
