//! Typed access to URL query parameters.

use crate::server::response::HttpError;

/// Decoded query parameters, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Query(Vec<(String, String)>);

impl Query {
    pub(crate) fn parse(text: &str) -> Query {
        Query(form_urlencoded::parse(text.as_bytes()).into_owned().collect())
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    pub(crate) fn all(&self, name: &str) -> Vec<String> {
        self.0.iter().filter(|(key, _)| key == name).map(|(_, value)| value.clone()).collect()
    }

    /// Returns whether a parameter is `1`, `true` or present without a value.
    pub(crate) fn flag(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| matches!(value, "" | "1" | "true"))
    }

    /// Parses an optional numeric parameter.
    pub(crate) fn number(&self, name: &str) -> Result<Option<u64>, HttpError> {
        match self.get(name) {
            None | Some("") => Ok(None),
            Some(text) => text
                .parse()
                .map(Some)
                .map_err(|_| HttpError::bad_request(format!("{name}: invalid number {text:?}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_decoded_and_may_repeat() {
        let query = Query::parse("command=sh&command=-c&command=echo%20a%26b%25+c&tty=1&output&error=false");
        assert_eq!(query.all("command"), ["sh", "-c", "echo a&b% c"]);
        assert!(query.flag("tty") && query.flag("output"));
        assert!(!query.flag("error") && !query.flag("input"));
    }
}
