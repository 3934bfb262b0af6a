//! What an operator can do. Hosts are numbered from 0, in the order in which they were added.

use std::time::Duration;

/// The number of hosts at the start, or once a cluster that starts alone has grown.
pub const HOSTS: usize = 5;

/// The host that runs Serf, if one does.
pub const SERF_HOST: usize = 4;

/// How the hosts are configured.
#[derive(Clone, Copy, Debug, Default)]
pub struct Setup {
    /// `-keyring-file` and the `lan` profile, which detects failures quickly enough for `-offline`. Otherwise the hosts
    /// use `-encrypt` and `wan`.
    pub has_keyring_files: bool,
    /// Fyrd hosts have `-snapshot` and `-rejoin`, like the packaged service, instead of the default snapshot.
    pub has_snapshot_flags: bool,
    /// [`SERF_HOST`] runs Serf.
    pub has_serf: bool,
    /// `-handler-order=independent`.
    pub has_independent_handlers: bool,
    /// The hosts of the second cluster have the names of the first two hosts.
    pub has_equal_names: bool,
    /// The cluster starts with one host instead of [`HOSTS`].
    pub starts_alone: bool,
}

/// One step of an operator. A step that needs a running agent does nothing if the host is down.
#[derive(Clone, Debug)]
pub enum Action {
    /// Sends the next event from this host.
    Send(usize),
    /// Sends a query from this host, and waits until it has ended.
    Query(usize),
    /// Starts a key command on this host in the background, after the previous one has finished. Skipped if an earlier
    /// one has failed.
    Keys(usize, KeyStep),
    /// Waits for the key command, but no longer than this.
    AwaitKeys(Duration),
    /// Waits until host 0, which is alone, has finished its rotation. Its new key then counts as the cluster's key.
    AdoptKey,
    /// Makes the cluster's key the configured key of this host. The agent sees it at its next start.
    ConfigureKey(usize),
    /// Signals these hosts at once, and waits until they have exited.
    Stop(Vec<usize>, Signal),
    Start(usize),
    /// Stops all hosts of a settled cluster except host 0, which runs `force-leave` for them once it is alone.
    Shrink(Signal),
    /// These hosts of a settled cluster leave in turn, and the other one sends an event. Then they start at the same
    /// moment with each other as seeds, and the first one sends an event without waiting for its join.
    RestartTogether(Vec<usize>, usize),
    /// Each of these hosts of a settled cluster sends an event with coalescing, and leaves after this time. The jobs
    /// must run without it, as after a scale-in. It returns only when the cluster settles, and must not repeat them.
    SendAndLeave(Vec<usize>, Duration),
    /// The first host of a settled cluster freezes, and the second sends an event. Its jobs must run once the silent
    /// host is declared failed. Then that host continues.
    GoSilent(usize, usize),
    /// Starts the agent with a `-join` address at which no agent runs.
    FailToStart(usize),
    /// Runs a stopped host for a moment under another name and without seeds, as after a wrong hostname from DHCP.
    RunUnderOtherName(usize),
    /// Gives a stopped host a new name for good. A peer has to join it.
    Rename(usize),
    /// Waits until this host's snapshot is up to date, so that no run may be repeated after a crash.
    Flush(usize),
    /// Runs `force-leave` on the first host for the second.
    ForceLeave(usize, usize),
    /// Waits until the first host lists the second as failed.
    AwaitFailure(usize, usize),
    /// Makes the handler `deploy` of this host slow: its runs last until they are released.
    SlowDownHandler(usize),
    /// Waits until a slow run has begun, and two more are queued.
    AwaitBacklog(usize),
    /// Lets the slow runs that have begun finish. Later ones are slow again.
    ReleaseRuns(usize),
    Reload(usize, HandlerChange),
    /// Deletes the snapshot of a stopped host.
    DeleteSnapshot(usize, JoinMode),
    /// Makes a backup of the snapshot of a stopped host.
    CopySnapshot(usize),
    /// Replaces the snapshot of a stopped host with its backup.
    RestoreSnapshot(usize),
    /// Starts a new host with the cluster's key.
    AddHost(JoinMode),
    /// Starts two new hosts, which form a second cluster with another key.
    FormSecondCluster,
    /// Gives a stopped host the key and the seeds of the second cluster.
    Move(usize),
    Pause(Duration),
    /// Starts all hosts, readmits those that are locked out, finishes the rotation, and checks the invariants.
    Settle,
}

/// A command of the rotation from the cluster's key to the next one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyStep {
    Install,
    Use,
    Remove,
    Rotate,
    RotateOffline,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    Int,
    Term,
    Kill,
}

#[derive(Clone, Copy, Debug)]
pub enum HandlerChange {
    /// `deploy` gets another timeout, and stays the same handler.
    Timeout,
    /// `audit` gets another command line, which makes it a new handler.
    Command,
}

/// How a host without a snapshot joins its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JoinMode {
    /// It has `-retry-join`.
    Dials,
    /// It has no seeds, and a peer joins it.
    IsDialled,
}
