//! The parameters of a request from the page, and the bounds of a response.

use std::collections::HashMap;

use anyhow::{Result, ensure};
use jiff::Timestamp;
use rest::Api;

use crate::discovery::Resource;
use crate::{feed, point_in_time};

/// The rows of one list. Nobody scrolls further, and the filter reaches the rest.
pub(super) const ROWS_MAX: usize = 200;
/// The length of a message, which is the API's limit for a new Event. Other fields may hold a megabyte.
const TEXT_CHARS_MAX: usize = 1024;

/// A decoded query string.
pub(super) struct Query(HashMap<String, String>);

impl Query {
    pub(super) fn parse(query: &str) -> Query {
        Query(form_urlencoded::parse(query.as_bytes()).into_owned().collect())
    }

    /// Returns a parameter, or `""` if it is absent.
    pub(super) fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// Resolves `at`, a revision or a time, to a revision. Empty means now.
    pub(super) async fn revision(&self, api: &Api) -> Result<String> {
        match self.get("at") {
            "" => Ok(String::new()),
            at => feed::revision_at(api, point_in_time::parse_flag(at)?).await,
        }
    }

    /// Returns `time`, which says when `at` was, or else the current time.
    pub(super) fn time(&self) -> Result<Timestamp> {
        match self.get("time") {
            "" => Ok(Timestamp::now()),
            time => point_in_time::parse_time_flag(time),
        }
    }

    /// Returns whether one of `texts` contains `filter`, in any case.
    pub(super) fn matches(&self, texts: &[&str]) -> bool {
        let wanted = self.get("filter").to_lowercase();
        texts.iter().any(|text| text.to_lowercase().contains(&wanted))
    }

    /// Returns the URL path of the object that `namespace` and `name` select.
    pub(super) fn object_path(&self, api_version: &str, plural: &str) -> Result<String> {
        let resource = resource(api_version, plural);
        let is_name =
            |text: &String| text.bytes().all(|it| it.is_ascii_alphanumeric() || b".-".contains(&it));
        ensure!(
            [&resource.group, &resource.version, &resource.plural].into_iter().all(is_name),
            "invalid resource type"
        );
        ensure!(!self.get("name").is_empty(), "an object name is required");
        Ok(resource.path(self.get("namespace"), self.get("name")))
    }
}

/// Describes a resource type well enough to build its paths. A cluster-scoped one is given an empty namespace.
pub(super) fn resource(api_version: &str, plural: &str) -> Resource {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let [group, version, plural] = [group, version, plural].map(str::to_owned);
    Resource { group, version, plural, namespaced: true, ..Resource::default() }
}

/// Shortens text whose length the API does not limit.
pub(super) fn clip(text: &str) -> String {
    match text.char_indices().nth(TEXT_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}
