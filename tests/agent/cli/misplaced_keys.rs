//! Keys in the wrong place: inside the value of another option, or in place of a path.

use crate::support::{AgentBuilder, KEY_16, KEY_24, KEY_32, Kind, wait_all_alive};

const REFUSAL: &str = "Refusing to run without encryption";
const PLAINTEXT_ADVICE: &str = "leave any key setting out, or this host will be isolated";
const EXPOSED: &str = "can expose its key";

/// The configuration of an agent. In all its strings, `@` stands for a key.
#[derive(Clone, Copy, Debug)]
enum Given<'a> {
    /// Arguments, which `|` separates.
    Flags(&'a str),
    /// `NAME=VALUE`.
    Variable(&'a str),
    /// The content of a config file.
    File(&'a str),
}

use Given::{File, Flags, Variable};

impl Given<'_> {
    /// An agent with this configuration. `key` is its real key.
    fn agent(self, key: Option<&str>) -> AgentBuilder {
        let builder = AgentBuilder::new(Kind::Fyrd, "a").key(key);
        match self {
            Flags(line) => builder.args(with_key(line).split('|')),
            Variable(assignment) => builder.launcher(&["env".to_owned(), with_key(assignment)]),
            File(json) => builder
                .with_file("a.json", &with_key(json))
                .arg("-config-file=a.json"),
        }
    }

    /// The exit code and the output of `validate`. `key` is the agent's real key.
    fn validate(self, key: Option<&str>) -> (Option<i32>, String) {
        let directory = tempfile::tempdir().unwrap();
        let mut launcher = vec![
            "env".to_owned(),
            format!("--chdir={}", directory.path().display()),
        ];
        let mut words = vec!["validate".to_owned(), "-bind=127.0.0.1:0".to_owned()];
        words.extend(key.map(|key| format!("-encrypt={key}")));
        match self {
            Flags(line) => words.extend(line.split('|').map(with_key)),
            Variable(assignment) => launcher.push(with_key(assignment)),
            File(json) => {
                std::fs::write(directory.path().join("a.json"), with_key(json)).unwrap();
                words.push("-config-file=a.json".to_owned());
            }
        }

        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let output = Kind::Fyrd.run_with(&words, &launcher, &[("FYRD_RPC_ADDR", "127.0.0.1:0")]);
        (output.code, output.stdout + &output.stderr)
    }

    /// The outputs of an agent without a key and of `validate`, both of which must fail without showing a key.
    #[track_caller]
    fn errors(self) -> [String; 2] {
        let exit = self.agent(None).try_start().expect_err(&format!("{self:?}"));
        [(exit.code, exit.output), self.validate(None)].map(|(code, output)| {
            assert!(code == Some(1) && !shows_key(&output), "{self:?}: {output}");
            output
        })
    }
}

fn with_key(text: &str) -> String {
    text.replace('@', KEY_32)
}

fn shows_key(output: &str) -> bool {
    [KEY_16, KEY_24, KEY_32]
        .iter()
        .any(|key| output.contains(&key[2..20]))
}

#[test]
fn an_agent_without_a_key_refuses_a_key_setting_inside_a_value() {
    for (given, named) in [
        (
            Flags("-tag=role=web -encrypt=@"),
            "-tag contains -encrypt. Pass each flag as its own argument",
        ),
        (
            Flags("-tag|role=web\t--encrypt @ -rejoin"),
            "-tag contains -encrypt",
        ),
        (
            Flags("-node=a -keyring-file=ring|-node=b"),
            "-node contains -keyring-file",
        ),
        (
            Flags("-retry-join=127.0.0.1:1,-encrypt=@"),
            "-retry-join contains -encrypt",
        ),
        (Flags("-log-file=log\n-encrypt=@"), "-log-file contains -encrypt"),
        (
            Flags("-log-level=info -encrypt-file key"),
            "-log-level contains -encrypt-file",
        ),
        (Flags("-config-dir=. -encrypt=@"), "-config-dir contains -encrypt"),
        (
            Flags("-event-handler=true -encrypt=@"),
            "-event-handler contains -encrypt",
        ),
        (Flags("-role|–encrypt=@"), "-role contains -encrypt"),
        (Flags("-tag|encrypt=@"), "-tag sets encrypt as a tag"),
        (
            Flags("-tag=role=web -config-dir=/etc/fyrd"),
            "-tag contains -config-dir",
        ),
        (
            Variable("FYRD_TAG=role=web --config-file a.json"),
            "FYRD_TAG contains -config-file",
        ),
        (
            Variable("FYRD_TAG=role=web -encrypt=@"),
            "FYRD_TAG contains -encrypt. Set each option in its own variable",
        ),
        (
            Variable("FYRD_TAG=role=webFYRD_ENCRYPT_KEY=@"),
            "FYRD_TAG contains FYRD_ENCRYPT_KEY",
        ),
        (
            Variable("FYRD_HTTP_HOST=a,-encrypt,@"),
            "FYRD_HTTP_HOST contains -encrypt",
        ),
        (
            File(r#"{"tags": {"encrypt_key": "@"}}"#),
            "'a.json' sets encrypt_key as a tag",
        ),
        (
            File(r#"{"tags": {"Keyring_File": "ring"}}"#),
            "'a.json' sets keyring_file as a tag",
        ),
    ] {
        for output in given.errors() {
            let error = output.lines().find(|line| line.contains(REFUSAL));
            assert!(
                error.is_some_and(|error| error.contains(named) && error.ends_with(PLAINTEXT_ADVICE)),
                "{given:?}: {output}"
            );
        }
    }
}

#[test]
fn a_plaintext_agent_starts_with_values_that_only_resemble_a_key_setting() {
    for given in [
        Flags("-event-handler=user=true gpg --encrypt -r ops"),
        Flags("-tag=flags=a -encrypt b"),
        Flags("-tag=letsencrypt=@"),
        Flags("-event-handler=user:encrypt=/opt/Acme/bin/encrypt1"),
        Flags("-tag=pubkey=@"),
        Flags("-tag=plugins=audit_log,keyring_file"),
        Flags("-event-handler=user=true -config-dir=/etc/app"),
        Variable("OPTS=-tag=role=web -encrypt=@"),
        File(r#"{"tags": {"encrypt": "yes", "flags": "a -encrypt=@ -config-dir=b"}}"#),
        File(r#"{"event_handlers": ["user=true --keyring-file ring"]}"#),
    ] {
        let log = given.agent(None).start().log();
        assert!(
            log.contains("Encrypted: false") && !log.contains(" contains "),
            "{given:?}: {log}"
        );
    }
}

#[test]
fn a_key_file_in_a_command_warns_only_without_a_key() {
    const IN_COMMAND: &str = "contains -keyring-file. It is passed to the command";
    for given in [
        Flags("-event-handler=user=true --keyring-file ring"),
        Flags("-template=/dev/null:out:true --keyring-file=ring"),
        Flags("-retry-join=exec=true --keyring-file ring"),
        Variable(r#"FYRD_CHECKS={"name": "a", "command": "true --keyring-file ring"}"#),
    ] {
        for key in [None, Some(KEY_16)] {
            let (code, checked) = given.validate(key);
            assert_eq!(code, Some(0), "{given:?}: {checked}");
            for output in [given.agent(key).start().log(), checked] {
                assert_eq!(output.contains(IN_COMMAND), key.is_none(), "{given:?}: {output}");
            }
        }
    }
}

#[test]
fn an_agent_with_a_key_starts_and_warns_if_a_value_exposes_a_key() {
    for (given, exposes) in [
        (Flags("-tag=role=web -encrypt=@"), true),
        (Variable("FYRD_TAG=role=webFYRD_ENCRYPT_KEY=@"), true),
        (File(r#"{"tags": {"encrypt_key": "@"}}"#), true),
        (Flags("-tag=role=web -keyring-file=ring"), false),
        (Flags("-tag=role=web -config-file=a.json"), false),
        (Flags("-tag=pubkey=@"), false),
    ] {
        let (code, checked) = given.validate(Some(KEY_16));
        assert_eq!(code, Some(0), "{given:?}: {checked}");
        for output in [given.agent(Some(KEY_16)).start().log(), checked] {
            assert!(
                output.contains(EXPOSED) == exposes && !shows_key(&output),
                "{given:?}: {output}"
            );
        }
    }
}

#[test]
fn validate_does_not_blame_a_value_if_an_unreadable_file_may_hold_the_key() {
    for (line, key) in [
        ("-config-file=missing.json|-tag=role=web -encrypt=@", None),
        ("-config-file=missing.json -encrypt=@", Some(KEY_16)),
    ] {
        let (code, output) = Flags(line).validate(key);
        assert!(code == Some(1) && !output.contains(REFUSAL), "{line}: {output}");
    }
}

#[test]
fn a_reload_does_not_publish_a_key_as_a_tag_or_log_it() {
    let agent = File("{}").agent(None).start();
    for (count, json) in [
        (1, r#"{"tags": {"encrypt_key": "@"}}"#),
        (2, r#"{"retry_interval": "@"}"#),
    ] {
        agent.write("a.json", &with_key(json));
        agent.signal("HUP");
        agent.wait_for_log_count("Failed to reload configs", count);
    }
    let shown = agent.cli(&["members"]).success() + &agent.log();
    assert!(!shows_key(&shown), "{shown}");
}

#[test]
fn a_reload_that_removes_the_key_only_warns_of_a_key_setting_in_a_flag() {
    let agent = File(r#"{"encrypt_key": "@"}"#).agent(None);
    let agent = agent.arg("-tag=role=web -keyring-file=ring").start();
    agent.write("a.json", "{}");
    agent.signal("HUP");
    agent.wait_for_log(&format!("the next start will fail: {REFUSAL}"));
}

#[test]
fn errors_hide_a_misplaced_key() {
    for given in [
        Flags("-config-file=@"),
        Flags(&format!("-config-dir={KEY_24}")),
        Flags(&format!("-tag={KEY_24}")),
        Flags("-retry-max=@"),
        Flags("-retry-interval=@"),
        Flags("-rejoin=true -encrypt=@"),
        Flags("-rejoin -encrypt @"),
        Flags("---node=@"),
        Flags("-@"),
        Flags("-AAAAAAAAAAAAAAAAAAAAAA=="),
        Flags(&format!("-log-file={}/{}", &KEY_32[..30], &KEY_32[31..])),
        Flags("-profile=@"),
        Flags("-retry-join=127.0.0.1:1,@|-log-level=@"),
        Variable("FYRD_RETRY_MAX=3FYRD_ENCRYPT_KEY=@"),
        File(r#"{"@": 1}"#),
    ] {
        for output in given.errors() {
            assert!(output.contains("<hidden key>"), "{given:?}: {output}");
        }
    }

    for output in Flags("-config-file=/opt/Acme/bin/encrypt1").errors() {
        assert!(output.contains("/opt/Acme/bin/encrypt1"), "{output}");
    }
}

const PATH_AS_KEY: &str = "/run/secrets/gossipkey";
const PATH_ERROR: &str = "looks like a path";

#[test]
fn only_a_key_that_looks_like_a_path_is_refused() {
    for (key, is_refused) in [
        (PATH_AS_KEY, true),
        ("/run/secrets/gossipKey", false),
        ("/run/secrets/gossipkey==", false),
        ("0run0secrets0gossipkey", false),
    ] {
        for given in [
            Flags(&format!("-encrypt={key}")),
            Variable(&format!("FYRD_ENCRYPT_KEY={key}")),
            File(&format!(r#"{{"encrypt_key": "{key}"}}"#)),
        ] {
            if is_refused {
                for output in given.errors() {
                    assert!(
                        output.contains(PATH_ERROR) && !output.contains(key),
                        "{given:?}: {output}"
                    );
                }
            } else {
                assert_eq!(given.validate(None).0, Some(0), "{given:?}");
            }
        }
    }

    for output in Flags("-encrypt=/run/secrets/key").errors() {
        assert!(!output.contains(PATH_ERROR), "{output}");
    }
}

#[test]
fn the_advice_for_a_path_as_the_key_keeps_the_cluster_together() {
    let builder = |name| {
        AgentBuilder::new(Kind::Fyrd, name)
            .with_file("key", PATH_AS_KEY)
            .arg("-encrypt-file=key")
    };
    let a = builder("a").start();
    let b = builder("b").join(&a).start();
    wait_all_alive(&[&a, &b]);

    assert_eq!(
        a.info()["encryption"]["primary_key"],
        crate::support::keys::fingerprint(PATH_AS_KEY)
    );
    b.cli(&["keys", "rotate"]).success();
}

#[test]
fn a_key_in_a_misspelt_variable_is_refused_unless_the_agent_has_another() {
    let variable = format!("FYRD_ENCRYPTION_KEY={}", crate::support::KEY_32);
    for output in Variable(&variable).errors() {
        assert!(output.contains("FYRD_ENCRYPTION_KEY is ignored"), "{output}");
    }
    Variable(&variable)
        .agent(None)
        .key(Some(crate::support::KEY_16))
        .start();
    Variable("FYRD_KEYS_SERVICE_HOST=10.96.0.7").agent(None).start();
    File(r#"{"encrypt_key": ""}"#).agent(None).start();
}
