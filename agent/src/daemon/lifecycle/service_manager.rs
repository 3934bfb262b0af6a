//! Notifies a service manager (systemd, `Type=notify`) when the agent is ready, reloading or stopping, and feeds its
//! watchdog. Without the variable `NOTIFY_SOCKET`, nothing is sent.
//!
//! The status text says if the host is *out of service*: drained by an operator, still booting, or failing a
//! health check.

use std::time::Duration;

use tokio::task::spawn_local;
use tokio::time::sleep;

use crate::checks::BOOTING;
use crate::daemon::Agent;
use crate::go::printable;
use fyrd_core::serf::Tags;
use fyrd_runtime::driver::Handle;
use fyrd_runtime::members::list_trust::User;
use fyrd_runtime::members::ready::{DRAIN, is_drained};
use fyrd_runtime::panics::supervise;

/// The status text of a running agent that has no problems.
pub(super) const STATUS_SERVING: &str = "Serving";

/// The interval at which the status is updated.
const STATUS_INTERVAL: Duration = Duration::from_secs(5);

/// A notification for the service manager.
#[cfg_attr(
    not(unix),
    expect(dead_code, reason = "other systems have no such service manager")
)]
pub(super) enum Notification<'a> {
    /// The agent serves gossip and RPC, with this status text. This does not depend on a successful join, or
    /// the first agent of a cluster would never be ready.
    Ready(&'a str),
    /// The text that `systemctl status` shows.
    Status(&'a str),
    /// The agent reads its configuration again. `Ready` follows this notification.
    Reloading,
    /// The agent is shutting down.
    Stopping,
}

/// Sends a notification. Errors are ignored, because the agent also works without a service manager.
#[cfg(unix)]
pub(super) fn notify(notification: Notification<'_>) {
    use sd_notify::NotifyState;
    let _ = match notification {
        Notification::Ready(status) => sd_notify::notify(&[NotifyState::Ready, NotifyState::Status(status)]),
        Notification::Status(status) => sd_notify::notify(&[NotifyState::Status(status)]),
        Notification::Reloading => match NotifyState::monotonic_usec_now() {
            Ok(now) => sd_notify::notify(&[NotifyState::Reloading, now]),
            Err(error) => Err(error),
        },
        Notification::Stopping => sd_notify::notify(&[NotifyState::Stopping]),
    };
}

/// The function to call when the agent is ready: after its start and after each reload. The code for the Windows
/// service sets it, to notify its manager.
#[cfg(not(unix))]
pub(crate) static ON_READY: std::sync::OnceLock<Box<dyn Fn() + Send + Sync>> = std::sync::OnceLock::new();

/// Calls [`ON_READY`] if the agent is ready. Other notifications are dropped, because this system has no such service
/// manager.
#[cfg(not(unix))]
pub(super) fn notify(notification: Notification<'_>) {
    if let (Notification::Ready(_), Some(on_ready)) = (notification, ON_READY.get()) {
        on_ready();
    }
}

/// Feeds the watchdog, if there is one, for as long as the network loop answers. Call this within a `LocalRuntime`.
pub(super) fn feed_watchdog(driver: Handle) {
    let Some(timeout) = watchdog_timeout() else {
        return;
    };
    spawn_local(supervise("the systemd watchdog", async move {
        while driver.read(|_| ()).await.is_ok() {
            send_watchdog_ping();
            sleep(timeout / 2).await;
        }
    }));
}

/// Spawns a task that keeps the status text up to date with the agent's problems: why the host is out of
/// service, why the member list may be incomplete, which sites are unreachable, and which templates are not
/// written. Call this within a `LocalRuntime`.
pub(super) fn spawn_status_updates(agent: Agent) {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return;
    }

    spawn_local(supervise("the systemd status", async move {
        let mut is_shown = false;
        loop {
            sleep(STATUS_INTERVAL).await;
            let read = agent.0.driver.read_with_list_trust(|node| node.tags().clone());
            let Ok((outlook, tags)) = read.await else {
                return;
            };

            let list_warnings = outlook.warnings(User::Owner);
            let trouble = problem_status(
                &agent.0.checks.failing(),
                &tags,
                &list_warnings,
                agent.0.site_outage_monitor.status_message(),
                &outdated_templates(&agent, &list_warnings),
            );

            if let Some(trouble) = &trouble {
                notify(Notification::Status(trouble));
            } else if is_shown {
                notify(Notification::Status(STATUS_SERVING));
            }
            is_shown = trouble.is_some();
        }
    }));
}

/// The templates whose files are out of date, each with the reason. While `list_warnings` say that the member
/// list may be incomplete, only failed templates are listed, because the others are just waiting for that
/// list.
fn outdated_templates(agent: &Agent, list_warnings: &[String]) -> Vec<String> {
    let reports = agent.0.templates.reports().into_iter();
    reports
        .filter(|(_, report)| report.failed || list_warnings.is_empty())
        .filter_map(|(file, report)| Some(format!("{file}: {}", report.reason?)))
        .collect()
}

/// The status text that describes the agent's problems; `None` if it has none.
fn problem_status(
    failing_checks: &[String],
    tags: &Tags,
    list_warnings: &[String],
    site_warning: Option<String>,
    outdated_templates: &[String],
) -> Option<String> {
    let mut reasons = Vec::new();
    if is_drained(tags)
        && let Some(reason) = tags.get(DRAIN)
    {
        reasons.push(format!("it is drained ({})", printable::word(reason)));
    }
    let (booting, failing): (Vec<&str>, Vec<&str>) = failing_checks
        .iter()
        .map(String::as_str)
        .partition(|name| *name == BOOTING);
    if !booting.is_empty() {
        reasons.push("its web servers have not started yet".to_owned());
    }
    if !failing.is_empty() {
        reasons.push(format!("checks are failing ({})", failing.join(", ")));
    }

    let mut notes = Vec::new();
    if !list_warnings.is_empty() {
        notes.push(format!(
            "may have an incomplete member list: {}",
            list_warnings.join("; ")
        ));
    }
    notes.extend(site_warning.map(|silence| printable::word(&silence).into_owned()));
    if !outdated_templates.is_empty() {
        // Line breaks are escaped, because they would begin another message to the service manager.
        notes.push(format!(
            "cannot apply a template: {}",
            printable::word(&outdated_templates.join("; "))
        ));
    }
    let notes = (!notes.is_empty()).then(|| notes.join("; and "));

    match (reasons.join(" and "), notes) {
        (reasons, notes) if reasons.is_empty() => notes.map(|notes| format!("{STATUS_SERVING}, but {notes}")),
        (reasons, None) => Some(format!("This host is out of service: {reasons}")),
        (reasons, Some(notes)) => Some(format!(
            "This host is out of service: {reasons}; the agent {notes}"
        )),
    }
}

#[cfg(unix)]
fn watchdog_timeout() -> Option<Duration> {
    sd_notify::watchdog_enabled()
}

#[cfg(unix)]
fn send_watchdog_ping() {
    let _ = sd_notify::notify(&[sd_notify::NotifyState::Watchdog]);
}

#[cfg(not(unix))]
fn watchdog_timeout() -> Option<Duration> {
    None
}

#[cfg(not(unix))]
fn send_watchdog_ping() {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_names_why_the_host_is_out_of_service() {
        let drained = |reason: &str| Tags::from([(DRAIN.to_owned(), reason.to_owned())]);
        let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();

        for (failing, tags, list_warnings, expected) in [
            (&[][..], drained("no"), &[][..], None),
            (
                &[],
                drained("no"),
                &["a", "b"],
                Some("Serving, but may have an incomplete member list: a; b"),
            ),
            (
                &[BOOTING],
                Tags::new(),
                &[],
                Some("This host is out of service: its web servers have not started yet"),
            ),
            (
                &["web", "disk"],
                Tags::new(),
                &[],
                Some("This host is out of service: checks are failing (web, disk)"),
            ),
            (
                &["web"],
                drained("new disk"),
                &["a"],
                Some(
                    "This host is out of service: it is drained (new disk) and checks are failing (web); the \
                     agent may have an incomplete member list: a",
                ),
            ),
        ] {
            assert_eq!(
                problem_status(&texts(failing), &tags, &texts(list_warnings), None, &[]).as_deref(),
                expected
            );
        }

        let silence = Some("has lost contact with all hosts of site west (2 hosts)".to_owned());
        assert_eq!(
            problem_status(&[], &Tags::new(), &[], silence, &[]).as_deref(),
            Some("Serving, but has lost contact with all hosts of site west (2 hosts)")
        );

        let unwritten = texts(&["a.conf: check: exit status 1\nSTOPPING=1"]);
        for (failing, expected) in [
            (&[][..], "Serving, but"),
            (
                &["web"],
                "This host is out of service: checks are failing (web); the agent",
            ),
        ] {
            let status =
                problem_status(&texts(failing), &Tags::new(), &[], None, &unwritten).unwrap_or_default();
            let rest = r"cannot apply a template: a.conf: check: exit status 1\nSTOPPING=1";
            assert_eq!(status, format!("{expected} {rest}"), "in one line");
        }
    }
}
