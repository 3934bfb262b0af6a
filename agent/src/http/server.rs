//! The HTTP server: accepts a limited number of connections and sets their deadlines.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::AsyncWriteExt;
use tokio::sync::{Semaphore, watch};
use tokio::task::spawn_local;
use tokio::time::timeout;
use tokio_io_timeout::TimeoutStream;
use tracing::{debug, error, warn};

use super::Backend;
use super::auth::Auth;
use super::events::HTTP_WRITE_TIMEOUT;
use super::feed::Feed;
use super::route::{self, Shared};
use crate::listen::{self, Connection, Listener, Slot, Slots};
use fyrd_core::serf::MemberEventKind;
use fyrd_runtime::clock;
use fyrd_runtime::driver::ACCEPT_ERROR_BACKOFF;
use fyrd_runtime::log_throttle::LogThrottle;
use fyrd_runtime::panics::supervise;

/// The maximum number of concurrent HTTP connections. Each costs some 20 KiB of buffers, and scrapers and load
/// balancers need only a few.
const HTTP_CONNECTIONS_MAX: usize = 128;

/// The maximum number of HTTP clients that wait for events or for a change of the member list. The remaining
/// connections stay free for plain requests.
const HTTP_WAITING_MAX: usize = 64;

/// The time within which a client must send the head of a request, and the maximum pause between two requests.
const HTTP_HEADERS_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of header lines in a request. Browsers send about 20.
const HTTP_HEADERS_MAX: usize = 64;

/// The maximum size of a request's head.
const HTTP_HEAD_BYTES: usize = 16 * 1024;

/// The interval at which the log repeats that members cannot be scrape targets.
const WARNING_INTERVAL: Duration = Duration::from_secs(300);

/// The answer to a client while all connections are taken.
const TOO_MANY_CLIENTS_RESPONSE: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\nContent-Type: text/plain; charset=utf-8\r\n\
    Content-Security-Policy: default-src 'none'\r\n\
    Content-Length: 49\r\nRetry-After: 5\r\nConnection: close\r\n\r\n\
    too many clients are connected; try again later.\n";

/// Serves clients until the caller drops the future, which closes all connections. Call it within a `LocalRuntime`.
pub async fn serve<B: Backend>(listener: Listener, backend: B, auth: watch::Sender<Auth>) {
    let feed = Rc::new(Feed::new());
    if let Some(events) = backend.events().await {
        // The feed has missed the joins so far, and must not take a later update for the start of a drain.
        let members = backend.view(None).await.unwrap_or_default().members;
        feed.unready_since
            .record(MemberEventKind::Join, &members, clock::now());
        spawn_local(supervise("the HTTP event feed", Rc::clone(&feed).run(events)));
    }

    let shared = Rc::new(Shared {
        backend,
        auth,
        feed,
        waiting: Arc::new(Semaphore::new(HTTP_WAITING_MAX)),
        warnings: LogThrottle::new(WARNING_INTERVAL),
    });

    let log = |line: &str| warn!(target: "agent.http", "{line}");
    let slots = Slots::new(HTTP_CONNECTIONS_MAX, "HTTP client", "", log);
    let log = |error| error!(target: "agent.http", "Failed to accept client: {error}");
    let serve = |connection, slot| serve_client(connection, slot, Rc::clone(&shared));
    listen::serve("an HTTP connection", &listener, &slots, log, serve, refuse).await;
}

/// Tells a client that all connections are taken. A new connection's buffer has room for the text, so this does not
/// wait for the client.
async fn refuse(mut connection: Connection) {
    debug!(target: "agent.http", "Refused client: {}", connection.peer);
    let _ = timeout(
        ACCEPT_ERROR_BACKOFF,
        connection.writer.write_all(TOO_MANY_CLIENTS_RESPONSE),
    )
    .await;
}

/// Serves a client. Between two requests, a new client may take its slot.
async fn serve_client<B: Backend>(connection: Connection, slot: Slot, shared: Rc<Shared<B>>) {
    let peer = connection.peer;
    let mut auth = shared.auth.subscribe();
    let mut stream = TimeoutStream::new(tokio::io::join(connection.reader, connection.writer));
    stream.set_write_timeout(Some(HTTP_WRITE_TIMEOUT));

    let service = service_fn(|request| async {
        slot.set_idle(false);
        let response = route::answer(request, Rc::clone(&shared)).await;
        // A streamed body still runs after this function has returned the response.
        let is_streaming = matches!(&response, Ok(response) if response.body().is_stream());
        slot.set_idle(!is_streaming);
        response
    });

    let serving = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HTTP_HEADERS_TIMEOUT)
        .max_headers(HTTP_HEADERS_MAX)
        .max_buf_size(HTTP_HEAD_BYTES)
        .serve_connection(TokioIo::new(Box::pin(stream)), service);
    tokio::select! {
        served = serving => {
            if let Err(error) = served {
                debug!(target: "agent.http", "Client {peer}: {error}");
            }
        }
        () = slot.evicted() => {}
        // An event stream must not outlast the token that opened it.
        _ = auth.changed() => {}
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_too_many_clients_response_has_the_correct_content_length() {
        let text = std::str::from_utf8(super::TOO_MANY_CLIENTS_RESPONSE).unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        assert!(
            head.contains(&format!("Content-Length: {}", body.len())),
            "{}",
            body.len()
        );
    }
}
