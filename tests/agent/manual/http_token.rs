//! The recipes that create the HTTP token also work on hosts that differ from a fresh installation.

use super::HOST_NAMES;
use super::scripts::{recipe, run_script};
use crate::support::hosts::Hosts;

#[test]
#[ignore = "root"]
fn the_recipes_work_with_a_strict_umask_roots_directory_and_a_custom_token() {
    let hosts = Hosts::start(&HOST_NAMES[..1]);
    run_script(
        &hosts,
        &[0],
        "chown root:root /etc/fyrd; chmod g-s,a+rx /etc/fyrd
        fyrd keygen -out=/var/lib/fyrd/keyring; systemctl start fyrd",
    );

    for (page, heading) in [
        ("production.md", "Configure the first host"),
        ("monitoring.md", "Prometheus"),
    ] {
        let recipe = recipe(page, heading, "keygen");
        let script = format!(
            r#"accepts() {{ curl -fsS -o /dev/null -H "Authorization: Bearer $1" http://10.0.0.1:7380/metrics; }}
rm -f /etc/fyrd/http.token
{recipe}
accepts "$(cat /etc/fyrd/http.token)"
test "$(stat -c %U:%G:%a /etc/fyrd/http.token)" = root:fyrd:640

rm /etc/fyrd/http.token
echo custom-token >/etc/fyrd/http.token
{recipe}
systemctl restart fyrd
accepts custom-token
systemctl reset-failed fyrd"#
        );
        run_script(&hosts, &[0], &script);
    }
}
