//! Validation of `windowsOptions`. The upstream counterpart is `pkg/apis/core/validation`.

use apimachinery::{FieldError, FieldErrors, names};

use crate::field_ref::FieldRef;
use crate::json::at;

const CREDENTIAL_SPEC_BYTES_MAX: usize = 64 * 1024;
const DOMAIN_BYTES_MAX: usize = 255;
const NETBIOS_NAME_MAX: usize = 15;
const USER_BYTES_MAX: usize = 104;

/// Validates the Windows options of a pod and of its `containers`.
pub(crate) fn validate_windows_options(
    spec: &FieldRef<'_>,
    containers: &[FieldRef<'_>],
    errors: &mut FieldErrors,
) {
    let has_options =
        |owner: &FieldRef<'_>| !at(owner.value, &["securityContext", "windowsOptions"]).is_null();
    if !containers.iter().chain([spec]).any(has_options) {
        return;
    }
    for options in
        containers.iter().chain([spec]).map(|owner| owner.get2("securityContext", "windowsOptions"))
    {
        options.get("gmsaCredentialSpecName").check_given_name(errors, names::dns1123_subdomain);
        let credentials = options.get("gmsaCredentialSpec");
        if credentials.value == "" {
            credentials.invalid(errors, "gmsaCredentialSpec cannot be an empty string");
        } else if credentials.len() > CREDENTIAL_SPEC_BYTES_MAX {
            credentials.invalid(errors, "gmsaCredentialSpec size must be under 64 KiB");
        }
        options.get("runAsUserName").check_given_name(errors, user_name);
    }
    validate_host_process(spec, containers, errors);
}

/// Validates `user` or `domain\user`.
fn user_name(name: &str) -> Vec<String> {
    let (domain, user) = name.split_once('\\').map_or((None, name), |(domain, user)| (Some(domain), user));
    let malformed = [
        (name.is_empty(), "runAsUserName cannot be an empty string"),
        (
            name.contains(|character: char| character.is_ascii_control()),
            "runAsUserName cannot contain control characters",
        ),
        (user.contains('\\'), "runAsUserName cannot contain more than one backslash"),
    ];
    if let Some((_, reason)) = malformed.iter().find(|(is_broken, _)| *is_broken) {
        return vec![(*reason).to_owned()];
    }
    let is_domain = |domain: &str| {
        let is_netbios = (1..=NETBIOS_NAME_MAX).contains(&domain.chars().count())
            && !domain.starts_with('.')
            && !domain.contains(['/', ':', '*', '?', '"', '<', '>', '|']);
        is_netbios
            || domain.to_ascii_lowercase().split('.').all(|label| names::dns1123_label(label).is_empty())
    };
    let rules = [
        (
            domain.is_some_and(|domain| domain.len() > DOMAIN_BYTES_MAX),
            "Domain length must be under 256 characters",
        ),
        (!domain.is_none_or(is_domain), "Domain doesn't match the NetBios nor the DNS format"),
        (user.is_empty(), "User cannot be empty"),
        (user.len() > USER_BYTES_MAX, "User length must not be longer than 104 characters"),
        (
            !user.is_empty() && user.trim_matches(['.', ' ']).is_empty(),
            "User cannot contain only periods or spaces",
        ),
        (
            user.contains(|character| r#""/:;|=,+*?<>@[]"#.contains(character)),
            r#"User cannot contain the following characters: "/\:;|=,+*?<>@[]"#,
        ),
    ];
    rules
        .iter()
        .filter(|(is_broken, _)| *is_broken)
        .map(|(_, reason)| format!("runAsUserName's {reason}"))
        .collect()
}

/// Requires either no container or all of them to be host processes, which need the host network.
fn validate_host_process<'a>(spec: &FieldRef<'a>, containers: &[FieldRef<'a>], errors: &mut FieldErrors) {
    let setting = |owner: &FieldRef<'a>| owner.get2("securityContext", "windowsOptions").get("hostProcess");
    let inherited = setting(spec).value.as_bool();
    let mut host_processes = 0;
    for own in containers.iter().map(setting) {
        if let Some(inherited) = inherited.filter(|inherited| *own.value == !inherited) {
            own.invalid(
                errors,
                &format!("pod hostProcess value must be identical if both are specified, was {inherited}"),
            );
        }
        host_processes += usize::from(own.value.as_bool().or(inherited) == Some(true));
    }
    if host_processes > 0 && host_processes < containers.len() {
        let detail =
            "If pod contains any hostProcess containers then all containers must be HostProcess containers";
        errors.push(FieldError::invalid(&spec.path, "", detail));
    }
    if host_processes > 0 && !spec.get("hostNetwork").is_true() {
        let detail = "hostNetwork must be true if pod contains any hostProcess containers";
        errors.push(FieldError::invalid(&spec.path.child("hostNetwork"), false, detail));
    }
}
