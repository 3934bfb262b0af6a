//! Queries to the cluster, and their responses.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;
use fyrd_core::re2;
use fyrd_core::serf::{INTERNAL_PREFIX, NoAnswer, QueryParams};

use serde::Serialize;

use super::{Error, Members};
use fyrd_runtime::driver::{QueryReplies, QueryReply};

/// An outgoing query. A string converts to a query with that name, without a payload, to all members.
#[derive(Clone, Debug)]
pub struct Question(QueryParams);

impl Question {
    /// Creates a query with this name, addressed to all members.
    pub fn new(name: impl Into<String>) -> Question {
        Question(QueryParams {
            name: name.into(),
            ..QueryParams::default()
        })
    }

    /// Sets the payload.
    pub fn payload(mut self, payload: impl AsRef<[u8]>) -> Question {
        self.0.payload = payload.as_ref().to_vec();
        self
    }

    /// Asks only this member. Call it repeatedly to ask several.
    pub fn member(mut self, name: impl Into<String>) -> Question {
        self.0.filter_nodes.push(name.into());
        self
    }

    /// Asks only members whose value of this tag matches the regular expression. The expression may match a part of the
    /// value, unless it begins with `^` and ends with `$`.
    pub fn tag(mut self, key: impl Into<String>, pattern: impl Into<String>) -> Question {
        self.0.filter_tags.insert(key.into(), pattern.into());
        self
    }

    /// Sets how long to collect answers. The default is a few seconds, and grows with the cluster size.
    pub fn timeout(mut self, timeout: Duration) -> Question {
        self.0.timeout = Some(timeout);
        self
    }

    /// The query's parameters, and the names of the members that should answer. Fails for questions that the
    /// members would refuse or ignore without an answer.
    pub(super) fn into_params(mut self, members: &Members) -> Result<(QueryParams, BTreeSet<String>), Error> {
        if self.0.name.starts_with(INTERNAL_PREFIX) {
            let reason = format!("query names must not begin with '{INTERNAL_PREFIX}'");
            return Err(Error::Refused(reason));
        }

        let mut asked = members.alive().to_vec();
        let names = &self.0.filter_nodes;
        asked.retain(|member| names.is_empty() || names.iter().any(|name| name == member.name()));
        for (key, pattern) in &self.0.filter_tags {
            let refused =
                |reason| Error::Refused(format!("pattern '{pattern}' for the tag '{key}': {reason}"));
            let pattern = re2::compile(pattern).map_err(refused)?;
            asked.retain(|member| pattern.is_match(member.tag(key).unwrap_or_default()));
        }

        self.0.request_ack = true;
        let names = asked.iter().map(|member| member.name().to_owned());
        Ok((self.0, names.collect()))
    }
}

impl<S: Into<String>> From<S> for Question {
    fn from(name: S) -> Question {
        Question::new(name)
    }
}

/// An answer to a query.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Answer {
    /// The name of the member that answered.
    pub from: String,
    /// The payload of the answer.
    pub payload: Vec<u8>,
}

/// The stream of answers to a query. It ends when all live members that were asked have answered, or the query times
/// out.
#[derive(Debug)]
pub struct Answers {
    updates: QueryReplies,
    /// The members that have not answered yet.
    silent: BTreeMap<String, NoAnswer>,
    /// The members that have acknowledged the question or answered it.
    reached: BTreeSet<String>,
    has_ended: bool,
}

impl Answers {
    /// Creates the answers. `asked` are the members that should answer. If it is empty, members that this
    /// member does not know yet may still answer.
    pub(super) fn new(updates: QueryReplies, asked: BTreeSet<String>) -> Answers {
        Answers {
            updates,
            silent: asked.into_iter().map(|name| (name, NoAnswer::Silent)).collect(),
            reached: BTreeSet::new(),
            has_ended: false,
        }
    }

    /// Waits for the next answer. Returns `None` once all members have answered or the query has timed out.
    ///
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Option<Answer> {
        poll_fn(|cx| self.poll(cx)).await
    }

    /// The members that have acknowledged or answered the query so far.
    pub fn reached(&self) -> impl Iterator<Item = &str> {
        self.reached.iter().map(String::as_str)
    }

    /// The live members that were asked and have not answered so far.
    pub fn silent(&self) -> impl Iterator<Item = &str> {
        self.silent.keys().map(String::as_str)
    }

    /// The members of [`Answers::silent`], each with the reason that it has given so far.
    pub fn reasons(&self) -> impl Iterator<Item = (&str, NoAnswer)> {
        self.silent.iter().map(|(name, reason)| (name.as_str(), *reason))
    }

    /// The number of answers that were dropped since the last call, because 4,096 unread answers were already buffered.
    pub fn take_lost(&self) -> u64 {
        self.updates.take_lost()
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Answer>> {
        while !self.has_ended {
            match ready!(self.updates.poll_recv(cx)) {
                Some(QueryReply::Ack { from }) => {
                    self.reached.insert(from);
                }
                Some(QueryReply::Response { from, payload }) => {
                    self.reached.insert(from.clone());
                    self.has_ended = self.silent.remove(&from).is_some() && self.silent.is_empty();
                    return Poll::Ready(Some(Answer { from, payload }));
                }
                Some(QueryReply::Status(status)) => {
                    self.silent
                        .entry(status.from)
                        .and_modify(|reason| *reason = status.reason);
                }
                None => self.has_ended = true,
            }
        }
        Poll::Ready(None)
    }
}

impl Stream for Answers {
    type Item = Answer;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Answer>> {
        self.poll(cx)
    }
}
