//! The order of crates and of their top-level modules, and the absence of dependency cycles.
//!
//! Sibling modules, with their submodules, must not use each other in a cycle. A module and its own submodules may.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::LazyLock;

use crate::cycles::cycles;
use crate::sources::{Place, Sources};

/// The crates, and their roots.
const CRATES: [(&str, &str); 7] = [
    ("main", "src/main.rs"),
    ("fyrd", "src/lib.rs"),
    ("fyrd_agent", "agent/src/lib.rs"),
    ("fyrd_runtime", "runtime/src/lib.rs"),
    ("fyrd_sim", "sim/src/lib.rs"),
    ("fyrd_core", "core/src/lib.rs"),
    ("fyrd_keys", "keys/src/lib.rs"),
];

/// The order of crates and top-level modules: each uses only what stands below it. What is not listed stands below all.
const ORDER: &[&str] = &[
    "main",
    "fyrd",
    "fyrd_agent::cli",
    "fyrd_agent::daemon",
    "fyrd_agent::http",
    "fyrd_agent::dns",
    "fyrd_agent::rpc",
    "fyrd_agent::status",
    "fyrd_agent::templates",
    "fyrd_agent::checks",
    "fyrd_agent::events",
    "fyrd_agent::results",
    "fyrd_agent::scripts",
    "fyrd_agent::listen",
    "fyrd_agent::go",
    "fyrd_sim",
    "fyrd_runtime::instance",
    "fyrd_runtime::key_recovery",
    "fyrd_runtime::survey",
    "fyrd_runtime::seeds",
    "fyrd_runtime::host_keys",
    "fyrd_runtime::driver",
    "fyrd_runtime::keys",
    "fyrd_runtime::snapshot",
    "fyrd_runtime::members",
    "fyrd_runtime::address",
    "fyrd_runtime::go",
    "fyrd_core::endpoint",
    "fyrd_core::rotation",
    "fyrd_core::result_poll",
    "fyrd_core::node",
    "fyrd_core::serf",
    "fyrd_core::swim",
    "fyrd_core::envelope",
    "fyrd_core::wire",
    "fyrd_core::msgpack",
];

#[test]
fn no_modules_use_each_other_in_a_cycle() {
    assert_eq!(cycles_in(&SOURCES), [""; 0]);
}

#[test]
fn each_module_imports_only_from_lower_layers() {
    let upward = upward_in(&SOURCES);
    assert!(upward.is_empty(), "{upward:#?}");
}

/// The design draws a line of top-level modules for each crate.
#[test]
fn the_design_shows_this_order() {
    let design = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/internals/design.md");
    let design = std::fs::read_to_string(design).expect("the design");
    for name in ["fyrd_agent", "fyrd_runtime", "fyrd_core"] {
        let modules = ORDER.iter().filter_map(|listed| listed.split_once("::"));
        let modules = modules.filter(|(of, _)| *of == name).map(|(_, module)| module);
        let line = modules.collect::<Vec<_>>().join(" -> ");
        assert!(design.contains(&line), "the design does not show: {line}");
    }
}

#[test]
fn planted_cycles_and_upward_imports_are_noticed() {
    let sources_of = |core: &str, shell: &str| {
        let mut sources = Sources::default();
        sources.add_text("fyrd_core", core);
        sources.add_text("fyrd_agent", shell);
        sources
    };
    let cycles_of = |core: &str| cycles_in(&sources_of(core, ""));
    assert_eq!(
        cycles_of("mod a { use crate::b::B; } mod b { pub struct B; }"),
        [""; 0]
    );
    let cycle = ["fyrd_core::a fyrd_core::b"];
    for (a, b) in [
        ("use crate::b::B;", "pub struct B; fn f(_: crate::a::A) {}"),
        ("use super::b as c;", "fn f() { println!(\"{}\", crate::a::A); }"),
        // By way of what another module shows of them, and out of an inner one.
        ("use crate::B;", "use super::c::A; pub struct B;"),
        ("mod d { use crate::b::B; }", "use crate::a;"),
    ] {
        let core = format!(
            "pub use b::B; mod a {{ pub struct A; {a} }} mod b {{ {b} }} mod c {{ pub use crate::a::A; }}"
        );
        assert_eq!(cycles_of(&core), cycle, "{core}");
    }
    // Tests may use what they like, and a module and what is in it belong together.
    let core = "mod a { mod d { use super::A; } use d::D; } mod b { #[cfg(test)] mod t { use crate::a; } \
                use crate::c; } mod c { #[test] fn f() { crate::b::f(); } }";
    assert_eq!(cycles_of(core), [""; 0]);

    let upward = |core: &str, shell: &str| upward_in(&sources_of(core, shell));
    assert_eq!(upward("mod wire {}", "mod cli { use fyrd_core::wire; }"), [""; 0]);
    assert_eq!(
        upward("mod wire { use crate::swim; } mod swim {}", ""),
        ["fyrd_core::wire -> fyrd_core::swim"]
    );
    assert_eq!(
        upward("", "mod rpc { fn f() { crate::cli::f(); } } mod cli {}"),
        ["fyrd_agent::rpc -> fyrd_agent::cli"]
    );
    assert_eq!(
        upward("", "mod new { use super::daemon; } mod daemon {}"),
        ["fyrd_agent::new -> fyrd_agent::daemon"]
    );
}

/// Parsing all crates takes seconds, so the tests share the result.
static SOURCES: LazyLock<Sources> = LazyLock::new(|| {
    let mut sources = Sources::default();
    for (name, root) in CRATES {
        sources.add_crate(name, &Path::new(env!("CARGO_MANIFEST_DIR")).join(root));
    }
    sources
});

/// Cycles of sibling modules.
fn cycles_in(sources: &Sources) -> Vec<String> {
    let imports: BTreeSet<(Place, Place)> = sources.imports().iter().filter_map(siblings).collect();
    let text = |cycle: &BTreeSet<Place>| {
        let names: Vec<String> = cycle.iter().map(|place| place.join("::")).collect();
        names.join(" ")
    };
    cycles(&imports).iter().map(text).collect()
}

/// The sibling modules that an import goes between; none if it goes out of a module or into one.
fn siblings((from, to): &(Place, Place)) -> Option<(Place, Place)> {
    let shared = from.iter().zip(to).take_while(|(a, b)| a == b).count();
    let at = |place: &Place| place.get(..=shared).map(<[String]>::to_vec);
    Some((at(from)?, at(to)?))
}

/// Imports between top-level modules that go against the order.
fn upward_in(sources: &Sources) -> Vec<String> {
    let rank = |module: &str| ORDER.iter().position(|listed| *listed == module);
    let mut upward = Vec::new();
    for (from, to) in top_level_imports(sources) {
        let below = rank(&to).is_none_or(|to| rank(&from).is_some_and(|from| from < to));
        if !below {
            upward.push(format!("{from} -> {to}"));
        }
    }
    upward
}

/// The imports between top-level modules. The small crates are not divided.
fn top_level_imports(sources: &Sources) -> BTreeSet<(String, String)> {
    let module = |place: &Place| match place[0].as_str() {
        "fyrd_agent" | "fyrd_runtime" | "fyrd_core" => place[..place.len().min(2)].join("::"),
        name => name.to_owned(),
    };
    let imports = sources.imports();
    let modules = imports.iter().map(|(from, to)| (module(from), module(to)));
    modules.filter(|(from, to)| from != to).collect()
}
