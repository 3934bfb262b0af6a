//! Receives signals (docs/internals/serf-reference.md#signals). On Windows, console events and service control requests take the
//! place of signals. Console events have the same meaning as in the Go runtime, and so in Serf.
//!
//! | Windows | means |
//! | --- | --- |
//! | Ctrl-C, Ctrl-Break | SIGINT: a graceful leave, unless `skip_leave_on_interrupt` |
//! | the console closes, the user logs off, the system shuts down | SIGTERM: exit, with a leave if `leave_on_terminate` |
//! | the service is stopped, the system shuts down | SIGTERM, too |
//! | the service is told that its parameters changed (`sc.exe control NAME paramchange`) | SIGHUP: reload |
//!
//! Windows terminates a process about 5 s after its console was closed, even if the process is still working. So a
//! leave gets less time than that.

use std::io;

use tokio::sync::mpsc;

/// A signal that the agent handles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    /// SIGINT, or Ctrl-C.
    Interrupt,
    /// SIGTERM.
    Terminate,
    /// SIGHUP.
    Hangup,
}

impl Signal {
    /// The signal's name in the agent's output.
    pub fn as_str(self) -> &'static str {
        match self {
            Signal::Interrupt => "interrupt",
            Signal::Terminate => "terminated",
            Signal::Hangup => "hangup",
        }
    }
}

/// The source of signals.
#[derive(Debug)]
pub enum SignalSource {
    /// The signals of the process, or the events of its console.
    Process,
    /// A supervisor in the same process, such as the code for the Windows service.
    ServiceManager(mpsc::UnboundedReceiver<Signal>),
}

/// Receives signals. While this value exists, signals do not terminate the process.
#[derive(Debug)]
pub struct Signals(SignalReceiver);

#[derive(Debug)]
enum SignalReceiver {
    Process(system::Signals),
    ServiceManager(mpsc::UnboundedReceiver<Signal>),
}

impl Signals {
    /// Registers for the signals. Call this within a tokio runtime.
    pub fn new(source: SignalSource) -> io::Result<Signals> {
        Ok(Signals(match source {
            SignalSource::Process => SignalReceiver::Process(system::Signals::new()?),
            SignalSource::ServiceManager(signals) => SignalReceiver::ServiceManager(signals),
        }))
    }

    /// Waits for SIGINT or SIGTERM, and calls `request_reload` for each SIGHUP meanwhile.
    pub(crate) async fn wait_for_stop(&mut self, request_reload: impl Fn()) {
        while self.next().await == Signal::Hangup {
            request_reload();
        }
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) -> Signal {
        match &mut self.0 {
            SignalReceiver::Process(signals) => signals.next().await,
            SignalReceiver::ServiceManager(signals) => match signals.recv().await {
                Some(signal) => signal,
                // The supervisor has ended and will send no more signals.
                None => std::future::pending().await,
            },
        }
    }
}

#[cfg(unix)]
mod system {
    use std::ffi::c_int;
    use std::io;

    use nix::sys::signal::Signal;
    use tokio::signal::unix::{self, SignalKind, signal};

    #[derive(Debug)]
    pub struct Signals {
        interrupt: unix::Signal,
        terminate: unix::Signal,
        hangup: unix::Signal,
        /// SIGQUIT, if the agent is process 1 of a container. The kernel terminates any other process on this
        /// signal, but process 1 must exit by itself.
        quit: Option<unix::Signal>,
        /// Signals that would terminate the process, and that the agent ignores. They are caught instead of
        /// blocked, so that scripts inherit the default behaviour.
        _ignored: Vec<unix::Signal>,
    }

    /// The exit code that a shell reports for a process that SIGQUIT has ended.
    const SIGQUIT_EXIT_CODE: i32 = 128 + Signal::SIGQUIT as i32;

    /// The signals that Go's runtime ignores, and therefore Serf. Telemetry listens to SIGUSR1 as well.
    fn ignored_signals() -> impl Iterator<Item = c_int> {
        use Signal as S;
        #[rustfmt::skip]
        let everywhere = [
            S::SIGUSR1, S::SIGUSR2, S::SIGPIPE, S::SIGALRM, S::SIGVTALRM, S::SIGPROF, S::SIGIO, S::SIGXCPU, S::SIGXFSZ,
        ];
        everywhere
            .map(|signal| signal as c_int)
            .into_iter()
            .chain(linux_ignored_signals())
    }

    /// SIGPWR, and the real-time signals that C libraries do not use.
    #[cfg(target_os = "linux")]
    fn linux_ignored_signals() -> impl Iterator<Item = c_int> {
        std::iter::once(Signal::SIGPWR as c_int).chain(35..=64)
    }

    #[cfg(not(target_os = "linux"))]
    fn linux_ignored_signals() -> [c_int; 0] {
        []
    }

    impl Signals {
        pub fn new() -> io::Result<Signals> {
            let ignored = ignored_signals().map(SignalKind::from_raw).map(signal);
            Ok(Signals {
                interrupt: signal(SignalKind::interrupt())?,
                terminate: signal(SignalKind::terminate())?,
                hangup: signal(SignalKind::hangup())?,
                quit: match std::process::id() {
                    1 => Some(signal(SignalKind::quit())?),
                    _ => None,
                },
                // Errors are ignored, because Valgrind reserves one of the signals.
                _ignored: ignored.flatten().collect(),
            })
        }

        pub async fn next(&mut self) -> super::Signal {
            let quit = async {
                match &mut self.quit {
                    Some(quit) => {
                        quit.recv().await;
                    }
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                _ = self.interrupt.recv() => super::Signal::Interrupt,
                _ = self.terminate.recv() => super::Signal::Terminate,
                _ = self.hangup.recv() => super::Signal::Hangup,
                () = quit => std::process::exit(SIGQUIT_EXIT_CODE),
            }
        }
    }
}

#[cfg(windows)]
mod system {
    use std::io;

    use tokio::signal::windows::{
        CtrlBreak, CtrlC, CtrlClose, CtrlLogoff, CtrlShutdown, ctrl_break, ctrl_c, ctrl_close, ctrl_logoff,
        ctrl_shutdown,
    };

    use super::Signal;

    /// Listeners for the console events. After a close, logoff or shutdown event, Windows keeps the process
    /// alive only while a task waits for that event.
    #[derive(Debug)]
    pub struct Signals {
        ctrl_c: CtrlC,
        ctrl_break: CtrlBreak,
        close: CtrlClose,
        logoff: CtrlLogoff,
        shutdown: CtrlShutdown,
    }

    impl Signals {
        pub fn new() -> io::Result<Signals> {
            Ok(Signals {
                ctrl_c: ctrl_c()?,
                ctrl_break: ctrl_break()?,
                close: ctrl_close()?,
                logoff: ctrl_logoff()?,
                shutdown: ctrl_shutdown()?,
            })
        }

        pub async fn next(&mut self) -> Signal {
            tokio::select! {
                _ = self.ctrl_c.recv() => Signal::Interrupt,
                _ = self.ctrl_break.recv() => Signal::Interrupt,
                _ = self.close.recv() => Signal::Terminate,
                _ = self.logoff.recv() => Signal::Terminate,
                _ = self.shutdown.recv() => Signal::Terminate,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Closing the channel does not count as a signal.
    #[tokio::test(flavor = "current_thread")]
    async fn signals_from_the_service_manager_arrive_in_order() {
        let (manager, receiver) = mpsc::unbounded_channel();
        let mut signals = Signals::new(SignalSource::ServiceManager(receiver)).unwrap();
        for signal in [Signal::Hangup, Signal::Terminate] {
            manager.send(signal).unwrap();
        }
        assert_eq!(signals.next().await, Signal::Hangup);
        assert_eq!(signals.next().await, Signal::Terminate);
        drop(manager);
        let next = tokio::time::timeout(std::time::Duration::from_millis(20), signals.next());
        assert!(next.await.is_err(), "the end of the manager is no signal");
    }

    #[tokio::test(flavor = "current_thread")]
    async fn sighup_during_startup_requests_a_reload_instead_of_stopping() {
        let (manager, receiver) = mpsc::unbounded_channel();
        let mut signals = Signals::new(SignalSource::ServiceManager(receiver)).unwrap();
        for signal in [Signal::Hangup, Signal::Hangup, Signal::Interrupt, Signal::Hangup] {
            manager.send(signal).unwrap();
        }
        let reloads = std::cell::Cell::new(0);
        signals.wait_for_stop(|| reloads.set(reloads.get() + 1)).await;
        assert_eq!(reloads.get(), 2);
    }
}
