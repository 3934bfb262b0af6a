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

use crate::listen::LossCounter;
use crate::listen::Writer;
use crate::rpc::codec::encode_into;
use crate::rpc::types::ResponseHeader;
use fyrd_runtime::problem::Problem;

/// The size at which buffered answers are flushed. Short answers are buffered and sent together if the client's next
/// requests have already arrived.
const RPC_ANSWER_BUFFER_BYTES: usize = 32 << 10;

/// How long a buffered answer waits for the next answer.
const RPC_ANSWER_FLUSH_DELAY: Duration = Duration::from_millis(1);

/// The size up to which waiting records of a subscription are sent together.
const RPC_RECORD_BATCH_BYTES: usize = 4 << 10;

/// The time that an answer may wait for an RPC client that does not read.
pub(super) const RPC_WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The interval at which lost records are counted while the client does not read.
const RPC_LOSS_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The sending side. Clones write to the same connection, in the order of their calls.
#[derive(Clone)]
pub(super) struct Outbox {
    sending: Rc<Mutex<BufferedWriter>>,
}

struct BufferedWriter {
    writer: Writer,
    /// The buffered answers, which are sent together with the next message. They have no secrets.
    buffered: Vec<u8>,
}

impl Outbox {
    pub(super) fn new(writer: Writer) -> Outbox {
        Outbox {
            sending: Rc::new(Mutex::new(BufferedWriter {
                writer,
                buffered: Vec::new(),
            })),
        }
    }

    /// Buffers an answer without secrets until the next message or [`Outbox::flush`]. When a client pipelines requests,
    /// a packet for each answer would dominate the cost.
    pub(super) async fn buffer(
        &self,
        seq: u64,
        error: &str,
        body: Option<&impl Serialize>,
    ) -> Result<(), Problem> {
        let mut sending = self.sending.lock().await;
        append(seq, error, body, &mut sending.buffered)?;
        if sending.buffered.len() >= RPC_ANSWER_BUFFER_BYTES {
            sending.flush().await?;
        }
        Ok(())
    }

    /// True if an answer is buffered.
    pub(super) fn has_buffered(&self) -> bool {
        // While the outbox is locked, another task is sending, and the buffered answers go with its message.
        self.sending
            .try_lock()
            .is_ok_and(|sending| !sending.buffered.is_empty())
    }

    /// Waits for `next`. If that takes long, the buffered answers are sent meanwhile.
    pub(super) async fn flush_if_slow<T>(&self, next: impl Future<Output = T>) -> Result<T, Problem> {
        if !self.has_buffered() {
            return Ok(next.await);
        }
        let mut next = pin!(next);
        if let Ok(next) = timeout(RPC_ANSWER_FLUSH_DELAY, &mut next).await {
            return Ok(next);
        }
        self.flush().await?;
        Ok(next.await)
    }

    /// Sends the buffered answers.
    pub(super) async fn flush(&self) -> Result<(), Problem> {
        if self.has_buffered() {
            self.sending.lock().await.flush().await?;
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

    /// Sends an answer from [`encode_body`]. It has no secrets, so it is not zeroized, which would dominate the cost.
    pub(super) async fn answer_encoded(&self, seq: u64, body: &[u8]) -> Result<(), Problem> {
        let mut bytes = Vec::with_capacity(32 + body.len());
        append(seq, "", None::<&()>, &mut bytes)?;
        bytes.extend_from_slice(body);
        self.write(&bytes).await
    }

    async fn write(&self, bytes: &[u8]) -> Result<(), Problem> {
        self.sending.lock().await.write(bytes).await
    }

    /// Sends records. There is no timeout for a client that does not read, because only its own subscriptions wait.
    /// Meanwhile, the records that `lost` reports are added to `loss`.
    ///
    /// Not cancel safe unless the connection ends: after a partial record, the client could not read the rest.
    pub(super) async fn send(
        &self,
        records: RecordBatch,
        lost: impl Fn() -> u64,
        loss: &LossCounter,
    ) -> Result<(), Problem> {
        let mut sending = pin!(async {
            let mut sending = self.sending.lock().await;
            let all = sending.prepend_buffered(&records.bytes);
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
                () = sleep(RPC_LOSS_CHECK_INTERVAL) => loss.add(lost()),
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
    pub async fn acknowledge(&self, result: Result<(), Problem>) -> Result<(), Problem> {
        self.send(&error_text(result), None::<&()>).await
    }

    /// Like [`Reply::acknowledge`], but buffers the answer briefly. If the client's next request has already arrived,
    /// both answers are sent together.
    pub async fn acknowledge_buffered(&self, result: Result<(), Problem>) -> Result<(), Problem> {
        self.outbox
            .buffer(self.seq, &error_text(result), None::<&()>)
            .await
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
fn error_text(result: Result<(), Problem>) -> String {
    result.err().map_or_default(|problem| problem.to_string())
}

/// Records of one subscription that are sent together.
pub(super) struct RecordBatch {
    bytes: Zeroizing<Vec<u8>>,
}

impl RecordBatch {
    /// Encodes an item together with the items queued behind it, up to a size limit. In a burst, a write for each
    /// record would dominate the cost on both sides.
    pub(super) fn gather<T, R: Serialize>(
        seq: u64,
        first: T,
        mut more: impl FnMut() -> Option<T>,
        mut record: impl FnMut(T) -> R,
    ) -> Result<RecordBatch, Problem> {
        let mut bytes = encode(seq, "", Some(&record(first)))?;
        while bytes.len() < RPC_RECORD_BATCH_BYTES
            && let Some(item) = more()
        {
            append(seq, "", Some(&record(item)), &mut bytes)?;
        }
        Ok(RecordBatch { bytes })
    }
}

impl BufferedWriter {
    async fn flush(&mut self) -> Result<(), Problem> {
        let buffered = std::mem::take(&mut self.buffered);
        self.write(&buffered).await
    }

    async fn write(&mut self, bytes: &[u8]) -> Result<(), Problem> {
        let all = self.prepend_buffered(bytes);
        write_with_stall_timeout(
            &mut self.writer,
            all.as_ref().map_or(bytes, |all| all),
            RPC_WRITE_TIMEOUT,
        )
        .await
    }

    /// Takes the buffered answers, and appends `bytes`. `None` if nothing is buffered.
    fn prepend_buffered(&mut self, bytes: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
        let buffered = std::mem::take(&mut self.buffered);
        (!buffered.is_empty()).then(|| Zeroizing::new([&buffered, bytes].concat()))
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
pub(super) async fn write_with_stall_timeout(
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
    struct RecordingWriter(Rc<RefCell<Vec<Vec<u8>>>>);

    impl AsyncWrite for RecordingWriter {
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
    async fn queued_records_are_batched_in_order_up_to_a_size_limit() {
        let writes = RecordingWriter::default();
        let outbox = Outbox::new(Box::new(writes.clone()));
        let loss = LossCounter::new("lost".to_owned());
        let record = |number: u32| number;
        let expected = |numbers: std::ops::Range<u32>| {
            let each = numbers.map(|number| encode(7, "", Some(&number)).unwrap().to_vec());
            each.collect::<Vec<_>>().concat()
        };

        let mut waiting = 1..3;
        outbox.buffer(6, "", None::<&()>).await.unwrap();
        let records = RecordBatch::gather(7, 0, || waiting.next(), record).unwrap();
        outbox.send(records, || 0, &loss).await.unwrap();
        let buffered = encode(6, "", None::<&()>).unwrap().to_vec();
        assert_eq!(writes.0.take(), [[buffered, expected(0..3)].concat()]);

        let mut waiting = 1_u32..;
        let records = RecordBatch::gather(7, 0, || waiting.next(), record).unwrap();
        outbox.send(records, || 0, &loss).await.unwrap();
        assert_eq!(
            writes.0.take(),
            [expected(0..waiting.start)],
            "what was taken is sent"
        );
        let one = expected(1..2).len();
        let together = expected(0..waiting.start).len();
        let max = RPC_RECORD_BATCH_BYTES + one + 4;
        assert!((RPC_RECORD_BATCH_BYTES..max).contains(&together), "{together}");
    }

    #[tokio::test]
    async fn buffered_answers_are_sent_in_order_with_the_next_message() {
        let writes = RecordingWriter::default();
        let outbox = Outbox::new(Box::new(writes.clone()));
        let answer = |seq| encode(seq, "", None::<&()>).unwrap().to_vec();
        let body = b"\x80".to_vec();

        for seq in 1..=3 {
            outbox.buffer(seq, "", None::<&()>).await.unwrap();
        }
        assert!(outbox.has_buffered() && writes.0.borrow().is_empty());

        outbox.answer_encoded(4, &body).await.unwrap();
        let together = [answer(1), answer(2), answer(3), answer(4), body].concat();
        assert_eq!(writes.0.take(), [together]);
        outbox.flush().await.unwrap();
        assert!(!outbox.has_buffered() && writes.0.borrow().is_empty());

        outbox.buffer(5, "", None::<&()>).await.unwrap();
        outbox.close().await;
        assert_eq!(writes.0.take(), [answer(5)]);

        for _ in 0..10_000 {
            outbox.buffer(6, "", None::<&()>).await.unwrap();
        }
        let longest = writes.0.borrow().iter().map(Vec::len).max();
        let limit = RPC_ANSWER_BUFFER_BYTES + answer(6).len();
        assert!(longest.is_some_and(|longest| longest < limit), "{longest:?}");
    }
}
