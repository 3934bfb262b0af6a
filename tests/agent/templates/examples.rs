//! The templates of `examples/templates`, read by the programs that they are for.

use std::path::{Path, PathBuf};

use crate::support::Kind;
use crate::support::tier::Tier;
use crate::support::tier::tool;
use tempfile::TempDir;

const MEMBERS: &str = r#"{"members": [
    {"name": "w1", "addr": "10.0.0.1:7946", "status": "alive", "tags": {"role": "web", "http": "8081", "metrics": "9101"}},
    {"name": "w2", "addr": "[fd00::2]:7946", "status": "alive", "tags": {"role": "web", "http": "8082", "metrics": "9102"}},
    {"name": "w3", "addr": "10.0.0.3:7946", "status": "failed", "tags": {"role": "web", "http": "8083"}},
    {"name": "w4", "addr": "10.0.0.4:7946", "status": "alive", "tags": {"role": "web"}},
    {"name": "w5", "addr": "10.0.0.5:7946", "status": "alive", "tags": {"role": "web", "http": "80; include /etc/passwd", "metrics": "x"}},
    {"name": "b\u00fcro pc\n}", "addr": "10.0.0.6:7946", "status": "alive", "tags": {"role": "web", "http": "8086", "metrics": "9106"}},
    {"name": "db", "addr": "10.0.0.9:7946", "status": "alive", "tags": {}}]}"#;

/// A template's output, and a directory that has it in the file `out`.
struct Rendered {
    directory: TempDir,
    text: String,
}

impl Rendered {
    fn new(name: &str, members: &str) -> Rendered {
        let directory = tempfile::tempdir().expect("a temporary directory");
        std::fs::write(directory.path().join("members.json"), members).expect("the members");
        let template = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("examples/templates")
            .join(name);
        let members = format!("-members={}", directory.path().join("members.json").display());
        let rendered = Kind::Fyrd.run(&["render", &members, template.to_str().expect("a path")]);
        let text = rendered.success();
        std::fs::write(directory.path().join("out"), &text).expect("the result");
        Rendered { directory, text }
    }

    fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.directory.path().join(name);
        std::fs::write(&path, text).expect("a file");
        path
    }

    fn path(&self) -> String {
        self.directory.path().join("out").display().to_string()
    }
}

#[track_caller]
fn assert_accepts(program: &str, args: &[&str]) {
    let mut path = std::env::var("PATH").unwrap_or_default();
    path.push_str(":/usr/sbin:/sbin");
    let done = tool(program)
        .args(args)
        .env("PATH", path)
        .output()
        .unwrap_or_else(|error| panic!("{program} is needed for this test, tests/run installs it: {error}"));
    assert!(done.status.success(), "{program} {args:?}: {done:?}");
}

#[test]
#[ignore = "root"]
fn nginx_accepts_the_rendered_upstream() {
    let upstream = Rendered::new("nginx.conf.j2", MEMBERS);
    assert_eq!(upstream.text.matches("server ").count(), 3, "{}", upstream.text);
    let directory = upstream.directory.path().display();
    let main = format!(
        "pid {directory}/pid; error_log {directory}/log; events {{}}\n\
         http {{ access_log off; client_body_temp_path {directory}/b; proxy_temp_path {directory}/p;\n\
         fastcgi_temp_path {directory}/f; uwsgi_temp_path {directory}/u; scgi_temp_path {directory}/s;\n\
         include {}; server {{ listen 127.0.0.1:1; location / {{ proxy_pass http://web; }} }} }}\n",
        upstream.path()
    );
    let main = upstream.write("nginx.conf", &main);

    assert_accepts(
        "nginx",
        &[
            "-t",
            "-q",
            "-e",
            &format!("{directory}/log"),
            "-c",
            main.to_str().expect("a path"),
        ],
    );
}

#[test]
#[ignore = "tools"]
fn haproxy_accepts_the_rendered_backend() {
    let backend = Rendered::new("haproxy.cfg.j2", MEMBERS);
    let main = "defaults\n    mode http\n    timeout connect 1s\n    timeout client 1s\n    timeout server 1s\n\
                frontend here\n    bind 127.0.0.1:1\n    default_backend web\n";
    let main = backend.write("haproxy.cfg", main);
    assert_accepts(
        "haproxy",
        &["-c", "-f", main.to_str().expect("a path"), "-f", &backend.path()],
    );
    assert!(
        backend.text.contains("server w2 [fd00::2]:8082 check"),
        "{}",
        backend.text
    );
}

#[test]
#[ignore = "tools"]
fn prometheus_accepts_the_rendered_targets() {
    for (members, targets) in [(MEMBERS, 3), (r#"{"members": null}"#, 0)] {
        let list = Rendered::new("prometheus.json.j2", members);
        let json: serde_json::Value = serde_json::from_str(&list.text).expect("JSON");
        assert_eq!(json.as_array().map(Vec::len), Some(targets), "{}", list.text);
        let targets = list.write("targets.json", &list.text);
        let config = format!(
            "scrape_configs: [{{job_name: a, file_sd_configs: [{{files: [{}]}}]}}]\n",
            targets.display()
        );
        let config = list.write("prometheus.yml", &config);
        assert_accepts("promtool", &["check", "config", config.to_str().expect("a path")]);
    }
}

/// Uses the system resolver, in a private mount namespace.
#[test]
#[ignore = "root"]
fn the_system_resolver_finds_members_in_the_rendered_hosts_file() {
    let hosts = Rendered::new("hosts.j2", MEMBERS);
    let script = format!(
        "mount --bind {} /etc/hosts && getent ahosts w1 | grep -q '^10.0.0.1 ' && getent ahosts w2 | grep -q '^fd00::2 ' \
         && ! grep -q w3 /etc/hosts",
        hosts.path()
    );
    Tier::Root.require();
    assert_accepts("unshare", &["--mount", "sh", "-c", &script]);
}

#[test]
fn envoy_traefik_caddy_and_dnsmasq_templates_render_as_expected() {
    let envoy = Rendered::new("envoy-eds.json.j2", MEMBERS).text;
    let envoy: serde_json::Value = serde_json::from_str(&envoy).expect("JSON");
    let endpoints = &envoy["resources"][0]["endpoints"][0]["lb_endpoints"];
    assert_eq!(endpoints.as_array().map(Vec::len), Some(3));
    let address = &endpoints[2]["endpoint"]["address"]["socket_address"];
    assert_eq!(
        (&address["address"], &address["port_value"]),
        (&"fd00::2".into(), &8082.into())
    );

    for (name, expected) in [
        (
            "traefik.yml.j2",
            "        servers:\n          - url: \"http://10.0.0.6:8086/\"\n          - url: \"http://10.0.0.1:8081/\"\n          - url: \"http://[fd00::2]:8082/\"\n",
        ),
        (
            "Caddyfile.j2",
            ":80 {\n\treverse_proxy 10.0.0.6:8086 10.0.0.1:8081 [fd00::2]:8082 \n}\n",
        ),
        (
            "dnsmasq.hosts.j2",
            "10.0.0.9 db.node.cluster\n10.0.0.1 w1.node.cluster web.role.cluster\n",
        ),
    ] {
        let text = Rendered::new(name, MEMBERS).text;
        assert!(text.contains(expected), "{name}: {text}");
    }
}

/// One member's invalid tag must neither block updates nor inject text into another program's config.
#[test]
fn a_member_with_a_wrong_port_is_left_out_with_a_warning() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let members = directory.path().join("members.json");
    std::fs::write(&members, MEMBERS).expect("the members");
    let template = Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/templates/nginx.conf.j2");
    let members = format!("-members={}", members.display());

    let rendered = Kind::Fyrd.run(&["render", &members, template.to_str().expect("a path")]);
    assert_eq!(rendered.code, Some(0), "{rendered:?}");
    assert!(!rendered.stdout.contains("passwd"), "{rendered:?}");
    assert!(
        rendered
            .stderr
            .contains("warning: skipping w5: its tag http is '80; include /etc/passwd'"),
        "{rendered:?}"
    );
}
