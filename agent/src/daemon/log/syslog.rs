//! Writes to syslog (RFC 3164 priorities; docs/internals/serf-reference.md#syslog): to the socket of the local log daemon,
//! or to the event log on Windows.

#[cfg(unix)]
use crate::daemon::log::console;
use crate::daemon::log::console::{Level, LogLine, Sink};
#[cfg(windows)]
use crate::daemon::log::event_log;
use fyrd_runtime::problem::Problem;

/// The paths at which a log daemon may have its socket.
#[cfg(unix)]
const SOCKET_PATHS: [&str; 3] = ["/dev/log", "/var/run/syslog", "/var/run/log"];

/// The tag of the log records. It is Serf's, because existing filters look for it.
#[cfg_attr(windows, allow(dead_code, reason = "the event log has its own"))]
const TAG: &str = "serf";

/// The default facility.
pub const DEFAULT_FACILITY: &str = "LOCAL0";

/// The names of the facilities and their numbers.
const FACILITIES: [(&str, u8); 20] = [
    ("KERN", 0),
    ("USER", 1),
    ("MAIL", 2),
    ("DAEMON", 3),
    ("AUTH", 4),
    ("SYSLOG", 5),
    ("LPR", 6),
    ("NEWS", 7),
    ("UUCP", 8),
    ("CRON", 9),
    ("AUTHPRIV", 10),
    ("FTP", 11),
    ("LOCAL0", 16),
    ("LOCAL1", 17),
    ("LOCAL2", 18),
    ("LOCAL3", 19),
    ("LOCAL4", 20),
    ("LOCAL5", 21),
    ("LOCAL6", 22),
    ("LOCAL7", 23),
];

/// Connects to the log daemon.
#[cfg(unix)]
pub fn connect(facility: &str) -> Result<Sink, Problem> {
    let facility = parse_facility(facility)?;
    let socket = unix::Socket::connect(&SOCKET_PATHS).ok_or("Unix syslog delivery error")?;
    let mut deliver = unix::reconnecting_sender(socket);
    console::spawn_sink(move |line| {
        let time = line.at.strftime("%b %e %H:%M:%S").to_string();
        deliver(format_record(&line, facility, &time));
    })
}

/// Opens the event log of Windows. It has no facilities, but an unknown facility is an error nevertheless.
#[cfg(windows)]
pub fn connect(facility: &str) -> Result<Sink, Problem> {
    parse_facility(facility)?;
    event_log::connect()
}

/// The number of the facility with this name.
pub fn parse_facility(name: &str) -> Result<u8, Problem> {
    let upper = name.to_uppercase();
    FACILITIES
        .iter()
        .find(|(known, _)| *known == upper)
        .map(|(_, number)| *number)
        .ok_or_else(|| format!("invalid syslog facility: {name}").into())
}

#[cfg_attr(windows, allow(dead_code, reason = "the event log has its own"))]
fn severity(level: Level) -> u8 {
    match level {
        Level::Trace => 7,
        Level::Debug => 6,
        Level::Info => 5,
        Level::Warn => 4,
        Level::Err => 3,
    }
}

/// Formats a log line as a record: `<PRI>Mon _D hh:mm:ss serf[PID]: component: text`. The daemon gets time and level
/// separately, so they are removed from the text. Line breaks are replaced, because they could forge a record.
#[cfg_attr(windows, allow(dead_code, reason = "the event log has its own"))]
fn format_record(line: &LogLine, facility: u8, time: &str) -> String {
    let text = line.message().trim_end().replace(['\n', '\r'], " ");
    let priority = facility * 8 + severity(line.level);
    format!("<{priority}>{time} {TAG}[{}]: {text}\n", std::process::id())
}

#[cfg(unix)]
mod unix {
    use std::io::{self, Write};
    use std::os::unix::net::{UnixDatagram, UnixStream};
    use std::path::Path;
    use std::time::Duration;

    /// The timeout for sending a record. After that, the record is lost.
    const TIMEOUT: Duration = Duration::from_secs(5);

    /// A connection to the log daemon.
    pub enum Socket {
        Datagram(UnixDatagram),
        Stream(UnixStream),
    }

    impl Socket {
        /// Connects to the first path that works. All paths are tried with datagrams first, then as streams.
        pub fn connect<P: AsRef<Path>>(paths: &[P]) -> Option<Socket> {
            let datagram = |path: &P| {
                let socket = UnixDatagram::unbound().ok()?;
                socket.connect(path).ok()?;
                socket.set_write_timeout(Some(TIMEOUT)).ok()?;
                Some(Socket::Datagram(socket))
            };
            let stream = |path: &P| {
                let socket = UnixStream::connect(path).ok()?;
                socket.set_write_timeout(Some(TIMEOUT)).ok()?;
                Some(Socket::Stream(socket))
            };
            let found = paths.iter().find_map(datagram);
            found.or_else(|| paths.iter().find_map(stream))
        }

        pub fn send(&mut self, record: &[u8]) -> io::Result<()> {
            match self {
                Socket::Datagram(socket) => socket.send(record).map(drop),
                Socket::Stream(socket) => socket.write_all(record),
            }
        }
    }

    /// Returns a function that sends records to the daemon. A restarted daemon has a new socket. So after an error, the
    /// function sends the record once more over a new connection.
    pub fn reconnecting_sender(socket: Socket) -> impl FnMut(String) {
        let mut socket = Some(socket);
        move |record| {
            let sent = socket
                .as_mut()
                .is_some_and(|socket| socket.send(record.as_bytes()).is_ok());
            if !sent {
                socket = Socket::connect(&super::SOCKET_PATHS);
                if let Some(socket) = &mut socket {
                    let _ = socket.send(record.as_bytes());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(level: Level, text: &str) -> LogLine {
        let at = jiff::ZonedDateTime::now();
        let text = format!("2026/11/20 17:47:07 [{}] {text}", level.as_str()).into();
        LogLine { at, level, text }
    }

    #[test]
    fn known_syslog_facilities_are_parsed_case_insensitively() {
        #[rustfmt::skip]
        let table = [
            ("KERN", Ok(0)), ("daemon", Ok(3)), ("FTP", Ok(11)), ("LOCAL0", Ok(16)), ("Local7", Ok(23)),
            ("LOCAL8", Err("invalid syslog facility: LOCAL8")), ("", Err("invalid syslog facility: ")),
        ];
        for (name, expected) in table {
            assert_eq!(parse_facility(name), expected.map_err(Problem::from), "{name}");
        }
        assert_eq!(parse_facility(DEFAULT_FACILITY), Ok(16));
    }

    #[test]
    fn syslog_records_have_the_same_format_as_in_serf() {
        let pid = std::process::id();
        let table = [
            (
                Level::Info,
                3,
                "agent: Serf agent starting",
                "<29>T serf[PID]: agent: Serf agent starting\n",
            ),
            (
                Level::Err,
                16,
                "agent: a [x] b",
                "<131>T serf[PID]: agent: a [x] b\n",
            ),
            (Level::Trace, 0, "serf: x", "<7>T serf[PID]: serf: x\n"),
            (Level::Debug, 0, "serf: x", "<6>T serf[PID]: serf: x\n"),
            (
                Level::Warn,
                23,
                "serf: one\n<0>two\n",
                "<188>T serf[PID]: serf: one <0>two\n",
            ),
        ];

        for (level, facility, text, expected) in table {
            let expected = expected.replace("PID", &pid.to_string());
            assert_eq!(format_record(&line(level, text), facility, "T"), expected);
        }
    }

    #[cfg(unix)]
    #[test]
    fn datagram_socket_is_preferred_over_stream_socket() {
        use std::io::Read;
        use std::os::unix::net::{UnixDatagram, UnixListener};

        let directory = tempfile::tempdir().unwrap();
        let paths = ["none", "stream", "datagram"].map(|name| directory.path().join(name));
        assert!(unix::Socket::connect(&paths).is_none());
        let listener = UnixListener::bind(&paths[1]).unwrap();
        let mut socket = unix::Socket::connect(&paths).unwrap();
        socket.send(b"by stream\n").unwrap();
        drop(socket);
        let mut text = String::new();
        listener.accept().unwrap().0.read_to_string(&mut text).unwrap();
        assert_eq!(text, "by stream\n");
        let receiver = UnixDatagram::bind(&paths[2]).unwrap();
        unix::Socket::connect(&paths)
            .unwrap()
            .send(b"by datagram")
            .unwrap();
        let mut buffer = [0; 64];
        let len = receiver.recv(&mut buffer).unwrap();
        assert_eq!(&buffer[..len], b"by datagram");
    }
}
