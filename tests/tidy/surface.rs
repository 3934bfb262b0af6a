//! The public items of the libraries that programs of others use stay as they are.
//!
//! `tests/tidy/surface.txt` lists the released items, and the test looks for each of them in the source. It also
//! refuses additions that break a program: a variant of an exhaustive enum, a field of a struct whose fields are all
//! public, and a trait method without a default. A new `#[doc(hidden)]` item is never listed, and a listed item stays listed
//! when it is hidden later. At a release, replace the list with the output of this command:
//!
//! ```text
//! FYRD_SURFACE=/tmp/all.txt cargo test --test tidy surface
//! ```
//!
//! A renamed type keeps its released name as `#[doc(hidden)] pub use New as Old`. Signatures are then compared, and listed,
//! with the released name.
//!
//! Types that macros make are read by their words, so their fields stand without types. The keys of profiles have a test of
//! their own (`tests/released.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::LazyLock;

use regex::{Captures, Regex};
use syn::{
    Attribute, Field, Fields, FnArg, GenericArgument, ImplItem, Item, PathArguments, ReturnType, TraitItem,
    Type, UseTree, Visibility,
};

use crate::sources::{Place, file_of, is_for_tests};

/// The libraries, with their names in programs.
const LIBRARIES: [(&str, &str); 3] = [
    ("fyrd", "src/lib.rs"),
    ("fyrd_core", "core/src/lib.rs"),
    ("fyrd_keys", "keys/src/lib.rs"),
];

/// The internal crate whose items `fyrd` re-exports. They are part of its surface under the names that they have there.
const RUNTIME: (&str, &str) = ("fyrd_runtime", "runtime/src/lib.rs");

/// Modules that show each other would never end.
const DEPTH_MAX: usize = 6;

/// Marks an enum, struct or variant whose parts a program may all name, in a `match` or a struct literal.
const EXHAUSTIVE: &str = " [exhaustive]";

/// Marks a trait method without a default.
const REQUIRED: &str = " [required]";

#[test]
fn no_released_item_of_the_libraries_is_removed_or_renamed() {
    let top = Path::new(env!("CARGO_MANIFEST_DIR"));
    let surface = |scope| -> BTreeSet<String> {
        let mut libraries = LIBRARIES.map(|(name, root)| Library::read(name, &top.join(root), scope));
        let runtime = Library::read(RUNTIME.0, &top.join(RUNTIME.1), scope);
        libraries[0].modules.extend(runtime.modules);
        libraries.iter().flat_map(Library::surface).collect()
    };
    let found = surface(Scope::All);
    let listed = include_str!("surface.txt");
    let listed: Vec<&str> = listed.lines().filter(|line| !line.starts_with('#')).collect();
    assert!(listed.len() > 300, "only {} items are listed", listed.len());
    if let Some(path) = std::env::var_os("FYRD_SURFACE") {
        let all = next_list(&listed, &found, &surface(Scope::Documented));
        std::fs::write(path, all.join("\n") + "\n").expect("FYRD_SURFACE names a file that can be written");
    }
    // A required method may gain a default.
    let missing = listed
        .iter()
        .copied()
        .filter(|item| !item.ends_with(REQUIRED) && !found.contains(*item));
    let missing: Vec<&str> = missing.collect();
    assert!(
        missing.is_empty(),
        "Programs of others use these items, and would no longer compile. Keep each under its name, with its types; a new \
         form gets a new name:\n{}",
        missing.join("\n")
    );
    let added = breaking_additions(&listed, &found);
    assert!(
        added.is_empty(),
        "Programs of others name all variants, fields or required methods of these items, and would no longer compile. \
         Use a new type with #[non_exhaustive], or a method with a default:\n{}",
        added.join("\n")
    );
}

/// The list for the next release: the items that are documented, and those that were released.
fn next_list(listed: &[&str], found: &BTreeSet<String>, documented: &BTreeSet<String>) -> Vec<String> {
    let listed: BTreeSet<&str> = listed.iter().copied().collect();
    let is_promised = |line: &&String| documented.contains(*line) || listed.contains(line.as_str());
    found.iter().filter(is_promised).cloned().collect()
}

/// The new variants and fields of exhaustive items that are listed, and the new required methods of listed traits.
fn breaking_additions<'a>(listed: &[&str], found: &'a BTreeSet<String>) -> Vec<&'a str> {
    let listed: BTreeSet<&str> = listed.iter().copied().collect();
    let breaks = |line: &&str| {
        let path = line.split([' ', '(']).next().unwrap_or_default();
        let parent = path.rsplit_once('.').or_else(|| path.rsplit_once("::"));
        let parent = parent.map_or("", |(parent, _)| parent);
        // A method or constant has its signature or type after the path.
        let is_part = path.contains('.') || path == *line;
        is_part && listed.contains(&*format!("{parent}{EXHAUSTIVE}"))
            || line.ends_with(REQUIRED) && listed.contains(parent)
    };
    let new = found
        .iter()
        .map(String::as_str)
        .filter(|line| !listed.contains(line));
    new.filter(breaks).collect()
}

#[test]
fn additions_are_refused_only_where_they_break_a_program() {
    let before = surface_of(
        "pub enum Closed { A { x: u8 } }
         #[non_exhaustive] pub enum Open { A }
         pub struct Plain { pub a: u8 }
         pub struct Guarded { pub a: u8, b: u8 }
         pub trait Hook { fn a(); }",
        Scope::All,
    );
    let after = surface_of(
        "pub enum Closed { A { x: u8, y: u8 }, B }
         impl Closed { pub fn f() {} pub const C: u8 = 1; }
         #[non_exhaustive] pub enum Open { A, B }
         pub struct Plain { pub a: u8, pub b: u8 }
         pub struct Guarded { pub a: u8, b: u8, pub c: u8 }
         pub trait Hook { fn a(); fn b(); fn c() {} }
         pub enum New { A }",
        Scope::All,
    );
    assert!(before.is_subset(&after));
    let listed: Vec<&str> = before.iter().map(String::as_str).collect();
    assert_eq!(
        breaking_additions(&listed, &after),
        [
            "lib::Closed::A.y: u8",
            "lib::Closed::B",
            "lib::Hook::b [required]",
            "lib::Plain.b: u8"
        ]
    );
}

#[test]
fn an_exhaustive_item_must_stay_exhaustive() {
    let before = surface_of("pub enum E { A } pub struct S { pub a: u8 }", Scope::All);
    let after = surface_of(
        "#[non_exhaustive] pub enum E { A } pub struct S { pub a: u8, b: u8 }",
        Scope::All,
    );
    let missing: Vec<&String> = before.difference(&after).collect();
    assert_eq!(missing, ["lib::E [exhaustive]", "lib::S [exhaustive]"]);
}

#[test]
fn hidden_modules_are_searched_but_not_listed() {
    let text = "#[doc(hidden)] pub mod a { pub fn f() {} pub fn g() {} } pub use a::g;";
    assert_eq!(
        surface_of(text, Scope::Documented),
        ["lib::g()".to_owned()].into()
    );
    assert!(surface_of(text, Scope::All).contains("lib::a::f()"));
}

#[test]
fn hidden_items_are_listed_only_if_they_were_released() {
    let text = "
        #[doc(hidden)] pub fn released() {}
        #[doc(hidden)] pub fn new() {}
        mod a { #[doc(hidden)] pub struct Inner; impl Inner { pub fn f() {} } pub fn g() {} }
        pub use a::Inner;
        #[doc(hidden)] pub use a::g;
        pub struct S { #[doc(hidden)] pub a: u8, b: u8 }
        impl S { pub fn shown() {} #[doc(hidden)] pub fn h() {} #[doc(hidden)] pub const C: u8 = 1; }
        #[doc(hidden)] impl S { pub fn i() {} }
        #[non_exhaustive] pub enum Open { #[doc(hidden)] A }
        pub enum Closed { #[doc(hidden)] A }
    ";
    let (found, documented) = (surface_of(text, Scope::All), surface_of(text, Scope::Documented));
    assert_eq!(
        next_list(&["lib::released()"], &found, &documented),
        [
            "lib::Closed",
            "lib::Closed [exhaustive]",
            // A `match` has to name this variant, hidden or not.
            "lib::Closed::A",
            "lib::Closed::A [exhaustive]",
            "lib::Open",
            "lib::S",
            "lib::S::shown()",
            "lib::released()"
        ]
    );
}

#[test]
fn a_renamed_type_passes_only_with_a_re_export_of_that_type() {
    let before = surface_of("pub struct Old; pub fn f(a: Option<Old>) {}", Scope::All);
    for (re_export, argument, is_compatible) in [
        ("#[doc(hidden)] pub use New as Old;", "New", true),
        ("", "New", false),
        ("#[doc(hidden)] use New as Old;", "New", false),
        ("#[doc(hidden)] pub use Other as Old;", "New", false),
        ("#[doc(hidden)] pub use New as Old;", "Other", false),
    ] {
        let text =
            format!("pub struct New; pub struct Other; {re_export} pub fn f(a: Option<{argument}>) {{}}");
        let after = surface_of(&text, Scope::All);
        assert_eq!(before.is_subset(&after), is_compatible, "{text}");
    }
}

fn surface_of(text: &str, scope: Scope) -> BTreeSet<String> {
    let mut library = Library::new("lib", scope);
    let items = syn::parse_file(text).expect("Rust").items;
    library.add_items(vec!["lib".to_owned()], items, Path::new(""), Path::new(""));
    library.surface()
}

#[test]
fn items_are_found_by_each_of_their_public_paths() {
    let text = "
        pub mod a {
            mod b { pub struct T<'a> { pub x: Option<&'a str>, y: u8 } pub enum E { V(u8), W { z: [u8; 3] } } }
            pub use b::{E, T as U};
            use b::T;
            impl T<'_> { pub fn f(&self, n: impl Fn(u8) -> u8) -> Result<(), u8> { loop {} } fn g() {} }
            table! { pub struct M<'a>, 3 { 1 Name: Plain => pub name: &'a str, } }
        }
        pub use a::*;
        pub(crate) const HIDDEN: u8 = 1;
        pub const SHOWN: u8 = 1;
    ";
    let of_a = [
        "E",
        "E [exhaustive]",
        "E::V",
        "E::V [exhaustive]",
        "E::V.0: u8",
        "E::W",
        "E::W [exhaustive]",
        "E::W.z: [u8]",
        "M",
        "M [exhaustive]",
        "M.name",
        "U",
        "U.x: Option<&str>",
        "U::f(&self, impl Fn) -> Result<(), u8>",
    ];
    let mut expected: BTreeSet<String> = of_a.iter().map(|item| format!("lib::a::{item}")).collect();
    expected.extend(of_a.iter().map(|item| format!("lib::{item}")));
    expected.insert("lib::SHOWN: u8".to_owned());
    assert_eq!(surface_of(text, Scope::All), expected);
}

/// Whether `#[doc(hidden)]` items count.
#[derive(Clone, Copy, PartialEq)]
enum Scope {
    All,
    Documented,
}

impl Scope {
    fn shows(self, attributes: &[Attribute]) -> bool {
        self == Scope::All || !is_hidden(attributes)
    }
}

/// What a module declares and shows.
#[derive(Default)]
struct Module {
    /// The modules below, and whether they are public.
    modules: BTreeMap<String, bool>,
    /// Public items by name, each with its lines: what follows its path. An item outside the scope has none.
    items: BTreeMap<String, Vec<String>>,
    /// What `use` brings: its name here (`*` for all), its path, and whether others see it.
    uses: Vec<(String, Vec<String>, bool)>,
    /// The public methods that are declared here, by the name of their type.
    methods: Vec<(String, String)>,
}

struct Library {
    name: String,
    scope: Scope,
    modules: BTreeMap<Place, Module>,
    /// The released name of each renamed item, by its new name.
    released_names: BTreeMap<String, String>,
}

/// What a path names.
enum Named {
    Module(Place),
    Item(Place, String),
}

impl Library {
    fn new(name: &str, scope: Scope) -> Library {
        Library {
            name: name.to_owned(),
            scope,
            modules: BTreeMap::new(),
            released_names: BTreeMap::new(),
        }
    }

    fn read(name: &str, root: &Path, scope: Scope) -> Library {
        let mut library = Library::new(name, scope);
        library.add_file(vec![name.to_owned()], root, root);
        library
    }

    fn add_file(&mut self, place: Place, path: &Path, root: &Path) {
        let text =
            std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        let file = syn::parse_file(&text).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        self.add_items(place, file.items, path, root);
    }

    fn add_items(&mut self, place: Place, items: Vec<Item>, path: &Path, root: &Path) {
        let mut module = Module::default();
        for item in items {
            match item {
                Item::Mod(inner) if !is_for_tests(&inner.attrs) => {
                    let name = inner.ident.to_string();
                    let below = inside(&place, &name);
                    let is_shown = is_public(&inner.vis) && self.scope.shows(&inner.attrs);
                    module.modules.insert(name, is_shown);
                    match inner.content {
                        Some((_, items)) => self.add_items(below, items, path, root),
                        None => {
                            let file = file_of(&below[1..], &inner.attrs, path, root);
                            // A module of another system alone.
                            if file.exists() {
                                self.add_file(below, &file, root);
                            }
                        }
                    }
                }
                Item::Use(item) => {
                    let is_shown = is_public(&item.vis) && self.scope.shows(&item.attrs);
                    module.add_use(&item.tree, &[], is_shown);
                    if is_public(&item.vis) && is_hidden(&item.attrs) {
                        self.add_released_names(&item.tree);
                    }
                }
                item => module.add_item(&item, self.scope),
            }
        }
        self.modules.insert(place, module);
    }

    fn add_released_names(&mut self, tree: &UseTree) {
        match tree {
            UseTree::Rename(rename) => {
                self.released_names
                    .insert(rename.ident.to_string(), rename.rename.to_string());
            }
            UseTree::Path(path) => self.add_released_names(&path.tree),
            UseTree::Group(group) => {
                for tree in &group.items {
                    self.add_released_names(tree);
                }
            }
            UseTree::Name(_) | UseTree::Glob(_) => {}
        }
    }

    /// Every public item by each of its paths.
    fn surface(&self) -> BTreeSet<String> {
        let mut lines = BTreeSet::new();
        let root = vec![self.name.clone()];
        self.show_module(&self.name, &root, 0, &mut lines);
        lines.iter().map(|line| self.with_released_names(line)).collect()
    }

    /// Replaces the renamed types in the signature of a line. The item's own path stays.
    fn with_released_names(&self, line: &str) -> String {
        static WORD: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"\w+").expect("a pattern"));

        let (path, signature) = line.split_at(line.find([' ', '(']).unwrap_or(line.len()));
        let signature = WORD.replace_all(signature, |word: &Captures<'_>| {
            let released = self.released_names.get(&word[0]);
            released.map_or(&word[0], String::as_str).to_owned()
        });
        format!("{path}{signature}")
    }

    fn show_module(&self, shown_as: &str, place: &Place, depth: usize, lines: &mut BTreeSet<String>) {
        let Some(module) = self.modules.get(place).filter(|_| depth < DEPTH_MAX) else {
            return;
        };
        for name in module.items.keys() {
            self.show_item(&format!("{shown_as}::{name}"), place, name, lines);
        }
        for (name, _) in module.modules.iter().filter(|(_, public)| **public) {
            let below = inside(place, name);
            self.show_module(&format!("{shown_as}::{name}"), &below, depth + 1, lines);
        }
        for (name, path, _) in module.uses.iter().filter(|(_, _, public)| *public) {
            let shown_as = match name.as_str() {
                "*" => shown_as.to_owned(),
                name => format!("{shown_as}::{name}"),
            };
            match self.resolve(place, path, 0) {
                Some(Named::Module(place)) => self.show_module(&shown_as, &place, depth + 1, lines),
                Some(Named::Item(place, name)) => self.show_item(&shown_as, &place, &name, lines),
                // Of another crate.
                None => drop(lines.insert(shown_as)),
            }
        }
    }

    fn show_item(&self, shown_as: &str, place: &Place, name: &str, lines: &mut BTreeSet<String>) {
        let own = self.modules[place].items[name].iter().cloned();
        if own.len() == 0 {
            return;
        }
        let is_this = |from: &Place, of: &String| {
            let named = || self.resolve(from, std::slice::from_ref(of), 0);
            of == name && matches!(named(), Some(Named::Item(at, _)) if at == *place)
        };
        let all = self.modules.iter();
        let all = all.flat_map(|(from, module)| module.methods.iter().map(move |method| (from, method)));
        let methods = all.filter(|(from, (of, _))| is_this(from, of));
        let methods = methods.map(|(_, (_, method))| format!("::{method}"));
        lines.extend(own.chain(methods).map(|line| format!("{shown_as}{line}")));
    }

    /// What a path means in a module, private names included.
    fn resolve(&self, from: &Place, path: &[String], depth: usize) -> Option<Named> {
        let mut place = from.clone();
        let mut rest = path;
        while let [first, more @ ..] = rest {
            let module = self.modules.get(&place)?;
            match first.as_str() {
                "crate" => place.truncate(1),
                "self" => {}
                "super" => drop(place.pop()),
                name if module.modules.contains_key(name) => place.push(first.clone()),
                name if module.items.contains_key(name) => return Some(Named::Item(place, first.clone())),
                name if rest.len() == path.len() && self.modules.contains_key(&vec![name.to_owned()]) => {
                    place = vec![name.to_owned()];
                }
                name => {
                    let brought = module
                        .uses
                        .iter()
                        .filter(|(known, _, _)| known == name || known == "*");
                    return brought
                        .filter(|_| depth < DEPTH_MAX)
                        .find_map(|(known, target, _)| {
                            let rest = if known == "*" { rest } else { more };
                            // `use regex::Regex;` names another crate, not itself.
                            let target = [&target[..], rest].concat();
                            (target != path).then(|| self.resolve(&place, &target, depth + 1))?
                        });
                }
            }
            rest = more;
        }
        Some(Named::Module(place))
    }
}

impl Module {
    fn add_use(&mut self, tree: &UseTree, before: &[String], public: bool) {
        let with = |name: &syn::Ident| [before, &[name.to_string()]].concat();
        match tree {
            UseTree::Path(path) => self.add_use(&path.tree, &with(&path.ident), public),
            UseTree::Name(name) if name.ident == "self" => {
                self.uses.push((
                    before.last().cloned().unwrap_or_default(),
                    before.to_vec(),
                    public,
                ));
            }
            UseTree::Name(name) => self
                .uses
                .push((name.ident.to_string(), with(&name.ident), public)),
            UseTree::Rename(rename) => {
                self.uses
                    .push((rename.rename.to_string(), with(&rename.ident), public))
            }
            UseTree::Glob(_) => self.uses.push(("*".to_owned(), before.to_vec(), public)),
            UseTree::Group(group) => group
                .items
                .iter()
                .for_each(|tree| self.add_use(tree, before, public)),
        }
    }

    fn add_item(&mut self, item: &Item, scope: Scope) {
        let (name, attributes, lines) = match item {
            Item::Struct(item) if is_public(&item.vis) => {
                let is_closed =
                    item.fields.iter().all(|field| is_public(&field.vis)) && is_exhaustive(&item.attrs);
                let public = fields(&item.fields, |field| {
                    is_public(&field.vis) && (is_closed || scope.shows(&field.attrs))
                });
                (&item.ident, &item.attrs, [head("", is_closed), public].concat())
            }
            Item::Enum(item) if is_public(&item.vis) => {
                let is_closed = is_exhaustive(&item.attrs);
                let mut lines = head("", is_closed);
                for variant in item
                    .variants
                    .iter()
                    .filter(|variant| is_closed || scope.shows(&variant.attrs))
                {
                    lines.extend(head(
                        &format!("::{}", variant.ident),
                        is_exhaustive(&variant.attrs),
                    ));
                    let inner = fields(&variant.fields, |_| true);
                    lines.extend(inner.iter().map(|field| format!("::{}{field}", variant.ident)));
                }
                (&item.ident, &item.attrs, lines)
            }
            Item::Trait(item) if is_public(&item.vis) => {
                let mut lines = vec![String::new()];
                for item in &item.items {
                    let TraitItem::Fn(method) = item else { continue };
                    if method.default.is_none() || scope.shows(&method.attrs) {
                        lines.push(format!("::{}{}", method.sig.ident, signature(&method.sig)));
                    }
                    if method.default.is_none() {
                        lines.push(format!("::{}{REQUIRED}", method.sig.ident));
                    }
                }
                (&item.ident, &item.attrs, lines)
            }
            Item::Type(item) if is_public(&item.vis) => (
                &item.ident,
                &item.attrs,
                vec![format!(" = {}", written(&item.ty))],
            ),
            Item::Const(item) if is_public(&item.vis) => {
                (&item.ident, &item.attrs, vec![format!(": {}", written(&item.ty))])
            }
            Item::Fn(item) if is_public(&item.vis) => {
                (&item.sig.ident, &item.attrs, vec![signature(&item.sig)])
            }
            Item::Impl(item) if item.trait_.is_none() && scope.shows(&item.attrs) => {
                let of = last_name(&item.self_ty);
                for item in &item.items {
                    match item {
                        ImplItem::Fn(method) if is_public(&method.vis) && scope.shows(&method.attrs) => {
                            let line = format!("{}{}", method.sig.ident, signature(&method.sig));
                            self.methods.push((of.clone(), line));
                        }
                        ImplItem::Const(item) if is_public(&item.vis) && scope.shows(&item.attrs) => {
                            let line = format!("{}: {}", item.ident, written(&item.ty));
                            self.methods.push((of.clone(), line));
                        }
                        _ => {}
                    }
                }
                return;
            }
            Item::Macro(call) => return self.add_words(&call.mac.tokens.to_string(), scope),
            _ => return,
        };
        let lines = if scope.shows(attributes) {
            lines
        } else {
            Vec::new()
        };
        self.items.insert(name.to_string(), lines);
    }

    /// The structs among the words of a macro, which syn does not take apart.
    fn add_words(&mut self, words: &str, scope: Scope) {
        let field = Regex::new(r"\bpub (?:r#)?(\w+) ?:").expect("a pattern");
        let parts: Vec<&str> = words.split("pub struct ").collect();
        for (before, declared) in parts.iter().zip(&parts[1..]) {
            let attributes = before.rsplit('}').next().unwrap_or_default();
            let name: String = declared
                .chars()
                .take_while(|c| c.is_alphanumeric() || *c == '_')
                .collect();
            let fields = field
                .captures_iter(declared)
                .map(|field| format!(".{}", &field[1]));
            let mut lines = head("", !attributes.contains("[non_exhaustive]"));
            lines.extend(fields);
            if scope == Scope::Documented && attributes.replace(' ', "").contains("[doc(hidden)]") {
                lines.clear();
            }
            self.items.insert(name, lines);
        }
    }
}

/// The module of this name in another one.
fn inside(place: &Place, name: &str) -> Place {
    [&place[..], &[name.to_owned()]].concat()
}

/// The lines of an enum, struct or variant itself.
fn head(name: &str, is_exhaustive: bool) -> Vec<String> {
    let marked = is_exhaustive.then(|| format!("{name}{EXHAUSTIVE}"));
    std::iter::once(name.to_owned()).chain(marked).collect()
}

fn is_exhaustive(attributes: &[Attribute]) -> bool {
    !attributes
        .iter()
        .any(|attribute| attribute.path().is_ident("non_exhaustive"))
}

fn is_hidden(attributes: &[Attribute]) -> bool {
    let mut lists = attributes
        .iter()
        .filter_map(|attribute| attribute.meta.require_list().ok());
    lists.any(|list| list.path.is_ident("doc") && list.tokens.to_string() == "hidden")
}

fn is_public(visibility: &Visibility) -> bool {
    matches!(visibility, Visibility::Public(_))
}

fn fields(fields: &Fields, is_shown: impl Fn(&Field) -> bool) -> Vec<String> {
    let shown = fields.iter().enumerate().filter(|(_, field)| is_shown(field));
    shown
        .map(|(index, field)| {
            let name = field
                .ident
                .as_ref()
                .map_or(index.to_string(), ToString::to_string);
            format!(".{name}: {}", written(&field.ty))
        })
        .collect()
}

/// What a function takes and gives.
fn signature(signature: &syn::Signature) -> String {
    let takes = signature.inputs.iter().map(|argument| match argument {
        FnArg::Receiver(me) => match (&me.reference, &me.mutability) {
            (None, _) => "self".to_owned(),
            (Some(_), None) => "&self".to_owned(),
            (Some(_), Some(_)) => "&mut self".to_owned(),
        },
        FnArg::Typed(argument) => written(&argument.ty),
    });
    let takes = takes.collect::<Vec<_>>().join(", ");
    match &signature.output {
        ReturnType::Default => format!("({takes})"),
        ReturnType::Type(_, gives) => format!("({takes}) -> {}", written(gives)),
    }
}

/// A type by the last names of its paths, without lifetimes: these may change while programs still compile.
fn written(ty: &Type) -> String {
    let list = |types: &mut dyn Iterator<Item = &Type>| types.map(written).collect::<Vec<_>>().join(", ");
    match ty {
        Type::Path(path) => {
            let Some(last) = path.path.segments.last() else {
                return String::new();
            };
            let PathArguments::AngleBracketed(arguments) = &last.arguments else {
                return last.ident.to_string();
            };
            let inner = list(&mut arguments.args.iter().filter_map(|argument| match argument {
                GenericArgument::Type(ty) => Some(ty),
                _ => None,
            }));
            if inner.is_empty() {
                last.ident.to_string()
            } else {
                format!("{}<{inner}>", last.ident)
            }
        }
        Type::Reference(to) if to.mutability.is_some() => format!("&mut {}", written(&to.elem)),
        Type::Reference(to) => format!("&{}", written(&to.elem)),
        Type::Slice(of) => format!("[{}]", written(&of.elem)),
        Type::Array(of) => format!("[{}]", written(&of.elem)),
        Type::Tuple(tuple) => format!("({})", list(&mut tuple.elems.iter())),
        Type::ImplTrait(bounds) => {
            let bounds = bounds.bounds.iter().filter_map(|bound| match bound {
                syn::TypeParamBound::Trait(bound) => bound.path.segments.last(),
                _ => None,
            });
            let names: Vec<String> = bounds.map(|name| name.ident.to_string()).collect();
            format!("impl {}", names.join(" + "))
        }
        _ => "_".to_owned(),
    }
}

fn last_name(ty: &Type) -> String {
    let name = written(ty);
    name.split('<').next().unwrap_or_default().to_owned()
}
