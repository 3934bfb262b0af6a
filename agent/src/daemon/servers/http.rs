//! The agent's HTTP port, and the data that its clients can read.

use std::path::Path;
use std::rc::Rc;

use tokio::sync::watch;
use tokio::task::spawn_local;
use tracing::info;
use zeroize::Zeroizing;

use crate::daemon::config::options::Options;
use crate::daemon::config::secret_files;
use crate::daemon::{Agent, telemetry};
use crate::http::{self, Auth, Totals};
use crate::listen::Listener;
use crate::results::Ledger;
use crate::rpc::dial::UNIX_PREFIX;
use crate::status::Status;
use fyrd_runtime::address;
use fyrd_runtime::blocking;
use fyrd_runtime::members::sites::Sites;
use fyrd_runtime::panics::supervise;
use fyrd_runtime::problem::Problem;

/// The address of the HTTP port, with the rules for admitting clients.
#[derive(Debug)]
pub struct HttpConfig {
    addr: String,
    access_control: Auth,
}

impl HttpConfig {
    /// Reads the options for HTTP. `None` if HTTP is off.
    pub fn from_options(options: &Options) -> Result<Option<HttpConfig>, Problem> {
        let addr = &options.http_addr;
        if addr.is_empty() {
            return Ok(None);
        }
        let file = &options.http_token_file;
        let token = (!file.is_empty())
            .then(|| secret_files::read_token(file))
            .transpose()?;
        Ok(Some(HttpConfig {
            addr: addr.clone(),
            access_control: Auth::new(token, options.http_hosts.clone()),
        }))
    }

    /// A warning if other hosts can reach the HTTP server without a token.
    pub fn exposure_warning(&self) -> Option<String> {
        let open = !self.access_control.has_token() && !http::is_local(&self.addr);
        open.then(|| {
            format!(
                "Warning: anyone who can reach {} can read members, tags and events; set \
                 -http-token-file=PATH to require a token",
                self.addr
            )
        })
    }

    /// Opens the HTTP port.
    pub async fn listen(self) -> Result<HttpListener, Problem> {
        let HttpConfig { addr, access_control } = self;
        let listener = match addr.strip_prefix(UNIX_PREFIX) {
            Some(path) => Listener::unix(path)?,
            None => {
                let addr = address::parse(&addr, None).map_err(|problem| problem.about("listen tcp"))?;
                Listener::tcp(addr).await.map_err(|error| {
                    error.explain("This port is in use. Choose a different one with -http-addr=IP:PORT.")
                })?
            }
        };
        info!(target: "agent", "Serving HTTP on {addr}");
        Ok(HttpListener {
            listener,
            access_control,
        })
    }
}

/// The bound socket of the HTTP server, before it starts to answer requests.
pub struct HttpListener {
    listener: Listener,
    access_control: Auth,
}

impl HttpListener {
    /// Starts to answer requests with the data of this agent. Returns the token, if there is one.
    pub fn serve(self, agent: &Agent) -> Option<HttpToken> {
        let auth = watch::Sender::new(self.access_control);
        spawn_local(supervise(
            "the HTTP server",
            http::serve(self.listener, agent.clone(), auth.clone()),
        ));
        let file = agent.0.options.borrow().http_token_file.clone();
        (!file.is_empty()).then_some(HttpToken { file, auth })
    }
}

/// The token of a running HTTP server. A reload can replace it, but never remove it.
#[derive(Debug)]
pub struct HttpToken {
    file: String,
    auth: watch::Sender<Auth>,
}

impl HttpToken {
    /// Reads the token's file again. `None` if it has no valid token, of which the reload's dry run warns; if it is a
    /// pipe, which cannot be read twice; or if the new `options` no longer name it, which takes a restart.
    pub async fn reread(&self, options: &Options) -> Option<Zeroizing<String>> {
        if options.http_token_file != self.file {
            return None;
        }
        let file = self.file.clone();
        let read = blocking::run(move || {
            let is_file = Path::new(&file).is_file();
            is_file.then(|| secret_files::read_token(&file).ok()).flatten()
        });
        read.await.ok()?
    }

    /// Requires this token from now on. If it is a new one, closes all connections and returns true.
    pub fn replace(&self, token: Zeroizing<String>) -> bool {
        self.auth.send_if_modified(|auth| auth.replace_token(token))
    }
}

impl http::Backend for Agent {
    async fn status(&self) -> Option<Status> {
        Some(self.0.status(self.0.driver.status().await.ok()?))
    }

    async fn totals(&self) -> Option<Totals> {
        telemetry::fetch(&self.0.telemetry, &self.0.driver).await.ok()?;
        Some(Totals {
            memory: telemetry::memory_usage(),
            ..self.0.telemetry.totals()
        })
    }

    async fn sites(&self) -> Option<Sites> {
        Agent::sites(self).await
    }

    fn ledger(&self) -> Rc<Ledger> {
        Rc::clone(self.0.handlers.ledger())
    }
}
