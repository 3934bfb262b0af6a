//! Admits clients that send the token. Without a token, it admits all clients except browsers that run another site's
//! page.
//!
//! Such a page can make a browser send requests to any address that its user can reach, under a host name of the page's
//! owner (DNS rebinding), and read the answers. The request's header Host contains that name.

use std::net::IpAddr;
use std::path::Path;

use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

/// The conditions for admitting a request.
#[derive(Debug, Default)]
pub struct Auth {
    token: Option<Token>,
    hosts: Vec<String>,
}

#[derive(Default)]
struct Token(Zeroizing<String>);

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Token(***)")
    }
}

/// The reason why a request is refused.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    /// The token is missing or wrong.
    Token,
    /// The request names a host name that is not the agent's.
    Host(String),
}

impl Auth {
    /// Requires this token, if there is one. Otherwise, requests are admitted under these host names, and under names
    /// that a foreign page cannot have.
    pub fn new(token: Option<Zeroizing<String>>, hosts: Vec<String>) -> Auth {
        Auth {
            token: token.map(Token),
            hosts,
        }
    }

    /// Replaces the token. Returns true if the new one is different.
    pub fn replace_token(&mut self, token: Zeroizing<String>) -> bool {
        let is_new = self.token.as_ref().is_none_or(|old| old.0 != token);
        self.token = Some(Token(token));
        is_new
    }

    /// True if a token is required.
    pub fn has_token(&self) -> bool {
        self.token.is_some()
    }

    /// Checks the headers of a request.
    pub(super) fn admit(&self, authorization: Option<&[u8]>, host: Option<&str>) -> Result<(), Refusal> {
        let Some(token) = &self.token else {
            return self.admit_host(host);
        };

        let presented = authorization.map(|text| match text.split_at_checked("Bearer ".len()) {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case(b"Bearer ") => rest.trim_ascii(),
            // Prometheus 2.42 and older send the token without a scheme when they ask for targets.
            _ => text.trim_ascii(),
        });
        match presented {
            Some(presented) if bool::from(unquoted(presented).ct_eq(token.0.as_bytes())) => Ok(()),
            _ => Err(Refusal::Token),
        }
    }

    /// Checks the Host header. IP addresses and names without a dot are always allowed, because they cannot be used for
    /// DNS rebinding.
    fn admit_host(&self, host: Option<&str>) -> Result<(), Refusal> {
        let Some(host) = host else {
            return Err(Refusal::Host(String::new()));
        };
        let name = without_port(host);
        let is_address = name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
        let is_ours = || self.hosts.iter().any(|own| own.eq_ignore_ascii_case(name));
        if !name.is_empty() && (is_address || !name.contains('.') || is_ours()) {
            return Ok(());
        }
        Err(Refusal::Host(host.to_owned()))
    }
}

/// Removes quotes around a token. The token's file may have them, and clients may send them.
fn unquoted(token: &[u8]) -> &[u8] {
    match token {
        [b'"', inner @ .., b'"'] | [b'\'', inner @ .., b'\''] => inner,
        _ => token,
    }
}

fn without_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) && !name.ends_with(':') => name,
        _ => host,
    }
}

/// True if an address belongs only to this host: `unix:PATH`, or a loopback address.
pub fn is_local(address: &str) -> bool {
    if let Some(path) = address.strip_prefix("unix:") {
        return !Path::new(path).as_os_str().is_empty();
    }
    let host = without_port(address).trim_matches(['[', ']']);
    host == "localhost"
        || host
            .parse::<IpAddr>()
            .is_ok_and(|ip| ip.to_canonical().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_token_an_unknown_domain_in_the_host_header_is_rejected() {
        let auth = Auth::new(None, vec!["web-1.example.com".to_owned()]);
        for host in [
            "127.0.0.1:8080",
            "127.0.0.1",
            "[::1]:8080",
            "[::1]",
            "::1",
            "localhost:1",
            "web-1",
            "WEB-1.example.com:8080",
        ] {
            assert_eq!(auth.admit(None, Some(host)), Ok(()), "{host}");
        }

        for host in [
            "evil.example.com",
            "evil.example.com:80",
            "127.0.0.1.evil.com",
            "",
            ":80",
            "a.b",
        ] {
            let refused = Err(Refusal::Host(host.to_owned()));
            assert_eq!(auth.admit(None, Some(host)), refused, "{host}");
        }
        assert_eq!(auth.admit(None, None), Err(Refusal::Host(String::new())));
    }

    #[test]
    fn a_token_must_match_completely() {
        let auth = Auth::new(Some(Zeroizing::new("secret".to_owned())), Vec::new());
        let admit = |text: &str| auth.admit(Some(text.as_bytes()), Some("evil.example.com"));
        assert_eq!(admit("Bearer secret"), Ok(()));
        assert_eq!(admit("bearer  secret"), Ok(()));
        assert_eq!(admit("secret"), Ok(()), "as Prometheus sends it");
        assert_eq!(admit("Bearer \"secret\""), Ok(()), "as it may stand in the file");

        for text in [
            "",
            "Bearer",
            "Bearer ",
            "Bearer secre",
            "Bearer secrets",
            "Basic secret",
        ] {
            assert_eq!(admit(text), Err(Refusal::Token), "{text}");
        }
        assert_eq!(auth.admit(None, Some("127.0.0.1")), Err(Refusal::Token));
        assert!(!format!("{auth:?}").contains("secret"));
    }

    #[test]
    fn only_loopback_addresses_and_unix_sockets_are_local() {
        for address in [
            "127.0.0.1:80",
            "127.9.9.9:80",
            "[::1]:80",
            "localhost:80",
            "unix:/run/f.sock",
        ] {
            assert!(is_local(address), "{address}");
        }
        for address in ["0.0.0.0:80", ":80", "10.0.0.1:80", "[::]:80", "unix:"] {
            assert!(!is_local(address), "{address}");
        }
    }
}
