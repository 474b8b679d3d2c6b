//! Validation of the location of a webhook or an extension API server. The upstream counterpart is
//! `k8s.io/apiserver/pkg/util/webhook/validation.go`.

use apimachinery::{FieldError, FieldErrors, names};

use crate::field_ref::FieldRef;

const URL_FORM: &str = "desired format: https://host[/path]";

/// Validates a `WebhookClientConfig`.
pub(crate) fn validate_client_config(config: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (url, service) = (config.get("url"), config.get("service"));
    match (url.is_absent(), service.is_absent()) {
        (false, true) => validate_url(&url, errors),
        (true, false) => {
            // Upstream reports a missing name as a missing namespace, and the reverse.
            for (name, reported) in [("namespace", "name"), ("name", "namespace")] {
                service.get(name).with_path(service.path.child(reported)).require(errors);
            }
            validate_port(&service.get("port"), errors);
            validate_path(&service.get("path"), errors);
        }
        _ => config.required(errors, "exactly one of url or service is required"),
    }
}

/// Validates the namespace, name and port of a `ServiceReference`.
pub(crate) fn validate_service_reference(service: &FieldRef<'_>, errors: &mut FieldErrors) {
    service.get("namespace").require(errors);
    service.get("name").require(errors);
    validate_port(&service.get("port"), errors);
}

fn validate_port(port: &FieldRef<'_>, errors: &mut FieldErrors) {
    for reason in names::port_number(port.int().unwrap_or(443)) {
        port.invalid(errors, &format!("port is not valid: {reason}"));
    }
}

fn validate_url(url: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (rest, fragment) = url.text().split_once('#').unwrap_or((url.text(), ""));
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (scheme, rest) =
        rest.split_once(':').filter(|(scheme, _)| !scheme.contains('/')).unwrap_or(("", rest));
    let authority = rest.strip_prefix("//").and_then(|rest| rest.split('/').next()).unwrap_or_default();
    let (user, host) =
        authority.rsplit_once('@').map_or((None, authority), |(user, host)| (Some(user), host));
    let port = host.rsplit_once(':').map_or("", |(_, port)| if host.ends_with(']') { "" } else { port });
    let syntax_error = if url.text().contains(|character: char| character.is_ascii_control()) {
        Some("net/url: invalid control character in URL".to_owned())
    } else if url.text().starts_with(':') {
        Some("missing protocol scheme".to_owned())
    } else if !port.bytes().all(|byte| byte.is_ascii_digit()) {
        Some(format!("invalid port \":{port}\" after host"))
    } else {
        host.contains(' ').then(|| "invalid character \" \" in host name".to_owned())
    };
    if let Some(reason) = syntax_error {
        let detail = format!("url must be a valid URL: parse {:?}: {reason}; {URL_FORM}", url.text());
        return url.required(errors, &detail);
    }
    let scheme = scheme.to_ascii_lowercase();
    for (is_invalid, part, detail) in [
        (scheme != "https", scheme.as_str(), format!("'https' is the only allowed URL scheme; {URL_FORM}")),
        (host.is_empty(), host, format!("host must be specified; {URL_FORM}")),
        (user.is_some(), user.unwrap_or_default(), "user information is not permitted in the URL".to_owned()),
        (!fragment.is_empty(), fragment, "fragments are not permitted in the URL".to_owned()),
        (!query.is_empty(), query, "query parameters are not permitted in the URL".to_owned()),
    ] {
        if is_invalid {
            errors.push(FieldError::invalid(&url.path, part, detail));
        }
    }
}

fn validate_path(path: &FieldRef<'_>, errors: &mut FieldErrors) {
    if matches!(path.text(), "" | "/") {
        return;
    }
    let mut characters = path.text().chars();
    if characters.next() != Some('/') {
        path.invalid(errors, "must start with a '/'");
    }
    let segments = characters.as_str();
    for (index, segment) in segments.strip_suffix('/').unwrap_or(segments).split('/').enumerate() {
        if errors.is_full() {
            return;
        } else if segment.is_empty() {
            path.invalid(errors, &format!("segment[{index}] may not be empty"));
        } else {
            for reason in names::dns1123_subdomain(segment) {
                path.invalid(errors, &format!("segment[{index}]: {reason}"));
            }
        }
    }
}
