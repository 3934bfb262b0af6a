//! Prepares the configuration directory of a Windows service. Every user can create files in ProgramData, and the
//! service would run the handlers that they name as SYSTEM.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

use fyrd_keys::replace::retry_while_held;
use fyrd_keys::{Key, access};
use zeroize::Zeroizing;

use crate::daemon::config::decode::decode;
use crate::daemon::config::files::SERVICE_TOKEN_FILE;
use crate::daemon::config::permissions::writable_path_warning;
use crate::secret::Secret;
use fyrd_runtime::problem::Problem;

/// The service's default configuration directory.
pub fn default() -> Option<PathBuf> {
    env::var_os("ProgramData").map(|data| Path::new(&data).join("Fyrd"))
}

/// The RPC token that `service install` has generated, if this user can read it.
pub fn token() -> Option<Secret> {
    let path = default()?.join(SERVICE_TOKEN_FILE);
    let content = Zeroizing::new(retry_while_held(|| fs::read(&path)).ok()?);
    Some(decode(&content).ok()?.rpc_auth).filter(|token| !token.is_empty())
}

/// Creates or checks the directory. Returns notes for the operator.
pub fn prepare(config: &Path) -> Result<Vec<String>, Problem> {
    let exists = config.try_exists().map_err(failed("look for", config))?;
    let is_default = default().is_some_and(|default| default.as_os_str().eq_ignore_ascii_case(config));
    if exists {
        check_owner(config)?;
    } else {
        fs::create_dir_all(config).map_err(failed("create", config))?;
    }

    // Another existing directory may hold the files of other programs.
    if is_default || !exists {
        access::administrators_only(config).map_err(failed("restrict access to", config))?;
        // Check the contents only now, when users can no longer add files.
        check_tree(config)?;
    }

    let mut notes = Vec::from_iter(writable_path_warning(config));
    notes.extend(
        env::current_exe()
            .ok()
            .and_then(|binary| writable_path_warning(&binary)),
    );
    if is_default && is_unconfigured(config)? {
        write_token(&config.join(SERVICE_TOKEN_FILE))?;
        notes.push(format!(
            "Only administrators can control the agent. Commands read its RPC token from \
             {SERVICE_TOKEN_FILE}."
        ));
    }
    Ok(notes)
}

fn failed<'a>(what: &'a str, path: &'a Path) -> impl Fn(io::Error) -> Problem + 'a {
    move |error| format!("{what} {}: {error}", path.display()).into()
}

/// Fails if the path has an untrusted owner, who could always change the permissions back.
fn check_owner(path: &Path) -> Result<(), Problem> {
    if access::is_trusted(path).map_err(failed("find the owner of", path))? {
        return Ok(());
    }
    Err(format!(
        "{} belongs neither to you nor to the administrators, so its owner could run programs as SYSTEM. \
         Check its content, then delete it or run: icacls \"{0}\" /setowner *S-1-5-32-544 /T",
        path.display()
    )
    .into())
}

fn check_tree(root: &Path) -> Result<(), Problem> {
    check_owner(root)?;
    let mut directories = vec![root.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(&directory).map_err(failed("read", &directory))? {
            let entry = entry.map_err(failed("read", &directory))?;
            check_owner(&entry.path())?;
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                directories.push(entry.path());
            }
        }
    }
    Ok(())
}

/// True if the directory has no config file. Only such a new installation gets an RPC token, because existing clients
/// would not send it.
fn is_unconfigured(directory: &Path) -> Result<bool, Problem> {
    let mut entries = fs::read_dir(directory)
        .map_err(failed("read", directory))?
        .flatten();
    Ok(!entries.any(|entry| {
        entry
            .path()
            .extension()
            .is_some_and(|end| end.eq_ignore_ascii_case("json"))
    }))
}

fn write_token(file: &Path) -> Result<(), Problem> {
    let token = Key::random().map_err(|error| format!("Error reading random data: {error}"))?;
    let text = Zeroizing::new(["{\"rpc_auth\": \"", &token.to_text(), "\"}\r\n"].concat());
    fs::write(file, text.as_bytes()).map_err(failed("write", file))
}
