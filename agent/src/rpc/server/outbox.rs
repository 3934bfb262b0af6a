//! The sending side of a connection. All requests and subscriptions of the client share it.

use std::fmt::Display;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use serde::Serialize;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use zeroize::Zeroizing;

use crate::listen::Loss;
use crate::listen::Writer;
use crate::rpc::codec::encode_into;
use crate::rpc::types::ResponseHeader;
use fyrd_runtime::problem::Problem;

/// The size from which held answers are sent. Short answers are held and sent together if the client's next requests
/// have already arrived.
const RPC_ANSWERS_HELD: usize = 4 << 10;

/// The time that a held answer waits for the next answer.
const RPC_ANSWER_HOLD: Duration = Duration::from_millis(1);

/// The size up to which waiting records of a subscription are sent together.
const RPC_RECORDS_TOGETHER: usize = 4 << 10;

/// The time that an answer may wait for an RPC client that does not read.
pub(super) const RPC_WRITE: Duration = Duration::from_secs(10);

/// The interval at which lost records are counted while the client does not read.
const RPC_LOSS_CHECK: Duration = Duration::from_secs(1);

/// The sending side. Clones write to the same connection, in the order of their calls.
#[derive(Clone)]
pub(super) struct Outbox {
    sending: Rc<Mutex<Sending>>,
}

struct Sending {
    writer: Writer,
    /// The held answers, which are sent together with the next message.
    held: Zeroizing<Vec<u8>>,
}

impl Outbox {
    pub(super) fn new(writer: Writer) -> Outbox {
        Outbox {
            sending: Rc::new(Mutex::new(Sending {
                writer,
                held: Zeroizing::default(),
            })),
        }
    }

    /// Holds an answer without a body until the next message or [`Outbox::flush`]. When a client sends many requests at
    /// once, a packet for each answer would cost more than everything else.
    pub(super) async fn hold(&self, seq: u64, error: &str) -> Result<(), Problem> {
        let bytes = encode(seq, error, None::<&()>)?;
        let mut sending = self.sending.lock().await;
        sending.held.extend_from_slice(&bytes);
        if sending.held.len() >= RPC_ANSWERS_HELD {
            sending.write(&[]).await?;
        }
        Ok(())
    }

    /// True if an answer is held.
    pub(super) fn holds(&self) -> bool {
        // While the outbox is locked, another task is sending, and the held answers go with its message.
        self.sending
            .try_lock()
            .is_ok_and(|sending| !sending.held.is_empty())
    }

    /// Waits for `next`. If that takes long, the held answers are sent meanwhile.
    pub(super) async fn flush_if_slow<T>(&self, next: impl Future<Output = T>) -> Result<T, Problem> {
        if !self.holds() {
            return Ok(next.await);
        }
        let mut next = pin!(next);
        if let Ok(next) = timeout(RPC_ANSWER_HOLD, &mut next).await {
            return Ok(next);
        }
        self.flush().await?;
        Ok(next.await)
    }

    /// Sends the held answers.
    pub(super) async fn flush(&self) -> Result<(), Problem> {
        if self.holds() {
            self.write(&[]).await?;
        }
        Ok(())
    }

    /// Sends an answer, with header and body in one piece. Fails if the client does not read for a while.
    pub(super) async fn answer(
        &self,
        seq: u64,
        error: &str,
        body: Option<&impl Serialize>,
    ) -> Result<(), Problem> {
        self.write(&encode(seq, error, body)?).await
    }

    /// Sends an answer from [`encode_body`]. It has no secrets, and erasing it would cost more than everything else.
    pub(super) async fn answer_with(&self, seq: u64, body: &[u8]) -> Result<(), Problem> {
        let mut bytes = Vec::with_capacity(32 + body.len());
        append(seq, "", None::<&()>, &mut bytes)?;
        bytes.extend_from_slice(body);
        self.write(&bytes).await
    }

    async fn write(&self, bytes: &[u8]) -> Result<(), Problem> {
        self.sending.lock().await.write(bytes).await
    }

    /// Sends records. There is no time limit for a client that does not read, because only its own subscriptions wait.
    /// Meanwhile, the records that `lost` reports are added to `loss`.
    ///
    /// Not cancel safe unless the connection ends: after a partial record, the client could not read the rest.
    pub(super) async fn send(
        &self,
        records: Records,
        lost: impl Fn() -> u64,
        loss: &Loss,
    ) -> Result<(), Problem> {
        let mut sending = pin!(async {
            let mut sending = self.sending.lock().await;
            let all = sending.behind_held(&records.bytes);
            let written = sending
                .writer
                .write_all(all.as_ref().unwrap_or(&records.bytes))
                .await;
            written.map_err(|error| error.to_string().into())
        });
        loop {
            tokio::select! {
                sent = &mut sending => {
                    loss.add(lost());
                    return sent;
                }
                () = sleep(RPC_LOSS_CHECK) => loss.add(lost()),
            }
        }
    }

    pub(super) async fn close(&self) {
        // An error means that the client has closed the connection already.
        let _ = self.flush().await;
        let _ = self.sending.lock().await.writer.shutdown().await;
    }
}

/// Answers one request, and sends the records of the subscription that the request has opened.
#[derive(Clone)]
pub(super) struct Reply {
    pub outbox: Outbox,
    /// The request's number.
    pub seq: u64,
}

impl Reply {
    /// Answers a request whose answer has no body.
    pub async fn acknowledge(&self, done: Result<(), Problem>) -> Result<(), Problem> {
        self.send(&error_text(done), None::<&()>).await
    }

    /// Like [`Reply::acknowledge`], but holds the answer for a moment. If the client's next request has already
    /// arrived, both answers are sent together.
    pub async fn acknowledge_soon(&self, done: Result<(), Problem>) -> Result<(), Problem> {
        self.outbox.hold(self.seq, &error_text(done)).await
    }

    pub async fn refuse(&self, reason: impl Display) -> Result<(), Problem> {
        self.send(&reason.to_string(), None::<&()>).await
    }

    pub async fn answer(&self, body: &impl Serialize) -> Result<(), Problem> {
        self.send("", Some(body)).await
    }

    pub async fn send(&self, error: &str, body: Option<&impl Serialize>) -> Result<(), Problem> {
        self.outbox.answer(self.seq, error, body).await
    }
}

/// The error text for an answer's header. It is empty for success.
fn error_text(done: Result<(), Problem>) -> String {
    done.err().map_or_else(String::new, |problem| problem.to_string())
}

/// Records of one subscription that are sent together.
pub(super) struct Records {
    bytes: Zeroizing<Vec<u8>>,
}

impl Records {
    /// Encodes an item together with the items that already wait behind it, up to a size limit. In a burst, sending
    /// each record by itself would cost both sides more than everything else.
    pub(super) fn gather<T, R: Serialize>(
        seq: u64,
        first: T,
        mut more: impl FnMut() -> Option<T>,
        mut record: impl FnMut(T) -> R,
    ) -> Result<Records, Problem> {
        let mut bytes = encode(seq, "", Some(&record(first)))?;
        while bytes.len() < RPC_RECORDS_TOGETHER
            && let Some(item) = more()
        {
            append(seq, "", Some(&record(item)), &mut bytes)?;
        }
        Ok(Records { bytes })
    }
}

impl Sending {
    async fn write(&mut self, bytes: &[u8]) -> Result<(), Problem> {
        let all = self.behind_held(bytes);
        write_in_time(&mut self.writer, all.as_ref().map_or(bytes, |all| all), RPC_WRITE).await
    }

    /// Puts the held answers before these bytes, if there are any.
    fn behind_held(&mut self, bytes: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
        let mut all = Some(std::mem::take(&mut self.held)).filter(|held| !held.is_empty())?;
        all.extend_from_slice(bytes);
        Some(all)
    }
}

/// Encodes a body. The body must not contain secrets, because the bytes are not erased.
pub(super) fn encode_body(body: &impl Serialize) -> Result<Vec<u8>, Problem> {
    let mut bytes = Vec::with_capacity(2048);
    encode_into(body, &mut bytes)?;
    Ok(bytes)
}

/// Encodes a message. The bytes may hold keys, so they are erased on drop.
fn encode(seq: u64, error: &str, body: Option<&impl Serialize>) -> Result<Zeroizing<Vec<u8>>, Problem> {
    let mut bytes = Zeroizing::new(Vec::with_capacity(512));
    append(seq, error, body, &mut bytes)?;
    Ok(bytes)
}

fn append(seq: u64, error: &str, body: Option<&impl Serialize>, bytes: &mut Vec<u8>) -> Result<(), Problem> {
    let header = ResponseHeader {
        error: error.to_owned(),
        seq,
    };
    encode_into(&header, bytes)?;
    if let Some(body) = body {
        encode_into(body, bytes)?;
    }
    Ok(())
}

/// Writes all bytes. Fails once the client has read nothing for `limit`. A long answer over a slow link may take longer
/// than that.
pub(super) async fn write_in_time(
    writer: &mut (impl AsyncWrite + Unpin),
    mut bytes: &[u8],
    limit: Duration,
) -> Result<(), Problem> {
    while !bytes.is_empty() {
        match timeout(limit, writer.write(bytes)).await {
            Ok(Ok(0)) => return Err("failed to respond: the connection is closed".into()),
            Ok(Ok(written)) => bytes = bytes.get(written..).unwrap_or_default(),
            Ok(Err(error)) => return Err(format!("failed to respond: {error}").into()),
            Err(_) => {
                let limit = limit.as_secs();
                return Err(format!("failed to respond: the client read nothing for {limit} s").into());
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::io;
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use super::*;

    /// Records the bytes of each write.
    #[derive(Clone, Default)]
    struct Writes(Rc<RefCell<Vec<Vec<u8>>>>);

    impl AsyncWrite for Writes {
        fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
            self.0.borrow_mut().push(bytes.to_vec());
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[tokio::test]
    async fn waiting_records_are_sent_together_in_order_up_to_a_limit() {
        let writes = Writes::default();
        let outbox = Outbox::new(Box::new(writes.clone()));
        let loss = Loss::new("lost".to_owned());
        let record = |number: u32| number;
        let expected = |numbers: std::ops::Range<u32>| {
            let each = numbers.map(|number| encode(7, "", Some(&number)).unwrap().to_vec());
            each.collect::<Vec<_>>().concat()
        };
        let mut waiting = 1..3;
        outbox.hold(6, "").await.unwrap();
        let records = Records::gather(7, 0, || waiting.next(), record).unwrap();
        outbox.send(records, || 0, &loss).await.unwrap();
        let held = encode(6, "", None::<&()>).unwrap().to_vec();
        assert_eq!(writes.0.take(), [[held, expected(0..3)].concat()]);

        let mut waiting = 1_u32..;
        let records = Records::gather(7, 0, || waiting.next(), record).unwrap();
        outbox.send(records, || 0, &loss).await.unwrap();
        assert_eq!(
            writes.0.take(),
            [expected(0..waiting.start)],
            "what was taken is sent"
        );
        let one = expected(1..2).len();
        let together = expected(0..waiting.start).len();
        let most = RPC_RECORDS_TOGETHER + one + 4;
        assert!((RPC_RECORDS_TOGETHER..most).contains(&together), "{together}");
    }

    #[tokio::test]
    async fn held_answers_are_sent_in_order_with_the_next_message() {
        let writes = Writes::default();
        let outbox = Outbox::new(Box::new(writes.clone()));
        let answer = |seq| encode(seq, "", None::<&()>).unwrap().to_vec();
        let body = b"\x80".to_vec();
        for seq in 1..=3 {
            outbox.hold(seq, "").await.unwrap();
        }
        assert!(outbox.holds() && writes.0.borrow().is_empty());
        outbox.answer_with(4, &body).await.unwrap();
        let together = [answer(1), answer(2), answer(3), answer(4), body].concat();
        assert_eq!(writes.0.take(), [together]);
        outbox.flush().await.unwrap();
        assert!(!outbox.holds() && writes.0.borrow().is_empty());
        outbox.hold(5, "").await.unwrap();
        outbox.close().await;
        assert_eq!(writes.0.take(), [answer(5)]);
        for _ in 0..10_000 {
            outbox.hold(6, "").await.unwrap();
        }
        let longest = writes.0.borrow().iter().map(Vec::len).max();
        let limit = RPC_ANSWERS_HELD + answer(6).len();
        assert!(longest.is_some_and(|longest| longest < limit), "{longest:?}");
    }
}
