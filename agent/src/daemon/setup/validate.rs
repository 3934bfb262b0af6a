//! Checks a configuration without starting an agent. It runs the checks of startup, and also checks the
//! configured programs, templates and seeds. It writes no file, and contacts no other host except for DNS
//! lookups.

use std::path::Path;
use std::time::Duration;

use super::ReloadableSettings;
use super::dry_run::{check_writable, dry_run};
use super::findings::Severity::{BreaksFeature, PreventsStartup};
use super::findings::{CheckMode, Findings};
use crate::checks;
use crate::daemon::config::files;
use crate::daemon::config::options::{Entry, NO_GATEWAY, Options, TABLE};
use crate::daemon::config::{secret_files, variables};
use crate::daemon::discovery::seeds::{self, resolve_seed};
use crate::daemon::encryption;
use crate::daemon::servers::admin_socket;
use crate::daemon::servers::dns::DnsConfig;
use crate::daemon::servers::http::HttpConfig;
use crate::events::directory::{HandlerDirectory, backup_copy_warnings};
use crate::events::spec::HandlerSpec;
use crate::go;
use crate::rpc::client::Client;
use crate::rpc::stats;
use crate::scripts::program;
use crate::scripts::shell::Shell;
use crate::suggest::suggest;
use crate::templates;
use crate::unreadable;
use fyrd_runtime::address::{self, DEFAULT_PORT};
use fyrd_runtime::problem::Problem;

/// The timeout for the lookup of a seed, and for a request to the running agent.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The environment variable with the agent's PID. systemd sets it for the commands of `ExecReload=`.
pub(crate) const MAIN_PID_VARIABLE: &str = "MAINPID";

/// Checks the options from the files at `paths`, from the environment, and from `flags`.
pub fn validate(paths: &[String], environment: &[(String, String)], flags: &Options) -> Findings {
    let variable = |wanted: &str| {
        let given = environment.iter().find(|(name, _)| name == wanted);
        given.map(|(_, value)| value.clone())
    };

    let (mut options, sources, errors) = files::read_collecting_errors(paths, variable, flags);
    let unread = errors.len();
    let mut found = Findings {
        file_warnings: sources.notices,
        has_unreadable_file: unread > 0,
        errors,
        ..Findings::new(variable(MAIN_PID_VARIABLE).map_or(CheckMode::Validate, |_| CheckMode::BeforeReload))
    };

    found.warn(
        sources
            .files_with_secrets
            .iter()
            .filter_map(|path| secret_files::world_readable_warning(path)),
    );
    found.check_unknown_variables(environment);
    #[cfg(windows)]
    found.warn(crate::daemon::config::permissions::warnings(paths, &options));

    let reloadable = ReloadableSettings::resolve(&mut options, &mut found);
    dry_run(options.clone(), reloadable.clone(), &mut found);

    found.check_security(&options);
    found.check_state_files(&options);
    found.check_handlers(&options, reloadable.handlers);
    found.check_health_checks(&reloadable.checks);
    found.check_templates(&reloadable.templates);
    found.check_telemetry(&options);

    if let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() {
        runtime.block_on(found.check_changed_interface(&options));
        runtime.block_on(found.check_seeds(&options));
        runtime.shutdown_background();
    }

    for error in &mut found.errors[unread..] {
        *error = std::mem::take(error).with_causes(sources.hidden_file_notices.clone());
    }
    found
}

impl Findings {
    /// Warns about unknown variables `FYRD_...`. They are not errors, because other programs may use them.
    fn check_unknown_variables(&mut self, environment: &[(String, String)]) {
        let known: Vec<String> = TABLE.iter().filter_map(|entry| entry.env_var_name()).collect();
        for (name, _) in environment {
            if name.starts_with("FYRD_") && !known.contains(name) {
                let by_key = TABLE
                    .iter()
                    .find(|entry| format!("FYRD_{}", entry.key.to_uppercase()) == *name);
                let meant = by_key
                    .and_then(Entry::env_var_name)
                    .or_else(|| suggest(name, known.iter().map(String::as_str)).map(str::to_owned));
                let meant = meant.map_or(String::new(), |meant| format!("; did you mean {meant}?"));
                self.warnings
                    .push(format!("unknown environment variable {name}{meant}"));
            }
        }
    }

    /// Warns about missing encryption, world-readable secrets, and ports without authentication.
    fn check_security(&mut self, options: &Options) {
        self.warn_of_missing_option(if options.has_key() {
            options.encryption_step().ok().and_then(encryption::step_warning)
        } else {
            Some(
                "gossip is not encrypted: anyone who can reach this host can join, read and forge \
                 messages; set encrypt_key_file or keyring_file ('fyrd keygen -out=FILE' creates the key for a \
                 new cluster)",
            )
        });

        let token_file = &options.http_token_file;
        let secrets = [&options.encrypt_key_file, &options.keyring_file, token_file].into_iter();
        self.warn(secrets.filter_map(|path| secret_files::world_readable_warning(path)));

        self.warn_of_missing_option(admin_socket::open_access_warning(options, options.has_key()));
        if token_file.is_empty() {
            self.warn_of_missing_option(
                HttpConfig::from_options(options)
                    .ok()
                    .and_then(|http| http?.exposure_warning()),
            );
        }
        self.warn_of_missing_option(
            DnsConfig::from_options(options)
                .ok()
                .and_then(|dns| dns?.exposure_warning()),
        );
    }

    /// Checks that the agent can replace the files with its state.
    fn check_state_files(&mut self, options: &Options) {
        self.ok_or_record(
            BreaksFeature,
            check_writable("keyring_file", &options.keyring_file),
        );
        self.ok_or_record(BreaksFeature, check_writable("tags_file", &options.tags_file));
        self.ok_or_record(
            BreaksFeature,
            check_writable("snapshot_path", &options.snapshot_path),
        );
    }

    fn check_handlers(&mut self, options: &Options, mut handlers: Vec<HandlerSpec>) {
        for spec in &handlers {
            // The command may contain a password, so only the handler's events and its program are shown.
            let name = spec.format_filters();
            self.check_program(&format!("event handler '{name}'"), &spec.script, spec.shell);
        }

        if !options.handler_dir.is_empty() {
            handlers.extend(self.check_handler_files(&options.handler_dir).unwrap_or_default());
        }
        self.warn(handlers.iter().filter_map(|spec| spec.warning.as_ref()));
        self.warn(backup_copy_warnings(&handlers));

        let filters = || handlers.iter().flat_map(|spec| &spec.filters);
        let takes = |event: &str| filters().any(|filter| filter.event == event);
        if takes("member-join") && !takes("member-update") && !takes("*") {
            self.warn_of_missing_option(Some(
                "event handlers take member-join, but none takes member-update, which is the only event \
                 when a member quickly returns at a new address; add it to handlers that keep addresses",
            ));
        }
    }

    fn check_handler_files(&mut self, path: &str) -> Option<Vec<HandlerSpec>> {
        let unread = |error| {
            let message = format!("handler_dir: {path}: {}", go::os_error(&error));
            Problem::from(message).with_causes(unreadable::advice(path, &error))
        };
        let read = self.ok_or_record(
            BreaksFeature,
            HandlerDirectory::read(Path::new(path)).map_err(unread),
        )?;
        for file in &read.ignored {
            let path = file.path.display();
            self.add(BreaksFeature, format!("event handler {path}: {}", file.reason));
        }
        let files = read.handlers.iter().filter_map(|spec| spec.file.as_deref());
        for file in files {
            if let Some(trouble) = program::diagnose_program(file) {
                self.add(BreaksFeature, format!("event handler {trouble}"));
            }
            #[cfg(unix)]
            self.warn(program::access_warning(file).map(|warning| format!("event handler {warning}")));
        }
        Some(read.handlers)
    }

    fn check_health_checks(&mut self, checks: &[checks::Spec]) {
        for spec in checks {
            self.check_program(&format!("check '{}'", spec.name), &spec.command, Shell::System);
            if spec.finds_itself() {
                self.warnings.push(format!(
                    "check '{}' always passes, because its command matches its own command line: put one \
                     letter in brackets, as in pgrep -f '[n]ginx'",
                    spec.name
                ));
            }
        }
    }

    fn check_program(&mut self, what: &str, line: &str, shell: Shell) {
        if let Some(trouble) = program::diagnose_command(line, shell) {
            self.add(BreaksFeature, format!("{what}: {trouble}"));
        } else if cfg!(windows)
            && let Some(path) = program::missing_windows_program(line)
        {
            self.warn([format!("{what}: {} does not exist", path.display())]);
        } else {
            #[cfg(unix)]
            self.warn(
                program::command_access_warning(line, shell).map(|warning| format!("{what}: {warning}")),
            );
        }
    }

    fn check_templates(&mut self, templates: &[templates::Spec]) {
        for spec in templates {
            let source = spec.src.display().to_string();
            let name = spec.name();
            let text = fyrd_keys::text::Text::read(&spec.src).map_err(|e| {
                let message = format!("template {name}: {}", go::open_error(&source, &e));
                Problem::from(message).with_causes(unreadable::advice(&spec.src, &e))
            });
            let checked = text.and_then(|text| {
                templates::check(&source, text.as_str()).map_err(|e| format!("template {name}: {e}").into())
            });
            self.ok_or_record(BreaksFeature, checked);
            self.ok_or_record(BreaksFeature, check_writable(&format!("template {name}"), &name));
            for (what, line) in [("check", &spec.check), ("command", &spec.command)] {
                if let Some(line) = line {
                    self.check_program(&format!("{what} of the template {name}"), line, Shell::System);
                }
            }
        }
    }

    /// Checks the addresses of metrics servers. The servers themselves are not contacted.
    fn check_telemetry(&mut self, options: &Options) {
        for (key, text) in [
            ("statsd_addr", &options.statsd_addr),
            ("statsite_addr", &options.statsite_addr),
        ] {
            if !text.is_empty()
                && let Err(error) = address::split(text, None)
            {
                self.warnings.push(format!("{key}: {error}"));
            }
        }
    }

    /// Rejects a reload that changes `interface` to one that does not exist. That is probably a typo, and
    /// after a restart the agent would wait for the interface forever.
    async fn check_changed_interface(&mut self, options: &Options) {
        let applies = self.is_for_running_agent() && self.errors.is_empty() && !options.interface.is_empty();
        if applies
            && let Err(error) = address::interface_addresses(&options.interface)
            && running_agent_uses_interface(options).await != Some(true)
        {
            self.add(PreventsStartup, error);
        }
    }

    /// Checks the seeds, and the gateway of this host. An unknown name is only a warning, because it may be created
    /// later, or be meant for other hosts.
    async fn check_seeds(&mut self, options: &Options) {
        let seeds = options.start_join.iter().chain(&options.retry_join);
        let gateway = Some(&options.via).filter(|via| !["", NO_GATEWAY].contains(&&***via));
        let named = seeds
            .map(|seed| ("seed", seed))
            .chain(gateway.map(|via| ("via", via)));

        for (option, seed) in named {
            if let Some(line) = seeds::exec_command(seed) {
                // The command may contain a password.
                self.check_program(option, line, Shell::System);
                continue;
            }

            let host = seed.split_once('/').map_or(seed.as_str(), |(_, host)| host);
            if let Err(error) = address::split(host, Some(DEFAULT_PORT)) {
                self.warnings.push(format!("{option} '{seed}': {error}"));
                continue;
            }

            // Names are not looked up for a reload: silent name servers would delay it, and the reload does not need
            // the addresses.
            if self.is_for_running_agent() {
                continue;
            }
            match tokio::time::timeout(LOOKUP_TIMEOUT, resolve_seed(seed, DEFAULT_PORT)).await {
                Ok(Ok(_)) => {}
                Ok(Err(error)) => self.warnings.push(format!("{option} '{seed}': {error}")),
                Err(_) => self.warnings.push(format!(
                    "{option} '{seed}': DNS lookup timed out after {}s",
                    LOOKUP_TIMEOUT.as_secs()
                )),
            }
        }
    }
}

/// Asks the running agent whether it was started with the interface of these options. `None` if it does not answer.
async fn running_agent_uses_interface(options: &Options) -> Option<bool> {
    let mut client = Client::connect(&options.rpc_addr, Some(LOOKUP_TIMEOUT))
        .await
        .ok()?;
    if !options.rpc_auth.is_empty() {
        let token = options.rpc_auth.expose().to_owned();
        client.auth(token.into()).await.ok()?;
    }
    let stats = client.stats().await.ok()?;
    Some(
        stats::INTERFACE
            .get(&stats)
            .is_some_and(|name| name == options.interface),
    )
}

/// The environment variables of this process.
pub fn environment() -> Vec<(String, String)> {
    let text = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
        Some((name.into_string().ok()?, variables::lossy_env_value(&value)))
    };
    std::env::vars_os().filter_map(text).collect()
}
