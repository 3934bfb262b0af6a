//! The replacement for systems without a Windows service manager.

use fyrd_runtime::problem::Problem;

fn unsupported() -> Result<String, Problem> {
    Err(
        "This command is available on Windows only. Run 'fyrd agent' under this system's service manager \
         instead, for example in a systemd unit with ExecStart=/usr/bin/fyrd agent -config-dir=/etc/fyrd"
            .into(),
    )
}

pub fn install(_name: &str, _config: Option<&str>) -> Result<String, Problem> {
    unsupported()
}

pub fn uninstall(_name: &str) -> Result<String, Problem> {
    unsupported()
}

pub fn run(_name: &str, _config: Option<&str>) -> Result<String, Problem> {
    unsupported()
}
