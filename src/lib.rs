//! Fyrd makes a program a member of a cluster: it tracks the other members, detects their failures, and sends and
//! receives events and queries. The other members can be programs that use this library, Fyrd agents, or HashiCorp Serf
//! agents.
//!
//! ```
//! use fyrd::{Agent, Event};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), fyrd::Error> {
//! # let other = Agent::builder("cache-2").bind("127.0.0.1:0").tag("role", "cache").start().await?;
//! # let seed = other.address().to_string();
//! let agent = Agent::builder("cache-1")
//!     .bind("127.0.0.1:0")
//!     .tag("role", "cache")
//!     .join([seed])
//!     .start()
//!     .await?;
//! # other.query("size").await?;
//! # agent.user_event("flush", "all").await?;
//!
//! let mut events = agent.events();
//! while let Some(event) = events.next().await {
//!     match event {
//!         Event::Members(_) | Event::Lost(_) => {
//!             println!("{} caches are alive", agent.members().role("cache").len());
//!         }
//!         Event::User(event) if event.name == "flush" => break,
//!         Event::Query(query) if query.name == "size" => query.answer("0").await?,
//!         _ => {}
//!     }
//! }
//! agent.leave().await
//! # }
//! ```
//!
//! | task | start with |
//! | --- | --- |
//! | start, encrypt, join, keep state across restarts | [`Agent::builder`] |
//! | list members by role or tag | [`Agent::members`] |
//! | receive membership changes, user events and queries | [`Agent::events`] |
//! | send an event or a query | [`Agent::user_event`], [`Agent::query`] |
//! | run a job on only one host | [`Agent::owner`] |
//! | remove a member that has failed permanently | [`Agent::force_leave`] |
//! | rotate the encryption key | [`Agent::keys`] |
//!
//! The agent has a thread of its own, so it works with any async runtime, or without one, and several agents can run in
//! one process. It prints nothing; its log goes to [`tracing`](https://docs.rs/tracing). `docs/library.md` in the
//! repository answers common questions.
//!
//! # Compatibility
//!
//! A program that follows this documentation keeps working with the next release, also in a cluster with the last one.
//! The exception is a change that makes a default right or safe; the changelog then has its upgrade step. Snapshots and
//! key files open in every later release.
//!
//! # Features
//!
//! The default features build the `fyrd` binary. Disable them if you only need the library:
//!
//! ```toml
//! fyrd = { git = "https://git.example.com/fyrd.git", rev = "COMMIT", default-features = false }
//! ```

mod embed;

pub use embed::{
    Agent, Answer, Answers, Builder, Change, Error, Event, Events, Job, Keys, ListedKey, Member, Members,
    Query, Question, UserEvent,
};
#[doc(inline)]
pub use fyrd_core::serf::{MemberEventKind as ChangeKind, MemberStatus, NoAnswer, Tags};
#[doc(inline)]
pub use fyrd_keys::{Cipher, Key, KeyError, file::KeyringFileError};
#[doc(inline)]
pub use fyrd_runtime::{
    driver::BindError,
    members::owner::{NoOwner, Quorum},
    snapshot::OpenError as SnapshotError,
};

/// The programs of this page are compiled and run as tests.
#[cfg(doctest)]
#[doc = include_str!("../docs/library.md")]
struct Manual;
