//! The body of an HTTP response: complete, or streamed in chunks.

use std::pin::Pin;
use std::task::{Context, Poll};

use hyper::body::{Bytes, Frame, SizeHint};
use tokio::sync::mpsc;

/// The body of a response.
#[derive(Debug)]
pub(super) enum Body {
    /// The whole body; `None` once it is sent.
    Whole(Option<Bytes>),
    /// Chunks from a channel, until its sender is dropped.
    Chunks(mpsc::Receiver<Bytes>),
}

impl Body {
    /// A complete body.
    pub(super) fn whole(content: impl Into<Bytes>) -> Body {
        Body::Whole(Some(content.into()))
    }

    /// True if the body goes on until the client closes the connection.
    pub(super) fn is_stream(&self) -> bool {
        matches!(self, Body::Chunks(_))
    }

    /// A streamed body, and the channel for its chunks. The channel holds one chunk, so the sender waits for a slow
    /// client.
    pub(super) fn chunks() -> (mpsc::Sender<Bytes>, Body) {
        let (sender, receiver) = mpsc::channel(1);
        (sender, Body::Chunks(receiver))
    }
}

impl hyper::body::Body for Body {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        match self.get_mut() {
            Body::Whole(content) => Poll::Ready(content.take().map(|all| Ok(Frame::data(all)))),
            Body::Chunks(chunks) => chunks
                .poll_recv(context)
                .map(|chunk| chunk.map(|chunk| Ok(Frame::data(chunk)))),
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Body::Whole(None))
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Body::Whole(content) => SizeHint::with_exact(content.as_ref().map_or(0, |all| all.len() as u64)),
            Body::Chunks(_) => SizeHint::default(),
        }
    }
}
