//! A progress line for interactive use.

use std::time::{Duration, Instant};

use crate::cli::Terminal;

/// The wait after which the progress line appears.
const SHOW_DELAY: Duration = Duration::from_millis(500);

const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// The maximum length of the text, so that the line fits on most terminals.
const WIDTH: usize = 76;

/// A progress line. It appears only on a terminal.
#[derive(Debug)]
pub struct Progress {
    start: Instant,
}

impl Progress {
    /// Begins to measure the time for the progress line.
    pub fn start() -> Progress {
        Progress {
            start: Instant::now(),
        }
    }

    /// Waits for `work`. Meanwhile, the line shows `text` and the time since [`Progress::start`]. The line is erased
    /// afterwards. Cancel safe if `work` is.
    pub async fn wait<T>(&self, terminal: &mut Terminal<'_>, text: &str, work: impl Future<Output = T>) -> T {
        if !terminal.shows_hints() {
            return work.await;
        }

        tokio::pin!(work);
        let first = self.start + SHOW_DELAY;
        let mut ticks = tokio::time::interval_at(first.max(Instant::now()).into(), REDRAW_INTERVAL);
        let mut line = Line {
            terminal,
            is_drawn: false,
        };

        loop {
            tokio::select! {
                biased;
                done = &mut work => return done,
                _ = ticks.tick() => {
                    let seconds = self.start.elapsed().as_secs_f64();
                    line.draw(&format!("{text}, {seconds:.1} s"));
                }
            }
        }
    }
}

/// The line on the terminal. Dropping it erases the line, so it also disappears if the wait is interrupted.
struct Line<'a, 'b> {
    terminal: &'a mut Terminal<'b>,
    is_drawn: bool,
}

impl Line<'_, '_> {
    fn draw(&mut self, text: &str) {
        let line: String = text.chars().take(WIDTH).collect();
        self.terminal.draw(&format!("\r{line:WIDTH$}\r"));
        self.is_drawn = true;
    }
}

impl Drop for Line<'_, '_> {
    fn drop(&mut self) {
        if self.is_drawn {
            self.terminal.draw(&format!("\r{:WIDTH$}\r", ""));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Poll;

    use super::*;

    /// The output while a future is pending that completes after `polls` polls; each redraw polls it once.
    async fn progress_output(shows_hints: bool, mut polls: u32) -> String {
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let mut terminal = Terminal::new("fyrd".into(), &mut out, &mut err).with_hints(shows_hints);
        let work = poll_fn(|_| {
            polls -= 1;
            if polls == 0 {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        });
        Progress::start().wait(&mut terminal, "waiting", work).await;
        assert!(out.is_empty());
        String::from_utf8(err).unwrap()
    }

    #[tokio::test(flavor = "current_thread")]
    async fn a_cancelled_wait_erases_its_progress_line() {
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let mut terminal = Terminal::new("fyrd".into(), &mut out, &mut err).with_hints(true);
        let progress = Progress::start();
        let wait = progress.wait(&mut terminal, "waiting", std::future::pending::<()>());
        assert!(tokio::time::timeout(2 * SHOW_DELAY, wait).await.is_err());
        let seen = String::from_utf8(err).unwrap();
        assert!(seen.ends_with(&format!("\r{:WIDTH$}\r", "")), "{seen:?}");
    }

    #[tokio::test(flavor = "current_thread")]
    async fn progress_is_shown_only_on_a_terminal() {
        let seen = progress_output(true, 3).await;
        assert!(seen.starts_with("\rwaiting, "), "{seen:?}");
        assert!(seen.ends_with(&format!("\r{:WIDTH$}\r", "")), "{seen:?}");
        assert_eq!(progress_output(true, 1).await, "", "it took no time");
        assert_eq!(progress_output(false, 1).await, "");
    }
}
