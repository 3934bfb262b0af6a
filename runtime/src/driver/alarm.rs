//! The timer of the driver's loop.
//!
//! Tokio's timer wheel wakes the process twice for a timer of a second: when its slot comes up, and when it
//! is due. An idle agent does little else, and on a busy host each wakeup starts with cold CPU caches. So on
//! Linux the driver uses a timerfd, which wakes the process once.

use fyrd_core::time::Time;

use crate::clock;

/// A timer that can be set any number of times.
#[derive(Debug, Default)]
pub(super) struct Alarm {
    deadline: Option<Time>,
    #[cfg(target_os = "linux")]
    kernel: Option<kernel::Timer>,
}

impl Alarm {
    /// Creates a timer that is not set. Call this within a tokio runtime.
    pub(super) fn new() -> Alarm {
        Alarm {
            deadline: None,
            // If the timerfd cannot be created or fails later, tokio's timers are used instead.
            #[cfg(target_os = "linux")]
            kernel: kernel::Timer::new().ok(),
        }
    }

    /// Sets the timer to this time; `None` disarms it.
    pub(super) fn set(&mut self, at: Option<Time>) {
        if self.deadline == at {
            return;
        }
        self.deadline = at;
        #[cfg(target_os = "linux")]
        if let Some(kernel) = &self.kernel
            && kernel.set(at).is_err()
        {
            self.kernel = None;
        }
    }

    /// Waits until the timer expires.
    pub(super) async fn wait(&mut self) {
        #[cfg(target_os = "linux")]
        if let Some(kernel) = &mut self.kernel {
            if kernel.wait().await.is_ok() {
                self.deadline = None;
                return;
            }
            self.kernel = None;
        }
        match self.deadline {
            Some(at) => tokio::time::sleep(at.since(clock::now())).await,
            None => std::future::pending().await,
        }
        self.deadline = None;
    }
}

#[cfg(target_os = "linux")]
mod kernel {
    use std::io;
    use std::os::fd::AsFd;
    use std::time::Duration;

    use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
    use tokio::io::AsyncReadExt;
    use tokio::net::unix::pipe;

    use super::{Time, clock};

    #[derive(Debug)]
    pub(super) struct Timer {
        timer: TimerFd,
        /// A second descriptor of the timer, which tokio can read like a pipe.
        expirations: pipe::Receiver,
    }

    impl Timer {
        pub(super) fn new() -> io::Result<Timer> {
            let flags = TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC;
            let timer = TimerFd::new(ClockId::CLOCK_BOOTTIME, flags)?;
            let same = timer.as_fd().try_clone_to_owned()?;
            let expirations = pipe::Receiver::from_owned_fd_unchecked(same)?;
            Ok(Timer { timer, expirations })
        }

        /// Sets the timer. Earlier expirations are discarded.
        pub(super) fn set(&self, at: Option<Time>) -> io::Result<()> {
            let Some(at) = at else {
                return Ok(self.timer.unset()?);
            };
            // A time of zero would disarm the kernel's timer.
            let left = at.since(clock::now());
            let left = Expiration::OneShot(left.max(Duration::from_nanos(1)).into());
            Ok(self.timer.set(left, TimerSetTimeFlags::empty())?)
        }

        pub(super) async fn wait(&mut self) -> io::Result<()> {
            // The kernel writes a count of 8 bytes. The buffer is larger, because a short read tells tokio that no data
            // is left.
            self.expirations.read(&mut [0; 16]).await.map(drop)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    /// One alarm that uses the timerfd where there is one, and one that uses tokio's timers.
    fn alarms() -> Vec<Alarm> {
        vec![Alarm::new(), Alarm::default()]
    }

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[tokio::test]
    async fn the_alarm_expires_on_time() {
        for mut alarm in alarms() {
            for wait in [ms(20), ms(0), ms(3)] {
                let due = clock::now() + wait;
                alarm.set(Some(due));
                alarm.set(Some(due));
                timeout(ms(30_000), alarm.wait()).await.expect("it rings");
                assert!(clock::now() >= due);
            }

            // A deadline in the past expires at once.
            let past = clock::now();
            tokio::time::sleep(ms(2)).await;
            alarm.set(Some(past));
            timeout(ms(30_000), alarm.wait()).await.expect("it rings");
        }
    }

    #[tokio::test]
    async fn setting_the_alarm_again_replaces_the_earlier_deadline() {
        for mut alarm in alarms() {
            let start = clock::now();
            alarm.set(Some(start + ms(1)));
            // The alarm has expired, but `wait` has not been called yet.
            tokio::time::sleep(ms(5)).await;
            alarm.set(Some(start + ms(60)));
            timeout(ms(30_000), alarm.wait()).await.expect("it rings");
            assert!(clock::now().since(start) >= ms(60));

            alarm.set(Some(clock::now() + ms(1)));
            alarm.set(None);
            assert!(timeout(ms(50), alarm.wait()).await.is_err(), "it is not set");
        }
    }

    #[tokio::test]
    async fn a_cancelled_wait_misses_no_expiration() {
        for mut alarm in alarms() {
            alarm.set(Some(clock::now() + ms(30)));
            assert!(timeout(ms(1), alarm.wait()).await.is_err());
            timeout(ms(30_000), alarm.wait()).await.expect("it rings");
            assert!(timeout(ms(50), alarm.wait()).await.is_err(), "it rings once");
        }
    }
}
