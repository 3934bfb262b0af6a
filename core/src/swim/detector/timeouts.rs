//! The detector's timers: the probe, gossip and push/pull intervals, and the timeouts of probes and
//! suspicions.

use std::time::Duration;

use rand::RngExt;
use rand::seq::SliceRandom;

use super::Detector;
use crate::swim::exchange::scheduler::{Peer, sync};
use crate::swim::formulas::push_pull_interval;
use crate::swim::members::{Members, Record, State};
use crate::swim::probe::{Scope, answers};
use crate::swim::timers::Timer;
use crate::swim::view::View;
use crate::swim::{Context, SyncReason};

/// A pause of this process may have delayed an ack if it is longer than the probe timeout divided by this number.
const SHORT_PAUSE_DIVISOR: u32 = 4;

impl Detector {
    /// Dispatches an expired timer to the component that owns it.
    pub fn handle_timer(&mut self, cx: &mut Context<'_>, timer: Timer) {
        let prober = &mut self.prober;
        let liveness = &mut self.liveness;

        match timer {
            Timer::Probe => self.tick_probe(cx),
            Timer::ProbeTimeout(seq_no) => prober.handle_timeout(cx, liveness, seq_no),
            Timer::ProbeDeadline(seq_no) => prober.handle_deadline(cx, liveness, seq_no),
            Timer::LateAck(seq_no) => prober.handle_late_ack(cx, seq_no),
            Timer::Relay(seq_no) => answers::end_relay(cx, &mut liveness.view, seq_no, false),
            Timer::Suspicion(_)
            | Timer::PingSuspect(_)
            | Timer::Evidence(_)
            | Timer::Return(_)
            | Timer::AfterPartition => liveness.handle_timer(cx, timer),
            Timer::Gossip => self.tick_gossip(cx),
            Timer::Eager => {
                let view = &mut liveness.view;
                view.sender.send_wave(cx, &mut view.members, &view.relays);
            }
            Timer::PushPull => self.tick_push_pull(cx),
            Timer::AfterJoin => sync(cx, self.members(), SyncReason::AfterJoin, Peer::Any),
            Timer::SecondDownload => self.joins.allow_second_download(cx, &liveness.view.members),
            Timer::Gap => {
                let view = &mut liveness.view;
                self.gaps.handle_timeout(cx, &view.members, &mut view.repair);
            }
            Timer::MoveNotice => self.move_notices.tick(cx, &liveness.view.members),
            Timer::SiteProbe => prober.tick(cx, liveness, Scope::Site),
            Timer::Crossing => {
                let View { sender, members, .. } = &mut liveness.view;
                sender.crossing.tick(cx, members);
            }
            // The path layer handles these.
            Timer::Join(_)
            | Timer::NextPreview
            | Timer::Address
            | Timer::Dispute(_)
            | Timer::DialBack(_)
            | Timer::Refresh
            | Timer::RelayedStream(_)
            | Timer::Nearby(_) => {}
        }
    }

    /// Begins the next probe. Called once in each probe interval.
    pub fn tick_probe(&mut self, cx: &mut Context<'_>) {
        self.reply_cache.expire(cx, &self.liveness.view.members);
        self.prober.tick(cx, &mut self.liveness, Scope::All);
    }

    /// Sends the next round of gossip. Called once in each gossip interval.
    pub fn tick_gossip(&mut self, cx: &mut Context<'_>) {
        let has_suspects = !self.liveness.suspects.is_empty();
        let view = &mut self.liveness.view;
        view.sender
            .send_round(cx, &mut view.members, &view.relays, has_suspects);
    }

    /// Starts a push/pull with a random member, unless the digests in recent acks show that it is
    /// unnecessary. Called once in each push/pull interval.
    fn tick_push_pull(&mut self, cx: &mut Context<'_>) {
        let view = &mut self.liveness.view;
        let interval = push_pull_interval(cx.config.profile.push_pull_interval, view.members.len());
        cx.timers.set(cx.now + interval, Timer::PushPull);
        if !view.repair.should_skip_push_pull(cx) {
            let crossing = &view.sender.crossing;
            let is_at_site = crossing.is_active() && view.repair.should_sync_within_site();
            let fits = |id, record: &Record| {
                record.state == State::Alive && !(is_at_site && crossing.is_at_remote_site(id))
            };
            sync(cx, &view.members, SyncReason::Interval, Peer::Among(&fits));
        }
    }

    /// Compensates for a time in which this process did not run: the first due timer has fired `pause` late.
    ///
    /// On a host with too few CPUs, timers are often late, and other members on such hosts answer late, too.
    /// So each probe is extended by the pause. Otherwise all members would suspect each other, which adds
    /// even more load. Suspicions are extended only after a long pause, when many messages are waiting. The
    /// local health score changes only at the end of the probe.
    pub fn note_late_timer(&mut self, cx: &mut Context<'_>, pause: Duration) {
        cx.slowness.note_timer(cx.config, cx.now, pause);
        let pace = self.liveness.view.sites.pace(cx.config);
        if !cx.config.profile.refinements.notices_pauses || pause <= pace.timeout / SHORT_PAUSE_DIVISOR {
            return;
        }
        self.prober.extend_after_pause(cx, pause);
        if pause > pace.interval {
            cx.slowness.log_pause(cx.now, pause);
            self.liveness.resume(cx, pause);
        }
    }
}

/// Starts each periodic timer at a random point of its interval, so that nodes that start together do not
/// probe and gossip at the same moments.
pub(super) fn start_timers(cx: &mut Context<'_>) {
    let profile = &cx.config.profile;
    let push_pull = profile.push_pull_interval;
    let loops = [
        (profile.probe_interval, Duration::ZERO, Timer::Probe),
        (profile.gossip_interval, Duration::ZERO, Timer::Gossip),
        (push_pull, push_pull, Timer::PushPull),
    ];
    for (interval, extra, timer) in loops {
        if !interval.is_zero() {
            let stagger = cx.rng.random_range(Duration::ZERO..interval);
            cx.timers.set(cx.now + stagger + extra, timer);
        }
    }
}

/// Randomises the probe order and the time of the next push/pull, as if this node had long been in a cluster
/// of this size.
pub(super) fn randomise_schedule(cx: &mut Context<'_>, members: &mut Members) {
    if !cx.config.profile.probe_turns {
        members.order_mut().shuffle(cx.rng);
    }
    let interval = push_pull_interval(cx.config.profile.push_pull_interval, members.len());
    if !interval.is_zero() {
        let stagger = cx.rng.random_range(Duration::ZERO..interval);
        cx.timers.set(cx.now + stagger, Timer::PushPull);
    }
}
