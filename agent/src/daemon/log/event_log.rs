//! Writes to the event log of Windows. Log lines appear there under "Application", with the source [`SOURCE`].

use winsafe::guard::DeregisterEventSourceGuard;
use winsafe::{HEVENTLOG, HKEY, RegistryValue, SysResult, co};

use crate::daemon::log::console::{self, Level, Sink};
use fyrd_runtime::problem::Problem;

/// The event source under which the agent's entries appear.
pub const SOURCE: &str = "Fyrd";

/// The registry key that contains all sources.
const SOURCES_REGISTRY_KEY: &str = r"SYSTEM\CurrentControlSet\Services\EventLog\Application";

/// The message file for the event source. It ships with Windows, and its templates print the text unchanged.
const MESSAGE_FILE: &str = r"%SystemRoot%\System32\EventCreate.exe";

/// The maximum length of an entry's text.
const TEXT_MAX: usize = 31_000;

/// Registers the event source, which requires administrator permissions. Without it, the Event Viewer
/// complains that the entries have no description.
pub(crate) fn register() -> SysResult<()> {
    let key = format!("{SOURCES_REGISTRY_KEY}\\{SOURCE}");
    let values = [
        (
            "EventMessageFile",
            RegistryValue::ExpandSz(MESSAGE_FILE.to_string()),
        ),
        // The source writes errors, warnings and information.
        ("TypesSupported", RegistryValue::Dword(7)),
    ];
    for (name, value) in values {
        HKEY::LOCAL_MACHINE.RegSetKeyValue(Some(&key), Some(name), value)?;
    }
    Ok(())
}

/// Removes the source from the registry.
pub(crate) fn deregister() -> SysResult<()> {
    HKEY::LOCAL_MACHINE.RegDeleteKey(&format!("{SOURCES_REGISTRY_KEY}\\{SOURCE}"))
}

/// Writes a single entry.
pub fn report(level: Level, text: &str) -> SysResult<()> {
    write(&*open()?, level, text)
}

/// Opens the event log for the agent's log lines.
pub fn connect() -> Result<Sink, Problem> {
    let log = open().map_err(|e| e.to_string())?;
    console::spawn_sink(move |line| {
        // An error is ignored, because there is no other place to report it.
        let _ = write(&log, line.level, line.message().trim_end());
    })
}

fn open() -> SysResult<DeregisterEventSourceGuard> {
    HEVENTLOG::RegisterEventSource(None, SOURCE)
}

fn write(log: &HEVENTLOG, level: Level, text: &str) -> SysResult<()> {
    let (kind, id) = match level {
        Level::Err => (co::EVENTLOG::ERROR_TYPE, 1),
        Level::Warn => (co::EVENTLOG::WARNING_TYPE, 2),
        Level::Info => (co::EVENTLOG::INFORMATION_TYPE, 3),
        Level::Debug => (co::EVENTLOG::INFORMATION_TYPE, 4),
        Level::Trace => (co::EVENTLOG::INFORMATION_TYPE, 5),
    };
    // A zero character would end the text.
    let text: String = text.chars().filter(|c| *c != '\0').take(TEXT_MAX).collect();
    log.ReportEvent(kind, 0, id, None, &[text], &[])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "wine"]
    fn an_event_source_can_be_registered_used_and_removed() {
        // Wine maps the Unix root to drive Z.
        assert!(
            std::path::Path::new(r"Z:\proc\self").exists(),
            "this test runs only under Wine, because it would delete the event source of an installed service"
        );

        register().unwrap();
        let key = format!("{SOURCES_REGISTRY_KEY}\\{SOURCE}");
        let file = HKEY::LOCAL_MACHINE.RegGetValue(
            Some(&key),
            Some("EventMessageFile"),
            co::RRF::RT_ANY | co::RRF::NOEXPAND,
        );
        assert!(format!("{:?}", file.unwrap()).contains("EventCreate.exe"));
        report(Level::Warn, "a test of Fyrd's").unwrap();
        deregister().unwrap();
        assert!(deregister().is_err(), "it is gone");
    }
}
