//! Formats the errors of a join for users.

use std::fmt::Display;
use std::net::SocketAddr;

use crate::serf::types::LookedUp;

/// The errors of a join, in the order in which the user named the targets.
pub fn join_errors<E: Display>(looked_up: &[LookedUp], failures: &[(SocketAddr, E)]) -> Vec<String> {
    let mut unclaimed: Vec<&(SocketAddr, E)> = failures.iter().collect();
    let mut errors = Vec::new();
    for LookedUp { name, found } in looked_up {
        match found {
            Err(reason) => errors.push(format!("Failed to resolve {name}: {reason}")),
            Ok(targets) => {
                for target in targets {
                    let at = unclaimed.iter().position(|(addr, _)| *addr == target.addr);
                    let claimed = at.map(|at| unclaimed.remove(at));
                    errors.extend(
                        claimed.map(|(addr, reason)| format!("Failed to join {}: {reason}", addr.ip())),
                    );
                }
            }
        }
    }
    errors
}

/// Formats several errors as one message, in Serf's layout.
pub fn list_errors(errors: &[String]) -> String {
    let noun = if errors.len() == 1 { "error" } else { "errors" };
    let lines: Vec<String> = errors.iter().map(|error| format!("\t* {error}\n")).collect();
    format!("{} {noun} occurred:\n{}\n", errors.len(), lines.concat())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::serf::JoinTarget;

    #[test]
    fn join_errors_are_listed_in_target_order_and_serf_format() {
        let found = |name: &str, texts: &[&str]| LookedUp {
            name: name.into(),
            found: Ok(texts
                .iter()
                .map(|text| JoinTarget {
                    name: None,
                    addr: text.parse().unwrap(),
                })
                .collect()),
        };
        let looked_up = [
            found("localhost:1", &["127.0.0.1:1", "[::1]:1"]),
            LookedUp {
                name: "x".into(),
                found: Err("lookup x: no such host".to_string()),
            },
            found("127.0.0.1:1", &["127.0.0.1:1"]),
        ];
        let failures = [
            ("[::1]:1".parse().unwrap(), "b".to_string()),
            ("127.0.0.1:1".parse().unwrap(), "a".to_string()),
            ("127.0.0.1:1".parse().unwrap(), "c".to_string()),
        ];

        assert_eq!(
            list_errors(&join_errors(&looked_up, &failures)),
            "4 errors occurred:\n\t* Failed to join 127.0.0.1: a\n\t* Failed to join ::1: b\n\
             \t* Failed to resolve x: lookup x: no such host\n\t* Failed to join 127.0.0.1: c\n\n"
        );
        assert_eq!(list_errors(&["x".to_string()]), "1 error occurred:\n\t* x\n\n");
    }
}
