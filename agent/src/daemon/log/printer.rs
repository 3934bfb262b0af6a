//! Writes lines of text to an output that may fail.

use std::io::{self, ErrorKind, Write};

use crate::daemon::log::line::{Level, LogLine};

/// Writes lines. If a line cannot be written, because a pipe is closed or the disk is full, it is lost and counted. The
/// count is printed as soon as the output works again.
pub struct Printer<W> {
    out: W,
    lost_lines: u64,
    /// True if only a part of the last line was written, for example on a full disk.
    is_truncated: bool,
}

impl<W: Write> Printer<W> {
    pub fn new(out: W) -> Printer<W> {
        Printer {
            out,
            lost_lines: 0,
            is_truncated: false,
        }
    }

    /// Switches to a new output, such as a reopened file.
    pub fn replace(&mut self, out: W) {
        self.out = out;
        self.is_truncated = false;
    }

    /// Prints a line. Returns the write error only for the first of a series of lost lines. `notice` formats
    /// the warning that reports how many lines were lost.
    pub fn print(&mut self, line: &str, notice: impl FnOnce(LogLine) -> String) -> Option<io::Error> {
        if self.lost_lines > 0 {
            let text = format!(
                "Log lines dropped because they could not be written: {}",
                self.lost_lines
            );
            let notice = notice(LogLine::new(Level::Warn, "agent", &text));
            if self.write(&notice).is_ok() {
                self.lost_lines = 0;
            }
        }
        let error = self.write(line).err()?;
        self.lost_lines += 1;
        (self.lost_lines == 1).then_some(error)
    }

    fn write(&mut self, line: &str) -> io::Result<()> {
        if self.is_truncated {
            self.out.write_all(b"\n")?;
            self.is_truncated = false;
        }
        let mut rest = line.as_bytes();
        while !rest.is_empty() {
            match self.out.write(rest) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(written) => {
                    rest = rest.get(written..).unwrap_or_default();
                    self.is_truncated = !rest.is_empty();
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.out.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::log::form::LogFormat;

    /// A fake disk that is full after `room` bytes.
    struct Disk {
        text: Vec<u8>,
        room: usize,
    }

    impl Write for Disk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let fits = bytes.len().min(self.room);
            if fits == 0 {
                return Err(ErrorKind::StorageFull.into());
            }
            self.text.extend(&bytes[..fits]);
            self.room -= fits;
            Ok(fits)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// The report begins on a new line, although the last line was cut off.
    #[test]
    fn lines_lost_to_a_full_disk_are_reported_once_writing_resumes() {
        let disk = Disk {
            text: Vec::new(),
            room: 10,
        };
        let mut printer = Printer::new(disk);
        let print = |printer: &mut Printer<Disk>| {
            printer
                .print("{\"a\":1}\n", |lost| LogFormat::Json.format_line(&lost) + "\n")
                .is_some()
        };

        assert_eq!([(); 3].map(|()| print(&mut printer)), [false, true, false]);

        printer.out.room = 1000;
        assert!(!print(&mut printer));

        let text = String::from_utf8(printer.out.text).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!((lines[0], lines[1], lines[3]), ("{\"a\":1}", "{\"", "{\"a\":1}"));
        let notice: serde_json::Value = serde_json::from_str(lines[2]).unwrap();
        assert_eq!(
            notice["message"],
            "Log lines dropped because they could not be written: 2"
        );
        assert_eq!(lines.len(), 4, "{text}");
    }
}
