//! Helpers for the API objects that several controllers manage.

pub mod burst;
pub mod condition;
pub mod future_times;
pub mod history;
pub mod int_or_percent;
pub mod lookup;
pub mod pod;
pub mod stored_form;
pub mod template_hash;

/// Returns an annotation of an object.
pub fn annotation<'a>(object: &'a impl client::kube::ResourceExt, key: &str) -> Option<&'a str> {
    object.annotations().get(key).map(String::as_str)
}
