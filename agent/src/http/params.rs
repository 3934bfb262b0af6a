//! The query parameters of a request.

use std::borrow::Cow;

use fyrd_runtime::problem::Problem;

/// The parameters of a request, in their order.
#[derive(Debug)]
pub(super) struct Params<'a>(Vec<(Cow<'a, str>, Cow<'a, str>)>);

impl<'a> Params<'a> {
    /// Parses a query string. An unknown parameter is an error, because a misspelt filter would select everything.
    pub(super) fn parse(query: &'a str, known: &[&str]) -> Result<Params<'a>, Problem> {
        let all: Vec<_> = form_urlencoded::parse(query.as_bytes()).collect();
        match all.iter().find(|(name, _)| !known.contains(&&**name)) {
            None => Ok(Params(all)),
            Some((name, _)) => Err(format!(
                "unknown parameter {name:?}; valid parameters: {}",
                known.join(", ")
            )
            .into()),
        }
    }

    /// The value of a parameter. If the request has the parameter twice, that is an error.
    pub(super) fn one<'b>(&'b self, name: &'b str) -> Result<Option<&'b str>, Problem> {
        let mut values = self.all(name);
        let first = values.next();
        match values.next() {
            None => Ok(first),
            Some(_) => Err(format!("parameter {name:?} is given more than once").into()),
        }
    }

    /// True if a parameter is `true`, false if it is `false` or missing.
    pub(super) fn flag(&self, name: &str) -> Result<bool, Problem> {
        match self.one(name)? {
            None | Some("false") => Ok(false),
            Some("true") => Ok(true),
            Some(text) => Err(format!("parameter {name:?} is {text:?}, must be true or false").into()),
        }
    }

    /// All values of a parameter.
    pub(super) fn all<'b>(&'b self, name: &'b str) -> impl Iterator<Item = &'b str> {
        self.0
            .iter()
            .filter(move |(own, _)| own == name)
            .map(|(_, value)| &**value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_decoded_and_unknown_ones_refused() {
        let params = Params::parse("tag=a%3Db&tag=c+d&wait=5s", &["tag", "wait"]).unwrap();
        assert_eq!(params.all("tag").collect::<Vec<_>>(), ["a=b", "c d"]);
        assert_eq!(params.one("wait"), Ok(Some("5s")));
        assert_eq!(params.one("index"), Ok(None));
        assert_eq!(
            params.one("tag").unwrap_err().to_string(),
            "parameter \"tag\" is given more than once"
        );
        assert_eq!(
            Params::parse("stauts=alive", &["status", "tag"])
                .unwrap_err()
                .to_string(),
            "unknown parameter \"stauts\"; valid parameters: status, tag"
        );
        assert!(Params::parse("", &[]).is_ok());

        let flag = |query| Params::parse(query, &["ready"]).unwrap().flag("ready");
        assert_eq!(
            [flag(""), flag("ready=false"), flag("ready=true")],
            [Ok(false), Ok(false), Ok(true)]
        );
        assert_eq!(
            flag("ready=yes").unwrap_err().to_string(),
            "parameter \"ready\" is \"yes\", must be true or false"
        );
    }
}
