//! Renders templates in the Jinja language. An undefined name is an error, never an empty string.
//!
//! Members choose their own names and tags. If a member's value cannot be used, a filter such as `tag_port` leaves that
//! member out and adds a warning. So one member's bad value does not stop the updates for all others.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};

use minijinja::syntax::SyntaxConfig;
use minijinja::value::Value;
use minijinja::{AutoEscape, Environment, Error, ErrorKind, State, UndefinedBehavior};
use minijinja_contrib::pycompat;
use regex::Regex;

use super::member::{Diagnostics, Member};
use super::safe_name::safe_name;
use super::view::{Entry, View};
use crate::look_alike;
use crate::pattern::pattern;
use fyrd_core::escape::escaped;
use fyrd_core::serf::Tags;
use fyrd_runtime::members::owner::{Candidate, Quorum, owner};
use fyrd_runtime::members::{ready, tag_port};
use fyrd_runtime::problem::Problem;

/// The maximum number of steps in a rendering. They take some seconds. A template that lists 100,000 members
/// needs fewer steps.
const TEMPLATE_STEPS_MAX: u64 = 50_000_000;

/// The maximum size of a template's output.
const TEMPLATE_OUTPUT_MAX: usize = 16 * 1024 * 1024;

static NO_TAGS: Tags = Tags::new();

/// The output of a template.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rendered {
    /// The text.
    pub text: String,
    /// The number of live members whose name or address is in the text.
    pub named: usize,
    /// The members that a filter left out, with the reasons.
    pub warnings: Vec<String>,
}

/// Checks that a template can be parsed.
pub fn check(file: &str, source: &str) -> Result<(), Problem> {
    let environment = environment(file, &Arc::default())?;
    let parsed = environment.template_from_named_str(file, source);
    parsed
        .map(drop)
        .map_err(|error| syntax_error(file, source, &error).into())
}

/// The filters and settings of all templates.
fn environment(file: &str, diagnostics: &Arc<Diagnostics>) -> Result<Environment<'static>, Problem> {
    let mut environment = Environment::new();
    environment.set_undefined_behavior(UndefinedBehavior::Strict);
    // A line that holds only a block leaves no empty line.
    let syntax = SyntaxConfig::builder()
        .keep_trailing_newline(true)
        .trim_blocks(true)
        .lstrip_blocks(true)
        .build()
        .map_err(|error| describe(file, &error))?;
    environment.set_syntax(syntax);
    environment.set_auto_escape_callback(|_| AutoEscape::None);
    environment.set_fuel(Some(TEMPLATE_STEPS_MAX));
    // The methods of Python's strings and dictionaries, which templates of Ansible and Salt call.
    environment.set_unknown_method_callback(pycompat::unknown_method_callback);

    environment.add_filter("bool", to_bool);
    environment.add_filter("safe_name", |name: &str| safe_name(name));
    let diagnostics = Arc::clone(diagnostics);
    environment.add_filter("tag_port", move |list: &Value, key: &str| {
        filter_members(list, |member| {
            let Some(value) = member.tags.get(key) else {
                return false;
            };
            let is_port = tag_port::is_plain(value);
            if !is_port {
                diagnostics.warn(format!(
                    "skipping {}: its tag {key} is '{}', which is not a valid port (1 to 65535)",
                    escaped(&member.name),
                    escaped(value)
                ));
            }
            is_port
        })
    });

    environment.add_filter("role", |list: &Value, role: &str| {
        filter_members(list, |m| m.role() == role)
    });

    environment.add_filter("ready", |list: &Value, threshold: Option<f64>| {
        let threshold = threshold.unwrap_or_default();
        if !(0.0..=1.0).contains(&threshold) {
            let wrong = format!("ready({threshold}): the threshold must be from 0 to 1, such as 0.5");
            return Err(Error::new(ErrorKind::InvalidOperation, wrong));
        }
        let live = filter_members(list, Entry::is_alive)?;
        let mut members = live.try_iter()?.collect();
        ready::retain_ready(&mut members, threshold, |value: &Value| {
            value
                .downcast_object_ref::<Member>()
                .map_or(&NO_TAGS, |member| &member.entry.tags)
        });
        Ok::<_, Error>(Value::from(members))
    });

    environment.add_filter("status", |list: &Value, status: &str| {
        filter_members(list, |member| member.status == status)
    });
    environment.add_filter("tag", |list: &Value, key: &str, value: Option<&str>| {
        filter_members(list, |member| {
            let has = member.tags.get(key);
            has.is_some_and(|has| value.is_none_or(|value| has == value))
        })
    });

    Ok(environment)
}

/// Renders a template. An error names file, line and cause, and the member that the template was showing. Rendering can
/// take long, so do not call this on the agent's own thread.
pub fn render(file: &str, source: &str, view: &View) -> Result<Rendered, Problem> {
    let diagnostics = Arc::<Diagnostics>::default();
    let mut environment = environment(file, &diagnostics)?;
    let members: Vec<Arc<Member>> = view
        .members
        .iter()
        .map(|entry| Member::new(entry, &diagnostics))
        .collect();
    let candidates = members.clone();
    environment.add_function("owner", move |key: &str| owner_among(&candidates, key));

    let select = |wanted: fn(&Entry) -> bool| {
        let wanted = members.iter().filter(|member| wanted(&member.entry));
        Value::from(
            wanted
                .map(|m| Value::from_dyn_object(Arc::clone(m)))
                .collect::<Vec<_>>(),
        )
    };
    let me = view.node.as_ref().and_then(|name| {
        let found = view.members.iter().find(|member| member.name == *name)?;
        // Showing `self` does not count for the template's minimum of members, because the list of the other members
        // can still be empty.
        Some((
            Value::from_dyn_object(Member::new(found, &Arc::default())),
            view.position(name),
        ))
    });
    let (this, position) = me.unwrap_or_default();
    let context = minijinja::context! {
        members => select(|_| true),
        alive => select(Entry::is_alive),
        self => this,
        position => position,
    };

    let failed = |error: Error| describe(file, &error);
    let template = environment
        .template_from_named_str(file, source)
        .map_err(|error| syntax_error(file, source, &error))?;
    let mut output = LimitedBuffer(Vec::new());
    template
        .render_captured_to(context, &mut output)
        .map_err(|error| failed(error) + &diagnostics.last_read())?;

    let shown = |member: &&Arc<Member>| member.shown.load(Ordering::Relaxed);
    Ok(Rendered {
        named: members
            .iter()
            .filter(|m| m.entry.is_alive())
            .filter(shown)
            .count(),
        text: String::from_utf8(output.0).map_err(|error| format!("{file}: {error}"))?,
        warnings: diagnostics.take_warnings(),
    })
}

/// The text of a syntax error, with the character at fault if it is hard to see.
fn syntax_error(file: &str, source: &str, error: &Error) -> String {
    static TAG: LazyLock<Regex> = LazyLock::new(|| pattern(r"\{[{%].*?[%}]\}"));
    static TEXT: LazyLock<Regex> = LazyLock::new(|| pattern(r#""[^"]*"|'[^']*'"#));
    let line = error
        .line()
        .and_then(|line| source.lines().nth(line.checked_sub(1)?));
    let character = TAG.find_iter(line.unwrap_or_default()).find_map(|tag| {
        let code = TEXT.replace_all(tag.as_str(), "");
        code.chars()
            .find(|character| look_alike::is_look_alike(*character))
    });
    let cause = character.map_or(String::new(), |character| {
        format!(": {}", look_alike::describe(character))
    });
    describe(file, error) + &cause
}

fn describe(file: &str, error: &Error) -> String {
    let location = error
        .line()
        .map_or_else(|| file.to_owned(), |line| format!("{file}:{line}"));
    let cause = std::error::Error::source(error).map_or(String::new(), |cause| format!(": {cause}"));
    let detail = error
        .detail()
        .map_or(String::new(), |detail| format!(": {detail}"));
    format!("{location}: {}{detail}{cause}", error.kind())
}

/// The member that owns a job; `None` if no member is alive.
fn owner_among(members: &[Arc<Member>], key: &str) -> Option<Value> {
    let candidates: Vec<_> = members
        .iter()
        .map(|member| Candidate {
            name: &member.entry.name,
            status: &member.entry.status,
            tags: &member.entry.tags,
        })
        .collect();
    let name = owner(key, &candidates, Quorum::None).ok()?;
    let found = members.iter().find(|member| member.entry.name == name)?;
    Some(Value::from_dyn_object(Arc::clone(found)))
}

/// The `bool` filter. Tags are strings, and the built-in filter takes every non-empty string for true.
fn to_bool(state: &State<'_, '_>, value: &Value) -> Result<bool, Error> {
    match value.as_str().map(str::to_ascii_lowercase).as_deref() {
        Some("false" | "no" | "off" | "0") => Ok(false),
        _ => minijinja::filters::bool(state, value),
    }
}

fn filter_members(list: &Value, wanted: impl Fn(&Entry) -> bool) -> Result<Value, Error> {
    let mut kept = Vec::new();
    for value in list.try_iter()? {
        let member = value.downcast_object_ref::<Member>().ok_or_else(|| {
            Error::new(
                ErrorKind::InvalidOperation,
                "this filter takes a list of members, as in `alive | role(\"web\")`",
            )
        })?;
        if wanted(&member.entry) {
            kept.push(value);
        }
    }
    Ok(Value::from(kept))
}

/// An output buffer that refuses bytes beyond the limit.
struct LimitedBuffer(Vec<u8>);

impl io::Write for LimitedBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > TEMPLATE_OUTPUT_MAX {
            return Err(io::Error::other(format!(
                "the output is longer than {TEMPLATE_OUTPUT_MAX} bytes"
            )));
        }
        self.0.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn entry(name: &str, ip: &str, status: &str, tags: &[(&str, &str)]) -> Entry {
        Entry {
            name: name.to_owned(),
            ip: ip.parse().unwrap(),
            port: 7946,
            status: status.to_owned(),
            tags: tags
                .iter()
                .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
                .collect(),
            rtt: (name == "w2").then(|| Duration::from_micros(1500)),
        }
    }

    fn view() -> View {
        let members = vec![
            entry("w2", "fe80::2", "alive", &[("role", "web"), ("http", "8082")]),
            entry("w1", "10.0.0.1", "alive", &[("role", "web"), ("http", "8081")]),
            entry("w3", "10.0.0.3", "failed", &[("role", "web"), ("http", "8083")]),
            entry("lb", "10.0.0.9", "alive", &[("role", "lb")]),
        ];
        View::new(members, Some("lb".to_owned()))
    }

    fn text(source: &str) -> Result<(String, usize), String> {
        let rendered = render("t.conf", source, &view()).map_err(|problem| problem.to_string())?;
        Ok((rendered.text, rendered.named))
    }

    #[test]
    fn template_filters_select_members_and_rendering_counts_those_named_in_the_output() {
        let servers =
            "{% for m in alive | role('web') %}\nserver {{ m.host }}:{{ m.tags.http }};\n{% endfor %}\nend\n";
        assert_eq!(
            text(servers).unwrap(),
            (
                "server 10.0.0.1:8081;\nserver [fe80::2]:8082;\nend\n".to_owned(),
                2
            )
        );

        for (source, expected, named) in [
            ("{{ members | length }} {{ alive | length }}", "4 3", 0),
            (
                "{{ members | status('failed') | map(attribute='name') | join(',') }}",
                "w3",
                0,
            ),
            (
                "{{ alive | tag('http') | map(attribute='address') | join(' ') }}",
                "10.0.0.1 fe80::2",
                2,
            ),
            (
                "{{ alive | tag('http', '8082') | map(attribute='name') | join(' ') }}",
                "w2",
                1,
            ),
            ("{{ self.name }} {{ position }} {{ self.role }}", "lb 0 lb", 0),
            (
                "{% for m in alive if m.rtt %}{{ m.port }}/{{ m.rtt }}{% endfor %}",
                "7946/0.0015",
                0,
            ),
            ("<{{ alive | role('db') | length }}>", "<0>", 0),
            (
                "{% set near = alive | tag('http', '8081') %}{% for m in alive | role('web') %}{{ m.name }}\
                 {% if near and m.tags.get('dc') != '8081' %} backup{% endif %};{% endfor %}",
                "w1 backup;w2 backup;",
                2,
            ),
            ("{{ owner('backup').name }} {{ owner('mail').name }}", "w2 lb", 2),
            (
                "{% if owner('mail').name == self.name %}mine{% endif %}",
                "mine",
                1,
            ),
        ] {
            assert_eq!(text(source), Ok((expected.to_owned(), named)), "{source}");
        }

        let json = text("{{ alive | role('lb') | tojson }}").unwrap();
        assert!(
            json.0.contains(r#""address": "10.0.0.9""#) && json.1 == 1,
            "{json:?}"
        );
    }

    #[test]
    fn the_ready_filter_never_removes_all_members_of_a_service() {
        let fails = ("unready", "web");
        for (extra_tags, expected) in [
            (vec![], "w1 w2"),
            (vec![("w1", fails)], "w2"),
            (vec![("w1", fails), ("w2", ("drain", "x"))], "w1"),
            (vec![("w1", ("drain", "x")), ("w2", ("drain", "y"))], "w1 w2"),
        ] {
            let mut view = view();
            for (name, (tag, value)) in &extra_tags {
                let member = view.members.iter_mut().find(|member| member.name == *name);
                member
                    .unwrap()
                    .tags
                    .insert((*tag).to_owned(), (*value).to_owned());
            }

            for list in ["alive", "members"] {
                let source =
                    format!("{{{{ {list} | role('web') | ready | map(attribute='name') | join(' ') }}}}");
                let rendered = render("t.conf", &source, &view).unwrap();
                assert_eq!(rendered.text, expected, "{list}: {extra_tags:?}");
            }
        }
    }

    #[test]
    fn the_ready_filter_takes_a_threshold() {
        let mut view = view();
        view.members.push(entry(
            "w3",
            "10.0.0.3",
            "alive",
            &[("role", "web"), ("unready", "db")],
        ));
        view.members.push(entry(
            "w4",
            "10.0.0.4",
            "alive",
            &[("role", "web"), ("drain", "x")],
        ));
        let render_with = |threshold: &str| {
            let source = format!(
                "{{{{ alive | role('web') | ready{threshold} | map(attribute='name') | join(' ') }}}}"
            );
            let rendered = render("t.conf", &source, &view);
            rendered
                .map(|rendered| rendered.text)
                .map_err(|problem| problem.to_string())
        };

        for (threshold, expected) in [
            ("", "w1 w2"),
            ("(0.5)", "w1 w2"),
            ("(0.7)", "w1 w2 w3"),
            ("(1)", "w1 w2 w3"),
        ] {
            assert_eq!(render_with(threshold).as_deref(), Ok(expected), "{threshold}");
        }
        for wrong in ["(50)", "(-0.1)"] {
            let error = render_with(wrong).unwrap_err();
            assert!(error.contains("from 0 to 1, such as 0.5"), "{error}");
        }
    }

    #[test]
    fn members_with_an_invalid_port_are_left_out_with_a_warning() {
        let mut view = view();
        for (name, port) in [
            ("a", "80/tcp"),
            ("b", " 80"),
            ("c", "080"),
            ("d", "0"),
            ("e", "65536"),
            ("f", "-1"),
            ("g", "+1"),
        ] {
            view.members
                .push(entry(name, "10.0.0.7", "alive", &[("http", port)]));
        }

        let source = "{% for m in alive | tag_port('http') %}{{ m.name }}:{{ m.tags.http }} {% endfor %}";
        let rendered = render("t.conf", source, &view).unwrap();

        assert_eq!((rendered.text.as_str(), rendered.named), ("w1:8081 w2:8082 ", 2));
        assert_eq!(rendered.warnings.len(), 7);
        assert_eq!(
            rendered.warnings[0],
            "skipping a: its tag http is '80/tcp', which is not a valid port (1 to 65535)"
        );
    }

    #[test]
    fn errors_name_the_member_the_tag_and_its_value() {
        let mut view = view();
        view.members
            .push(entry("a", "10.0.0.7", "alive", &[("http", "80/tcp")]));
        let failed = |source| render("t.conf", source, &view).unwrap_err().to_string();
        let error = failed("{% for m in alive | tag('http') %}{{ m.tags.http | int }}{% endfor %}");
        assert!(error.ends_with("(tag http='80/tcp' of member a)"), "{error}");
        let error = failed("{% for m in alive %}{{ m.tags.http }}{% endfor %}");
        assert!(error.ends_with("(member lb has no tag http)"), "{error}");
    }

    #[test]
    fn line_breaks_in_tags_cannot_add_lines_to_a_file() {
        let evil = entry(
            "x\nserver y",
            "10.0.0.7",
            "alive",
            &[("rack", "1\r\ninclude /etc/passwd;")],
        );
        let view = View::new(vec![evil], None);
        let rendered = render("t", "{{ alive[0].name }} {{ alive[0].tags.rack }}", &view).unwrap();
        assert_eq!(rendered.text, "x server y 1  include /etc/passwd;");

        let evil = entry("x", "10.0.0.7", "alive", &[("a\nserver y", "1")]);
        let source = "{% for key, value in alive[0].tags.items() %}{{ key }}={{ value }}{% endfor %}";
        let rendered = render("t", source, &View::new(vec![evil], None)).unwrap();
        assert_eq!(rendered.text, "a server y=1");
    }

    #[test]
    fn python_string_and_dict_methods_work() {
        for (source, expected) in [
            ("{{ self.name.startswith('l') }}", "True"),
            ("{{ 'a.b'.split('.') | last }}", "b"),
            ("{{ self.tags.get('rack', 'none') }}", "none"),
            (
                "{% for key, value in self.tags.items() %}{{ key }}={{ value }}{% endfor %}",
                "role=lb",
            ),
        ] {
            assert_eq!(text(source), Ok((expected.to_owned(), 0)), "{source}");
        }
    }

    #[test]
    fn the_bool_filter_is_false_for_ansibles_false_strings_and_for_empty_values() {
        let to_bool = |value: &str| text(&format!("{{{{ {value} | bool }}}}")).map(|(text, _)| text);
        for value in [
            "'false'", "'False'", "'NO'", "'oFf'", "'0'", "''", "0", "none", "[]",
        ] {
            assert_eq!(to_bool(value).unwrap(), "False", "{value}");
        }
        for value in ["'true'", "'1'", "'daily'", "'n'", "'00'", "' no'", "2", "[0]"] {
            assert_eq!(to_bool(value).unwrap(), "True", "{value}");
        }
        assert!(
            to_bool("alive[0].tags.backup")
                .unwrap_err()
                .contains("has no tag backup")
        );
    }

    /// See docs/templates.md#tags-are-strings and docs/templates.md#missing-tags
    #[test]
    fn strings_and_missing_tags_behave_as_the_manual_says() {
        for (expression, expected) in [
            ("'yes' if 'false'", "yes"),
            ("'0' > 0", "True"),
            ("'0' | int > 0", "False"),
            ("self.tags.backup | default(false) | bool", "False"),
            ("'{}'.format(self.tags.http)", ""),
            ("[self.name, self.tags.http] | join(':')", "lb:"),
            ("alive | map(attribute='tags.http') | join(',')", ",8081,8082"),
            ("alive | map(attribute='tags.http', default='80') | first", "80"),
            ("self.tags.http | tojson", "null"),
        ] {
            let (output, _) = text(&format!("{{{{ {expression} }}}}")).unwrap();
            assert_eq!(output, expected, "{expression}");
        }
    }

    #[test]
    fn template_errors_name_file_and_line() {
        for (source, expected) in [
            ("a\nb {{ nobody }}", "t.conf:2: undefined value"),
            (
                "{% for m in alive %}\n{{ m.tags.http }}{% endfor %}",
                "t.conf:2: undefined value",
            ),
            ("{{ alive[0].adress }}", "t.conf:1: undefined value"),
            ("\n\n{% for m in alive %}", "t.conf:3: syntax error"),
            ("{{ alive | roles('web') }}", "t.conf:1: unknown filter"),
            (
                "{{ alive | role(“web”) }}",
                "unexpected character: “ is a curly quote",
            ),
            ("{{ alive\u{a0}| length }}", "an invisible character (U+00A0)"),
            ("{{ [1] | role('web') }}", "this filter takes a list of members"),
            ("{{ 'x' | role('web') }}", "t.conf:1: "),
        ] {
            let error = text(source).unwrap_err();
            assert!(error.contains(expected), "{source}: {error}");
        }
    }

    #[test]
    fn endless_templates_are_stopped() {
        let endless =
            "{% for a in range(100000) %}{% for b in range(100000) %}{{ b }}{% endfor %}{% endfor %}";
        let error = text(endless).unwrap_err();
        assert!(
            error.contains("ran out of fuel") || error.contains("longer than"),
            "{error}"
        );

        let long = format!("{{% for a in range(20) %}}{}{{% endfor %}}", "x".repeat(1 << 20));
        let error = text(&long).unwrap_err();
        assert!(error.contains("the output is longer than"), "{error}");
    }
}
