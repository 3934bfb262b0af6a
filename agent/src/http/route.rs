//! Maps the path of a request to its answer.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::http::uri::Authority;
use hyper::{Method, Request, Response, StatusCode, Uri};
use serde_json::json;
use tokio::sync::watch;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};
use tracing::warn;

use super::auth::{Auth, Refusal};
use super::body::Body;
use super::events::{self, EventSelection};
use super::feed::{Feed, Position};
use super::members::{self, Filter, MemberList, ScrapePort};
use super::params::Params;
use super::{Backend, metrics, page, states, text_format};
use crate::events::source::View;
use crate::status::Status;
use fyrd_core::duration;
use fyrd_runtime::log_throttle::LogThrottle;
use fyrd_runtime::members::owner::{Candidate, Quorum, owner};

/// The maximum time that a client may wait for a change of the list of members.
const HTTP_WAIT_MAX: Duration = Duration::from_secs(300);

/// The default time that a client waits for a change. It is shorter than the limit of proxies, which is 60 s
/// in nginx, and 50 s in Debian's configuration of HAProxy.
const DEFAULT_WAIT: Duration = Duration::from_secs(45);

/// The header that lists the reasons why the member list may be incomplete.
const WARNINGS_HEADER: HeaderName = HeaderName::from_static("fyrd-doubt");

/// The state that all requests share.
pub(super) struct Shared<B> {
    pub(super) backend: B,
    pub(super) auth: watch::Sender<Auth>,
    pub(super) feed: Rc<Feed>,
    /// Limits the number of event streams and of requests that wait for a change.
    pub(super) waiting: Arc<Semaphore>,
    /// Limits the log's warnings about members that cannot be scrape targets.
    pub(super) warnings: LogThrottle,
}

impl<B> Shared<B> {
    /// Admits one more waiting client, until the permit is dropped.
    fn admit_waiting(&self) -> Result<OwnedSemaphorePermit, Failure> {
        let reason = "too many clients are already waiting for events; try again later";
        let permit = Arc::clone(&self.waiting).try_acquire_owned();
        permit.map_err(|_| Failure(StatusCode::SERVICE_UNAVAILABLE, reason.to_owned()))
    }
}

/// The list of paths, for people who open `/`.
const INDEX: &str = "\
/metrics                   Prometheus metrics (OpenMetrics or text/plain)
/healthz                   liveness: 200 if the agent is responsive
/readyz                    readiness: 200 if this host can take traffic, otherwise 503 with the reason
/v1/self                   status of this agent
/v1/members                member list; filter with name=, status=, role=, tag=KEY=VALUE, ready=true or 0.5;
                           add coordinates with coordinates=true; long-poll with index= and wait=45s;
                           add members that failed before this agent joined with inherited=true
/v1/owner                  the member that owns the job named by key=; tag=KEY=VALUE, role=, quorum=half or majority
/v1/events                 event stream (server-sent events); filter with type=; replay recent events with past=200
/v1/sd/prometheus          Prometheus scrape targets; set port= or port_tag=; filter as in /v1/members
";

type Reply = Result<Response<Body>, Failure>;

/// A failed request: the status and the text of the answer.
struct Failure(StatusCode, String);

impl Failure {
    fn bad_request(error: impl std::fmt::Display) -> Failure {
        Failure(StatusCode::BAD_REQUEST, error.to_string())
    }

    /// The answer while the agent shuts down.
    fn shutting_down() -> Failure {
        Failure(
            StatusCode::SERVICE_UNAVAILABLE,
            "the agent is shutting down".to_owned(),
        )
    }
}

/// Answers a request.
pub(super) async fn answer<B: Backend>(
    request: Request<Incoming>,
    shared: Rc<Shared<B>>,
) -> Result<Response<Body>, !> {
    let admitted = admit(&request, &shared.auth.borrow());
    let reply = match admitted {
        Ok(()) => route(&request, &shared).await,
        Err(problem) => Err(problem),
    };
    let mut response = reply.unwrap_or_else(|Failure(status, text)| {
        let mut response = text_response(format!("{text}\n"));
        *response.status_mut() = status;
        if status == StatusCode::UNAUTHORIZED {
            let bearer = HeaderValue::from_static("Bearer");
            response.headers_mut().insert(header::WWW_AUTHENTICATE, bearer);
        }
        if status == StatusCode::METHOD_NOT_ALLOWED {
            let methods = HeaderValue::from_static("GET, HEAD");
            response.headers_mut().insert(header::ALLOW, methods);
        }
        response
    });

    for (name, value) in [
        (header::CACHE_CONTROL, "no-store"),
        (header::CONTENT_SECURITY_POLICY, "default-src 'none'"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ] {
        // The web UI sets its own policy, and tells the agent's errors from a proxy's by this one.
        let header = response.headers_mut().entry(name);
        header.or_insert(HeaderValue::from_static(value));
    }
    Ok(response)
}

/// The paths without access control. They reveal nothing about the cluster. Load balancers and supervisors request them
/// without a token, under any host name or none, and by default with the method OPTIONS (HAProxy).
const PUBLIC_PATHS: [&str; 3] = ["/", "/healthz", "/readyz"];

/// The path without a trailing slash.
fn path(uri: &Uri) -> &str {
    match uri.path().trim_end_matches('/') {
        "" | "*" => "/",
        path => path,
    }
}

fn admit(request: &Request<Incoming>, auth: &Auth) -> Result<(), Failure> {
    let method = request.method();
    let is_public = PUBLIC_PATHS.contains(&path(request.uri()));
    let reads = method == Method::GET || method == Method::HEAD;
    if !(reads || is_public && method == Method::OPTIONS) {
        return Err(Failure(
            StatusCode::METHOD_NOT_ALLOWED,
            "this API is read-only: use GET or HEAD".to_owned(),
        ));
    }
    if is_public {
        Ok(())
    } else {
        authenticate(request, auth)
    }
}

/// Checks that a client may read the cluster's data.
fn authenticate(request: &Request<Incoming>, auth: &Auth) -> Result<(), Failure> {
    let headers = request.headers();
    let authorization = headers.get(header::AUTHORIZATION).map(HeaderValue::as_bytes);
    let hosts: Vec<_> = headers.get_all(header::HOST).iter().collect();
    let host = match hosts[..] {
        [host] => host.to_str().ok(),
        [] => None,
        _ => return Err(Failure::bad_request("more than one Host header")),
    };
    // A host in the request's first line overrides the header (RFC 9112, 3.2.2).
    let host = request.uri().authority().map(Authority::as_str).or(host);

    auth.admit(authorization, host).map_err(|refusal| match refusal {
        Refusal::Token => Failure(
            StatusCode::UNAUTHORIZED,
            "a token is required: send Authorization: Bearer TOKEN".to_owned(),
        ),
        Refusal::Host(host) => Failure(
            StatusCode::FORBIDDEN,
            format!("the host name {host:?} is not allowed; allow it with -http-host=NAME"),
        ),
    })
}

async fn route<B: Backend>(request: &Request<Incoming>, shared: &Shared<B>) -> Reply {
    let query = request.uri().query().unwrap_or_default();
    let params = |known: &[&str]| Params::parse(query, known).map_err(Failure::bad_request);
    match path(request.uri()) {
        "/" if request.method() == Method::OPTIONS => ready(request, shared).await,
        "/" if page::is_wanted(request.headers()) => Ok(page::response()),
        "/" => Ok(text_response(INDEX)),
        "/metrics" => {
            let totals = shared.backend.totals().await.ok_or_else(Failure::shutting_down)?;
            let sites = shared.backend.sites().await;
            let view = view(shared).await?;
            let text = metrics::text(status(shared).await?, totals, sites, &view.members);
            let text = text.map_err(|_| Failure::shutting_down())?;
            let response = if text_format::is_preferred(request.headers()) {
                response_with_type(text_format::CONTENT_TYPE, text_format::from_open_metrics(&text))
            } else {
                response_with_type(metrics::CONTENT_TYPE, text)
            };
            Ok(with_warnings_header(response, &view))
        }
        // Uses a cheap request, because listing all members is slow in a large cluster.
        "/healthz" => match shared.backend.details(Vec::new()).await {
            Some(_) => Ok(text_response("ok\n")),
            None => Err(Failure::shutting_down()),
        },
        "/readyz" => ready(request, shared).await,
        "/v1/self" => describe_self(shared).await,
        "/v1/members" => {
            let [name, status, role, tag] = members::FILTERS;
            let known = [
                name,
                status,
                role,
                tag,
                "ready",
                "inherited",
                "coordinates",
                "index",
                "wait",
            ];
            list_members(shared, &params(&known)?).await
        }
        "/v1/owner" => owner_of(shared, &params(&["key", "role", "tag", "quorum"])?).await,
        "/v1/sd/prometheus" => {
            let [name, status, role, tag] = members::FILTERS;
            let params = params(&[name, status, role, tag, "port", "port_tag"])?;
            let port = ScrapePort::read(&params).map_err(Failure::bad_request)?;
            let filter = Filter::read(&params)
                .map_err(Failure::bad_request)?
                .alive_by_default();

            let mut view = view(shared).await?;
            // Prometheus keeps its targets if the request fails, and drops targets that a successful answer
            // lacks.
            require_complete_list(&view.warnings)?;
            let members = filter.apply(view.take_with_reachable_addrs());
            if let Some(line) = members::invalid_port_warning(&members, &port)
                && shared.warnings.allows(Instant::now().into_std())
            {
                warn!(target: "agent", "{line}");
            }
            Ok(json_response(&members::targets(&members, &port)))
        }
        "/v1/events" => {
            let params = params(&["type", "past", "last-event-id"])?;
            let last = request.headers().get("last-event-id");
            let last = match last.and_then(|last| last.to_str().ok()) {
                None => params.one("last-event-id").map_err(Failure::bad_request)?,
                last => last,
            };
            let from = last.map(position).transpose()?;
            let wanted = EventSelection::read(params.all("type"));
            let past = events::past(&params).map_err(Failure::bad_request)?;

            let permit = shared.admit_waiting()?;
            let view = view(shared).await?;
            let mut response = Response::new(events::stream(
                &shared.feed,
                shared.backend.ledger(),
                from,
                past,
                wanted,
                permit,
            ));
            set_type(&mut response, "text/event-stream");

            // Without this header, nginx would hold events back until its buffer is full.
            let header = HeaderName::from_static("x-accel-buffering");
            response
                .headers_mut()
                .insert(header, HeaderValue::from_static("no"));
            Ok(with_warnings_header(response, &view))
        }
        path => Err(Failure(
            StatusCode::NOT_FOUND,
            format!("not found: {path:?}; GET / lists the available paths"),
        )),
    }
}

async fn ready<B: Backend>(request: &Request<Incoming>, shared: &Shared<B>) -> Reply {
    let status = status(shared).await?;
    let reasons = status.unready_reasons(authenticate(request, &shared.auth.borrow()).is_ok());
    if reasons.is_empty() {
        return Ok(text_response("ready\n"));
    }
    Err(Failure(
        StatusCode::SERVICE_UNAVAILABLE,
        format!("not ready: {}", reasons.join("; ")),
    ))
}

/// Lists the members. A client that already has the list as of `index` gets its answer after the next change, or when
/// `wait` is over.
async fn list_members<B: Backend>(shared: &Shared<B>, params: &Params<'_>) -> Reply {
    let filter = Filter::read(params).map_err(Failure::bad_request)?;
    let threshold = members::ready_threshold(params).map_err(Failure::bad_request)?;
    let with_coordinates = params.flag("coordinates").map_err(Failure::bad_request)?;
    let with_inherited = params.flag("inherited").map_err(Failure::bad_request)?;
    let known = params
        .one("index")
        .map_err(Failure::bad_request)?
        .map(position)
        .transpose()?;
    let wait = match params.one("wait").map_err(Failure::bad_request)? {
        None => DEFAULT_WAIT,
        Some(text) => {
            let nanos = duration::parse(text)
                .ok()
                .and_then(|nanos| u64::try_from(nanos).ok());
            let wait = nanos.map(Duration::from_nanos).ok_or_else(|| {
                Failure::bad_request(format!(
                    "parameter \"wait\" is {text:?}, must be a duration such as 30s"
                ))
            })?;
            wait.min(HTTP_WAIT_MAX)
        }
    };

    if let Some(known) = known {
        wait_for_change(shared, known, wait).await?;
    }

    // The index is read before the members, so a change in between is reported twice rather than missed.
    let index = shared.feed.members_end().to_string();
    let mut view = view(shared).await?;
    if with_inherited {
        view.members.extend(shared.backend.inherited_failures().await);
    }
    let mut members = filter.apply(std::mem::take(&mut view.members));
    if let Some(threshold) = threshold {
        members::keep_ready(&mut members, threshold);
    }

    let names = members.iter().map(|member| Arc::clone(&member.name)).collect();
    let details = shared
        .backend
        .details(names)
        .await
        .ok_or_else(Failure::shutting_down)?;
    let unready = |name: &str| shared.feed.unready_since.since(name);
    let members = members::detailed(&members, &details, unready, with_coordinates);
    let response = json_response(&MemberList { index, members });
    Ok(with_warnings_header(response, &view))
}

/// The member that owns a job, and whether that is this node.
async fn owner_of<B: Backend>(shared: &Shared<B>, params: &Params<'_>) -> Reply {
    let key = params.one("key").map_err(Failure::bad_request)?;
    let key = key.ok_or_else(|| Failure::bad_request("parameter \"key\" is missing: it names the job"))?;
    let quorum = params
        .one("quorum")
        .map_err(Failure::bad_request)?
        .unwrap_or_default();
    let quorum = Quorum::parse(quorum).ok_or_else(|| {
        Failure::bad_request(format!(
            "parameter \"quorum\" is {quorum:?}, must be half or majority"
        ))
    })?;
    let filter = Filter::read(params).map_err(Failure::bad_request)?;

    let mut view = view(shared).await?;
    require_complete_list(&view.owner_warnings)?;

    let members = filter.apply(std::mem::take(&mut view.members));
    let inherited = filter.apply(shared.backend.inherited_failures().await);
    let counted = members.iter().chain(&inherited);
    let candidates: Vec<_> = counted.map(|member| Candidate::from(&**member)).collect();

    let name = owner(key, &candidates, quorum).map_err(|reason| {
        let reason = reason.explain(inherited.iter().map(|member| &*member.name));
        Failure(
            StatusCode::SERVICE_UNAVAILABLE,
            format!("there is no owner: {reason}"),
        )
    })?;
    Ok(json_response(
        &json!({"owner": name, "self": *name == *view.local_name}),
    ))
}

/// Fails if the member list may be incomplete. Clients that would act on a wrong list get this error instead.
fn require_complete_list(warnings: &[String]) -> Result<(), Failure> {
    if warnings.is_empty() {
        return Ok(());
    }
    let reasons = warnings.join("; ");
    Err(Failure(
        StatusCode::SERVICE_UNAVAILABLE,
        format!("the member list may be incomplete: {reasons}"),
    ))
}

async fn wait_for_change<B: Backend>(
    shared: &Shared<B>,
    known: Position,
    wait: Duration,
) -> Result<(), Failure> {
    let mut last_number = shared.feed.subscribe();
    if shared.feed.members_end() != known {
        return Ok(());
    }

    let _permit = shared.admit_waiting()?;
    let deadline = Instant::now() + wait;
    while shared.feed.members_end() == known {
        match timeout_at(deadline, last_number.changed()).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return Err(Failure::shutting_down()),
            Err(_) => break,
        }
    }
    Ok(())
}

fn position(text: &str) -> Result<Position, Failure> {
    Position::parse(text).ok_or_else(|| {
        Failure::bad_request(format!(
            "{text:?} is not a valid event position; use one that this agent returned"
        ))
    })
}

async fn describe_self<B: Backend>(shared: &Shared<B>) -> Reply {
    let status = status(shared).await?;
    let view = view(shared).await?;
    let stats = &status.node.stats;
    let me = view.members.iter().find(|member| *member.name == *status.name);
    let mut object = json!({
        "member": me.map(|member| members::json(member)),
        "version": env!("CARGO_PKG_VERSION"),
        "profile": status.profile,
        "encryption": states::keys(&status),
        "encryption_warning": status.encryption_warning,
        "uptime_seconds": status.uptime.as_secs(),
        "members": view.members.len(),
        "inherited_failures": shared.backend.inherited_failures().await.len(),
        "position": members::position(&view.members, &status.name),
        "health_score": stats.health_score,
        "isolated": stats.isolated,
        "reachability": states::reachability(&status),
        "doubts": view.warnings,
        "accused": stats.accused,
        "templates": states::templates(&status),
        "handlers": states::handlers(&status),
        "snapshot": states::snapshot(&status),
        "ready": status.is_ready(),
        "checks": states::checks(&status),
    });

    if let Some(sites) = shared.backend.sites().await {
        object["sites"] = states::sites(&sites);
    }
    Ok(with_warnings_header(json_response(&object), &view))
}

async fn status<B: Backend>(shared: &Shared<B>) -> Result<Status, Failure> {
    shared.backend.status().await.ok_or_else(Failure::shutting_down)
}

async fn view<B: Backend>(shared: &Shared<B>) -> Result<View, Failure> {
    shared.backend.view(None).await.ok_or_else(Failure::shutting_down)
}

/// Adds the header with the reasons why the member list may be incomplete.
fn with_warnings_header(mut response: Response<Body>, view: &View) -> Response<Body> {
    if view.warnings.is_empty() {
        return response;
    }
    // A reason may contain a member's name, and names may contain any character.
    let reasons = view.warnings.join("; ").replace(char::is_control, " ");
    if let Ok(reasons) = HeaderValue::from_bytes(reasons.as_bytes()) {
        response.headers_mut().insert(WARNINGS_HEADER, reasons);
    }
    response
}

fn text_response(text: impl Into<String>) -> Response<Body> {
    response_with_type("text/plain; charset=utf-8", text.into())
}

fn json_response(value: &impl serde::Serialize) -> Response<Body> {
    // This cannot fail, because all keys are text.
    let text = serde_json::to_string(value).unwrap_or_default();
    response_with_type("application/json", text + "\n")
}

fn response_with_type(kind: &'static str, text: String) -> Response<Body> {
    let mut response = Response::new(Body::whole(text));
    set_type(&mut response, kind);
    response
}

fn set_type(response: &mut Response<Body>, kind: &'static str) {
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
}
