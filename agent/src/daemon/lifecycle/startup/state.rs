//! Assembles the state that the agent's tasks share.

use std::cell::Cell;
use std::rc::Rc;

use crate::checks::Checks;
use crate::daemon::config::options::limit_to_usize;
use crate::daemon::lifecycle::file_limit;
use crate::daemon::log::console::Console;
use crate::daemon::servers::admin_socket;
use crate::daemon::setup::Setup;
use crate::daemon::tags::OwnTags;
use crate::daemon::{Agent, AgentState, telemetry};
use crate::events::handlers::Handlers;
use crate::listen::Listener;
use crate::rpc::server;
use fyrd_core::endpoint::NatMode;
use fyrd_runtime::clock;
use fyrd_runtime::instance::Instance;
use fyrd_runtime::problem::Problem;

pub(super) fn create_agent(
    setup: &mut Setup,
    instance: &Instance,
    rpc: &Listener,
    has_keys: bool,
    checks: Checks,
    console: &Console,
) -> Result<Agent, Problem> {
    let options = &setup.options;
    let driver = &instance.handle;
    let watch = setup.driver.restored.watch.clone();

    let token = admin_socket::handlers_need_token(options, rpc).then(admin_socket::generate_handlers_token);
    let token = token.transpose()?;
    let handlers = Handlers::new(driver.clone(), setup.node().name.clone(), token.clone());
    handlers.replace_configured(
        std::mem::take(&mut setup.reloadable.handlers),
        setup.reloadable.handler_order,
        setup.reloadable.handler_timeout,
    );

    let endpoint = &setup.driver.endpoint;
    let node = &endpoint.node;
    Ok(Agent(Rc::new(AgentState {
        driver: driver.clone(),
        event_hub: Rc::default(),
        console: console.clone(),
        handlers: Rc::new(handlers),
        checks,
        telemetry: telemetry::Metrics::new(&options.statsd_addr, &options.statsite_addr),
        name: node.name.clone(),
        rpc_auth: options.rpc_auth.clone(),
        handlers_token: token,
        rpc_warning: admin_socket::open_access_warning(options, has_keys),
        started_at: clock::now(),
        profile: node.profile.clone(),
        templates: Default::default(),
        rpc_limits: file_limit::fit_rpc_limits_to_file_limit(server::Limits {
            clients: limit_to_usize(options.rpc_max_clients),
            subscriptions: limit_to_usize(options.rpc_max_subscriptions),
        }),
        tags: OwnTags::new(
            driver.clone(),
            node.name.clone(),
            setup.tags_file.clone(),
            setup.tag_layers.clone(),
            watch.clone(),
        ),
        host_keys: instance.hosts.clone(),
        relay_port_count: match &endpoint.nat_mode {
            NatMode::Gateway(limits) => limits.ports.len(),
            _ => 0,
        },
        label: options.label.clone(),
        seed_joiner: instance.seed_joiner.clone(),
        has_left: Cell::new(false),
        snapshot: watch,
        site: endpoint.site.clone(),
        site_outage_monitor: Default::default(),
        config_fingerprint: Default::default(),
        options: Default::default(),
    })))
}
