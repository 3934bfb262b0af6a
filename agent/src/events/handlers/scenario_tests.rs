//! Tests of [`Handlers`] as the event loop, a reload and the shutdown use them.
//!
//! See [`crate::events`] for the terms *run*, *job*, *owner* and *isolated*.

use std::assert_matches;
use std::io;
use std::path::Path;

use serde_json::json;

use super::test_host::{
    ClusterState, TestHost, handler_spec, member_event, query, stored_run_of, user_event,
};
use super::*;
use crate::events::directory::{self, HandlerDirectory};
use crate::logged::LogCounter;
use fyrd_core::serf::{Answer, Command, QueryParams, STREAM_ANSWER_MAX};
use fyrd_runtime::driver::{QueryReplies, QueryReply};
use fyrd_runtime::snapshot::{Run, Stage};

const TIMEOUT: Duration = Duration::from_secs(30);

async fn start_host() -> TestHost {
    TestHost::start("a", ClusterState::Single, &[]).await
}

fn handler(command: &str) -> HandlerSpec {
    handler_spec(json!({"command": command}))
}

fn statistics(host: &TestHost, handler: &HandlerSpec) -> HandlerStatistics {
    host.handlers.statistics()[&handler.text]
}

async fn wait_until(what: &str, holds: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !holds() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        sleep(Duration::from_millis(2)).await;
    }
}

/// Sends a query through the host's node. Returns the event for the handlers, and the replies to the sender.
async fn send_query(host: &TestHost) -> (Arc<Event>, QueryReplies) {
    let mut events = host.node.handle.subscribe(16).await.unwrap();
    let params = QueryParams {
        name: "load".to_owned(),
        payload: Vec::new(),
        filter_nodes: Vec::new(),
        filter_tags: Tags::new(),
        request_ack: false,
        relay_factor: 0,
        timeout: Some(TIMEOUT),
    };
    let replies = host.node.handle.query(params).await.unwrap();
    loop {
        let event = events.recv().await.unwrap();
        if matches!(*event, Event::Query { .. }) {
            return (event, replies);
        }
    }
}

/// The response that the sender of a query gets, or the reason why there is none.
async fn result_of(mut replies: QueryReplies) -> String {
    loop {
        match replies.recv().await.expect("a reply before the timeout") {
            QueryReply::Response { payload, .. } => return String::from_utf8(payload).unwrap(),
            QueryReply::Status(status) if status.is_final => return format!("{:?}", status.reason),
            QueryReply::Status(status) if status.reason != NoAnswer::Running => {
                return format!("{:?} so far", status.reason);
            }
            _ => {}
        }
    }
}

#[tokio::test(flavor = "local")]
async fn query_sender_gets_the_first_script_output_or_a_failure_reason() {
    let too_large = format!("head -c {} /dev/zero", STREAM_ANSWER_MAX + 1);
    let host = start_host().await;

    for (commands, is_streamed, expected, unsent) in [
        (&[][..], false, "NoHandler", 0),
        (&[], true, "NoHandler so far", 0),
        (&["true"], false, "NoOutput", 0),
        (&["exit 3", "true"], false, "ExitStatus(3)", 0),
        (&["kill -TERM $$"], false, "Failed", 0),
        (&["true", "printf first", "printf second"], false, "first", 1),
        (&[too_large.as_str()], false, "TooLarge", 1),
    ] {
        let specs = commands.iter().map(|command| handler(command)).collect();
        host.handlers.replace_configured(specs, Order::Sequential, None);

        let (event, replies) = send_query(&host).await;
        host.handlers.handle_query(&event, is_streamed);

        assert_eq!(result_of(replies).await, expected, "{commands:?}");
        host.settle().await;
        let counted: u64 = host.handlers.statistics().values().map(|it| it.unsent).sum();
        assert_eq!(counted, unsent, "{commands:?}");
    }
    host.stop().await;
}

/// The sender is told that the query has failed, and the drops are counted and logged.
#[tokio::test(flavor = "local")]
async fn query_is_dropped_if_the_handler_queue_is_full() {
    let host = start_host().await;
    let slow = handler(&host.slow_command());
    host.reload(&[&slow]);
    let (event, replies) = send_query(&host).await;
    let warnings = LogCounter::with("its queue");

    while statistics(&host, &slow).dropped < 2 {
        assert!(statistics(&host, &slow).queued <= 1024);
        host.handlers.handle_query(&query(), false);
    }

    host.handlers.handle_query(&event, false);
    assert_eq!(result_of(replies).await, "Failed");

    host.wait_for_slow_command().await;
    let expected = HandlerStatistics {
        queued: 1023,
        running: 1,
        dropped: 3,
        ..HandlerStatistics::default()
    };
    assert_eq!(statistics(&host, &slow), expected);
    assert_eq!(warnings.count(), 1);

    host.handlers.close().await;
    host.settle().await;
    assert_eq!(statistics(&host, &slow).queued, 0);
    assert_eq!(warnings.count(), 2, "the total is logged once the queue is empty");
    host.stop().await;
}

#[tokio::test(flavor = "local")]
async fn user_event_that_does_not_fit_into_the_queue_is_not_kept_for_the_restart() {
    let job = handler("true");
    let host = TestHost::start("a", ClusterState::Single, &[&job]).await;
    let queue = Rc::clone(&host.handlers.active.borrow()[0]);
    while queue.queue_usage.try_add(&user_event(1)) {}
    host.deliver(&user_event(2)).await;
    assert_eq!((host.settle().await, host.stored_stages()), (0, vec![]));
    assert_eq!(statistics(&host, &job).dropped, 1);
    host.stop().await;
}

#[tokio::test(flavor = "local")]
async fn configured_handlers_and_directory_handlers_are_replaced_independently() {
    let host = start_host().await;
    let configured = |text| handler(&host.journal_command(text));
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("user");
    let scan = |handlers| {
        let directory = HandlerDirectory {
            handlers,
            retired: vec![path.clone()],
            ..HandlerDirectory::default()
        };
        host.handlers
            .apply_directory(Path::new("handlers"), Ok(directory));
    };
    let run_event = async || {
        let earlier = host.journal().len();
        host.deliver(&user_event(1)).await;
        host.settle().await;
        host.journal().split_off(earlier)
    };

    std::fs::write(&path, format!("#!/bin/sh\n{}\n", host.journal_command("file"))).unwrap();
    std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let file = HandlerDirectory::read(directory.path())
        .unwrap()
        .handlers
        .remove(0);
    let deleted = HandlerSpec {
        file: Some("/no/such/file".into()),
        ..configured("deleted")
    };

    host.reload(&[&configured("old")]);
    scan(vec![file.clone(), deleted]);
    assert_eq!(run_event().await, ["old", "file"]);

    host.reload(&[&configured("new")]);
    assert_eq!(run_event().await, ["new", "file"]);

    let warnings = LogCounter::with("the directory cannot be read");
    for _ in 0..2 {
        let error = io::ErrorKind::PermissionDenied.into();
        host.handlers.apply_directory(Path::new("handlers"), Err(error));
    }
    assert_eq!(run_event().await, ["new", "file"]);
    assert_eq!(warnings.count(), 1);
    assert_eq!(statistics(&host, &file).succeeded, 3);

    scan(Vec::new());
    assert_eq!(run_event().await, ["new"]);
    assert_eq!(host.stored_stages(), []);
    host.stop().await;
}

#[tokio::test(flavor = "local")]
async fn handler_statistics_count_successes_failures_and_timeouts() {
    let host = start_host().await;
    let flaky = handler("exit $((SERF_USER_LTIME / 10))");
    host.reload(&[&flaky]);
    let run_event = async |ltime| {
        host.deliver(&user_event(ltime)).await;
        host.settle().await;
    };

    run_event(10).await;
    let first_failure = statistics(&host, &flaky).failing_since;
    assert!(first_failure.is_some());

    run_event(20).await;
    assert_eq!(statistics(&host, &flaky).failing_since, first_failure);

    run_event(1).await;
    let recovered = HandlerStatistics {
        succeeded: 1,
        failed: 2,
        ..HandlerStatistics::default()
    };
    assert_eq!(statistics(&host, &flaky), recovered);
    assert_eq!(host.handlers.last_failure(&flaky).unwrap().1, "exit status 2");

    let slow = handler_spec(json!({"command": "exec sleep 20", "on": "member-leave"}));
    let limit = Some(Duration::from_millis(10));
    let specs = vec![slow.clone(), slow.clone()];
    host.handlers.replace_configured(specs, Order::Sequential, limit);
    host.deliver(&member_event()).await;
    host.settle().await;
    let ended: Vec<u64> = host.handlers.statistics().values().map(|it| it.killed).collect();
    assert_eq!(ended, [1, 1]);
    assert_eq!(
        host.handlers.last_failure(&slow).unwrap().1,
        "timed out after 10ms"
    );
    assert_eq!(host.handlers.last_failure(&flaky), None);
    host.stop().await;
}

#[tokio::test(flavor = "local")]
async fn scripts_and_conditions_use_the_current_tags_of_this_host_only() {
    let host = start_host().await;
    let command = host.journal_command("$SERF_TAG_ROLE");
    host.reload(&[&handler_spec(json!({"command": command, "at": "role=web|db"}))]);
    let own = host
        .node
        .handle
        .read(|node| node.members())
        .await
        .unwrap()
        .remove(0);

    for (kind, name, role) in [
        (MemberEventKind::Join, "a", "cache"),
        (MemberEventKind::Update, "a", "web"),
        (MemberEventKind::Update, "b", "db"),
        (MemberEventKind::Leave, "a", "db"),
    ] {
        let mut member = (*own).clone();
        member.name = name.into();
        member.tags.insert("role".to_owned(), role.to_owned());
        host.handlers.update_own_tags(kind, &[Arc::new(member)]);
        host.deliver(&user_event(1)).await;
        host.settle().await;
    }

    assert_eq!(host.journal(), ["web", "web", "web"]);
    host.stop().await;
}

/// That also holds after a reload has changed the slow handler's timeout.
#[tokio::test(flavor = "local")]
async fn with_independent_order_a_slow_handler_delays_only_its_own_runs() {
    let host = start_host().await;
    let quick = handler("true");
    let mut slow = handler(&host.slow_command());

    for ltime in [1, 2] {
        slow.conditions.timeout = Some(TIMEOUT * ltime);
        let specs = vec![slow.clone(), quick.clone()];
        host.handlers.replace_configured(specs, Order::Independent, None);
        host.deliver(&user_event(ltime.into())).await;
        host.wait_for_slow_command().await;
    }

    wait_until("the quick handler is done", || {
        statistics(&host, &quick).succeeded == 2
    })
    .await;
    let changed = statistics(&host, &slow);
    assert_eq!((changed.queued, changed.running), (1, 0));
    host.handlers.close().await;
    host.stop().await;
}

/// The running script continues without the agent, and stays in the snapshot as started.
#[tokio::test(flavor = "local")]
async fn shutdown_keeps_queued_user_events_but_drops_the_own_leave() {
    let host = start_host().await;
    let slow = handler(&host.slow_command());
    host.reload(&[&slow]);
    for event in [user_event(1), user_event(2), member_event()] {
        host.deliver(&event).await;
    }
    host.wait_for_slow_command().await;
    let all_started = || timeout(5 * SHUTDOWN_POLL_INTERVAL, host.handlers.wait_until_all_started());
    assert!(all_started().await.is_err());

    let warnings = LogCounter::with("(queued events: 2); queued events are dropped, except user events");
    assert!(host.handlers.begin_shutdown());
    host.deliver(&member_event()).await;
    host.handlers.close().await;
    host.settle().await;
    assert_matches!(
        host.stored_stages()[..],
        [Stage::Started(Some(_)), Stage::Waiting]
    );
    assert_eq!(statistics(&host, &slow), HandlerStatistics::default());
    assert_eq!(warnings.count(), 1);
    timeout(TIMEOUT, host.handlers.wait_until_all_started())
        .await
        .unwrap();
    host.stop().await;
}

#[tokio::test(flavor = "local")]
async fn handler_run_scheduled_but_not_started_at_shutdown_stays_queued_for_the_restart() {
    let host = start_host().await;
    let job = handler_spec(json!({"command": host.journal_command("ran"), "once": "yes"}));
    host.reload(&[&job]);
    host.become_ready();
    let warnings = LogCounter::with("Keeping once jobs that could not start before the shutdown: 1 ('");
    host.resume(stored_run_of(&job, Stage::Waiting));
    host.handlers.close().await;
    assert_eq!(
        (host.settle().await, host.stored_stages()),
        (0, vec![Stage::Waiting])
    );
    assert!(host.journal().is_empty());
    assert_eq!(warnings.count(), 1);
    host.stop().await;
}

/// The shutdown also logs these runs.
#[tokio::test(flavor = "local")]
async fn shutdown_of_an_isolated_host_keeps_deferred_runs_in_the_snapshot() {
    let job = handler_spec(json!({"command": "true", "once": "yes"}));
    let host = TestHost::start("a", ClusterState::Unreachable, &[&job]).await;
    host.deliver(&user_event(1)).await;
    assert!(host.handlers.has_deferred_jobs());
    let warnings =
        LogCounter::with("shutdown: 1 ('*=true' for event 'deploy' (Lamport time 1)). They run when");
    host.handlers.close().await;
    assert_eq!(warnings.count(), 1);
    assert_eq!(host.stored_stages(), [Stage::NeedsQuorum]);
    host.stop().await;
}

#[tokio::test(flavor = "local")]
async fn snapshot_drops_the_runs_of_a_superseded_event_or_a_removed_handler() {
    let host = start_host().await;
    host.reload(&[&handler("true"), &handler("true again")]);
    let mut events = host.node.handle.subscribe(16).await.unwrap();
    let mut receive_event = async || {
        let send = Command::UserEvent {
            name: "deploy".into(),
            payload: Vec::new(),
            coalesce: true,
        };
        assert_eq!(host.node.handle.command(send).await, Ok(Answer::Done));
        loop {
            let event = events.recv().await.unwrap();
            if matches!(*event, Event::User { .. }) {
                return event;
            }
        }
    };

    let superseded = receive_event().await;
    assert_eq!(host.entry_count(), 1);
    let reserved = host.handlers.reserve_runs(&superseded).await;
    assert_eq!(host.entry_count(), 2, "a run for each handler replaces the event");

    host.handlers.cancel_reserved_runs(reserved);
    assert_eq!(host.entry_count(), 0);

    let event = receive_event().await;
    let reserved = host.handlers.reserve_runs(&event).await;
    host.reload(&[&handler("true")]);
    host.handlers.handle(&event, reserved).await;
    assert_eq!((host.settle().await, host.entry_count()), (1, 0));
    host.stop().await;
}

/// The previous agent stored the event, but stopped before it had matched the event against its handlers.
#[tokio::test(flavor = "local")]
async fn event_restored_from_the_snapshot_runs_its_handlers_when_the_agent_is_ready() {
    let host = start_host().await;
    let plain = handler(&host.journal_command("plain"));
    let job = handler_spec(json!({"command": host.journal_command("job"), "once": "yes"}));
    host.reload(&[&plain, &job]);
    host.resume(Run::waiting(&user_event(1)).unwrap());
    host.handlers.reassign_jobs().await;
    assert_eq!((host.settle().await, host.entry_count()), (0, 2));
    host.become_ready();
    assert_eq!((host.settle().await, host.entry_count()), (2, 0));
    assert_eq!(host.journal(), ["plain", "job"]);
    host.stop().await;
}

/// Starts the slow command of `previous` as a handler for `event`, and closes the handlers while it runs.
async fn leave_script_running(previous: &TestHost, event: &Arc<Event>) -> Stage {
    let slow = json!({"command": previous.slow_command(), "timeout": "1m"});
    previous.reload(&[&handler_spec(slow)]);
    previous.deliver(event).await;
    previous.wait_for_slow_command().await;
    previous.handlers.close().await;
    previous.stored_stages().remove(0)
}

#[tokio::test(flavor = "local")]
async fn script_from_before_the_restart_blocks_later_runs_unless_it_handles_a_query() {
    for (event, ltime, name, blocks) in [(user_event(1), 1, "deploy", true), (query(), 0, "query", false)] {
        let previous = start_host().await;
        let stage = leave_script_running(&previous, &event).await;
        let slow = handler_spec(json!({"command": previous.slow_command(), "on": "user:deploy"}));
        let later = handler_spec(json!({"command": "true", "on": "member-leave"}));
        let host = TestHost::start("a", ClusterState::Single, &[&slow, &later]).await;

        host.resume(Run {
            ltime,
            name: name.to_owned(),
            ..stored_run_of(&slow, stage)
        });
        assert_eq!(statistics(&host, &slow).running, 1);
        let is_idle = timeout(Duration::ZERO, host.handlers.wait_until_idle())
            .await
            .is_ok();
        assert!(!is_idle);

        host.deliver(&member_event()).await;
        if blocks {
            sleep(5 * SHUTDOWN_POLL_INTERVAL).await;
            assert_eq!(statistics(&host, &later).queued, 1);
        } else {
            wait_until("the later run is done", || {
                statistics(&host, &later).succeeded == 1
            })
            .await;
        }

        previous.stop().await;
        assert_eq!((host.settle().await, host.entry_count()), (1, 0));
        assert_eq!(statistics(&host, &slow), HandlerStatistics::default());
        host.stop().await;
    }
}

// Other systems cannot tell the script from a later process with the same ID, and so do not kill it.
#[cfg(target_os = "linux")]
#[tokio::test(flavor = "local")]
async fn script_from_before_the_restart_is_killed_at_its_timeout() {
    let previous = start_host().await;
    let stage = leave_script_running(&previous, &user_event(1)).await;
    let slow = handler_spec(json!({"command": previous.slow_command(), "timeout": "1ms"}));
    let host = TestHost::start("a", ClusterState::Single, &[&slow]).await;
    host.resume(stored_run_of(&slow, stage));
    assert_eq!((host.settle().await, host.entry_count()), (0, 0));
    assert_eq!(statistics(&host, &slow).killed, 1);
    assert_eq!(host.handlers.last_failure(&slow).unwrap().1, "timed out");
    tokio::join!(host.stop(), previous.stop());
}

#[tokio::test(flavor = "local")]
async fn script_that_outlives_a_leave_and_a_restart_is_not_started_again() {
    let previous = start_host().await;
    let slow = handler(&previous.slow_command());
    previous.reload(&[&slow]);
    previous.handlers.begin_leave();
    let event = Arc::new(Event::User {
        ltime: 1,
        name: "deploy".into(),
        payload: b"v2".to_vec(),
        coalesce: false,
        origin: Default::default(),
    });
    previous.deliver(&event).await;
    previous.wait_for_slow_command().await;
    previous.handlers.close().await;

    let host = TestHost::start("a", ClusterState::Single, &[&slow]).await;
    host.resume_from(&previous);
    let resumed = statistics(&host, &slow);
    assert_eq!((resumed.running, resumed.queued), (1, 0));
    previous.stop().await;
    host.stop().await;
}

/// No user event has loaded the member list yet, from which the owner is computed.
#[tokio::test(flavor = "local")]
async fn once_handler_runs_for_a_member_event_or_query_right_after_startup() {
    let job = handler_spec(json!({"command": "true", "once": "yes"}));
    for event in [member_event(), query()] {
        let host = TestHost::start("a", ClusterState::Single, &[&job]).await;
        host.deliver(&event).await;
        assert_eq!(host.settle().await, 1, "{event:?}");
        host.stop().await;
    }
}

#[tokio::test(flavor = "local")]
async fn once_handler_uses_the_cached_member_list_after_the_node_stops() {
    let job = handler_spec(json!({"command": "true", "once": "majority"}));
    let host = TestHost::start("a", ClusterState::Single, &[&job]).await;
    host.handlers.cache_member_view().await;
    host.node.handle.stop().await;
    host.deliver(&member_event()).await;
    assert_eq!(host.settle().await, 1);
    host.stop().await;
}

/// A reload that removes `once` from the handler discards the deferred runs.
#[tokio::test(flavor = "local")]
async fn isolated_host_defers_once_runs_for_leaves_but_not_for_joins() {
    let job = handler_spec(json!({"command": "true", "once": "yes"}));
    let host = TestHost::start("a", ClusterState::Unreachable, &[&job]).await;
    let join = Arc::new(Event::Member {
        kind: MemberEventKind::Join,
        members: Vec::new(),
    });
    host.deliver(&join).await;
    assert!(!host.handlers.has_deferred_jobs());
    host.deliver(&member_event()).await;
    host.handlers.reassign_jobs().await;
    assert!(host.handlers.has_deferred_jobs());

    host.deliver(&user_event(1)).await;
    host.reload(&[&handler("true")]);
    assert!(!host.handlers.has_deferred_jobs());
    assert_eq!((host.settle().await, host.stored_stages()), (0, vec![]));
    host.stop().await;
}

#[tokio::test(flavor = "local")]
async fn once_runs_resumed_after_a_restart_execute_in_event_order() {
    let host = start_host().await;
    let job = |text| handler_spec(json!({"command": host.journal_command(text), "once": "yes"}));
    host.reload(&[&job("x$SERF_USER_LTIME"), &job("y$SERF_USER_LTIME")]);
    for ltime in [1, 2] {
        host.resume(Run::waiting(&user_event(ltime)).unwrap());
    }
    host.handlers.reassign_jobs().await;
    host.settle().await;
    host.become_ready();
    host.settle().await;
    assert_eq!(host.journal(), ["x1", "y1", "x2", "y2"]);
    host.stop().await;
}

#[tokio::test(flavor = "local")]
async fn isolated_host_resumes_a_once_run_that_needs_no_quorum() {
    let job = handler_spec(json!({"command": "true", "once": "yes"}));
    let previous = TestHost::start("a", ClusterState::Single, &[&job]).await;
    previous.handlers.reserve_runs(&user_event(1)).await;
    let host = TestHost::start("a", ClusterState::Unreachable, &[&job]).await;
    host.resume_from(&previous);
    host.become_ready();
    assert_eq!(host.settle().await, 1);
    tokio::join!(host.stop(), previous.stop());
}

/// Postponed runs no longer count as queued.
#[tokio::test(flavor = "local")]
async fn shutdown_logs_once_runs_that_it_postpones_until_the_restart() {
    for once in ["yes", "majority"] {
        let job = handler_spec(json!({"command": "true", "once": once}));
        let host = TestHost::start("a", ClusterState::Single, &[&job]).await;
        let warnings = LogCounter::with("Keeping once jobs that could not start before the shutdown: 2 (");
        host.resume(stored_run_of(&job, Stage::Waiting));
        assert!(host.handlers.begin_shutdown());
        host.deliver(&user_event(2)).await;
        host.settle().await;
        assert_eq!(statistics(&host, &job), HandlerStatistics::default());
        host.handlers.close().await;
        assert_eq!((warnings.count(), host.stored_stages().len()), (1, 2), "{once}");
        host.stop().await;
    }
}

#[tokio::test(flavor = "local")]
async fn new_handler_whose_program_is_missing_is_reported_once() {
    let warnings = LogCounter::with("Invalid event handler: /no/such/program");
    let missing = handler("/no/such/program");
    let host = TestHost::start("a", ClusterState::Single, &[&missing]).await;
    host.reload(&[&missing]);
    host.stop().await;
    assert_eq!(warnings.count(), 1);
}

#[tokio::test(flavor = "local")]
async fn applying_a_directory_scan_resets_the_count_of_skipped_scans() {
    let host = start_host().await;
    let mut skipped_scans = 0;
    let mut scan = |command, is_changing| {
        let directory = HandlerDirectory {
            handlers: vec![HandlerSpec {
                file: Some("/bin/sh".into()),
                ..handler(command)
            }],
            is_changing,
            ..HandlerDirectory::default()
        };
        host.handlers
            .apply_directory_if_stable(Path::new("handlers"), Ok(directory), &mut skipped_scans);
        host.handlers
            .scripts_by_filter()
            .into_values()
            .collect::<String>()
    };

    for _ in 0..directory::MAX_SETTLE_WAITS {
        assert_eq!(scan("first", true), "");
    }
    assert_eq!(scan("first", false), "first");
    assert_eq!(scan("second", true), "first");
    host.stop().await;
}

#[tokio::test(flavor = "local")]
async fn script_that_is_killed_outside_a_leave_does_not_hold_up_later_events() {
    let killed_first = handler("[ $SERF_USER_LTIME = 2 ] || kill -TERM $$");
    let host = TestHost::start("a", ClusterState::Single, &[&killed_first]).await;
    for ltime in [1, 2] {
        host.deliver(&user_event(ltime)).await;
    }
    assert_eq!((host.settle().await, host.stored_stages()), (1, vec![]));
    host.stop().await;
}

/// The agent stops while it flushes the start of a resumed run to the snapshot.
#[tokio::test(flavor = "local")]
async fn run_is_requeued_if_the_agent_stops_just_before_its_script_starts() {
    // The snapshot's thread may finish the flush before this test looks, so it takes several attempts.
    for _ in 0..20 {
        let host = start_host().await;
        let slow = handler(&host.slow_command());
        host.reload(&[&slow]);
        host.become_ready();

        host.resume(stored_run_of(&slow, Stage::Waiting));
        let deadline = Instant::now() + TIMEOUT;
        while host.stored_stages() == [Stage::Waiting] && Instant::now() < deadline {
            tokio::task::yield_now().await;
        }

        let is_flushing = host.stored_stages() == [Stage::Started(None)];
        host.handlers.close().await;
        let stored = host.stored_stages();
        host.stop().await;

        if is_flushing {
            assert_eq!(stored, [Stage::Waiting]);
            return;
        }
    }
    panic!("the start is never stored before the script runs");
}

/// The same handler is running a script for a member event, and its next run must wait for that one.
#[tokio::test(flavor = "local")]
async fn exit_of_a_query_script_from_before_the_restart_starts_no_queued_run() {
    let previous = start_host().await;
    let stage = leave_script_running(&previous, &query()).await;

    let host = start_host().await;
    let slow = handler(&host.slow_command());
    host.reload(&[&slow]);
    host.resume(Run {
        ltime: 0,
        name: "query".to_owned(),
        ..stored_run_of(&slow, stage)
    });
    host.deliver(&member_event()).await;
    host.deliver(&member_event()).await;
    host.wait_for_slow_command().await;

    let exits = LogCounter::with("has now exited");
    previous.stop().await;
    wait_until("the query's script has exited", || exits.count() == 1).await;
    sleep(SHUTDOWN_POLL_INTERVAL).await;

    let counters = statistics(&host, &slow);
    assert_eq!((counters.running, counters.queued), (1, 1));
    host.handlers.close().await;
    host.stop().await;
}
