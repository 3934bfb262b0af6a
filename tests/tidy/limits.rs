//! The tables of limits in the manual and the design show the values of the code.

use std::collections::BTreeMap;

use syn::{BinOp, Expr, Item, Lit};

use super::files::{files, read};

/// The constants of the crates. A name that two modules use is listed only as `module::NAME`.
fn constants() -> BTreeMap<String, Expr> {
    let (mut constants, mut twice) = (BTreeMap::new(), Vec::new());
    for path in files(&["keys/src", "core/src", "runtime/src", "agent/src", "src"]) {
        let file = syn::parse_file(&read(&path)).expect("Rust");
        for item in file.items {
            if let Item::Const(item) = item {
                let name = item.ident.to_string();
                let module = std::path::Path::new(&path).file_stem().expect("a file").display();
                constants.insert(format!("{module}::{name}"), (*item.expr).clone());
                if constants.insert(name.clone(), *item.expr).is_some() {
                    twice.push(name);
                }
            }
        }
    }
    constants.retain(|name, _| !twice.contains(name));
    constants
}

/// The value of a constant; of a duration, the milliseconds.
fn value(expr: &Expr, constants: &BTreeMap<String, Expr>) -> Option<u128> {
    let value = |expr| value(expr, constants);
    match expr {
        Expr::Lit(lit) => match &lit.lit {
            Lit::Int(int) => int.base10_parse().ok(),
            _ => None,
        },
        Expr::Binary(pair) => {
            let (left, right) = (value(&pair.left)?, value(&pair.right)?);
            match pair.op {
                BinOp::Add(_) => Some(left + right),
                BinOp::Mul(_) => Some(left * right),
                BinOp::Shl(_) => Some(left << right),
                _ => None,
            }
        }
        Expr::Path(path) => value(constants.get(&path.path.segments.last()?.ident.to_string())?),
        Expr::Call(call) => {
            let Expr::Path(function) = &*call.func else {
                return None;
            };
            let unit = match function.path.segments.last()?.ident.to_string().as_str() {
                "from_secs" => 1000,
                "from_millis" => 1,
                _ => return None,
            };
            Some(value(call.args.first()?)? * unit)
        }
        _ => None,
    }
}

/// What a text such as `64 KiB` or `131,072` means; of a time, the milliseconds.
fn meaning(text: &str) -> Option<u128> {
    let (number, unit) = text.split_once(' ').unwrap_or((text, ""));
    let number: u128 = match number.split_once('^') {
        Some((base, power)) => base.parse::<u128>().ok()?.pow(power.parse().ok()?),
        None => number.replace(',', "").parse().ok()?,
    };
    let unit = match unit {
        "KiB" => 1 << 10,
        "MiB" => 1 << 20,
        "s" => 1000,
        "hour" => 3_600_000,
        _ => 1,
    };
    Some(number * unit)
}

#[test]
fn the_manual_shows_the_limits_of_the_code() {
    check(&read("docs/limits.md".as_ref()));
}

#[test]
fn the_design_shows_the_internal_limits_of_the_code() {
    let page = read("docs/internals/scaling.md".as_ref());
    let section = page
        .split("\n## ")
        .find(|section| section.starts_with("Internal limits"));
    check(section.expect("the section"));
}

fn check(table: &str) {
    let constants = constants();
    let rows = table
        .lines()
        .filter(|line| line.starts_with("| ") && line.contains('`'));
    let mut count = 0;
    for row in rows {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let name = cells[3].trim_matches('`');
        let constant = constants
            .get(name)
            .unwrap_or_else(|| panic!("no constant {name}: {row}"));
        let expected = value(constant, &constants).unwrap_or_else(|| panic!("what is {name}?"));
        assert_eq!(meaning(cells[2]), Some(expected), "{row}");
        count += 1;
    }
    assert!(count > 20, "the table has only {count} limits");
}

#[test]
fn figures_are_read_with_their_units() {
    let table = [
        ("131,072", 131_072),
        ("2^31", 1 << 31),
        ("9 KiB", 9216),
        ("250 ms", 250),
        ("1 hour", 3_600_000),
    ];
    for (text, expected) in table {
        assert_eq!(meaning(text), Some(expected), "{text}");
    }
}
