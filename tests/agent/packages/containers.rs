//! Runs the shipped Kubernetes and Compose files without a container engine. Each pod's command, environment and probes
//! run in a network namespace, with a DNS server for the service name.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::support::network::RoutedNetwork;
use crate::support::process::KillOnDrop;
use crate::support::tier::tool;
use crate::support::{KEY_16, KEY_32, signal, until};

const PODS: usize = 3;
const TOKEN: &str = "example-token";

fn repo_root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// The documents of a YAML file.
fn read_yaml(file: &str) -> Vec<Value> {
    let program = "import json, sys, yaml; print(json.dumps(list(yaml.safe_load_all(open(sys.argv[1])))))";
    let read = tool("/usr/bin/python3")
        .args(["-c", program])
        .arg(repo_root().join("dist").join(file))
        .output();
    serde_json::from_slice(&read.expect("python3").stdout).expect("python3-yaml")
}

/// The environment that the image sets.
fn image_variables() -> BTreeMap<String, String> {
    let image = std::fs::read_to_string(repo_root().join("dist/Containerfile")).expect("the container file");
    assert!(
        image.contains("ENTRYPOINT [\"fyrd\"]")
            && image.contains("CMD [\"agent\", \"-config-dir=/etc/fyrd\"]")
    );
    let variables = image
        .lines()
        .find_map(|line| line.strip_prefix("ENV "))
        .expect("variables");
    variables
        .split(' ')
        .filter_map(|pair| pair.split_once('='))
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

/// A pod of one container.
struct Pod {
    name: String,
    address: String,
    launcher: Vec<String>,
    directory: PathBuf,
    variables: BTreeMap<String, String>,
    agent: Option<KillOnDrop>,
}

impl Pod {
    /// Makes the directories of a pod. The launcher runs commands in its network.
    fn new(name: String, address: &str, launcher: Vec<String>, name_server: &str, directory: PathBuf) -> Pod {
        std::fs::create_dir_all(directory.join("state")).expect("a directory");
        std::fs::create_dir_all(directory.join("socket")).expect("a directory");
        std::fs::create_dir_all(directory.join("secrets")).expect("a directory");
        std::fs::write(directory.join("secrets/http-token"), TOKEN).expect("a file");
        let resolver = format!("nameserver {name_server}\n");
        std::fs::write(directory.join("resolv.conf"), resolver).expect("a file");
        Pod {
            name,
            address: address.to_owned(),
            launcher,
            directory,
            variables: image_variables(),
            agent: None,
        }
    }

    /// Sets the environment from a Kubernetes container spec.
    fn set_env_from(&mut self, container: &Value) {
        for variable in container["env"].as_array().expect("env") {
            let from = &variable["valueFrom"];
            let value = match (variable["value"].as_str(), from["fieldRef"]["fieldPath"].as_str()) {
                (Some(text), _) => text.to_owned(),
                (_, Some("status.podIP" | "status.hostIP")) => self.address.clone(),
                (_, Some("metadata.name" | "spec.nodeName")) => self.name.clone(),
                _ => {
                    assert_eq!(from["secretKeyRef"]["key"], "key");
                    KEY_32.to_owned()
                }
            };
            self.variables
                .insert(variable["name"].as_str().expect("a name").to_owned(), value);
        }
    }

    /// A command that runs in the pod. Only the state, socket and secrets directories are private to the pod.
    fn command(&self, args: &[&str]) -> Command {
        let script = "mount --bind \"$0/resolv.conf\" /etc/resolv.conf
            mkdir -p /var/lib/fyrd /run/fyrd /run/secrets/fyrd
            mount --bind \"$0/socket\" /run/fyrd
            mount --bind \"$0/state\" /var/lib/fyrd
            mount --bind \"$0/secrets\" /run/secrets/fyrd
            exec \"$@\"";
        let mut command = Command::new(&self.launcher[0]);
        command.args(&self.launcher[1..]);
        command
            .args(["unshare", "-m", "sh", "-ec", script])
            .arg(&self.directory);
        command
            .args(args)
            .env_clear()
            .env("PATH", std::env::var_os("PATH").expect("a path"));
        command.envs(&self.variables).stdin(Stdio::null());
        command
    }

    fn fyrd(&self, args: &[&str]) -> std::process::Output {
        let args = [&[env!("CARGO_BIN_EXE_fyrd")], args].concat();
        self.command(&args).output().expect("unshare")
    }

    fn start(&mut self) {
        let log = std::fs::File::create(self.directory.join("log")).expect("a log");
        let mut command = self.command(&[env!("CARGO_BIN_EXE_fyrd"), "agent"]);
        let agent = command
            .stderr(log.try_clone().expect("a log"))
            .stdout(log)
            .spawn();
        self.agent = Some(KillOnDrop(agent.expect("unshare")));
    }

    /// Stops the agent with SIGTERM, as a container engine does.
    fn stop(&mut self) {
        let mut agent = self.agent.take().expect("an agent");
        signal(agent.id(), "TERM");
        let ended = agent.wait().expect("an agent");
        assert_eq!(ended.code(), Some(0), "{}", self.log());
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.directory.join("log")).unwrap_or_default()
    }

    /// Whether a probe succeeds. Kubernetes probes come from the node, which reaches all addresses of the pod.
    fn probe_succeeds(&self, probe: &Value) -> bool {
        let get = &probe["httpGet"];
        if get.is_null() {
            let words: Vec<&str> = probe["test"].as_str().expect("a command").split(' ').collect();
            assert_eq!(words[0], "fyrd");
            return self.fyrd(&words[1..]).status.success();
        }

        let host = get["host"].as_str().unwrap_or(&self.address);
        let url = format!(
            "http://{host}:{}{}",
            get["port"],
            get["path"].as_str().expect("a path")
        );
        let found = self
            .command(&["curl", "-fsS", "-m", "1", "-o", "/dev/null", &url])
            .output();
        found.expect("curl").status.success()
    }

    fn alive_count(&self) -> usize {
        let members = self.fyrd(&["members", "-status=alive"]).stdout;
        String::from_utf8_lossy(&members).lines().count()
    }
}

/// Starts pods with these containers, and takes them through a key rotation and the restarts that their files describe.
fn check_lifecycle(set_up: impl Fn(&mut Pod), probes: &[&Value]) {
    let network = RoutedNetwork::new(PODS + 1).expect("network namespaces");
    let directory = tempfile::tempdir().expect("a temporary directory");
    let server = network.launcher(PODS);
    let mut dns = Command::new(&server[0]);
    dns.args(&server[1..]).args([
        "dnsmasq",
        "--no-daemon",
        "--no-resolv",
        "--no-hosts",
        "--user=root",
        "--pid-file=",
    ]);
    dns.args((0..PODS).map(|pod| format!("--host-record=fyrd,{}", network.address(pod))));
    let mut dns = dns.stderr(Stdio::null()).spawn().expect("dnsmasq");

    let mut pods: Vec<Pod> = (0..PODS)
        .map(|number| {
            let mut pod = Pod::new(
                format!("fyrd-{number}"),
                &network.address(number),
                network.launcher(number),
                &network.address(PODS),
                directory.path().join(number.to_string()),
            );
            set_up(&mut pod);
            pod.start();
            pod
        })
        .collect();

    for pod in &pods {
        for probe in probes {
            until(&format!("the probe succeeds: {}", pod.log()), || {
                pod.probe_succeeds(probe)
            });
        }
        until("all are members", || pod.alive_count() == PODS);
    }

    let rotated = pods[0].fyrd(&["keys", "rotate", KEY_16]);
    assert!(rotated.status.success(), "{rotated:?}");

    let mut last = pods.pop().expect("a pod");
    last.stop();
    let left = || {
        String::from_utf8_lossy(&pods[0].fyrd(&["members", "-status=left"]).stdout)
            .lines()
            .count()
    };
    until("it has left", || left() == 1);
    // A restarted container finds the rotated key in its volume.
    last.start();
    until("it is back", || pods[0].alive_count() == PODS);
    pods.push(last);

    // Then the secret gets the current key, and the pods are replaced: one with its volume, and one without.
    for (pod, keeps_volume) in pods.iter_mut().zip([true, false]) {
        pod.stop();
        if !keeps_volume {
            std::fs::remove_dir_all(pod.directory.join("state/snapshot")).expect("a snapshot");
        }
        pod.variables
            .insert("FYRD_ENCRYPT_KEY".to_owned(), KEY_16.to_owned());
        pod.start();
        until("the new pod is a member", || pod.alive_count() == PODS);
    }

    let _ = dns.kill();
    let _ = dns.wait();
}

fn check_manifest(file: &str) {
    let documents = read_yaml(file);
    let (service, set) = (&documents[0], &documents[1]);
    assert_eq!(service["spec"]["publishNotReadyAddresses"], true);
    assert_eq!(
        service["spec"]["selector"],
        set["spec"]["template"]["metadata"]["labels"]
    );
    let container = &set["spec"]["template"]["spec"]["containers"][0];
    check_lifecycle(
        |pod| pod.set_env_from(container),
        &[&container["livenessProbe"], &container["readinessProbe"]],
    );
}

#[test]
#[ignore = "root"]
fn the_daemon_set_forms_a_cluster_that_survives_a_rotation() {
    check_manifest("kubernetes/daemonset.yaml");
}

#[test]
#[ignore = "root"]
fn the_stateful_set_forms_a_cluster_that_survives_a_rotation() {
    check_manifest("kubernetes/statefulset.yaml");
}

#[test]
#[ignore = "tools"]
fn pods_request_resources_and_can_write_temporary_files() {
    for file in ["kubernetes/daemonset.yaml", "kubernetes/statefulset.yaml"] {
        let set = &read_yaml(file)[1];
        let pod = &set["spec"]["template"]["spec"];
        let container = &pod["containers"][0];
        for resource in ["cpu", "memory", "ephemeral-storage"] {
            assert!(
                container["resources"]["requests"][resource].is_string(),
                "{file}: {resource}"
            );
        }

        let find = |list: &Value, key: &str, value: &Value| {
            let mut entries = list.as_array().expect("a list").iter();
            let found = entries.find(|entry| entry[key] == *value).cloned();
            found.unwrap_or_else(|| panic!("{file} has no {key} {value}"))
        };
        let mount = find(&container["volumeMounts"], "mountPath", &"/tmp".into());
        assert_ne!(mount["readOnly"], true, "{file}");
        if set["kind"] == "DaemonSet" {
            assert!(find(&pod["volumes"], "name", &mount["name"])["emptyDir"].is_object());
            let socket = find(&container["env"], "name", &"FYRD_RPC_SOCKET".into());
            assert_eq!(socket["value"], "/run/fyrd/rpc.sock");
            let mount = find(&container["volumeMounts"], "mountPath", &"/run/fyrd".into());
            assert!(find(&pod["volumes"], "name", &mount["name"])["emptyDir"].is_object());
        } else {
            // `kubectl drain` refuses any other pod that has an emptyDir.
            let volumes = pod["volumes"].as_array().expect("a list");
            assert!(volumes.iter().all(|volume| volume["emptyDir"].is_null()));
            assert_eq!(
                mount["name"],
                set["spec"]["volumeClaimTemplates"][0]["metadata"]["name"]
            );
            assert!(mount["subPath"].is_string());
        }
    }
}

/// Some clusters give their pods IPv6 addresses, or IPv4 addresses that are not private.
#[test]
#[ignore = "root"]
fn the_manifests_pass_validate_with_a_public_ipv6_pod_address() {
    let alone = [
        "unshare",
        "-n",
        "sh",
        "-c",
        "ip link set lo up && exec \"$@\"",
        "sh",
    ];
    for file in ["kubernetes/daemonset.yaml", "kubernetes/statefulset.yaml"] {
        let parent = tempfile::tempdir().expect("a temporary directory");
        let launcher = alone.map(str::to_owned).to_vec();
        let directory = parent.path().join("pod");
        let mut pod = Pod::new("fyrd-0".to_owned(), "2600::1", launcher, "127.0.0.1", directory);
        pod.set_env_from(&read_yaml(file)[1]["spec"]["template"]["spec"]["containers"][0]);

        let checked = pod.fyrd(&["validate"]);
        let output = String::from_utf8_lossy(&checked.stdout);
        assert!(checked.status.success(), "{file}: {output}");
    }
}

#[test]
#[ignore = "root"]
fn the_compose_file_forms_a_cluster_that_survives_a_rotation() {
    let documents = read_yaml("compose.yaml");
    let service = &documents[0]["services"]["fyrd"];
    let set_up = |pod: &mut Pod| {
        for (name, value) in service["environment"].as_object().expect("an environment") {
            let value = value.as_str().expect("a text");
            let value = if value.starts_with("${FYRD_ENCRYPT_KEY:?") {
                KEY_32
            } else {
                value
            };
            pod.variables.insert(name.clone(), value.to_owned());
        }
        // Container engines use the container ID as the host name.
        pod.variables.insert("FYRD_NODE".to_owned(), pod.name.clone());
    };

    check_lifecycle(set_up, &[&service["healthcheck"]]);
}

#[test]
fn the_manifests_use_the_documented_image_tag() {
    let tag = concat!("fyrd:", env!("CARGO_PKG_VERSION"));
    let text = |file| std::fs::read_to_string(repo_root().join("dist").join(file)).expect("a file");
    let build = format!("build -f dist/Containerfile -t {tag} .");
    assert!(text("Containerfile").contains(&build));
    for file in ["kubernetes/daemonset.yaml", "kubernetes/statefulset.yaml"] {
        assert!(text(file).contains(&build), "{file}");
        assert!(text(file).contains(&format!("image: {tag}\n")), "{file}");
    }
}

#[test]
fn the_recipes_for_compose_create_a_private_key_file() {
    let binaries = Path::new(env!("CARGO_BIN_EXE_fyrd"))
        .parent()
        .expect("a directory");
    for file in ["docs/operations.md", "dist/compose.yaml"] {
        let text = std::fs::read_to_string(repo_root().join(file)).expect("a file");
        let recipe = text
            .lines()
            .find(|line| line.contains(">dist/.env"))
            .expect("a recipe");
        let recipe = recipe.trim_start_matches('#');

        let directory = tempfile::tempdir().expect("a temporary directory");
        let script = format!("PATH=$0:$PATH; umask 022; mkdir dist; {recipe}; stat -c %a dist/.env");
        let mut shell = Command::new("sh");
        let output = shell
            .args(["-ec", &script])
            .arg(binaries)
            .current_dir(&directory)
            .output();
        assert_eq!(
            String::from_utf8_lossy(&output.expect("a shell").stdout),
            "600\n",
            "{file}"
        );
    }
}
