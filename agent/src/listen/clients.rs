//! Accepts the clients of a port, and serves each client in its own task.

use std::io;
use std::rc::Rc;

use tokio::task::JoinSet;
use tokio::time::sleep;

use super::{Connection, Listener, Slot, Slots};
use fyrd_runtime::driver::ACCEPT_ERROR_BACKOFF;
use fyrd_runtime::panics::isolate_task;

/// Serves each client that gets a slot in its own task, and refuses the other clients. `log` reports clients
/// that could not be accepted, and `what` names a connection after a panic. Dropping the future closes all
/// connections. Call this within a `LocalRuntime`.
pub(crate) async fn serve<S, R>(
    what: &'static str,
    listener: &Listener,
    slots: &Rc<Slots>,
    log: fn(io::Error),
    serve: impl Fn(Connection, Slot) -> S,
    refuse: impl Fn(Connection) -> R,
) where
    S: Future<Output = ()> + 'static,
    R: Future<Output = ()> + 'static,
{
    let mut clients = JoinSet::new();
    loop {
        let accepted = listener.accept().await;
        while clients.try_join_next().is_some() {}
        match accepted {
            Ok(connection) => match slots.take().await {
                Some(slot) => {
                    // The slot is marked here and not in the client's task, because that task may start only
                    // after the next client has looked for an idle client.
                    slot.set_idle(true);
                    clients.spawn_local(isolate_task(what, serve(connection, slot)));
                    continue;
                }
                None => {
                    clients.spawn_local(isolate_task(what, refuse(connection)));
                }
            },
            Err(error) => log(error),
        }
        // The pause keeps a client that retries at once from occupying the agent.
        sleep(ACCEPT_ERROR_BACKOFF).await;
    }
}
