//! The Prometheus text format (0.0.4), for clients that ask for it. In this format, the help and type of a
//! counter stand under its name with `_total`. In OpenMetrics, they stand under the name without `_total`.
//!
//! This converts the OpenMetrics output, because the encoder that `prometheus_client` has for this format writes a
//! histogram bucket as `le="1"` instead of `le="1.0"`. The two formats would then yield different series.

use hyper::HeaderMap;
use hyper::header;

/// The media type of [`from_open_metrics`].
pub(super) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// True if a client prefers this format to OpenMetrics.
pub(super) fn is_preferred(headers: &HeaderMap) -> bool {
    prefers(headers, ("text", "plain"), ("application", "openmetrics-text"))
}

/// True if a client with these headers prefers the media type `one`.
pub(super) fn prefers(headers: &HeaderMap, one: (&str, &str), other: (&str, &str)) -> bool {
    let accepted: Vec<&str> = headers
        .get_all(header::ACCEPT)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .collect();
    weight(&accepted, one.0, one.1) > weight(&accepted, other.0, other.1)
}

/// The weight that a client gives to a media type, from 0 to 1. The type's own entry counts first, then its group's,
/// then that of `*/*`.
fn weight(accepted: &[&str], kind: &str, subtype: &str) -> f32 {
    let named = |name: &str| {
        let weights = accepted.iter().filter_map(|range| {
            let mut parts = range.split(';').map(str::trim);
            if !parts.next()?.eq_ignore_ascii_case(name) {
                return None;
            }
            let quality = parts.find_map(|part| part.strip_prefix("q=").or(part.strip_prefix("Q=")));
            Some(quality.map_or(1.0, |text| text.trim().parse().unwrap_or(0.0)))
        });
        weights.reduce(f32::max)
    };
    named(&format!("{kind}/{subtype}"))
        .or_else(|| named(&format!("{kind}/*")))
        .or_else(|| named("*/*"))
        .unwrap_or(0.0)
}

/// Converts a text in the OpenMetrics format, which gives the help of a metric before its type.
pub(super) fn from_open_metrics(open_metrics: &str) -> String {
    let mut text = String::with_capacity(open_metrics.len());
    let mut help = None;
    for line in open_metrics.lines() {
        let mut words = line.splitn(4, ' ');
        match (words.next(), words.next(), words.next(), words.next()) {
            (Some("#"), Some("HELP"), Some(name), Some(rest)) => help = Some((name, rest)),
            (Some("#"), Some("TYPE"), Some(name), Some(kind)) => {
                let end = if kind == "counter" { "_total" } else { "" };
                if let Some((_, rest)) = help.take().filter(|(described, _)| *described == name) {
                    text += &format!("# HELP {name}{end} {rest}\n");
                }
                text += &format!("# TYPE {name}{end} {kind}\n");
            }
            // These lines state units or end the text. The old format has neither.
            (Some("#"), ..) => {}
            _ => {
                text += line;
                text.push('\n');
            }
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conversion_from_openmetrics_adds_the_total_suffix_to_counter_help_and_type_lines() {
        let open = "# HELP a_packets Datagrams, good and bad.\n# TYPE a_packets \
                    counter\na_packets_total{d=\"in\"} 1\n\
                    # HELP a_size_bytes Size.\n# TYPE a_size_bytes gauge\n# UNIT a_size_bytes \
                    bytes\na_size_bytes 2.0\n\
                    # EOF\n";
        assert_eq!(
            from_open_metrics(open),
            "# HELP a_packets_total Datagrams, good and bad.\n# TYPE a_packets_total counter\n\
             a_packets_total{d=\"in\"} 1\n# HELP a_size_bytes Size.\n# TYPE a_size_bytes gauge\na_size_bytes \
             2.0\n"
        );
    }

    #[test]
    fn the_accept_header_selects_the_format_and_openmetrics_is_the_default() {
        let preferred = |accept: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::ACCEPT, accept.parse().unwrap());
            is_preferred(&headers)
        };

        for accept in [
            "text/plain",
            "text/plain;version=0.0.4;q=1,*/*;q=0.1",
            "application/vnd.google.protobuf;q=0.7, Text/Plain; version=0.0.4; q=0.3",
            "application/openmetrics-text;q=0.2,text/*;q=0.3",
        ] {
            assert!(preferred(accept), "{accept}");
        }
        for accept in [
            "*/*",
            "",
            "application/json",
            "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.3,*/*;q=0.2",
            "text/plain;q=0,*/*",
        ] {
            assert!(!preferred(accept), "{accept}");
        }
        assert!(!is_preferred(&HeaderMap::new()));
    }
}
