//! Decides when each of the two probe cycles runs, and which member it probes next.

use std::time::Duration;

use super::{Prober, Scope};
use crate::swim::Context;
use crate::swim::liveness::Liveness;
use crate::swim::members::{NodeId, Record};
use crate::swim::sites::ProbePace;
use crate::swim::timers::Timer;
use crate::swim::view::View;

impl Scope {
    /// Sets the timer of this cycle. Returns its interval if it has members to probe now.
    pub(super) fn schedule_next_tick(self, cx: &mut Context<'_>, view: &mut View) -> Option<Duration> {
        let (timer, interval) = match self {
            Scope::All => (Timer::Probe, cx.config.profile.probe_interval),
            Scope::Site => (Timer::SiteProbe, view.sites.interval()?),
        };
        if view.members.len() == 1 {
            cx.timers.suspend(timer, cx.now + interval, interval);
            return None;
        }

        cx.timers.set(cx.now + interval, timer);
        if self == Scope::Site {
            view.sites.update(&mut view.members, &mut view.sender.crossing);
        }
        (self == Scope::All || view.sites.is_judging()).then_some(interval)
    }
}

impl Prober {
    /// The member to probe next, and the timing of that probe. `None` skips this interval.
    pub(super) fn choose_target(
        &mut self,
        cx: &mut Context<'_>,
        liveness: &mut Liveness,
        scope: Scope,
    ) -> Option<(NodeId, Record, ProbePace)> {
        let Liveness { view, suspects, .. } = liveness;
        if view.members.is_withdrawn {
            return None;
        }

        let (target, pace) = match scope {
            Scope::All => {
                let mut target = self.next_target(cx, view)?;
                if suspects.is_empty() {
                    let turn = self.turns.number(cx);
                    target = view
                        .sites
                        .thin_out_probes(cx, &view.sender.crossing, turn, target)?;
                }
                (target, cx.config.profile.pace())
            }
            Scope::Site => {
                let target = view.sites.next(cx, suspects.unprobed_suspect_in_site())?;
                (target, view.sites.pace(cx.config))
            }
        };
        Some((target, view.members.get(target)?.clone(), pace))
    }

    /// The next member in the order of all members. This may remove members that have long been gone.
    pub(super) fn next_target(&mut self, cx: &mut Context<'_>, view: &mut View) -> Option<NodeId> {
        let listed = view.members.len();
        let target = self.turns.next_target(cx, &mut view.members);
        if view.members.len() < listed {
            // Clear the cache of alive messages, because a removed member may come back with the same
            // message.
            view.sender.clear_alive_cache();
            view.relays.forget_unlisted(&view.members);
        }
        target
    }
}
