//! The agent as a library for other programs.
//!
//! An [`Agent`] has its own thread with a tokio runtime, so the program can use any runtime, or none. The
//! thread ends when the last clone of the agent is dropped.

mod builder;
mod error;
mod events;
mod job;
mod keys;
mod member;
mod members;
mod question;
mod settings;
mod thread;
mod view;

use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use fyrd_core::serf::{self, Command, Tags};
use fyrd_core::time::Time;
use fyrd_runtime::members::list_trust::User;
use fyrd_runtime::members::reserved::ADDRESS_TAGS;
use tokio::sync::{mpsc, oneshot};

use events::to_vec;
use fyrd_runtime::driver::Handle;
use fyrd_runtime::seeds::JoinError;
use view::View;

pub use builder::Builder;
pub use error::Error;
pub use events::{Change, Event, Events, Query, UserEvent};
pub use job::Job;
pub use keys::{Keys, ListedKey};
pub use member::Member;
pub use members::Members;
pub use question::{Answer, Answers, Question};

/// A running agent, which makes this program a member of a cluster.
///
/// Clones are handles to the same agent. The agent stops with [`leave`](Agent::leave) or [`stop`](Agent::stop), or when
/// the last clone is dropped. After a drop, the other members treat the agent as failed, because it has not announced a
/// leave. It is safe to exit the process without stopping the agent first.
#[derive(Clone)]
pub struct Agent(Arc<Inner>);

struct Inner {
    name: Arc<str>,
    driver: Handle,
    view: Arc<View>,
    /// Sends requests to join to the agent's thread, which looks up the names. The thread ends when this sender is
    /// dropped.
    joins: mpsc::UnboundedSender<JoinRequest>,
    has_left: AtomicBool,
    /// Key changes have waited for the members that left before this time.
    awaited_before: Mutex<Time>,
}

/// A request to join the cluster through these members, with the sender for the result.
type JoinRequest = (Vec<String>, oneshot::Sender<Result<usize, JoinError>>);

impl Agent {
    /// Returns a builder for an agent with this name. The name must be unique in the cluster.
    pub fn builder(name: impl Into<String>) -> Builder {
        Builder::new(name.into())
    }

    fn new(
        name: Arc<str>,
        driver: Handle,
        view: Arc<View>,
        joins: mpsc::UnboundedSender<JoinRequest>,
    ) -> Agent {
        Agent(Arc::new(Inner {
            name,
            driver,
            view,
            joins,
            has_left: AtomicBool::new(false),
            awaited_before: Mutex::default(),
        }))
    }

    /// This member's name.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// The address at which other members reach this member. With [`Builder::follow_network`], it can change, and its IP
    /// address is unspecified while the host has none.
    pub fn address(&self) -> SocketAddr {
        self.0.driver.address().announced
    }

    /// All known members at this moment, including this member and failed members. Changes that an event has
    /// reported are always in the list.
    pub fn members(&self) -> Members {
        self.0.view.members()
    }

    /// Subscribes to cluster events. The first subscriber gets all events since the start, however late it subscribes.
    /// Others get only later events. Up to 4 MiB of events are buffered for each subscriber.
    pub fn events(&self) -> Events {
        Events::new(self.0.view.listen(), self.0.driver.clone())
    }

    /// Sends a user event to all members, including this one. In a burst of thousands of events, this method applies
    /// backpressure: it waits until the members can accept the event.
    ///
    /// With a [snapshot](Builder::snapshot), it returns once the event is stored or sent, which usually takes one flush
    /// of the disk. Concurrent calls share their flushes. If the disk has failed, it returns at once.
    ///
    /// # Errors
    /// If the encoded name and payload together exceed 512 bytes, or if a slow disk has not stored the event within
    /// 5 s, and it has been sent to no member; it may then still be sent later.
    pub async fn user_event(&self, name: impl Into<String>, payload: impl AsRef<[u8]>) -> Result<(), Error> {
        let event = Command::UserEvent {
            name: name.into(),
            payload: to_vec(payload),
            coalesce: false,
        };
        self.command(event).await.map(drop)
    }

    /// Sends a query to the members. The answers arrive as a stream, which ends when all members have answered or the
    /// query times out.
    ///
    /// ```no_run
    /// # async fn run(agent: fyrd::Agent) -> Result<(), fyrd::Error> {
    /// let mut answers = agent.query("size").await?;
    /// while let Some(answer) = answers.next().await {
    ///     println!("{}: {}", answer.from, String::from_utf8_lossy(&answer.payload));
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If a pattern is malformed, or the encoded query exceeds 1,024 bytes.
    pub async fn query(&self, question: impl Into<Question>) -> Result<Answers, Error> {
        let (params, asked) = question.into().into_params(&self.members())?;
        let started = self.0.driver.query(params).await;
        Ok(Answers::new(self.with_stop_reason(started).await?, asked))
    }

    /// This member's tags.
    pub fn tags(&self) -> Tags {
        let own = self.members().get(self.name()).map(|own| own.tags().clone());
        own.unwrap_or_default()
    }

    /// Replaces all tags of this member. To change a single tag, start from the result of [`tags`](Agent::tags):
    ///
    /// ```no_run
    /// # async fn run(agent: fyrd::Agent) -> Result<(), fyrd::Error> {
    /// let mut tags = agent.tags();
    /// tags.insert("version".into(), "2".into());
    /// agent.set_tags(tags).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The tags `fyrd-gateway`, `fyrd-guest` and `fyrd-inside` are ignored, because only the agent sets them.
    ///
    /// # Errors
    /// If the encoded tags together exceed 512 bytes.
    pub async fn set_tags<K, V>(&self, tags: impl IntoIterator<Item = (K, V)>) -> Result<(), Error>
    where
        K: Into<String>,
        V: ToString,
    {
        let tags = tags
            .into_iter()
            .map(|(key, value)| (key.into(), value.to_string()))
            .filter(|(key, _): &(String, String)| !ADDRESS_TAGS.contains(&key.as_str()));
        self.command(Command::SetTags(tags.collect())).await?;
        // Updates the list before returning, so that the program finds the new tags in it.
        let seen = self.0.view.refresh(&self.0.driver).await;
        self.with_stop_reason(seen).await
    }

    /// The member that owns a job, so that only one host runs it. Hosts with the same member list choose the same
    /// owner, and so does the command `fyrd owner`.
    ///
    /// ```no_run
    /// # async fn run(agent: fyrd::Agent) -> Result<(), fyrd::Error> {
    /// if agent.owner("nightly-report").await?.name() == agent.name() {
    ///     println!("this host writes the report");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The owner changes only when a member joins, leaves, fails or changes its tags, or when this host is isolated.
    /// During a long job, call this method again at each [`Event::Members`], [`Event::CutOff`] and [`Event::Lost`].
    /// After a failure or during a network partition, there can briefly be two owners or none.
    ///
    /// # Errors
    /// If this agent may not know all members, because it is isolated or has not reached another member yet;
    /// or if no candidate is alive, or fewer candidates than the job's quorum.
    pub async fn owner(&self, job: impl Into<Job>) -> Result<Member, Error> {
        let job = job.into();
        let view = Arc::clone(&self.0.view);
        let read = self.0.driver.read_with_list_trust(move |node| {
            view.update_members(node);
            let inherited = fyrd_runtime::members::unlisted_failed_members(node).into_iter();
            (view.members(), inherited.map(Member::from).collect::<Vec<_>>())
        });

        let (trust, (members, inherited)) = self.with_stop_reason(read.await).await?;
        match trust.blocking_states(User::Library).next() {
            Some((state, _)) if state.awaits_first_peer() => Err(Error::Alone),
            Some(_) => Err(Error::CutOff),
            None => Ok(job.owner(&members, &inherited)?),
        }
    }

    /// Changes or lists the keys of all live members.
    pub fn keys(&self) -> Keys<'_> {
        Keys::new(self)
    }

    /// Joins the cluster through these members. Returns the number of addresses that answered. [`Builder::join`] does
    /// the same at the start, and repeats it until a member has answered.
    ///
    /// # Errors
    /// If no member answers.
    pub async fn join<S: ToString>(&self, members: impl IntoIterator<Item = S>) -> Result<usize, Error> {
        let (joined, result) = oneshot::channel();
        let members = members.into_iter().map(|member| member.to_string()).collect();
        // An error means that the agent has ended. Then the receiver of the result reports it.
        let _ = self.0.joins.send((members, joined));
        self.with_stop_reason(result.await.unwrap_or(Err(JoinError::Stopped)))
            .await
    }

    /// Marks a failed member as left on all members, as `fyrd force-leave` does. It then counts towards no quorum, and no
    /// key change waits for it. A member that is running after all refutes this, and stays.
    ///
    /// # Errors
    /// If the announcement could not be sent in time. It may still reach the other members, and can be repeated.
    pub async fn force_leave(&self, name: impl Into<String>) -> Result<(), Error> {
        let name = name.into();
        let prune = false;
        self.command(Command::ForceLeave { name, prune }).await?;
        self.with_stop_reason(self.0.view.refresh(&self.0.driver).await)
            .await
    }

    /// Leaves the cluster gracefully, and stops the agent. This takes a second or two, and releases the agent's port
    /// and snapshot. Repeated or concurrent calls return the same result.
    ///
    /// Afterwards, read [`Events`] until `None`. The next start does not repeat the events that are still queued there.
    ///
    /// # Errors
    /// If the agent has already stopped without leaving.
    pub async fn leave(&self) -> Result<(), Error> {
        let left = self.command(Command::Leave).await;
        if left.is_ok() {
            self.0.has_left.store(true, Relaxed);
        }
        self.stop().await;
        match left {
            Err(Error::Stopped) if self.0.has_left.load(Relaxed) => Ok(()),
            left => left.map(drop),
        }
    }

    /// Stops the agent without announcing a leave, so the other members treat it as failed. This releases the agent's
    /// port and snapshot. With a snapshot, the next start continues from the current state.
    pub async fn stop(&self) {
        self.0.driver.stop().await;
        self.0.joins.closed().await;
    }

    async fn command(&self, command: Command) -> Result<serf::Answer, Error> {
        let answer = self.0.driver.command(command).await;
        match self.with_stop_reason(answer).await? {
            serf::Answer::Failed(reason) => Err(Error::Refused(reason)),
            answer => Ok(answer),
        }
    }

    /// Replaces [`Error::Stopped`] with the reason why the agent stopped, if that is known.
    async fn with_stop_reason<T, E: Into<Error>>(&self, result: Result<T, E>) -> Result<T, Error> {
        let result = result.map_err(Into::into);
        if matches!(result, Err(Error::Stopped)) {
            // Wait for the agent's thread to exit, because it records the reason just before.
            self.0.joins.closed().await;
            if self.0.view.has_lost_name_conflict() {
                return Err(Error::NameTaken(self.name().to_owned()));
            }
        }
        result
    }
}

impl fmt::Debug for Agent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Agent")
            .field("name", &self.0.name)
            .field("address", &self.address())
            .finish_non_exhaustive()
    }
}
