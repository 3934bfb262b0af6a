//! Starts and queries a Prometheus server.

use std::process::{Command, Stdio};

use serde_json::Value;
use tempfile::TempDir;

use super::port::Port;
use super::process::KillOnDrop;
use super::tier::Tier;
use super::{TIMEOUT, eventually};

/// A running Prometheus in a directory of its own.
pub struct Prometheus {
    /// First, so that it is killed before its port and directory are released.
    process: KillOnDrop,
    port: Port,
    launcher: Vec<String>,
    _directory: TempDir,
}

impl Prometheus {
    /// Starts a Prometheus that discovers web hosts through the agent at this port, and scrapes them every second.
    pub fn of_web_hosts(agent: u16) -> Prometheus {
        let config = format!(
            "global: {{scrape_interval: 1s}}\n\
             scrape_configs:\n\
             \x20 - job_name: web\n\
             \x20   http_sd_configs:\n\
             \x20     - url: http://127.0.0.1:{agent}/v1/sd/prometheus?role=web&port_tag=metrics\n\
             \x20       refresh_interval: 1s\n\
             \x20   relabel_configs:\n\
             \x20     - {{source_labels: [__meta_fyrd_name], target_label: name}}\n"
        );
        Prometheus::start(&[("prometheus.yml", config.as_str())], &[])
    }

    /// Starts Prometheus with these files, of which `prometheus.yml` is its configuration. `launcher` is a
    /// program that executes its arguments.
    pub fn start(files: &[(&str, &str)], launcher: &[String]) -> Prometheus {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let port = Port::reserve();
        for (name, text) in files {
            std::fs::write(directory.path().join(name), text).expect("a file");
        }

        Tier::Tools.require();
        let process = Command::new("setpriv")
            .args(["--pdeathsig", "KILL", "--"])
            .args(launcher)
            .args([
                "prometheus",
                "--config.file=prometheus.yml",
                "--storage.tsdb.path=data",
            ])
            .arg(format!("--web.listen-address=127.0.0.1:{}", port.number()))
            .current_dir(directory.path())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map(KillOnDrop)
            .expect("prometheus is needed for this test; tests/run installs it");
        Prometheus {
            port,
            launcher: launcher.to_vec(),
            process,
            _directory: directory,
        }
    }

    /// The labels of each result of a query.
    pub fn query(&self, query: &str) -> Result<Vec<Value>, String> {
        let args = ["curl", "-sSG", "--data-urlencode"].map(str::to_owned);
        let line: Vec<String> = self.launcher.iter().cloned().chain(args).collect();
        let answer = Command::new(&line[0])
            .args(&line[1..])
            .arg(format!("query={query}"))
            .arg(format!("http://127.0.0.1:{}/api/v1/query", self.port.number()))
            .output()
            .map_err(|error| error.to_string())?;
        let value: Value = serde_json::from_slice(&answer.stdout).map_err(|_| format!("{answer:?}"))?;
        let results = value["data"]["result"]
            .as_array()
            .ok_or_else(|| value.to_string())?;
        Ok(results.iter().map(|result| result["metric"].clone()).collect())
    }

    /// The sorted `name` labels of a query's results.
    pub fn names(&self, query: &str) -> Result<Vec<String>, String> {
        let results = self.query(query)?;
        let names = results.iter().filter_map(|labels| labels["name"].as_str());
        let mut names: Vec<String> = names.map(str::to_owned).collect();
        names.sort();
        Ok(names)
    }

    #[track_caller]
    pub fn wait_for_names(&self, query: &str, names: &[&str]) {
        eventually(query, TIMEOUT, || match self.names(query)? {
            found if found == names => Ok(()),
            found => Err(format!("{found:?}")),
        });
    }
}
