//! Checks a configuration without starting an agent. It finds everything that would make the start fail, and checks
//! that the files and programs in the configuration exist. It writes no file, and uses the network only to look up the
//! names of seeds.
//!
//! A running agent refuses a configuration only if the next start with it would fail. Everything else is then a
//! warning, because one configuration may serve hosts with different programs.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::path::Path;
use std::time::Duration;

use super::seeds::{self, resolve_seed};
use super::setup::{self, REJOIN_WITHOUT_SNAPSHOT};
use crate::agent::config::files::{self, Sources};
use crate::agent::config::options::{Entry, NO_GATEWAY, Options, TABLE, read_key};
use crate::agent::dns_port::Naming;
use crate::agent::http_port::Exposure;
use crate::agent::log::console::Level;
use crate::agent::log::syslog;
use crate::agent::{orders, startup};
use crate::checks;
use crate::events::folder::{Folder, Ignored};
use crate::events::spec::HandlerSpec;
use crate::go;
use crate::nearest::nearest;
use crate::rpc::dial::UNIX_PREFIX;
use crate::scripts::program;
use crate::scripts::shell::Shell;
use crate::templates;
use fyrd_runtime::address::{self, DEFAULT_PORT};
use fyrd_runtime::members::reserved;
use fyrd_runtime::problem::Problem;

/// The time limit for the lookup of a seed.
const LOOK_UP: Duration = Duration::from_secs(5);

/// The result of a check. Each text may have several lines.
#[derive(Debug, Default)]
pub struct Findings {
    /// Warnings about the configuration files, for example about a file that is not read. They may explain the other
    /// findings.
    pub of_files: Vec<String>,
    /// The errors. With them, the agent would not start, or a part of it would not work.
    pub mistakes: Vec<Problem>,
    /// Warnings.
    pub warnings: Vec<String>,
    /// True if a file could not be read. Options that seem to be missing may be in that file.
    is_partial: bool,
    /// True if the configuration is for a running agent, which already uses the ports.
    is_reload: bool,
}

/// The variable with the process number of the agent. systemd sets it for the commands of `ExecReload=`.
pub const MAIN_PROCESS: &str = "MAINPID";

/// Checks the options from the files at `paths`, from the environment, and from `flags`.
pub fn validate(paths: &[String], environment: &[(String, String)], flags: &Options) -> Findings {
    let mut found = Findings::default();
    let mut options = Options::default();
    if let Some(defaults) = found.take(Options::defaults()) {
        options.merge(defaults);
    }
    let mut sources = Sources::default();
    for path in paths {
        match sources.read(path) {
            Ok(said) => options.merge(said),
            Err(mistakes) => found.mistakes.extend(mistakes),
        }
    }
    found.is_partial = !found.mistakes.is_empty();
    found.is_reload = environment.iter().any(|(name, _)| name == MAIN_PROCESS);
    found.warn(&sources.remarks);
    found.of_files = std::mem::take(&mut found.warnings);
    found.exposed(sources.with_secrets.iter().map(String::as_str));
    let variable = |wanted: &str| {
        let given = environment.iter().find(|(name, _)| name == wanted);
        given.map(|(_, value)| value.clone())
    };
    let said = found
        .take(Options::from_environment(variable))
        .unwrap_or_default();
    found.unknown_variables(environment);
    found.warn(options.other_key(&said, flags).as_slice());
    options.merge_last(said, flags);
    found.warn(&super::config::seeds::warnings(&options));
    found.warn(&super::config::paths::warnings(&options));
    #[cfg(windows)]
    found.warn(&super::config::permissions::warnings(paths, &options));
    let read = found.mistakes.len();
    found.look_at(&mut options);
    for mistake in &mut found.mistakes[read..] {
        *mistake = std::mem::take(mistake).with_causes(sources.hidden.clone());
    }
    found
}

impl Findings {
    fn take<T>(&mut self, result: Result<T, impl Into<Problem>>) -> Option<T> {
        result.map_err(|problem| self.refuse(problem)).ok()
    }

    /// Adds an error that would make a start fail.
    fn refuse(&mut self, problem: impl Into<Problem>) {
        self.mistakes.push(problem.into());
    }

    /// Adds an error that would not make a start fail. For a running agent, it is only a warning.
    fn blame(&mut self, problem: impl Into<Problem>) {
        let problem = problem.into();
        match self.is_reload {
            true => self.warnings.push(problem.to_string()),
            false => self.mistakes.push(problem),
        }
    }

    fn refuse_all(&mut self, problems: impl IntoIterator<Item = impl Into<Problem>>) {
        self.mistakes.extend(problems.into_iter().map(Into::into));
    }

    /// Adds a warning about a missing option, unless that option may be in an unreadable file.
    fn miss(&mut self, text: &str) {
        if !self.is_partial {
            self.warnings.push(text.to_owned());
        }
    }

    /// Adds the warnings that an agent would print.
    fn warn(&mut self, lines: &[String]) {
        let bare = |line: &String| line.trim_start_matches("Warning: ").to_owned();
        self.warnings.extend(lines.iter().map(bare));
    }

    /// Warns about unknown variables `FYRD_...`. They are not errors, because other programs may use them.
    fn unknown_variables(&mut self, environment: &[(String, String)]) {
        let known: Vec<String> = TABLE.iter().filter_map(|entry| entry.variable()).collect();
        for (name, _) in environment {
            if name.starts_with("FYRD_") && !known.contains(name) {
                let by_key = TABLE
                    .iter()
                    .find(|entry| format!("FYRD_{}", entry.key.to_uppercase()) == *name);
                let meant = by_key
                    .and_then(Entry::variable)
                    .or_else(|| nearest(name, known.iter().map(String::as_str)).map(str::to_owned));
                let meant = meant.map_or(String::new(), |meant| format!("; did you mean {meant}?"));
                self.warnings
                    .push(format!("unknown environment variable {name}{meant}"));
            }
        }
    }

    fn look_at(&mut self, options: &mut Options) {
        setup::name_by_host(options);
        self.warn(setup::name_of_each_host(options).as_slice());
        self.refuse_all(options.mistakes());
        self.take(Level::parse(&options.log_level));
        if options.enable_syslog {
            self.take(syslog::parse_facility(&options.syslog_facility));
        }
        self.take(setup::profile(options));
        self.take(setup::site(options));
        self.gossip(options);
        self.keys(options);
        self.memory(options);
        self.handlers(options);
        self.checks(options);
        self.templates(options);
        self.clients(options);
        self.naming(options);
        self.telemetry(options);
        if self.mistakes.is_empty() {
            self.take(startup::rehearse(options.clone()));
        }
        self.seeds(options);
    }

    /// Checks the gossip address and the encryption.
    fn gossip(&mut self, options: &Options) {
        self.take(setup::check_mdns(options));
        if let Some(settings) = setup::discovery(options) {
            self.take(settings.check());
        }
        self.take(setup::advertise(options));
        self.take(setup::inside(options, DEFAULT_PORT));
        let interface = &options.interface;
        let parsed = address::parse_bind(&options.bind)
            .and_then(|bind| address::with_scope(bind, interface))
            .map_err(|problem| problem.about("Invalid bind address"));
        let Some(mut bind) = self.take(parsed) else { return };
        if !interface.is_empty() {
            let bound = address::interface_addresses(interface)
                .map_err(Problem::from)
                .and_then(|own| address::bind_to_interface(bind, interface, &own));
            match self.take(bound) {
                Some((chosen, _)) => bind = chosen,
                None => return,
            }
        }
        if options.advertise.is_empty() {
            self.take(address::announced(bind.ip()));
        }
        let bound = UdpSocket::bind(bind).and_then(|_| TcpListener::bind(bind));
        self.can_listen("bind", bind, bound.map(drop));
        if !options.has_key() {
            self.miss(
                "gossip is not encrypted: anyone who can reach this host can join, read and forge messages; create a \
                 key with 'fyrd keygen' and set encrypt_key_file or keyring_file",
            );
        } else if let Some(warning) = options
            .encryption_step()
            .ok()
            .and_then(super::encryption::warning)
        {
            self.miss(warning);
        }
    }

    fn can_listen(&mut self, key: &str, addr: SocketAddr, bound: io::Result<()>) {
        match bound {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && self.is_reload => {}
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => self.warnings.push(format!(
                "{key}: {addr} is already in use; ignore this if it is used by this agent, or by the one it will \
                 replace"
            )),
            Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
                self.refuse(format!("{key}: {} is not an address of this host", addr.ip()));
            }
            Err(error) => self.refuse(format!("{key}: {addr}: {}", go::os_error(&error))),
        }
    }

    fn keys(&mut self, options: &Options) {
        let (file, ring) = (&options.encrypt_key_file, &options.keyring_file);
        self.exposed([file.as_str(), ring.as_str()].into_iter());
        let mut has_key = !options.encrypt_key.is_empty();
        if has_key && !file.is_empty() {
            self.refuse(setup::KEY_AND_KEY_FILE);
        }
        if has_key {
            let parsed = read_key(&options.encrypt_key);
            self.take(parsed.map_err(|e| Problem::from(e).about("Invalid encryption key")));
        }
        if !file.is_empty() {
            has_key = true;
            self.take(files::read_secret(file));
        }
        if !ring.is_empty() {
            if has_key {
                self.refuse(setup::KEY_AND_KEYRING);
            }
            self.take(fyrd_keys::file::load(Path::new(ring)));
            self.refuse_all(files::cause_in_keyring(ring));
            self.keeps("keyring_file", ring);
        }
        if !options.replay_window.is_zero() && !has_key && ring.is_empty() && !self.is_partial {
            self.refuse(setup::REPLAY_WINDOW_WITHOUT_KEY);
        }
    }

    /// Checks the files in which the agent keeps its state: tags, log, snapshot.
    fn memory(&mut self, options: &Options) {
        if !options.tags_file.is_empty() {
            self.take(files::read_tags(&options.tags_file));
            self.refuse_all(files::cause_in_tags(&options.tags_file));
            self.warnings.extend(files::damaged_tags(&options.tags_file));
            self.keeps("tags_file", &options.tags_file);
        }
        if !options.log_file.is_empty() {
            self.take(can_write("log_file", &options.log_file));
        }
        match options.snapshot_path.as_str() {
            "" if options.rejoin_after_leave => {
                self.miss(REJOIN_WITHOUT_SNAPSHOT.trim_start_matches("Warning: "));
            }
            "" => {}
            // If the snapshot cannot be written, the agent still starts from it.
            path if Path::new(path).exists() => self.keeps("snapshot_path", path),
            path => drop(self.take(can_write("snapshot_path", path))),
        }
    }

    /// Checks that the agent can replace a file. If not, the start still succeeds.
    fn keeps(&mut self, key: &str, path: &str) {
        if let Err(problem) = can_write(key, path) {
            self.blame(problem);
        }
    }

    fn handlers(&mut self, options: &Options) {
        self.take(setup::handler_order(options));
        let Some(shell) = self.take(Shell::parse(&options.handler_shell)) else {
            return;
        };
        for text in &options.event_handlers {
            if let Some(spec) = self.take(HandlerSpec::parse(text, shell)) {
                // An object may contain a long command with a password, so only its name is shown.
                let name = match text.starts_with('{') {
                    true => spec.events(),
                    false => text.clone(),
                };
                self.has_program(&format!("event handler '{name}'"), &spec.script, shell);
                self.warnings.extend(spec.doubt);
            }
        }
        if !options.handler_dir.is_empty() {
            self.handler_files(Path::new(&options.handler_dir));
        }
    }

    fn handler_files(&mut self, folder: &Path) {
        match Folder::read(folder) {
            Ok(read) => {
                let mistake =
                    |file: &Ignored| format!("event handler {}: {}", file.path.display(), file.reason);
                read.ignored.iter().for_each(|file| self.blame(mistake(file)));
                for spec in read.handlers {
                    let (doubt, file) = (spec.doubt, spec.file.unwrap_or_default());
                    self.warnings.extend(doubt);
                    if let Some(trouble) = program::trouble_of(&file) {
                        self.blame(format!("event handler {trouble}"));
                    }
                }
            }
            Err(error) => self.blame(format!(
                "handler_dir: {}: {}",
                folder.display(),
                go::os_error(&error)
            )),
        }
    }

    fn checks(&mut self, options: &Options) {
        self.warnings
            .extend(options.tags.keys().filter_map(|name| reserved::refusal(name)));
        for spec in self
            .take(checks::Spec::parse_all(&options.checks))
            .unwrap_or_default()
        {
            self.has_program(&format!("check '{}'", spec.name), &spec.command, Shell::System);
            if spec.finds_itself() {
                self.warnings.push(format!(
                    "check '{}' always passes, because its command matches its own command line: put one letter in \
                     brackets, as in pgrep -f '[n]ginx'",
                    spec.name
                ));
            }
        }
    }

    fn has_program(&mut self, what: &str, line: &str, shell: Shell) {
        if let Some(trouble) = program::trouble(line, shell) {
            self.blame(format!("{what}: {trouble}"));
        }
    }

    fn templates(&mut self, options: &Options) {
        self.take(setup::templates(options));
        for spec in options
            .templates
            .iter()
            .filter_map(|text| templates::Spec::parse(text).ok())
        {
            let (source, name) = (spec.src.display().to_string(), spec.name());
            let text = fyrd_keys::text::read(&spec.src)
                .map_err(|e| format!("template {name}: {}", go::open_error(&source, &e)));
            let checked = text.and_then(|text| {
                templates::check(&source, &text).map_err(|e| format!("template {name}: {e}"))
            });
            if let Err(mistake) = checked {
                self.blame(mistake);
            }
            self.keeps(&format!("template {name}"), &name);
            for (what, line) in [("check", &spec.check), ("command", &spec.command)] {
                if let Some(line) = line {
                    self.has_program(&format!("{what} of the template {name}"), line, Shell::System);
                }
            }
        }
    }

    /// Checks the addresses of metrics servers. The servers themselves are not contacted.
    fn telemetry(&mut self, options: &Options) {
        for (key, text) in [
            ("statsd_addr", &options.statsd_addr),
            ("statsite_addr", &options.statsite_addr),
        ] {
            if !text.is_empty()
                && let Err(mistake) = address::split(text, None)
            {
                self.warnings.push(format!("{key}: {mistake}"));
            }
        }
    }

    /// Checks the RPC and HTTP ports.
    fn clients(&mut self, options: &Options) {
        self.listener("rpc_addr", &options.rpc_addr);
        let socket = orders::socket(options);
        // Before the first start, the folder of the packaged service does not exist yet. So only a running agent's
        // socket is checked.
        if let Some(path) = socket.as_deref().filter(|_| self.is_reload) {
            self.take(can_write("rpc_socket", path));
        }
        let has_key = options.has_key();
        let has_token = !options.rpc_auth.is_empty();
        if let Some(warning) = orders::warning(&options.rpc_addr, socket.as_deref(), has_token, has_key) {
            self.miss(&warning);
        }
        if !options.http_addr.is_empty() {
            self.listener("http_addr", &options.http_addr);
            self.exposed([options.http_token_file.as_str()].into_iter());
            let exposure = self.take(Exposure::of(options)).flatten();
            let warning = exposure.and_then(|exposure| exposure.warning());
            if let Some(warning) = warning {
                self.miss(warning.trim_start_matches("Warning: "));
            }
        }
    }

    fn naming(&mut self, options: &Options) {
        let Some(naming) = self.take(Naming::of(options)).flatten() else {
            return;
        };
        let addr = naming.addr();
        let bound = UdpSocket::bind(addr).and_then(|_| TcpListener::bind(addr));
        self.can_listen("dns_addr", addr, bound.map(drop));
        if let Some(warning) = naming.warning() {
            self.miss(warning.trim_start_matches("Warning: "));
        }
    }

    /// Checks an address to listen at. Returns its IP address, or `None` for a socket's path.
    fn listener(&mut self, key: &str, text: &str) -> Option<IpAddr> {
        if let Some(path) = text.strip_prefix(UNIX_PREFIX) {
            self.take(can_write(key, path));
            return None;
        }
        let addr = self.take(address::parse(text, None).map_err(|e| format!("{key}: {e}")))?;
        self.can_listen(key, addr, TcpListener::bind(addr).map(drop));
        Some(addr.ip())
    }

    /// Checks the seeds, and the gateway of this host. An unknown name is only a warning, because it may be created
    /// later, or be meant for other hosts.
    fn seeds(&mut self, options: &Options) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let Ok(runtime) = runtime else { return };
        let seeds = options.start_join.iter().chain(&options.retry_join);
        let gateway = Some(&options.via).filter(|via| !["", NO_GATEWAY].contains(&&***via));
        let named = seeds
            .map(|seed| ("seed", seed))
            .chain(gateway.map(|via| ("via", via)));
        for (option, seed) in named {
            if let Some(line) = seeds::program(seed) {
                self.has_program(&format!("{option} '{seed}'"), line, Shell::System);
                continue;
            }
            let host = seed.split_once('/').map_or(seed.as_str(), |(_, host)| host);
            if let Err(mistake) = address::split(host, Some(DEFAULT_PORT)) {
                self.warnings.push(format!("{option} '{seed}': {mistake}"));
                continue;
            }
            // Names are not looked up for a reload: silent name servers would delay it, and the reload does not need
            // the addresses.
            if self.is_reload {
                continue;
            }
            let look_up = async { tokio::time::timeout(LOOK_UP, resolve_seed(seed, DEFAULT_PORT)).await };
            match runtime.block_on(look_up) {
                Ok(Ok(_)) => {}
                Ok(Err(error)) => self.warnings.push(format!("{option} '{seed}': {error}")),
                Err(_) => self.warnings.push(format!(
                    "{option} '{seed}': DNS lookup timed out after {}s",
                    LOOK_UP.as_secs()
                )),
            }
        }
        runtime.shutdown_background();
    }

    fn exposed<'a>(&mut self, paths: impl Iterator<Item = &'a str>) {
        let paths = paths.filter(|path| !path.is_empty());
        self.warnings.extend(paths.filter_map(files::exposed));
    }
}

/// Checks that a file can be written. The folder must be writable, so that the file can be replaced. For an existing
/// file, it also suffices that the file itself is writable.
fn can_write(key: &str, path: &str) -> Result<(), Problem> {
    let path = Path::new(path);
    let folder = match path.parent() {
        Some(folder) if !folder.as_os_str().is_empty() => folder,
        _ => Path::new("."),
    };
    if !folder.is_dir() {
        return Err(format!("{key}: the directory '{}' does not exist", folder.display()).into());
    }
    if !is_writable(folder) && !is_writable(path) {
        return Err(format!(
            "{key}: this user cannot write to '{}', the directory for {} (see {})",
            folder.display(),
            path.display(),
            crate::sandbox::MANUAL
        )
        .into());
    }
    Ok(())
}

#[cfg(unix)]
fn is_writable(path: &Path) -> bool {
    nix::unistd::access(path, nix::unistd::AccessFlags::W_OK).is_ok()
}

/// Only checks that the path exists, because access lists of other systems are not checked.
#[cfg(not(unix))]
fn is_writable(path: &Path) -> bool {
    path.exists()
}

/// The environment variables of this process.
pub fn environment() -> Vec<(String, String)> {
    let text = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
        Some((name.into_string().ok()?, files::text_of(&value)))
    };
    std::env::vars_os().filter_map(text).collect()
}
